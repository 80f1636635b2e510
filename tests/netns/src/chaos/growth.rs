//! Samples the memory and disk use of servers and agents. Kills reset memory, so a leak shows as a rising maximum.

use crate::{Cluster, Process};
use std::fmt;
use std::path::Path;
use std::time::Duration;

const ROWS_MAX: usize = 10;

#[derive(Default)]
pub(super) struct Growth {
    /// The time, and the largest memory and disk use of a server and of an agent, in kilobytes.
    samples: Vec<(Duration, [u64; 4])>,
}

impl Growth {
    pub fn sample(&mut self, cluster: &Cluster, elapsed: Duration) {
        let server_memory = cluster.servers.iter().filter_map(|server| memory_kb(server.process.as_ref()?)).max();
        let server_disk = (0..cluster.servers.len()).filter_map(|index| disk_kb(&cluster.server_dir(index))).max();
        let agent_memory = cluster.nodes.iter().filter_map(|node| memory_kb(node.agent.as_ref()?)).max();
        let agent_disk = (0..cluster.nodes.len()).filter_map(|index| disk_kb(&cluster.agent_dir(index))).max();
        let sizes = [server_memory, server_disk, agent_memory, agent_disk].map(Option::unwrap_or_default);
        self.samples.push((elapsed, sizes));
    }
}

impl fmt::Display for Growth {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "until minute  server memory  server disk  agent memory  agent disk (largest, MB)")?;
        for period in self.samples.chunks(self.samples.len().div_ceil(ROWS_MAX).max(1)) {
            let minute = period.last().map_or(0.0, |(elapsed, _)| elapsed.as_secs_f64() / 60.0);
            write!(f, "\n{minute:12.1}")?;
            for (column, width) in [15, 13, 14, 12].into_iter().enumerate() {
                let largest = period.iter().map(|(_, sizes)| sizes[column]).max().unwrap_or_default();
                write!(f, "{:width$.1}", largest as f64 / 1024.0)?;
            }
        }
        Ok(())
    }
}

/// Without the pages of the binary.
fn memory_kb(process: &Process) -> Option<u64> {
    let status = std::fs::read_to_string(format!("/proc/{}/status", process.pid())).ok()?;
    status.lines().find_map(|line| line.strip_prefix("RssAnon:")?.split_whitespace().next()?.parse().ok())
}

/// The directory has a file system of its own.
fn disk_kb(directory: &Path) -> Option<u64> {
    let stats = nix::sys::statvfs::statvfs(directory).ok()?;
    Some((stats.blocks() - stats.blocks_free()) * stats.fragment_size() / 1024)
}
