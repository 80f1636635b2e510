//! Messages between the agent and the service mesh daemon: frames of the daemon protocol with JSON.

use drivers::daemon::{Request, json_frame};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;

/// An [`Update`]. Answered with the same kind and a [`Status`] once it is in effect.
pub const UPDATE: u8 = 1;
/// The state that is handed over to a successor.
pub const STATE: u8 = 5;

/// The desired state. Service names have the form of [`model::namespace::key()`].
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Update {
    /// All allocations by id. `None`: the allocation is served as before, if it was.
    pub allocs: BTreeMap<String, Option<AllocListeners>>,
    /// The instances of each upstream. `None`: unchanged.
    pub destinations: Option<BTreeMap<String, Vec<Endpoint>>>,
    /// Source, destination, and whether the one may connect to the other. `None`: unchanged.
    pub rules: Option<Vec<(String, String, bool)>>,
    /// The trusted CAs, the signing one first, in PEM.
    pub authorities: String,
    /// Signed certificates, in response to [`Status::requests`].
    pub certificates: BTreeMap<String, String>,
}

/// The listeners of an allocation.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct AllocListeners {
    pub netns: PathBuf,
    pub inbound: Vec<Inbound>,
    pub outbound: Vec<Outbound>,
    pub exposed: Vec<Exposed>,
}

/// Forwards the node's health checks, unencrypted, to a service that listens only on 127.0.0.1.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Exposed {
    pub listen: SocketAddr,
    pub to: SocketAddr,
    /// The node's addresses. All other clients are refused.
    pub clients: Vec<IpAddr>,
}

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Inbound {
    pub listen: SocketAddr,
    pub service: String,
    /// Where the service listens.
    pub to: SocketAddr,
}

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Outbound {
    pub listen: SocketAddr,
    /// The service on whose behalf the allocation connects.
    pub service: String,
    pub destination: String,
    /// `None`: any.
    pub datacenter: Option<String>,
}

/// An instance that may get connections.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Endpoint {
    pub address: SocketAddr,
    pub weight: u16,
    pub datacenter: String,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Status {
    /// Certificate requests (PEM) by service, for those that need a first or a new certificate.
    pub requests: BTreeMap<String, String>,
    /// Whether intentions were ever sent. Until then, everything is denied.
    pub has_rules: bool,
    /// Services without a valid certificate. They cannot connect yet.
    pub uncertified: Vec<String>,
    /// Problems by allocation.
    pub problems: BTreeMap<String, String>,
    pub counts: Vec<ConnectionStats>,
}

/// Connections since the process started, or since there were none for a day.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ConnectionStats {
    pub source: String,
    pub destination: String,
    /// Whether this node has the source; otherwise it has the destination.
    pub outbound: bool,
    pub connections: u64,
    /// Connections that no intention allows.
    pub denied: u64,
    pub failed: u64,
    /// Why the last connection failed.
    pub reason: String,
}

impl Request for Update {
    type Response = Status;

    fn encode(&self) -> io::Result<Vec<u8>> {
        json_frame(UPDATE, self)
    }

    fn decode(_: u8, body: &[u8]) -> io::Result<Status> {
        Ok(serde_json::from_slice(body)?)
    }
}
