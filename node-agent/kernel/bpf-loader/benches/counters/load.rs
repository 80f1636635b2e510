//! A server and clients that cost little beside their system calls. A request says how long it and its response are.
//! Both begin as HTTP does, so that the traffic counters do all of their work.

use std::{
    io::{self, Read, Write},
    net::{SocketAddr, TcpListener, TcpStream},
    sync::Arc,
    thread,
    time::{Duration, Instant},
};

use bench_report::Sample;
use nix::time::ClockId;

/// Connections with a request under way at the same time.
const CONNECTIONS: usize = 16;
/// Length of a small request or response.
const SMALL: usize = 200;
const MEGABYTE: usize = 1_000_000;
const TIMEOUT: Duration = Duration::from_secs(10);

#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Load {
    KeepAlive,
    ConnectionEach,
    Upload,
    Download,
}

impl Load {
    pub const ALL: [Self; 4] = [Self::KeepAlive, Self::ConnectionEach, Self::Upload, Self::Download];

    pub fn name(self) -> &'static str {
        match self {
            Self::KeepAlive => "requests, keep-alive",
            Self::ConnectionEach => "requests, a connection each",
            Self::Upload => "upload, MB",
            Self::Download => "download, MB",
        }
    }

    /// Connections, and the lengths of request and response.
    fn shape(self) -> (usize, usize, usize) {
        match self {
            Self::KeepAlive | Self::ConnectionEach => (CONNECTIONS, SMALL, SMALL),
            Self::Upload => (2, MEGABYTE, SMALL),
            Self::Download => (2, SMALL, MEGABYTE),
        }
    }

    /// Sends requests for about this long. The CPU time is the whole process's: clients, servers, and the kernel's work
    /// on their packets, which veths do on the sender's CPU.
    pub fn measure(self, to: SocketAddr, duration: Duration) -> io::Result<Sample> {
        let (connections, request_len, response_len) = self.shape();
        let mut request = vec![0; request_len];
        let mut response = vec![0; response_len];
        request[..4].copy_from_slice(b"POST");
        request[4..8].copy_from_slice(&(request_len as u32).to_be_bytes());
        request[8..12].copy_from_slice(&(response_len as u32).to_be_bytes());
        let open = || (0..connections).map(|_| connect(to)).collect::<io::Result<Vec<_>>>();
        let mut round = |streams: &mut [TcpStream]| {
            streams.iter_mut().try_for_each(|stream| stream.write_all(&request))?;
            streams.iter_mut().try_for_each(|stream| stream.read_exact(&mut response))
        };
        let mut streams = open()?;
        round(&mut streams)?; // slow start
        let started = Instant::now();
        let cpu_before = cpu_time()?;
        let mut requests = 0;
        while started.elapsed() < duration {
            if self == Self::ConnectionEach {
                streams.clear();
                streams = open()?;
            }
            round(&mut streams)?;
            requests += connections;
        }
        let rate = requests as f64 / started.elapsed().as_secs_f64();
        Ok(Sample::new(rate).with_cpu(cpu_time()? - cpu_before, requests as u64))
    }
}

fn connect(to: SocketAddr) -> io::Result<TcpStream> {
    let stream = TcpStream::connect_timeout(&to, TIMEOUT)?;
    stream.set_nodelay(true)?;
    stream.set_read_timeout(Some(TIMEOUT))?;
    stream.set_write_timeout(Some(TIMEOUT))?;
    Ok(stream)
}

fn cpu_time() -> io::Result<Duration> {
    Ok(ClockId::CLOCK_PROCESS_CPUTIME_ID.now()?.into())
}

/// Serves until the process ends.
pub fn serve(listener: TcpListener) {
    let listener = Arc::new(listener);
    for _ in 0..2 * CONNECTIONS {
        let listener = Arc::clone(&listener);
        thread::spawn(move || {
            let mut buffer = vec![0; MEGABYTE];
            // A connection ends with an error, when its client has closed it.
            listener.incoming().flatten().for_each(|stream| drop(respond(stream, &mut buffer)));
        });
    }
}

fn respond(mut stream: TcpStream, buffer: &mut [u8]) -> io::Result<()> {
    stream.set_nodelay(true)?;
    loop {
        stream.read_exact(&mut buffer[..SMALL])?;
        let length = |at: usize| u32::from_be_bytes([buffer[at], buffer[at + 1], buffer[at + 2], buffer[at + 3]]);
        let request_len = length(4) as usize;
        let response_len = length(8) as usize;
        stream.read_exact(&mut buffer[SMALL..request_len])?;
        buffer[..12].copy_from_slice(b"HTTP/1.1 200");
        stream.write_all(&buffer[..response_len])?;
    }
}
