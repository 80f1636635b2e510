//! Background tasks that keep the node's description up to date, and pass state from one subsystem to another.

use agent_allocs::csi::Csi;
use agent_allocs::{Allocs, ServerContact};
use agent_core::checks::is_timing_out;
use agent_core::cluster::{AllocReports, SessionStatus};
use agent_core::datapath::DataPath;
use agent_core::node::description::NodeDescription;
use agent_daemons::{ingress, resolver, service_mesh};
use cloud::Cloud;
use daemon::LogFollower;
use model::node::closed_ports::{self, ClosedPorts};
use model::{AllocId, Node, RegistrationSet};
use ordered::CollectMap;
use std::collections::BTreeSet;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tracing::{Instrument, Span};
use usertext::one_line;
use vault::VaultClient;

/// Interval for checking the machine's hardware and container engines.
const FINGERPRINT_INTERVAL: Duration = Duration::from_secs(30);
const CLOUD_RETRY: Duration = Duration::from_secs(10);
const VAULT_CHECK_INTERVAL: Duration = Duration::from_secs(60);
const VAULT_RETRY: Duration = Duration::from_secs(5);
const LOG_INTERVAL: Duration = Duration::from_secs(1);
/// The shortest time between two searches of all checks for timeouts.
const CHECK_SEARCH_PAUSE: Duration = Duration::from_millis(100);

/// Starts the tasks that update the node's description.
pub(super) fn spawn_fingerprinters(
    description: &Arc<NodeDescription>,
    csi: Csi,
    vault: Option<VaultClient>,
    cloud: Option<Cloud>,
    work: &mut JoinSet<()>,
) {
    let refresh_machine = |description: &NodeDescription| {
        if description.refresh_machine() {
            limit_tasks(&description.node());
        }
    };
    work.spawn(refresh_periodically(Arc::clone(description), NodeDescription::refresh_drivers).in_current_span());
    work.spawn(refresh_periodically(Arc::clone(description), refresh_machine).in_current_span());
    work.spawn(Arc::clone(description).follow_mtu());
    work.spawn(follow_plugins(Arc::clone(description), csi));
    if let Some(vault) = vault {
        work.spawn(fingerprint_vault(vault, Arc::clone(description)).in_current_span());
    }
    if let Some(cloud) = cloud {
        work.spawn(fetch_cloud_attributes(cloud, Arc::clone(description)).in_current_span());
    }
}

/// Informs the allocation manager whether there is a session with a server.
pub(super) async fn follow_session(allocs: Allocs, mut status: watch::Receiver<SessionStatus>) {
    loop {
        allocs.set_contact(ServerContact::of(&status.borrow_and_update()));
        if status.changed().await.is_err() {
            return;
        }
    }
}

/// Tells the data path which allocations and registered services hang.
pub(super) async fn follow_check_timeouts(
    mut reports: watch::Receiver<AllocReports>,
    mut registered: watch::Receiver<RegistrationSet>,
    data_path: Arc<dyn DataPath>,
) {
    let mut sent = BTreeSet::new();
    loop {
        let ids = unresponsive(&reports.borrow_and_update(), &registered.borrow_and_update());
        if ids != sent {
            if let Err(error) = data_path.set_unresponsive(ids.clone()).await {
                tracing::warn!(error = one_line(&error), "failed to tell the data path which instances hang");
            }
            sent = ids;
        }
        tokio::time::sleep(CHECK_SEARCH_PAUSE).await;
        tokio::select! {
            Ok(()) = reports.changed() => {}
            Ok(()) = registered.changed() => {}
            else => return,
        }
    }
}

fn unresponsive(reports: &AllocReports, registered: &RegistrationSet) -> BTreeSet<AllocId> {
    let mut ids = BTreeSet::new();
    for report in reports.values() {
        if report.checks.values().any(|check| is_timing_out(check.health, &check.output)) {
            ids.insert(report.alloc_id);
        }
    }
    for service in registered.services.values() {
        if service.checks.iter().any(|check| is_timing_out(check.health, &check.output)) {
            ids.insert(service.instance_id());
        }
    }
    ids
}

