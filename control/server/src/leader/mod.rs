//! The duties of the leader, as tasks that start with leadership and are stopped when it is lost.
//! [`crate::scheduling`] turns evaluations into plans, [`crate::nodes::routing`] sends routing data to
//! agents, [`crate::nodes::status`] decides which nodes are alive, [`crate::leader::raft_membership`] manages Raft's
//! membership, and this module advances rollouts and drains.
//!
//! Apart from the replicated state, nothing is handed from leader to leader. In particular, the
//! time a node has been without a session counts from zero after every election.
//!
//! A duty that panics begins again, as it would on another leader. That another server takes over would not help if the
//! state is the cause, and the other duties would stop meanwhile.

pub(crate) mod autopilot;
pub(crate) mod ca_rotation;
pub(crate) mod deployments_and_drains;
pub(crate) mod gc;
pub(crate) mod lock_expiry;
pub(crate) mod raft_membership;

use crate::raft::replica::ServerState;
use crate::{AwsConfig, SnapshotSchedule};
use crate::{
    auth::acl,
    cluster::aws,
    nodes::{routing, status, volumes},
    scheduling,
    snapshot::schedule,
};
use consensus::Role;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::sync::watch;
use tokio::task::JoinSet;

/// How often rollouts are checked.
const TICK: Duration = Duration::from_millis(500);
/// A check takes long in a large cluster. The pause after it is this many times as long.
const PAUSE_FACTOR: u32 = 9;
/// Pause before a duty that has ended begins again.
const RESTART_DELAY: Duration = Duration::from_secs(1);

/// The settings of the duties that write to places outside the cluster.
#[derive(Clone)]
pub(crate) struct Exports {
    pub aws: AwsConfig,
    pub snapshots: Option<SnapshotSchedule>,
}

/// Starts and stops the leader's duties as leadership is gained and lost.
pub(crate) async fn supervise(member: Arc<ServerState>, exports: Exports, stop: watch::Receiver<bool>) {
    let mut status = member.status.clone();
    let mut duties: Option<Duties> = None;
    let stopped = crate::rpc::until(stop);
    tokio::pin!(stopped);
    loop {
        let (is_leader, term) = {
            let status = status.borrow_and_update();
            (status.role == Role::Leader, status.term)
        };
        if duties.as_ref().is_some_and(|duties| !is_leader || duties.term != term) {
            tracing::info!(server = member.id.0, "this server leads no more");
            duties = None;
            member.sessions.close_all();
            member.routing.clear();
        }
        if is_leader && duties.is_none() {
            tracing::info!(server = member.id.0, term, "this server leads the cluster");
            duties = Some(Duties::start(Arc::clone(&member), exports.clone(), term));
        }
        tokio::select! {
            changed = status.changed() => if changed.is_err() { return },
            () = &mut stopped => return,
        }
    }
}

/// Dropping it ends the duties.
struct Duties {
    term: u64,
    tasks: JoinSet<()>,
}

impl Duties {
    fn start(member: Arc<ServerState>, exports: Exports, term: u64) -> Self {
        let mut duties = Self { term, tasks: JoinSet::new() };
        duties.spawn("scheduling", &member, move |member| scheduling::run(member, term));
        duties.spawn("routing", &member, routing::follow);
        duties.spawn("periodic jobs", &member, scheduling::child_jobs::launch_periodic);
        duties.spawn("garbage collection", &member, crate::leader::gc::run);
        duties.spawn("rebalancing", &member, scheduling::rebalance::run);
        duties.spawn("rollouts", &member, follow_rollouts);
        duties.spawn("volumes", &member, volumes::detach_unused);
        duties.spawn("nodes", &member, status::keep_judging);
        duties.spawn("servers", &member, async |member| raft_membership::run(&member).await);
        duties.spawn("locks", &member, async |member| lock_expiry::run(&member).await);
        duties.spawn("tokens", &member, async |member| acl::delete_expired_tokens(&member).await);
        duties.spawn("certificates", &member, async |member| ca_rotation::lead(&member).await);
        duties.spawn("secrets", &member, move |member| aws::publish::run(member, exports.aws.clone()));
        if let Some(schedule) = exports.snapshots {
            duties.spawn("snapshots", &member, move |member| schedule::run(member, schedule.clone()));
        }
        duties
    }

    /// Each duty begins once this server has applied everything that earlier leaders committed, because decisions need the
    /// newest state.
    fn spawn<F>(
        &mut self,
        name: &'static str,
        member: &Arc<ServerState>,
        duty: impl Fn(Arc<ServerState>) -> F + Send + Sync + 'static,
    ) where
        F: Future<Output = ()> + Send + 'static,
    {
        let (member, duty) = (Arc::clone(member), Arc::new(duty));
        self.tasks.spawn(restart_on_exit(name, move || {
            let (member, duty) = (Arc::clone(&member), Arc::clone(&duty));
            async move {
                while member.read_barrier().await.is_err() {}
                duty(member).await;
            }
        }));
    }
}

/// Runs a duty, and again whenever it ends.
async fn restart_on_exit<F>(name: &'static str, duty: impl Fn() -> F)
where
    F: Future<Output = ()> + Send + 'static,
{
    loop {
        // A set, because dropping it ends the task.
        let mut running = JoinSet::new();
        running.spawn(duty());
        running.join_next().await;
        tracing::error!(duty = name, "a duty of the leader has ended, which is a defect: it begins again");
        tokio::time::sleep(RESTART_DELAY).await;
    }
}

/// Advances rollouts and drains by the steps that become due over time or after an earlier step.
async fn follow_rollouts(member: Arc<ServerState>) {
    loop {
        let (catalog, began, time) = (member.snapshot(), Instant::now(), member.time());
        let steps = tokio::task::spawn_blocking(move || deployments_and_drains::commands(&catalog, time)).await;
        let pause = TICK.max(began.elapsed() * PAUSE_FACTOR);
        let Ok(steps) = steps else { return };
        for command in steps {
            if !deployments_and_drains::is_current(&member.snapshot(), &command) {
                continue;
            }
            if let Err(error) = member.propose(command).await {
                tracing::info!(%error, "a step of a rollout or drain was not taken");
            }
        }
        tokio::time::sleep(pause).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::sync::atomic::{AtomicU32, Ordering};

    #[tokio::test(start_paused = true)]
    async fn a_duty_that_panics_is_restarted() {
        let (begun, done) = (Arc::new(AtomicU32::new(0)), Arc::new(tokio::sync::Notify::new()));
        let duty = {
            let done = Arc::clone(&done);
            move || {
                let (turn, done) = (begun.fetch_add(1, Ordering::Relaxed), Arc::clone(&done));
                async move {
                    assert!(turn > 0, "a defect");
                    done.notify_one();
                    std::future::pending().await
                }
            }
        };
        tokio::select! {
            () = restart_on_exit("test", duty) => unreachable!("it has no end"),
            () = done.notified() => {}
        }
    }
}
