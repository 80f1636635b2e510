//! Collects the inputs of the ingress: from the servers or, until one answers, from the saved state.

use super::OVERRIDES;
use super::known::{Known, OwnNode, RouteOverrides};
use super::saved;
use crate::allocs::Reports;
use crate::datapath::DataPath;
use crate::lookup::{ClusterData, Entries, Lookup};
use crate::session::LinkStatus;
use model::RoutingSnapshot;
use std::io::{self, ErrorKind};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::timeout;

/// How long the saved state is held back while an attempt to reach a server has neither failed nor brought routes.
const SERVERS_TIMEOUT: Duration = Duration::from_secs(3);

/// What the servers have said since the agent started.
#[derive(Clone)]
pub struct FromServers {
    pub routing: watch::Receiver<Option<RoutingSnapshot>>,
    pub overrides: watch::Receiver<Option<Arc<RouteOverrides>>>,
    pub is_drained: watch::Receiver<Option<bool>>,
}

/// What it takes to use the saved state.
pub struct Fallback {
    pub path: PathBuf,
    pub link: watch::Receiver<LinkStatus>,
    pub data_path: Arc<dyn DataPath>,
    pub allocs: watch::Receiver<Reports>,
}

/// Publishes the inputs for as long as the agent runs. Once the servers have said everything, the saved state is dropped.
pub async fn follow(own: OwnNode, mut servers: FromServers, fallback: Fallback, known: watch::Sender<Option<Known>>) {
    let restoring = fallback.follow(own, servers.clone(), &known);
    tokio::select! {
        biased;
        () = servers.until_complete(own) => {}
        () = restoring => servers.until_complete(own).await,
    }
    loop {
        known.send_replace(servers.known(own));
        if !servers.changed().await {
            return;
        }
    }
}

impl FromServers {
    fn known(&self, own: OwnNode) -> Option<Known> {
        let (routing, overrides) = (self.routing.borrow().clone()?, self.overrides.borrow().clone()?);
        let is_drained = (*self.is_drained.borrow())?;
        Some(Known { own, routing, overrides, is_drained, is_restored: false, lacks_kernel_routes: false })
    }

    /// Replaces the parts of a saved state that the servers have sent, whatever their generation.
    pub fn over(&self, mut saved: Known) -> Known {
        if let Some(routing) = &*self.routing.borrow() {
            (saved.routing, saved.lacks_kernel_routes) = (routing.clone(), false);
        }
        let overrides = self.overrides.borrow().clone().unwrap_or(saved.overrides);
        Known { overrides, is_drained: self.is_drained.borrow().unwrap_or(saved.is_drained), ..saved }
    }

    async fn until_complete(&mut self, own: OwnNode) {
        while self.known(own).is_none() && self.changed().await {}
    }

    /// Waits for a change; false if the agent is ending.
    async fn changed(&mut self) -> bool {
        tokio::select! {
            changed = self.routing.changed() => changed.is_ok(),
            changed = self.overrides.changed() => changed.is_ok(),
            changed = self.is_drained.changed() => changed.is_ok(),
        }
    }
}

impl Fallback {
    /// Publishes the saved state, checked against this node's allocations. Returns if there is none.
    async fn follow(mut self, own: OwnNode, mut servers: FromServers, known: &watch::Sender<Option<Known>>) {
        let Some(saved) = self.load(own).await else { return };
        tracing::info!(generation = %saved.routing.generation, "no server has sent routes yet; using the saved ones");
        loop {
            let verified = saved::verified(&saved, &self.allocs.borrow_and_update());
            known.send_replace(Some(servers.over(verified)));
            tokio::select! {
                Ok(()) = self.allocs.changed() => {}
                true = servers.changed() => {}
                else => return,
            }
        }
    }

    async fn load(&mut self, own: OwnNode) -> Option<Known> {
        let report = self.data_path.report().await.ok()?;
        let lacks_kernel_routes = report.tables.get("blocks").is_none_or(|blocks| blocks.used == 0);
        drop(timeout(SERVERS_TIMEOUT, self.link.wait_for(|link| link.last_error.is_some())).await);
        let path = self.path.clone();
        match tokio::task::spawn_blocking(move || saved::load(&path, own)).await.map_err(io::Error::other).flatten() {
            Ok(saved) => Some(Known { lacks_kernel_routes, ..saved }),
            Err(error) if error.kind() == ErrorKind::NotFound => None,
            Err(error) => {
                tracing::warn!(%error, path = %self.path.display(), "failed to read the saved routes; waiting for a server");
                None
            }
        }
    }
}

/// Watches the overrides that operators write below `fabio/config`.
pub async fn follow_overrides(servers: ClusterData, overrides: watch::Sender<Option<Arc<RouteOverrides>>>) {
    let tell = |found: Option<Entries>| {
        let mut entries = found.unwrap_or_default();
        entries
            .retain(|key, _| key.strip_prefix(OVERRIDES).is_some_and(|rest| rest.is_empty() || rest.starts_with('/')));
        let fresh = Some(Arc::new(RouteOverrides::parse(entries)));
        overrides.send_if_modified(|known| std::mem::replace(known, fresh.clone()) != fresh);
    };
    servers.follow(&Lookup::RouteOverrides, tell).await;
}

/// Watches whether this node is drained, so that the ingress can tell load balancers in front of it.
pub async fn follow_drain(servers: ClusterData, is_drained: watch::Sender<Option<bool>>) {
    let tell = |found: Option<Entries>| {
        let fresh = Some(found.is_some());
        is_drained.send_if_modified(|known| std::mem::replace(known, fresh) != fresh);
    };
    servers.follow(&Lookup::Drained, tell).await;
}
