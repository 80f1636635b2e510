//! Other networks and regions: keeps their instances out of the rings, and packets for them on this node.

use super::Stack;
use agent_core::cluster::sites::Viewer;
use dataplane::sites::{Sites, WHOLE};
use ipnet::IpNet;
use model::{NodeId, RoutingSnapshot};
use nomad_api::routes::RouteReport;
use nomad_api::routes::cluster::RemoteShares;
use ordered::CollectMap;
use std::collections::{BTreeMap, BTreeSet};
use usertext::one_line;

pub struct RemoteSites {
    viewer: Viewer,
    pub current: Sites,
    /// As of the last time that the rings were written.
    published: Sites,
    /// See [`dataplane::sites::View::regional`].
    pub regional: Option<RoutingSnapshot>,
    /// The ranges that have unreachable routes. `None`: an earlier agent may have left some.
    unreachable: Option<BTreeSet<IpNet>>,
}

impl RemoteSites {
    pub fn new(node_id: NodeId) -> Self {
        let (current, published) = Default::default();
        Self { viewer: Viewer::new(node_id), current, published, regional: None, unreachable: None }
    }

    /// Returns the routing of this network, and whether redirection or the remote addresses may have changed.
    pub fn update(&mut self, routing: &RoutingSnapshot) -> (RoutingSnapshot, bool) {
        let view = self.viewer.view(routing);
        let is_same = self.regional.as_ref().is_some_and(|before| before.federation == routing.federation)
            && self.current.layout == view.sites.layout
            && self.current.redirected == view.sites.redirected;
        (self.current, self.regional) = (view.sites, Some(view.regional));
        (view.direct, !is_same)
    }

    /// What to redirect while the rings are being written. A service that returns stays redirected until its ring has the
    /// instance that it returns to.
    pub fn in_transition(&self) -> Sites {
        let mut sites = self.current.clone();
        if sites.redirected != self.published.redirected {
            sites.redirected.extend(self.published.redirected.iter().cloned());
        }
        sites
    }

    /// Returns what to redirect now, if that differs from [`Self::in_transition`].
    pub fn on_rings_written(&mut self) -> Option<Sites> {
        let before = std::mem::replace(&mut self.published, self.current.clone());
        (before.redirected != self.current.redirected).then(|| self.current.clone())
    }

    pub fn expected_routes(&self, network: &netlink::Network) -> Vec<netlink::Expected> {
        self.unreachable.as_ref().map(|ranges| network.expected_unreachable_routes(ranges)).unwrap_or_default()
    }

    pub async fn restore_routes(&self, network: &netlink::Network) -> Result<(), netlink::Error> {
        match &self.unreachable {
            Some(ranges) => network.set_unreachable_routes(ranges).await,
            None => Ok(()),
        }
    }

    pub fn add_to_report(&self, report: &mut RouteReport) {
        let fractions = |shares: &BTreeMap<String, u16>| {
            shares.iter().map(|(name, share)| (name.clone(), f64::from(*share) / f64::from(WHOLE))).collect_map()
        };
        for service in &mut report.services {
            let shares = self.current.services.get(&service.name).filter(|shares| shares.leaves_network());
            service.remote = shares.map(|shares| RemoteShares {
                failed_over: shares.is_failed_over,
                regions: fractions(&shares.regions),
                networks: fractions(&shares.networks),
            });
        }
        let layout = &self.current.layout;
        let networks: BTreeSet<&str> = layout.far.values().map(|node| node.network.as_str()).collect();
        report.notices.extend(networks.into_iter().filter(|name| !layout.reaches_network(name)).map(|name| {
            format!(
                "the instances in network `{name}` cannot be reached; both networks need a gateway that is up, and one \
                 of them `client.gateway.advertise`"
            )
        }));
        let has_imports = self.regional.as_ref().is_some_and(|routing| !routing.federation.imports.is_empty());
        if has_imports && layout.gateways_of(&layout.network).next().is_none() {
            let text = "other regions' services cannot be reached, because this network has no gateway that is up; \
                        start an agent with -gateway";
            report.notices.push(text.to_owned());
        }
    }
}

impl Stack {
    /// Keeps packets from taking the default route, unencrypted: those for other sites and, with WireGuard, those for
    /// nodes that are down. `routing` is that of this network.
    pub(super) async fn sync_unreachable_routes(&mut self, routing: &RoutingSnapshot) {
        let mut ranges = self.sites.current.remote_ranges(&routing.federation);
        let peers = self.peers(routing).filter(|_| self.config.data_path.wireguard);
        ranges.extend(peers.flat_map(|node| node.blocks.iter().copied()));
        if self.sites.unreachable.as_ref() == Some(&ranges) {
            return;
        }
        self.sites.unreachable = None;
        match self.network.set_unreachable_routes(&ranges).await {
            Ok(()) => self.sites.unreachable = Some(ranges),
            Err(error) => tracing::error!(
                error = one_line(&error),
                "failed to add unreachable routes; packets for other sites or lost nodes may leave unencrypted"
            ),
        }
    }

    pub(super) async fn retry_unreachable_routes(&mut self) {
        if let Some(routing) = self.routing.clone().filter(|_| self.sites.unreachable.is_none()) {
            self.sync_unreachable_routes(&routing).await;
        }
    }
}
