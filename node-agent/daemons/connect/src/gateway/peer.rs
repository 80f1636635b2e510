//! What a gateway keeps for one other region or network: its gateways, the trust in them, their limits and counts.

use crate::counters::Counter;
use crate::gateway::group::Group;
use crate::gateway::idle_tunnels::ORDERED_MAX;
use crate::gateway::protocol::{Site, SiteCounts, SiteStatus};
use crate::tables::Tables;
use crate::tls::{HandshakeLimit, Identity, KeyStore};
use crate::tunnel::Answer;
use model::mesh::identity::node_of_gateway;
use parking_lot::Mutex;
use std::sync::Arc;
use tokio::sync::Semaphore;

/// The tunnels, open or idle, through which one site can call this gateway.
const TUNNELS_MAX: usize = 8192;
/// The concurrent handshakes with one site, in each direction. It leaves room for the bursts of several gateways.
const HANDSHAKES_MAX: usize = 4 * ORDERED_MAX;
const NO_CERTIFICATE: &str = "this node has no gateway certificate; add it to `federation.gateways` on all servers";

/// Another site, as this gateway sees it.
pub struct Peer {
    pub site: Site,
    pub group: Arc<Group>,
    /// Limits the tunnels through which the site calls this gateway.
    pub tunnels: Arc<Semaphore>,
    /// Limits the handshakes from the addresses of the site's gateways. A flood from elsewhere does not evict these.
    pub handshakes: HandshakeLimit,
    /// Limits the reverse tunnels that are being made at the site's request.
    pub dials: Arc<Semaphore>,
    /// Counts the bytes on the wire to and from the site.
    pub meter: Arc<Counter>,
    pub outbound: Mutex<SiteCounts>,
    pub inbound: Mutex<SiteCounts>,
    /// Why this gateway rejected the last client that claimed to be from the site. It is empty after a success.
    pub handshake_problem: Mutex<String>,
    trust: Mutex<Trust>,
}

#[derive(Default)]
struct Trust {
    /// The gateway's certificate and the peer's CAs, of which `tls` was made.
    source: Option<(Arc<Identity>, String)>,
    tls: Option<Arc<Identity>>,
    problem: String,
}

impl Peer {
    pub fn new(site: Site) -> Self {
        Self {
            site,
            group: Arc::default(),
            tunnels: Arc::new(Semaphore::new(TUNNELS_MAX)),
            handshakes: HandshakeLimit::new(HANDSHAKES_MAX),
            dials: Arc::new(Semaphore::new(HANDSHAKES_MAX)),
            meter: Arc::default(),
            outbound: Mutex::default(),
            inbound: Mutex::default(),
            handshake_problem: Mutex::default(),
            trust: Mutex::default(),
        }
    }

    /// This gateway's certificate, with only the peer's CAs. It is replaced when either changes.
    pub fn tls(&self) -> Option<Arc<Identity>> {
        self.trust.lock().tls.clone()
    }

    pub fn is_current(&self, tls: &Arc<Identity>) -> bool {
        self.trust.lock().tls.as_ref().is_some_and(|current| Arc::ptr_eq(current, tls))
    }

    /// Rebuilds the TLS configuration for this site, unless the gateway's certificate and the site's CAs are unchanged.
    pub fn set_trust(&self, keys: &KeyStore, own: Option<&Arc<Identity>>, authorities: &str) {
        let mut trust = self.trust.lock();
        let Some(own) = own else {
            *trust = Trust { problem: NO_CERTIFICATE.to_owned(), ..Trust::default() };
            return;
        };
        if trust.source.as_ref().is_some_and(|(known, pem)| Arc::ptr_eq(known, own) && pem == authorities) {
            return;
        }
        // Another network of this region shares this region's CAs.
        let foreign = matches!(self.site, Site::Region(_)).then_some(authorities);
        let (tls, problem) = match keys.gateway_identity(&own.name, foreign) {
            Ok(tls) => (Some(Arc::new(tls)), String::new()),
            Err(error) => (None, format!("failed to use its certificate authorities: {error}")),
        };
        *trust = Trust { source: Some((Arc::clone(own), authorities.to_owned())), tls, problem };
    }

    /// Whether a certificate that its CAs have signed is that of one of its gateways.
    pub fn is_gateway(&self, tables: &Tables, identity: &str) -> bool {
        node_of_gateway(identity).is_some_and(|node| match &self.site {
            Site::Region(_) => true,
            Site::Network(name) => tables.nodes.with_identity(node).is_some_and(|node| node.network == *name),
        })
    }

    /// Ends all its connections.
    pub fn close(&self) {
        *self.trust.lock() = Trust::default();
        self.group.close_if(|_| true);
        self.group.stop_waiting();
    }

    /// Why none of the site's gateways can be used. It is empty if one can.
    pub fn problem(&self) -> String {
        let trust_problem = self.trust.lock().problem.clone();
        if !trust_problem.is_empty() {
            return trust_problem;
        }
        let gateways: Vec<_> = self.group.paths().iter().filter_map(|path| path.status()).collect();
        if gateways.iter().any(|gateway| gateway.is_up) {
            return String::new();
        }
        let handshake_problem = self.handshake_problem.lock().clone();
        if !handshake_problem.is_empty() {
            return handshake_problem;
        }
        match gateways.first() {
            Some(gateway) => format!("gateway {}: {}", gateway.address, gateway.problem),
            None => "no gateway of it advertises an address or has connected; one side needs `advertise`".to_owned(),
        }
    }

    pub fn status(&self) -> SiteStatus {
        let (bytes_sent, bytes_received) = self.meter.bytes();
        SiteStatus {
            site: self.site.clone(),
            gateways: self.group.paths().iter().filter_map(|path| path.status()).collect(),
            problem: self.problem(),
            outbound: *self.outbound.lock(),
            inbound: *self.inbound.lock(),
            bytes_sent,
            bytes_received,
        }
    }
}

impl SiteCounts {
    pub(super) fn record(&mut self, answer: Answer) {
        match answer {
            Answer::Accepted => self.established += 1,
            Answer::Denied | Answer::NotExported => self.denied += 1,
            _ => self.failed += 1,
        }
    }
}
