//! The resolver inside the agent's own process, for nodes without a data path. It ends with the agent.

use crate::process::Process;
use crate::protocol::{ClientNamespaces, Settings};
use crate::responder::Responder;
use crate::stats::Stats;
use model::RoutingSnapshot;
use std::io;
use std::path::Path;
use wire::session::ServerMessage;

/// Answers queries until it is dropped.
pub struct EmbeddedResolver(Process);

/// Reads the counters of an [`EmbeddedResolver`] without keeping its sockets open.
#[derive(Clone)]
pub struct Counters(Responder);

impl EmbeddedResolver {
    /// Listens on the addresses of the settings. `directory` has the agent's socket. Must be called in a Tokio runtime.
    pub fn bind(settings: Settings, directory: &Path) -> io::Result<Self> {
        let mut process = Process::new(directory).without_vips();
        match process.apply_settings(settings).into_values().next() {
            Some(errno) => Err(io::Error::from_raw_os_error(errno)),
            None => Ok(Self(process)),
        }
    }

    pub fn set_names(&mut self, names: RoutingSnapshot) {
        self.0.apply_names(ServerMessage::Routing(names));
    }

    pub fn change_namespaces(&mut self, changes: ClientNamespaces) {
        self.0.apply_namespaces(changes);
    }

    pub fn counters(&self) -> Counters {
        Counters(self.0.responder.clone())
    }
}

impl Counters {
    pub fn read(&self) -> Stats {
        self.0.stats()
    }
}
