//! Records whole packets between the first two nodes, as somebody on their network could.

use super::TIMEOUT;
use crate::{Cluster, Process, wait_for};
use anyhow::{Context, Result, ensure};
use nix::sys::signal::Signal;
use std::net::UdpSocket;
use std::path::PathBuf;

/// The payload of the datagram that ends a recording.
const END: &str = "end of the recording";
/// Holds the packets of many seconds in which tcpdump gets no processor.
const BUFFER_KIB: u32 = 16 << 10;

pub struct Wiretap {
    process: Process,
    file: PathBuf,
    /// On the first node, with the second one's discard port.
    end: (UdpSocket, String),
}

/// The packets, with the headers of the capture file.
pub struct Recording(Vec<u8>);

impl Wiretap {
    /// Returns when it records. `name` must be new in the lab.
    pub fn start(cluster: &Cluster, name: &str) -> Result<Wiretap> {
        let file = cluster.lab.dir().join(format!("{name}.pcap"));
        let between = format!("host {} and host {}", cluster.nodes[0].address, cluster.nodes[1].address);
        let path = file.to_string_lossy();
        let options = format!("tcpdump -U -n -i br0 -B {BUFFER_KIB} -c 200000 -Z root -w");
        let words: Vec<&str> = options.split(' ').chain([&*path, &between]).collect();
        let process = cluster.lab.spawn(&cluster.router, &format!("tcpdump-{name}"), &words)?;
        wait_for("tcpdump to listen", TIMEOUT, || Ok(process.log().contains("listening on").then_some(())))?;
        let socket = cluster.nodes[0].machine.enter(|| UdpSocket::bind("0.0.0.0:0"))?;
        let socket = socket.join().ok().flatten().context("failed to open a socket")??;
        Ok(Wiretap { process, file, end: (socket, format!("{}:9", cluster.nodes[1].address)) })
    }

    /// Returns every packet so far. A signal alone would lose those that tcpdump has not read yet.
    pub fn stop(mut self) -> Result<Recording> {
        let recording = wait_for("tcpdump to write all packets", TIMEOUT, || {
            self.end.0.send_to(END.as_bytes(), &self.end.1)?;
            Ok(Some(Recording(std::fs::read(&self.file)?)).filter(|recording| recording.count(END) > 0))
        })?;
        self.process.signal(Signal::SIGTERM)?;
        wait_for("tcpdump to exit", TIMEOUT, || self.process.ended())?;
        let log = self.process.log();
        ensure!(log.contains("\n0 packets dropped by kernel"), "the recording is incomplete: {log}");
        Ok(recording)
    }
}

impl Recording {
    pub fn bytes(&self) -> usize {
        self.0.len()
    }

    /// How often this text is readable.
    pub fn count(&self, text: &str) -> usize {
        self.0.windows(text.len()).filter(|bytes| *bytes == text.as_bytes()).count()
    }
}
