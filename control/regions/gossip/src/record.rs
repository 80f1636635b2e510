//! What regions tell each other about themselves and others, and its limits.

use crate::{Violation, is_name};
use std::collections::BTreeSet;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::net::SocketAddr;
use std::sync::Arc;

pub const SERVERS_MAX: usize = 16;
/// Of each region. Linked regions tell each other more of them in their hellos.
pub const DATACENTERS_MAX: usize = 32;
pub(crate) const ROUTES_MAX: usize = 128;
pub(crate) const HOPS_MAX: usize = 24;
const REVOKED_MAX: usize = 256;
const VERSION_BYTES_MAX: usize = 63;

/// Nothing in it depends on the number of nodes.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct Region {
    pub name: String,
    /// Tells clusters of the same name apart. Empty for a region that does not gossip.
    pub cluster_id: String,
    pub version: String,
    /// Whether it accepts introductions.
    pub is_transitive: bool,
    pub datacenters: Vec<String>,
    pub servers: Vec<Server>,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Server {
    pub name: String,
    pub address: SocketAddr,
    pub datacenter: String,
    pub is_alive: bool,
}

/// Ordered from the most to the least preferred route.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Liveness {
    Alive,
    Failed,
    /// A region on the path cannot be reached.
    Unknown,
}

/// A region, and how it is known.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Route {
    pub region: Arc<Region>,
    /// The regions in between, nearest first. Empty for a linked region.
    pub path: Vec<String>,
    pub liveness: Liveness,
}

/// What a region tells those that it is linked with.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct Advertisement {
    pub own: Arc<Region>,
    pub others: Vec<Route>,
    pub revoked: BTreeSet<String>,
}

impl Advertisement {
    /// Changes with the contents. Never zero, which stands for no advertisement.
    pub fn digest(&self) -> u64 {
        let mut hasher = DefaultHasher::new();
        self.hash(&mut hasher);
        hasher.finish().max(1)
    }

    pub(crate) fn check(&self, sender: &str) -> Result<(), Violation> {
        self.own.check()?;
        if self.own.name != sender {
            return Err(Violation::Impersonation(self.own.name.clone()));
        }
        require(are_names(&self.revoked, REVOKED_MAX), "list of revoked regions")?;
        require(self.others.len() <= ROUTES_MAX, "number of regions")?;
        self.others.iter().try_for_each(|route| {
            require(are_names(&route.path, HOPS_MAX), "path")?;
            route.region.check()
        })
    }
}

impl Route {
    /// Whether one of the region's servers is known to be alive.
    pub fn is_alive(&self, server: &Server) -> bool {
        server.is_alive && self.liveness == Liveness::Alive
    }
}

impl Region {
    fn check(&self) -> Result<(), Violation> {
        let is_optional_name = |name: &str| name.is_empty() || is_name(name);
        let is_server = |server: &Server| is_name(&server.name) && is_optional_name(&server.datacenter);
        let is_version = self.version.len() <= VERSION_BYTES_MAX && self.version.bytes().all(|b| b.is_ascii_graphic());
        require(is_name(&self.name) && is_optional_name(&self.cluster_id), "name")?;
        require(is_version, "version")?;
        require(are_names(&self.datacenters, DATACENTERS_MAX), "list of datacenters")?;
        require(self.servers.len() <= SERVERS_MAX && self.servers.iter().all(is_server), "list of servers")
    }

    /// Whether the two are different clusters of one name.
    pub(crate) fn is_namesake_of(&self, other: &Self) -> bool {
        let have_ids = !self.cluster_id.is_empty() && !other.cluster_id.is_empty();
        self.name == other.name && have_ids && self.cluster_id != other.cluster_id
    }
}

fn are_names<'a>(names: impl IntoIterator<Item = &'a String>, count_max: usize) -> bool {
    names.into_iter().enumerate().all(|(index, name)| index < count_max && is_name(name))
}

fn require(holds: bool, field: &'static str) -> Result<(), Violation> {
    if holds { Ok(()) } else { Err(Violation::Malformed(field)) }
}
