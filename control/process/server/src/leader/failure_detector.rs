//! Node failure detection: feeds session states and probe reports to [`liveness::FailureDetector`], and proposes the
//! status changes that it returns.
//!
//! The detector starts empty with every leader. Of earlier leaders, only the statuses in the catalog count.

use crate::config::Timing;
use catalog::Catalog;
use liveness::{FailureDetector, MassFailure, NodeObservation};
use server_core::raft::Replica;
use server_nodes::sessions::Sessions;
use server_nodes::status::set_statuses;
use std::sync::Arc;
use std::time::Duration;
use tokio::task::spawn_blocking;
use tokio::time::Instant;

/// How often nodes are checked if there are no new reports, because deadlines may have passed.
const TICK: Duration = Duration::from_millis(250);
/// Minimum pause between two checks, however many reports arrive.
const PAUSE: Duration = Duration::from_millis(20);
/// A check of thousands of nodes takes some 10 ms. The pause after it is at least this many times as long.
const PAUSE_FACTOR: u32 = 4;
/// A process whose timers fire later than this is overloaded or was paused.
const OWN_DELAY_MAX: Duration = Duration::from_millis(500);
/// How long nodes are awaited after `server recover`. Unlike after a restore, they reconnect by themselves.
const RECONNECT_WAIT: Duration = Duration::from_secs(60);

pub(super) async fn run(replica: Arc<Replica>, sessions: Arc<Sessions>, timing: Timing) {
    let started = Instant::now();
    let mut config = detector_config(&timing);
    // Agents stay with the old leader for so much longer if it has only fallen silent.
    config.election_grace += liveness::patience_with_leader(replica.snapshot().nodes().iter().count());
    if replica.snapshot().cluster().is_recovering_own_log() {
        config.await_for = RECONNECT_WAIT;
    }
    let mut detector = FailureDetector::new(config, Duration::ZERO);
    let mut mass_failure = None;
    loop {
        let catalog = replica.snapshot();
        let checked_at = Instant::now();
        let links = Arc::clone(&sessions);
        let state = catalog.clone();
        // On a runtime thread, this would delay requests.
        let evaluated = spawn_blocking(move || {
            (detector.evaluate(started.elapsed(), &observe(&links, &state, timing.heartbeat_interval)), detector)
        });
        let Ok((changes, returned)) = evaluated.await else { return };
        detector = returned;
        log_mass_failure(&mut mass_failure, detector.mass_failure(started.elapsed()));

        let pause = PAUSE.max(checked_at.elapsed() * PAUSE_FACTOR);
        set_statuses(&replica, &catalog, &changes).await;
        // After the minimum pause, a new report starts the next check at once.
        let due_at = Instant::now() + pause + TICK;
        tokio::time::sleep(pause).await;
        let _ = tokio::time::timeout(TICK, sessions.changed()).await;

        let delay = due_at.elapsed();
        if delay > OWN_DELAY_MAX {
            tracing::warn!(?delay, "this server runs late; it gives agents more time to connect");
            detector.on_own_delay(started.elapsed());
        }
    }
}

fn detector_config(timing: &Timing) -> liveness::Config {
    let default = liveness::Config::default();
    liveness::Config {
        election_grace: timing.session_grace,
        down_after: timing.node_down_after.max(timing.heartbeat_grace),
        disconnected_for: default.disconnected_for.max(timing.heartbeat_grace),
        mass_failure_share: timing.storm_share,
        mass_failure_hold: timing.storm_hold,
        ..default
    }
}

fn observe(sessions: &Sessions, catalog: &Catalog, heartbeat_interval: Duration) -> Vec<NodeObservation> {
    let links = sessions.links(heartbeat_interval);
    catalog
        .nodes()
        .iter()
        .map(|node| NodeObservation::new(node, catalog.nodes().status_reason(node.id), links.get(&node.id)))
        .collect()
}

/// Logs the start and the end of a mass failure.
fn log_mass_failure(previous: &mut Option<MassFailure>, current: Option<MassFailure>) {
    match (previous.is_some(), current) {
        (false, Some(MassFailure { lost, nodes, .. })) => tracing::error!(
            lost,
            nodes,
            "mass node failure: rescheduling of their allocations is on hold; see `meshctl operator nodes`"
        ),
        (true, None) => tracing::warn!("rescheduling of lost allocations resumed"),
        _ => {}
    }
    *previous = current;
}
