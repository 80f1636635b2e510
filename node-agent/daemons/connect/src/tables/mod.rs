//! What the agent has sent, indexed for the lookups of a connection. Workers read snapshots, which share all that has
//! not changed.

mod intentions;
mod local;
mod routing;

pub use intentions::{IntentionVerdict, Intentions};
pub use local::{Local, LocalTarget};
pub use routing::{Destination, Nodes, ServiceEntry, Services};

use crate::gateway::{self, protocol::Site};
use crate::http;
use crate::protocol::Settings;
use crate::tls::{Identity, server_name};
use foldhash::HashMap;
use std::net::SocketAddr;
use std::sync::Arc;

#[derive(Clone, Default)]
pub struct Tables {
    pub settings: Arc<Settings>,
    pub intentions: Arc<Intentions>,
    pub restrictions: Arc<model::Restrictions>,
    pub services: Services,
    pub nodes: Arc<Nodes>,
    /// The instances of explicit upstreams.
    pub upstreams: Arc<HashMap<Arc<str>, Vec<Arc<Destination>>>>,
    pub local: Arc<Local>,
    pub identities: Arc<Identities>,
    pub http: http::Table,
    pub gateways: gateway::Table,
}

/// Those of this node that have a certificate.
#[derive(Default)]
pub struct Identities {
    by_name: HashMap<Arc<str>, Arc<Identity>>,
    by_server_name: HashMap<String, Arc<Identity>>,
}

/// Which intentions apply to the callers of a port.
#[derive(Clone, Debug)]
pub struct Protection {
    /// Empty if the port is no service's.
    pub service: Arc<str>,
    /// The name whose namespace decides about callers from other namespaces. `None` if the port is published.
    pub closed_as: Option<Arc<str>>,
    /// Whether callers that match no intention get the cluster's default. Otherwise they are allowed.
    pub enforce: bool,
    /// Whether nodes and the ingress may always connect.
    pub admits_infrastructure: bool,
}

impl Tables {
    /// Whether a connection is let through.
    pub fn verdict(&self, source: &str, port: &Protection) -> IntentionVerdict {
        if port.closed_as.as_ref().is_some_and(|service| self.separates(source, service)) {
            return IntentionVerdict::Deny;
        }
        if port.service.is_empty() || (port.admits_infrastructure && model::is_infrastructure(source)) {
            return IntentionVerdict::Allow;
        }
        self.verdict_by(self.intentions.of(source, &port.service), port)
    }

    /// See [`model::Restrictions::separates`].
    fn separates(&self, source: &str, service: &str) -> bool {
        self.restrictions.separates(source, service, |from| {
            let allows = self.intentions.between(from, service)?;
            Some(allows || self.has_path_intention(source, service))
        })
    }

    /// `intention` is `None` if only the default applies.
    pub fn verdict_by(&self, intention: Option<bool>, port: &Protection) -> IntentionVerdict {
        if intention == Some(true) {
            return IntentionVerdict::Allow;
        }
        let is_allowed = intention.is_none() && self.intentions.allows_unmatched(port.enforce);
        let audited = self.services.get(&port.service).filter(|entry| entry.service.audit);
        match audited {
            Some(entry) if is_allowed || !entry.service.audit_keeps_denials => IntentionVerdict::WouldDeny,
            _ if is_allowed => IntentionVerdict::Allow,
            _ => IntentionVerdict::Deny,
        }
    }

    /// Whether the pair's requests are decided one by one. The verdict on a connection is then that on a caller whose
    /// requests cannot be read.
    pub fn has_path_intention(&self, source: &str, service: &str) -> bool {
        self.http.entries.permissions(source, service).is_some()
    }

    /// The network that has this address, unless it is this node's.
    pub fn remote_network(&self, address: SocketAddr) -> Option<&str> {
        if !self.nodes.has_networks() {
            return None;
        }
        let (_, node) = self.nodes.owner_of(address.ip())?;
        (node.network != self.settings.network).then_some(&node.network)
    }

    /// The site as which a peer knows this node.
    pub fn own_site(&self, peer: &Site) -> Site {
        match peer {
            Site::Region(_) => Site::Region(self.gateways.region().to_owned()),
            Site::Network(_) => Site::Network(self.settings.network.clone()),
        }
    }

    /// Whether a connection's instance is not listed any more. A service that leaves the mesh is not listed at all, and
    /// keeps its connections. So does a remote endpoint that the service has stopped using.
    pub fn is_missing(&self, service: &str, instance: SocketAddr) -> bool {
        self.services.instance_at(instance).is_none()
            && self.services.get(service).is_some()
            && self.gateways.remote_endpoint(instance).is_none()
    }

    pub fn suspends_denials(&self, service: &str) -> bool {
        self.services.get(service).is_some_and(|entry| entry.service.audit && !entry.service.audit_keeps_denials)
    }
}

impl Identities {
    pub fn new<'a>(identities: impl IntoIterator<Item = &'a Arc<Identity>>) -> Self {
        let mut all = Self::default();
        for identity in identities {
            all.by_name.insert(Arc::clone(&identity.name), Arc::clone(identity));
            all.by_server_name.insert(server_name(&identity.name), Arc::clone(identity));
        }
        all
    }

    pub fn get(&self, name: &str) -> Option<&Arc<Identity>> {
        self.by_name.get(name)
    }

    pub fn by_server_name(&self, name: &str) -> Option<&Arc<Identity>> {
        self.by_server_name.get(name)
    }

    pub fn is_current(&self, identity: &Arc<Identity>) -> bool {
        self.get(&identity.name).is_some_and(|current| Arc::ptr_eq(current, identity))
    }
}

/// How an instance is listed that takes connections at all ports of an address.
pub fn every_port(address: SocketAddr) -> SocketAddr {
    SocketAddr::new(address.ip(), 0)
}

/// The address at which an instance is reached. One that takes every port is listed with port 0, and gets `port`.
pub fn at_port(listed: SocketAddr, port: u16) -> SocketAddr {
    if listed.port() == 0 { SocketAddr::new(listed.ip(), port) } else { listed }
}
