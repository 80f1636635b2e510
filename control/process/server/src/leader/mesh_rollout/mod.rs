//! Takes the nodes from the stage that they are at to the mTLS mode that is asked for. The decisions are in
//! [`cluster_state::mesh::rollout`].
//!
//! The stages are replicated, and agents repeat their progress in every heartbeat, so a new leader continues where the
//! last one was.

mod modes;

pub use modes::ModeSource;

use catalog::Catalog;
use cluster_state::mesh::rollout::{Hold, NodeProgress, next_step};
use cluster_state::{Command, MeshChange, Rollout, Table};
use mesh_config::ConfigEntries;
use model::{MeshScope, MtlsMode, MtlsStage, NodeId, Scoped};
use server_core::raft::Replica;
use server_core::state::watch::Topic;
use server_nodes::sessions::{MeshProgress, Sessions};
use std::collections::HashMap;
use std::time::Duration;

/// How often the nodes' progress is checked while a mode is not in effect yet.
const MOVING_INTERVAL: Duration = Duration::from_millis(100);
/// How soon a new job or node is noticed otherwise.
const IDLE_INTERVAL: Duration = Duration::from_secs(1);

/// Where the rollout is, and what it waits for. Only the leader knows.
#[derive(Debug, Default)]
pub struct RolloutStatus {
    pub scopes: Vec<ScopeStatus>,
    pub nodes: Vec<NodeStatus>,
}

#[derive(Debug)]
pub struct ScopeStatus {
    pub scope: MeshScope,
    pub mode: MtlsMode,
    /// `None` if nothing sets a mode for it or its parents.
    pub source: Option<ModeSource>,
    pub stage: MtlsStage,
}

#[derive(Debug)]
pub struct NodeStatus {
    pub id: NodeId,
    /// Why the rollout waits for it.
    pub hold: Option<Hold>,
    pub has_session: bool,
    /// As in [`model::MeshReport`].
    pub problem: String,
    pub plain_connections: u64,
}

/// Runs while this server leads. `default_mode` is from its configuration.
pub(crate) async fn run(replica: &Replica, sessions: &Sessions, default_mode: Option<MtlsMode>) {
    let changes = replica.watches().subscribe(vec![Topic::Table(Table::Cluster)]);
    let (mut stored, mut entries) = Default::default();
    loop {
        // The config entries are parsed again only when they have changed.
        let catalog = replica.snapshot();
        if stored != *catalog.mesh().config_entries() {
            stored = model::StoredEntries::clone(catalog.mesh().config_entries());
            entries = read_entries(&catalog);
        }

        let modes = only_modes(&modes::requested(&catalog, &entries));
        if let Some(change) = next_change(&catalog, sessions, &modes, default_mode) {
            match replica.propose(Command::ChangeMesh(change.clone())).await {
                Ok(_) => log_steps(catalog.mesh().rollout(), &change, &modes),
                Err(error) => tracing::warn!(%error, "failed to advance the rollout of mTLS modes; will retry"),
            }
        }

        // The nodes' progress is not in the catalog, so it is polled while steps remain.
        let is_moving = forbidding_holds(catalog.mesh().rollout(), &modes).is_some();
        tokio::time::sleep(MOVING_INTERVAL).await;
        if !is_moving {
            let _ = tokio::time::timeout(IDLE_INTERVAL, changes.changed()).await;
        }
    }
}

pub(crate) fn status(catalog: &Catalog, sessions: &Sessions) -> RolloutStatus {
    let rollout = catalog.mesh().rollout();
    let progress = sessions.mesh_progress();
    let requested = modes::requested(catalog, &read_entries(catalog));
    let modes = only_modes(&requested);
    let mut status = RolloutStatus::default();
    for scope in rollout.scopes(&modes) {
        status.scopes.push(ScopeStatus {
            mode: modes.of(&scope).unwrap_or_default(),
            source: requested.of(&scope).map(|(_, source)| source),
            stage: rollout.stage(&scope),
            scope,
        });
    }

    let mut awaited = forbidding_holds(rollout, &modes).unwrap_or_default();
    if rollout.is_active() {
        // The last step is in effect only when the nodes have applied it.
        awaited.extend([Hold::NotApplied, Hold::NotReady]);
    }
    for node in nodes(catalog, &progress).iter().filter(|node| node.is_reachable) {
        status.nodes.push(NodeStatus {
            id: node.id,
            hold: rollout.hold(node).filter(|hold| awaited.contains(hold)),
            has_session: progress.contains_key(&node.id),
            problem: node.report.map(|report| report.problem.clone()).unwrap_or_default(),
            plain_connections: node.report.map_or(0, |report| report.plain_connections),
        });
    }
    status
}

