//! Remembers the ports of the machine's own programs. After a boot the agent may start before them, and a service must not
//! take those ports meanwhile.

use atomic_file::{Durability, PRIVATE};
use dataplane::{KernelPort, Proto};
use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};
use std::path::{Path, PathBuf};
use std::{fs, io};

pub type PortsAt = BTreeSet<(IpAddr, KernelPort)>;

/// A file with a line such as `192.0.2.1:2222 tcp` for each port.
#[derive(Clone, Debug)]
pub struct SavedPorts {
    path: PathBuf,
    saved: PortsAt,
}

impl SavedPorts {
    pub fn in_data_dir(data_dir: &Path) -> Self {
        let path = data_dir.join("held-ports");
        let text = fs::read_to_string(&path).unwrap_or_else(|error| {
            if error.kind() != io::ErrorKind::NotFound {
                tracing::warn!(%error, path = %path.display(), "failed to read the ports of the machine's programs");
            }
            String::new()
        });
        Self { path, saved: text.lines().filter_map(parse_line).collect() }
    }

    pub(crate) fn ports(&self) -> &PortsAt {
        &self.saved
    }

    pub(crate) fn save(&mut self, ports: PortsAt) {
        if ports == self.saved {
            return;
        }
        let lines = ports
            .iter()
            .map(|(address, held)| format!("{} {}\n", SocketAddr::new(*address, held.port), held.proto.as_str()));
        let text: String = lines.collect();
        if let Err(error) = atomic_file::write(&self.path, text.as_bytes(), PRIVATE, Durability::Unsynced) {
            tracing::warn!(%error, path = %self.path.display(), "failed to save the ports of the machine's programs");
        }
        self.saved = ports;
    }
}

fn parse_line(line: &str) -> Option<(IpAddr, KernelPort)> {
    let (at, name) = line.split_once(' ')?;
    let at: SocketAddr = at.parse().ok()?;
    let proto = [Proto::Tcp, Proto::Udp].into_iter().find(|proto| proto.as_str() == name)?;
    Some((at.ip(), KernelPort { port: at.port(), proto }))
}
