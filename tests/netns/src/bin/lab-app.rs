//! The HTTP/1.1 server that runs behind the load balancer of `netns::alb`, on port 8080.
//!
//! | request | answer |
//! |---|---|
//! | `POST /work/MILLISECONDS` | after so long: the allocation's id, the number of the connection, and the request's body |
//! | `GET /health` | the same at once |
//! | `POST /fail`, `POST /recover` | the same; between the two, all answers have status 500 |
//!
//! On SIGTERM it exits at once with the argument `abrupt`. With `graceful` it does what nginx and Go's server do: it
//! stops listening, closes idle connections, and finishes open requests.

use anyhow::{Context, Result, bail};
use nix::sys::signal::{SigSet, Signal};
use nix::sys::socket::{Shutdown, shutdown};
use parking_lot::{Mutex, MutexGuard};
use std::collections::BTreeMap;
use std::io::{BufRead, BufReader, Read, Write};
use std::net::{Ipv4Addr, TcpListener, TcpStream};
use std::os::fd::AsRawFd;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, SystemTime};

struct Server {
    alloc_id: String,
    is_failing: AtomicBool,
    is_stopping: AtomicBool,
    connections: Mutex<BTreeMap<usize, Arc<TcpStream>>>,
}

struct Request {
    path: String,
    body: String,
    keeps_alive: bool,
}

fn main() -> Result<()> {
    let is_graceful = match std::env::args().nth(1).as_deref() {
        Some("graceful") => true,
        Some("abrupt") => false,
        _ => bail!("usage: lab-app graceful|abrupt"),
    };
    let signals = SigSet::from(Signal::SIGTERM);
    signals.thread_block()?;
    let server = Server {
        alloc_id: std::env::var("NOMAD_ALLOC_ID").context("NOMAD_ALLOC_ID is not set: run this as a task")?,
        is_failing: AtomicBool::new(false),
        is_stopping: AtomicBool::new(false),
        connections: Mutex::default(),
    };
    let listener = TcpListener::bind((Ipv4Addr::UNSPECIFIED, 8080))?;
    std::thread::scope(|scope| {
        let (server, listener) = (&server, &listener);
        let acceptor = scope.spawn(move || {
            for (number, stream) in listener.incoming().map_while(Result::ok).map(Arc::new).enumerate() {
                server.connections().insert(number, Arc::clone(&stream));
                scope.spawn(move || {
                    server.serve(number, &stream).ok();
                    server.connections().remove(&number);
                });
            }
        });
        signals.wait()?;
        if !is_graceful {
            std::process::exit(0);
        }
        server.is_stopping.store(true, Ordering::Relaxed);
        shutdown(listener.as_raw_fd(), Shutdown::Read)?;
        acceptor.join().ok();
        for stream in server.connections().values() {
            stream.shutdown(std::net::Shutdown::Read).ok();
        }
        Ok(())
    })
}

impl Server {
    fn connections(&self) -> MutexGuard<'_, BTreeMap<usize, Arc<TcpStream>>> {
        self.connections.lock()
    }

    fn serve(&self, number: usize, mut stream: &TcpStream) -> Result<()> {
        let mut reader = BufReader::new(stream);
        loop {
            let request = read_request(&mut reader)?;
            match request.path.as_str() {
                "/health" => {}
                "/fail" => self.is_failing.store(true, Ordering::Relaxed),
                "/recover" => self.is_failing.store(false, Ordering::Relaxed),
                path => std::thread::sleep(Duration::from_millis(path.trim_start_matches("/work/").parse()?)),
            }
            let closes = !request.keeps_alive || self.is_stopping.load(Ordering::Relaxed);
            let status = if self.is_failing.load(Ordering::Relaxed) { "500 Internal Server Error" } else { "200 OK" };
            let body = format!("{} {number} {}", self.alloc_id, request.body);
            let (date, length) = (httpdate::fmt_http_date(SystemTime::now()), body.len());
            let connection = if closes { "Connection: close\r\n" } else { "" };
            let headers =
                format!("Content-Type: text/plain\r\nDate: {date}\r\nContent-Length: {length}\r\n{connection}");
            stream.write_all(format!("HTTP/1.1 {status}\r\n{headers}\r\n{body}").as_bytes())?;
            if closes {
                return Ok(());
            }
        }
    }
}

/// Fails when the client has closed the connection.
fn read_request(reader: &mut impl BufRead) -> Result<Request> {
    let mut lines = reader.lines();
    let first = lines.next().context("the connection is closed")??;
    let path = first.split(' ').nth(1).context("invalid request line")?.to_owned();
    let (mut length, mut keeps_alive) = (0, first.ends_with("HTTP/1.1"));
    loop {
        let line = lines.next().context("the request ended early")??.to_ascii_lowercase();
        match line.split_once(':').map(|(name, value)| (name, value.trim())) {
            Some(("content-length", value)) => length = value.parse()?,
            Some(("connection", "close")) => keeps_alive = false,
            Some(_) => {}
            None => break,
        }
    }
    let mut body = String::new();
    reader.take(length).read_to_string(&mut body)?;
    Ok(Request { path, body, keeps_alive })
}
