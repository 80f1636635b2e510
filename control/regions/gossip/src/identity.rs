//! How SWIM identifies a server: by its name and a generation.

use std::sync::Arc;

/// How many renewals back an identity is recognized as outdated.
const GENERATIONS_COMPARED: u64 = 1 << 16;

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct ServerName {
    pub region: String,
    pub server: String,
}

/// A server until it restarts or is declared down. The generation starts at random, so it needs no clock or disk.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Id {
    pub name: Arc<ServerName>,
    pub generation: u64,
}

impl foca::Identity for Id {
    type Addr = Arc<ServerName>;

    fn renew(&self) -> Option<Self> {
        Some(Self { name: Arc::clone(&self.name), generation: self.generation.wrapping_add(1) })
    }

    fn addr(&self) -> Arc<ServerName> {
        Arc::clone(&self.name)
    }

    /// After a restart neither wins, and foca then takes the one that it has just received.
    fn win_addr_conflict(&self, other: &Self) -> bool {
        (1..=GENERATIONS_COMPARED).contains(&self.generation.wrapping_sub(other.generation))
    }
}