/// Entries that this release cannot read are left out.
pub(crate) fn read_entries(catalog: &Catalog) -> ConfigEntries {
    ConfigEntries::from_stored(catalog.mesh().config_entries().values().map(|entry| entry.body.as_str())).0
}

fn next_change(
    catalog: &Catalog,
    sessions: &Sessions,
    modes: &Scoped<MtlsMode>,
    default_mode: Option<MtlsMode>,
) -> Option<MeshChange> {
    let rollout = catalog.mesh().rollout();

    // The configured mode is stored before any step is taken. A new cluster gets its initial stage first, and the mode
    // in the next round.
    if let Some(mode) = default_mode.filter(|mode| catalog.mesh().settings().default_mode != Some(*mode)) {
        return Some(initial_stage(catalog, mode).map_or(MeshChange::SetDefaultMode(mode), MeshChange::Advance));
    }

    if !rollout.is_active() && modes.values().all(|mode| mode == MtlsMode::Off) {
        return None;
    }
    rollout.advanced(modes, &nodes(catalog, &sessions.mesh_progress())).map(MeshChange::Advance)
}

/// A cluster that is created with a mode starts in it, whichever nodes have joined already: it has no traffic to protect.
fn initial_stage(catalog: &Catalog, mode: MtlsMode) -> Option<Rollout> {
    let mesh = catalog.mesh();
    let is_new = mesh.settings().default_mode.is_none() && **mesh.rollout() == Rollout::default();
    if !is_new || catalog.jobs().iter().next().is_some() || mode == MtlsMode::Off {
        return None;
    }
    let stages = Scoped::from_iter([(MeshScope::Cluster, MtlsStage::from(mode))]);
    Some(Rollout { stages, ..Rollout::default() })
}

fn only_modes(requested: &Scoped<(MtlsMode, ModeSource)>) -> Scoped<MtlsMode> {
    requested.iter().map(|(scope, (mode, _))| (scope, mode)).collect()
}

/// What would forbid one of the steps that remain. `None` if none remains.
fn forbidding_holds(rollout: &Rollout, modes: &Scoped<MtlsMode>) -> Option<Vec<Hold>> {
    let mut steps: Vec<&[Hold]> = Vec::new();
    for scope in rollout.scopes(modes) {
        let stage = rollout.stage(&scope);
        let target = MtlsStage::from(modes.of(&scope).unwrap_or_default());
        if stage != target {
            let (_, holds) = next_step(stage, target);
            steps.push(holds);
        }
    }
    if steps.is_empty() { None } else { Some(steps.concat()) }
}

fn nodes<'a>(catalog: &Catalog, progress: &'a HashMap<NodeId, MeshProgress>) -> Vec<NodeProgress<'a>> {
    let of_node = |node: &std::sync::Arc<model::Node>| {
        let progress = progress.get(&node.id);
        NodeProgress {
            id: node.id,
            is_reachable: node.status.is_reachable(),
            supports_tunnels: node.supports_tunnels(),
            applied: progress.and_then(|progress| progress.applied),
            report: progress.and_then(|progress| progress.report.as_ref()),
        }
    };
    catalog.nodes().iter().map(of_node).collect()
}

fn log_steps(before: &Rollout, change: &MeshChange, modes: &Scoped<MtlsMode>) {
    let MeshChange::Advance(after) = change else { return };
    for scope in before.scopes(modes).into_iter().filter(|scope| before.stage(scope) != after.stage(scope)) {
        let stage = after.stage(&scope).as_str();
        let mode = modes.of(&scope).unwrap_or_default().as_str();
        tracing::info!(%scope, stage, mode, "the rollout of an mTLS mode has advanced");
    }
}
