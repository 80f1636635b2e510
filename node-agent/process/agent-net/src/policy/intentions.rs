//! Which services may connect to which, for services that want intentions enforced in the kernel.

use agent_core::cluster::client::{Entries, Lookup, ServerClient};
use agent_daemons::service_mesh::parse_intentions;
use futures::future::BoxFuture;
use model::{ConnectRules, RoutingSnapshot};
use std::sync::Arc;
use tokio::sync::watch;

/// `None` until a server has sent them.
pub type IntentionsWatch = watch::Receiver<Option<Arc<ConnectRules>>>;

/// Watches the servers' intentions from the moment that some service wants them enforced, or the mesh is used.
pub fn watch_intentions(
    servers: ServerClient,
    mut routing: watch::Receiver<Option<RoutingSnapshot>>,
    rules: watch::Sender<Option<Arc<ConnectRules>>>,
) -> BoxFuture<'static, ()> {
    Box::pin(async move {
        let is_needed = |routing: &Option<RoutingSnapshot>| {
            routing.as_ref().is_some_and(|routing| !routing.allocs.is_empty() || routing.mesh.is_used())
        };
        if routing.wait_for(is_needed).await.is_err() {
            return;
        }
        drop(routing);
        let on_update = |found: Option<Entries>| {
            let Some(entries) = found else { return };
            let parsed = parse_intentions(&entries)
                .into_iter()
                .map(|(source, destination, allow)| ((source, destination), allow));
            let fresh = Some(Arc::new(ConnectRules::of(parsed)));
            rules.send_if_modified(|current| std::mem::replace(current, fresh.clone()) != fresh);
        };
        servers.follow(&Lookup::Intentions, on_update).await;
    })
}
