//! Collects the inputs of the ingress: from the servers or, until one answers, from the saved state.

use super::routing_cache;
use super::state::{IngressState, OwnNode, RouteOverrides};
use agent_core::cluster::client::{Entries, Lookup, ServerClient};
use agent_core::cluster::{AllocReports, SessionStatus};
use agent_core::datapath::{DataPath, OpenPorts};
use model::RoutingSnapshot;
use std::io::{self, ErrorKind};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::timeout;

/// How long the saved state is held back while an attempt to reach a server has neither failed nor brought routes.
const SERVERS_TIMEOUT: Duration = Duration::from_secs(3);

/// What the servers have sent since the agent started.
#[derive(Clone)]
pub struct ServerInputs {
    pub routing: watch::Receiver<Option<RoutingSnapshot>>,
    pub overrides: watch::Receiver<Option<Arc<RouteOverrides>>>,
    pub is_drained: watch::Receiver<Option<bool>>,
    pub link: watch::Receiver<SessionStatus>,
    /// What the data path has made of the routing.
    pub open_ports: watch::Receiver<Option<OpenPorts>>,
    /// The ports at which the ingress passes connections through.
    pub tcp_ports: Arc<[u16]>,
    pub has_tls: bool,
}

/// What is needed to serve from the routing cache.
pub struct CacheFallback {
    pub path: PathBuf,
    pub link: watch::Receiver<SessionStatus>,
    pub data_path: Arc<dyn DataPath>,
    pub allocs: watch::Receiver<AllocReports>,
}

/// Publishes the inputs for as long as the agent runs. Once the servers have sent all inputs, the saved state is
/// dropped.
pub async fn publish_state(
    own: OwnNode,
    mut servers: ServerInputs,
    fallback: CacheFallback,
    state: watch::Sender<Option<IngressState>>,
) {
    let restoring = fallback.serve_cached(own, servers.clone(), &state);
    tokio::select! {
        biased;
        () = servers.until_complete(own) => {}
        () = restoring => servers.until_complete(own).await,
    }
    loop {
        state.send_replace(servers.state(own));
        if !servers.changed().await {
            return;
        }
    }
}

impl ServerInputs {
    fn state(&self, own: OwnNode) -> Option<IngressState> {
        let routing = self.routing.borrow().clone()?;
        let overrides = self.overrides.borrow().clone()?;
        let is_drained = (*self.is_drained.borrow())?;
        let is_disconnected = self.link.borrow().connected_to.is_none();
        Some(IngressState {
            own,
            routing,
            overrides,
            is_drained,
            is_disconnected,
            open_ports: Some(self.open_ports.borrow().clone()?),
            tcp_ports: Arc::clone(&self.tcp_ports),
            has_tls: self.has_tls,
            is_restored: false,
            has_saved_routing: false,
            lacks_kernel_routes: false,
        })
    }

    /// Replaces the parts of a saved state that the servers have sent, whatever their generation.
    pub fn apply_to(&self, mut cached: IngressState) -> IngressState {
        if let Some(routing) = &*self.routing.borrow() {
            (cached.routing, cached.lacks_kernel_routes) = (routing.clone(), false);
            cached.has_saved_routing = false;
        }
        let overrides = self.overrides.borrow().clone().unwrap_or(cached.overrides);
        cached.open_ports.clone_from(&self.open_ports.borrow());
        cached.tcp_ports = Arc::clone(&self.tcp_ports);
        cached.has_tls = self.has_tls;
        IngressState { overrides, is_drained: self.is_drained.borrow().unwrap_or(cached.is_drained), ..cached }
    }

    async fn until_complete(&mut self, own: OwnNode) {
        while self.state(own).is_none() && self.changed().await {}
    }

    /// Waits for a change; false if the agent is shutting down.
    async fn changed(&mut self) -> bool {
        tokio::select! {
            changed = self.routing.changed() => changed.is_ok(),
            changed = self.overrides.changed() => changed.is_ok(),
            changed = self.is_drained.changed() => changed.is_ok(),
            changed = self.link.changed() => changed.is_ok(),
            Ok(()) = self.open_ports.changed() => true,
        }
    }
}

impl CacheFallback {
    /// Publishes the saved state, checked against this node's allocations. Returns if there is none.
    async fn serve_cached(
        mut self,
        own: OwnNode,
        mut servers: ServerInputs,
        state: &watch::Sender<Option<IngressState>>,
    ) {
        let Some(cached) = self.load(own).await else { return };
        tracing::info!(generation = %cached.routing.generation, "no server has sent routes yet; using the saved ones");
        loop {
            let verified = routing_cache::drain_stale_instances(&cached, &self.allocs.borrow_and_update());
            state.send_replace(Some(servers.apply_to(verified)));
            tokio::select! {
                Ok(()) = self.allocs.changed() => {}
                true = servers.changed() => {}
                else => return,
            }
        }
    }

    async fn load(&mut self, own: OwnNode) -> Option<IngressState> {
        let report = self.data_path.report().await.ok()?;
        let lacks_kernel_routes = report.tables.get("blocks").is_none_or(|blocks| blocks.used == 0);
        drop(timeout(SERVERS_TIMEOUT, self.link.wait_for(|link| link.last_error.is_some())).await);
        let path = self.path.clone();
        match tokio::task::spawn_blocking(move || routing_cache::load(&path, own))
            .await
            .map_err(io::Error::other)
            .flatten()
        {
            Ok(cached) => Some(IngressState { lacks_kernel_routes, ..cached }),
            Err(error) if error.kind() == ErrorKind::NotFound => None,
            Err(error) => {
                tracing::warn!(
                    %error,
                    path = %self.path.display(),
                    "failed to read the saved routes; waiting for a server"
                );
                None
            }
        }
    }
}

/// Watches the overrides that operators write below `fabio/config`.
pub async fn watch_overrides(servers: ServerClient, overrides: watch::Sender<Option<Arc<RouteOverrides>>>) {
    let on_update = |found: Option<Entries>| {
        let mut entries = found.unwrap_or_default();
        entries.retain(|key, _| route_tags::Overrides::is_key(key));
        let fresh = Some(Arc::new(RouteOverrides::parse(entries)));
        overrides.send_if_modified(|state| std::mem::replace(state, fresh.clone()) != fresh);
    };
    servers.follow(&Lookup::RouteOverrides, on_update).await;
}

/// Watches whether this node is drained, so that the ingress can tell load balancers in front of it.
pub async fn watch_drain(servers: ServerClient, is_drained: watch::Sender<Option<bool>>) {
    let on_update = |found: Option<Entries>| {
        let fresh = Some(found.is_some());
        is_drained.send_if_modified(|state| std::mem::replace(state, fresh) != fresh);
    };
    servers.follow(&Lookup::Drained, on_update).await;
}
