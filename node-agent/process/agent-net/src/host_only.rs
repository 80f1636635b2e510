//! The networking of a node without a data path: tasks share the host's network, and DNS runs inside the agent.

use super::DnsAclWatch;
use agent_core::datapath::{AllocNetwork, DataPath, NetError, NetworkRequest};
use agent_daemons::resolver::{DnsClient, DnsClients};
use futures::future::BoxFuture;
use model::{AllocId, RoutedAllocs, RoutingSnapshot};
use nomad_api::routes::RouteReport;
use resolver::{ClientNamespaces, Counters, EmbeddedResolver, Settings, Stats};
use std::net::IpAddr;
use std::path::Path;
use tokio::sync::watch;
use tokio::task::JoinSet;

pub struct HostOnly {
    routing: watch::Sender<Option<RoutingSnapshot>>,
    dns_clients: watch::Sender<DnsClients>,
    dns: Option<Counters>,
}

impl HostOnly {
    /// Serves DNS in `work`, if the settings have an address. `directory` is the resolver's.
    pub fn start(
        settings: Settings,
        directory: &Path,
        acl: DnsAclWatch,
        work: &mut JoinSet<()>,
    ) -> Result<Self, NetError> {
        let (routing, updates) = watch::channel(None);
        let (dns_clients, clients) = watch::channel(DnsClients::default());
        let Some(address) = settings.addresses.first().copied() else {
            return Ok(Self { routing, dns_clients, dns: None });
        };
        resolver::empty_zone(&settings.domain, &settings.datacenter)?;
        let resolver = std::fs::create_dir_all(directory).and_then(|()| EmbeddedResolver::bind(settings, directory));
        let resolver = resolver.map_err(|source| NetError::DnsBind { address, source })?;
        let dns = Some(resolver.counters());
        work.spawn(serve_names(resolver, updates, acl, clients));
        Ok(Self { routing, dns_clients, dns })
    }
}

/// Passes the names to the resolver, once it is known which of them may be revealed.
async fn serve_names(
    mut resolver: EmbeddedResolver,
    mut routing: watch::Receiver<Option<RoutingSnapshot>>,
    mut acl: DnsAclWatch,
    mut clients: watch::Receiver<DnsClients>,
) {
    let mut applied = ClientNamespaces::default();
    loop {
        let namespaces = clients.borrow_and_update().namespaces();
        resolver.change_namespaces(namespaces.changes_since(&applied));
        applied = namespaces;

        let newest = (routing.borrow_and_update().clone(), acl.borrow_and_update().clone());
        if let (Some(routing), Some(acl)) = newest {
            let names = acl.filter(&routing).into_owned();
            resolver.set_names(RoutingSnapshot {
                allocs: RoutedAllocs::default(),
                mesh: Default::default(),
                ipv6_prefix: None,
                ..names
            });
        }
        tokio::select! {
            Ok(()) = routing.changed() => {}
            Ok(()) = acl.changed() => {}
            Ok(()) = clients.changed() => {}
            else => return,
        }
    }
}

impl DataPath for HostOnly {
    fn create_network(&self, _: AllocId, _: NetworkRequest) -> BoxFuture<'_, Result<AllocNetwork, NetError>> {
        Box::pin(async { Err(NetError::Unsupported) })
    }

    fn create_netns(&self, _: AllocId) -> BoxFuture<'_, Result<AllocNetwork, NetError>> {
        Box::pin(async { Err(NetError::Unsupported) })
    }

    fn add_dns_client(&self, id: AllocId, address: IpAddr, namespace: String) -> BoxFuture<'_, Result<(), NetError>> {
        self.dns_clients.send_if_modified(|clients| clients.add(DnsClient { network_id: id, address, namespace }));
        Box::pin(async { Ok(()) })
    }

    fn remove_network(&self, id: AllocId) -> BoxFuture<'_, Result<(), NetError>> {
        self.dns_clients.send_if_modified(|clients| clients.remove(id));
        Box::pin(async { Ok(()) })
    }

    fn retain_networks(&self, _: Vec<AllocId>) -> BoxFuture<'_, Result<(), NetError>> {
        Box::pin(async { Ok(()) })
    }

    fn set_routing(&self, routing: RoutingSnapshot) -> BoxFuture<'_, Result<(), NetError>> {
        self.routing.send_replace(Some(routing));
        Box::pin(async { Ok(()) })
    }

    fn report(&self) -> BoxFuture<'_, Result<RouteReport, NetError>> {
        Box::pin(async { Err(NetError::Unsupported) })
    }

    fn dns_stats(&self) -> Option<Stats> {
        self.dns.as_ref().map(Counters::read)
    }
}
