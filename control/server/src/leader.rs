//! The duties of the leader, as tasks that start with leadership and are stopped when it is lost.
//! [`crate::scheduling`] turns evaluations into plans, [`crate::routing`] sends routing data to
//! agents, [`crate::nodes`] decides which nodes are alive, [`crate::servers`] manages Raft's
//! membership, and this module advances rollouts and drains.
//!
//! Apart from the replicated state, nothing is handed from leader to leader. In particular, the
//! time a node has been without a session counts from zero after every election.
//!
//! A duty that panics begins again, as it would on another leader. That another server takes over would not help if the
//! state is the cause, and the other duties would stop meanwhile.

use crate::member::Member;
use crate::{AwsConfig, SnapshotSchedule};
use crate::{authority, aws, callers, due_steps, locks, nodes, routing, scheduling, servers, snapshots, volumes};
use consensus::Role;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::sync::watch;
use tokio::task::JoinSet;

/// How often rollouts are checked.
const TICK: Duration = Duration::from_millis(500);
/// A check takes long in a large cluster. The pause after it is this many times as long.
const PAUSES: u32 = 9;
/// Pause before a duty that has ended begins again.
const AGAIN_AFTER: Duration = Duration::from_secs(1);

/// The settings of the duties that write to places outside the cluster.
#[derive(Clone)]
pub(crate) struct Exports {
    pub aws: AwsConfig,
    pub snapshots: Option<SnapshotSchedule>,
}

/// Starts and stops the leader's duties as leadership is gained and lost.
pub(crate) async fn supervise(member: Arc<Member>, exports: Exports, stop: watch::Receiver<bool>) {
    let mut status = member.status.clone();
    let mut duties: Option<Duties> = None;
    let stopped = crate::rpc::until(stop);
    tokio::pin!(stopped);
    loop {
        let (leads, term) = {
            let status = status.borrow_and_update();
            (status.role == Role::Leader, status.term)
        };
        if duties.as_ref().is_some_and(|duties| !leads || duties.term != term) {
            tracing::info!(server = member.id.0, "this server leads no more");
            duties = None;
            member.sessions.close_all();
            member.routing.forget();
        }
        if leads && duties.is_none() {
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
    fn start(member: Arc<Member>, exports: Exports, term: u64) -> Self {
        let mut duties = Self { term, tasks: JoinSet::new() };
        duties.take_on("scheduling", &member, move |member| scheduling::run(member, term));
        duties.take_on("routing", &member, routing::follow);
        duties.take_on("periodic jobs", &member, scheduling::templates::launch_in_time);
        duties.take_on("garbage collection", &member, scheduling::garbage::collect_in_time);
        duties.take_on("rebalancing", &member, scheduling::rebalance::keep_balance);
        duties.take_on("rollouts", &member, follow_rollouts);
        duties.take_on("volumes", &member, volumes::detach_unused);
        duties.take_on("nodes", &member, nodes::keep_judging);
        duties.take_on("servers", &member, async |member| servers::keep_members(&member).await);
        duties.take_on("locks", &member, async |member| locks::keep_time(&member).await);
        duties.take_on("tokens", &member, async |member| callers::end_expired(&member).await);
        duties.take_on("certificates", &member, async |member| authority::lead(&member).await);
        duties.take_on("secrets", &member, move |member| aws::publish::keep_published(member, exports.aws.clone()));
        if let Some(schedule) = exports.snapshots {
            duties.take_on("snapshots", &member, move |member| snapshots::keep_saving(member, schedule.clone()));
        }
        duties
    }

    /// Each duty begins once this server has applied everything that earlier leaders committed, because decisions need the
    /// newest state.
    fn take_on<F>(
        &mut self,
        name: &'static str,
        member: &Arc<Member>,
        duty: impl Fn(Arc<Member>) -> F + Send + Sync + 'static,
    ) where
        F: Future<Output = ()> + Send + 'static,
    {
        let (member, duty) = (Arc::clone(member), Arc::new(duty));
        self.tasks.spawn(keep_up(name, move || {
            let (member, duty) = (Arc::clone(&member), Arc::clone(&duty));
            async move {
                while member.read_barrier().await.is_err() {}
                duty(member).await;
            }
        }));
    }
}

/// Runs a duty, and again whenever it ends.
async fn keep_up<F>(name: &'static str, duty: impl Fn() -> F)
where
    F: Future<Output = ()> + Send + 'static,
{
    loop {
        // A set, because dropping it ends the task.
        let mut running = JoinSet::new();
        running.spawn(duty());
        running.join_next().await;
        tracing::error!(duty = name, "a duty of the leader has ended, which is a defect: it begins again");
        tokio::time::sleep(AGAIN_AFTER).await;
    }
}

/// Advances rollouts and drains by the steps that become due over time or after an earlier step.
async fn follow_rollouts(member: Arc<Member>) {
    loop {
        let (catalog, began, time) = (member.snapshot(), Instant::now(), member.time());
        let steps = tokio::task::spawn_blocking(move || due_steps::commands(&catalog, time)).await;
        let pause = TICK.max(began.elapsed() * PAUSES);
        let Ok(steps) = steps else { return };
        for command in steps {
            if !due_steps::is_current(&member.snapshot(), &command) {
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
    async fn a_duty_that_panics_begins_again() {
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
            () = keep_up("test", duty) => unreachable!("it has no end"),
            () = done.notified() => {}
        }
    }
}