/// Passes the values of `from` on, from the moment at which `gate` has one.
pub async fn relay_after<G, T: Clone>(
    mut gate: watch::Receiver<Option<G>>,
    mut from: watch::Receiver<T>,
    to: watch::Sender<T>,
) {
    if gate.wait_for(Option::is_some).await.is_err() {
        return;
    }
    while from.changed().await.is_ok() {
        to.send_replace(from.borrow_and_update().clone());
    }
}

/// Periodically refreshes a part of the node's description: container engines and hardware may come and go. Each part
/// has its own loop, because a hanging engine or disk may block it.
async fn refresh_periodically(description: Arc<NodeDescription>, refresh: fn(&NodeDescription)) {
    loop {
        tokio::time::sleep(FINGERPRINT_INTERVAL).await;
        let description = Arc::clone(&description);
        let span = Span::current();
        let _ = tokio::task::spawn_blocking(move || span.in_scope(|| refresh(&description))).await;
    }
}

/// Reads the cloud's metadata, retrying until it answers: the machine may boot before its network is
/// up.
async fn fetch_cloud_attributes(cloud: Cloud, description: Arc<NodeDescription>) {
    loop {
        match cloud.attributes().await {
            Ok(attributes) => return description.add_attributes(attributes),
            Err(error) => tracing::warn!(%error, "failed to read cloud metadata; will retry"),
        }
        tokio::time::sleep(CLOUD_RETRY).await;
    }
}

/// Adds Vault's version to the node's description, which jobs with a `vault` block require. It is kept while Vault is
/// unreachable.
async fn fingerprint_vault(vault: VaultClient, description: Arc<NodeDescription>) {
    loop {
        let pause = match vault.health().await {
            Ok(found) => {
                let found = found.into_iter().filter(|(_, value)| !value.is_empty());
                let found = found.chain([("accessible", "true".to_owned())]);
                description.add_attributes(found.map(|(key, value)| (format!("vault.{key}"), value)).collect_map());
                VAULT_CHECK_INTERVAL
            }
            Err(error) => {
                tracing::warn!(%error, "failed to fingerprint Vault; jobs with a `vault` block are not placed here until this has succeeded once");
                VAULT_RETRY
            }
        };
        tokio::time::sleep(pause).await;
    }
}

/// Adds the CSI plugins that run on this node to its description.
async fn follow_plugins(description: Arc<NodeDescription>, csi: Csi) {
    let mut changes = csi.changes();
    loop {
        changes.mark_unchanged();
        description.set_plugins(csi.plugins());
        if changes.changed().await.is_err() {
            return;
        }
    }
}

/// Limits the memory of all tasks together, so that what is reserved stays available to the system.
pub(super) fn limit_tasks(node: &Node) {
    if !node.runs_tasks() || (!node.has_data_path() && cgroups::unusable_reason().is_some()) {
        return;
    }
    if let Err(error) = cgroups::limit_node(&node.id.short(), node.resources.memory_mb.saturating_mul(1 << 20)) {
        tracing::warn!(
            error = one_line(&error),
            "failed to limit the total memory of tasks; they may use reserved memory"
        );
    }
}

/// Passes what the node's daemons log on to the agent's log.
pub(super) async fn forward_daemon_logs(data_dir: PathBuf) {
    let mut followers = [
        LogFollower::new("dns", resolver::directory(&data_dir)),
        LogFollower::new("ingress", ingress::directory(&data_dir)),
        LogFollower::new("mesh", service_mesh::directory(&data_dir)),
    ];
    loop {
        for follower in &mut followers {
            follower.forward();
        }
        tokio::time::sleep(LOG_INTERVAL).await;
    }
}

/// Tells the servers which ports the node's firewall closes, so that they can warn those who ask for one.
pub(super) async fn publish_closed_ports(description: Arc<NodeDescription>, mut closed: watch::Receiver<ClosedPorts>) {
    loop {
        let attributes = closed.borrow_and_update().attributes();
        description.set_attributes(closed_ports::ATTRIBUTE_PREFIX, attributes);
        if closed.changed().await.is_err() {
            return;
        }
    }
}
