//! Records whole packets between the first two nodes, as somebody on their network could.

use super::TIMEOUT;
use crate::{Cluster, Process, wait_for};
use anyhow::Result;
use std::path::PathBuf;

pub struct Wiretap {
    process: Process,
    file: PathBuf,
}

/// The packets, with the headers of the capture file.
pub struct Recording(Vec<u8>);

impl Wiretap {
    /// Returns when it records. `name` must be new in the lab.
    pub fn start(cluster: &Cluster, name: &str) -> Result<Wiretap> {
        let file = cluster.lab.dir().join(format!("{name}.pcap"));
        let between = format!("host {} and host {}", cluster.nodes[0].address, cluster.nodes[1].address);
        let path = file.to_string_lossy();
        let words =
            ["tcpdump", "--immediate-mode", "-n", "-i", "br0", "-c", "50000", "-Z", "root", "-w", &path, &between];
        let process = cluster.lab.spawn(&cluster.router, &format!("tcpdump-{name}"), &words)?;
        wait_for("tcpdump to listen", TIMEOUT, || Ok(process.log().contains("listening on").then_some(())))?;
        Ok(Wiretap { process, file })
    }

    pub fn stop(self) -> Result<Recording> {
        self.process.stop()?;
        Ok(Recording(std::fs::read(&self.file)?))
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
