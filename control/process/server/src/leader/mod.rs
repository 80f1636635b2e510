//! The leader's duties: tasks that start when this server gains leadership and are aborted when it loses it.
//! `Duties::start` lists them all.
//!
//! Apart from the replicated state, nothing is passed from leader to leader. In particular, the time that a node has
//! been without a session counts from zero after every election.
//!
//! A duty that panics is restarted, as it would be on another leader. Transferring leadership would not help if the
//! state is the cause, and would stop the other duties meanwhile.

mod autopilot;
mod balancer;
pub mod ca_rotation;
pub mod canary_analysis;
mod deployments_and_drains;
mod failure_detector;
pub mod gc;
pub(crate) mod initial_settings;
mod lock_expiry;
pub mod mesh_rollout;
mod node_pressure;
mod raft_membership;

use crate::cluster::aws::jwks;
use crate::cluster::aws::publish::{self, Publisher};
use crate::cluster::membership::Membership;
use crate::config::Timing;
use ca_rotation::CaRotator;
use cluster_state::Autopilot;
use consensus::Role;
use futures::future::BoxFuture;
use server_certificates::CertificateManager;
use server_core::auth::acl::Callers;
use server_core::clock::WallClock;
use server_core::housekeeping;
use server_core::raft::{Replica, only_in_term};
use server_core::snapshot::SnapshotSaver;
use server_nodes::preparations;
use server_nodes::sessions::Sessions;
use server_nodes::tunnels::Tunnels;
use server_nodes::volumes::VolumeManager;
use server_scheduling::autoscaling::Autoscaling;
use server_scheduling::{self as scheduling, Scheduler};
use server_storage::pushed_images::PushedImages;
use server_storage::volume_moves::VolumeMoves;
use server_traffic::Traffic;
use std::sync::Arc;
use std::time::Duration;
use tokio::task::JoinSet;

/// Pause before a duty that has ended is restarted.
const RESTART_DELAY: Duration = Duration::from_secs(1);

/// The handles from which each duty gets those that it needs.
pub(crate) struct Leader {
    pub replica: Arc<Replica>,
    pub traffic: Arc<Traffic>,
    pub autoscaling: Arc<Autoscaling>,
    pub callers: Arc<Callers>,
    pub clock: Arc<WallClock>,
    pub timing: Timing,
    pub membership: Arc<Membership>,
    /// Autopilot's settings from this server's configuration, for a cluster in which nobody has changed them yet.
    pub initial_autopilot: Option<Autopilot>,
    /// The same for the scheduler.
    pub scheduler_defaults: Option<config::SchedulerDefaults>,
    pub mesh_mtls: Option<model::MtlsMode>,
    pub sessions: Arc<Sessions>,
    pub scheduler: Arc<Scheduler>,
    pub volumes: Arc<VolumeManager>,
    pub tunnels: Arc<Tunnels>,
    pub pushed_images: PushedImages,
    pub ca_rotation: Arc<CaRotator>,
    pub secrets: Arc<Publisher>,
    pub acl_replication: Arc<crate::cluster::acl_replication::AclReplication>,
    pub snapshots: Option<Arc<SnapshotSaver>>,
    pub certificates: Arc<CertificateManager>,
}

/// Starts and stops the duties as leadership is gained and lost.
pub(crate) async fn supervise(leader: Leader) {
    let leader = Arc::new(leader);
    let server = leader.replica.id().0;
    let mut status = leader.replica.status().clone();
    let mut duties: Option<Duties> = None;
    loop {
        let (is_leader, term) = {
            let status = status.borrow_and_update();
            (status.role == Role::Leader, status.term)
        };

        // The watch shows only the newest status. A new term means that leadership was lost in between, even if this
        // server leads again.
        if duties.as_ref().is_some_and(|duties| !is_leader || duties.term != term) {
            tracing::info!(server, "cluster leadership lost");
            duties = None;
            leader.sessions.close_all();
        }
        if is_leader && duties.is_none() {
            tracing::info!(server, term, "cluster leadership acquired");
            duties = Some(Duties::start(Arc::clone(&leader), term));
        }

        if status.changed().await.is_err() {
            return;
        }
    }
}

/// Starts one run of a duty.
type Duty = dyn Fn(Arc<Leader>) -> BoxFuture<'static, ()> + Send + Sync;

/// Dropping it aborts the duties.
struct Duties {
    leader: Arc<Leader>,
    term: u64,
    tasks: JoinSet<()>,
}

impl Duties {
    fn start(leader: Arc<Leader>, term: u64) -> Self {
        let snapshots = leader.snapshots.clone();
        let mut duties = Self { leader, term, tasks: JoinSet::new() };
        duties.spawn("scheduling", move |leader| scheduling::run(leader.scheduler.clone(), term));
        duties.spawn("periodic jobs", |leader| scheduling::child_jobs::launch_periodic(leader.replica.clone()));
        duties.spawn("garbage collection", |leader| gc::run(leader.replica.clone(), leader.timing));
        duties.spawn("rebalancing", |leader| {
            scheduling::rebalance::run(leader.replica.clone(), leader.timing.rebalance_after)
        });
        duties.spawn("deployments and drains", |leader| {
            deployments_and_drains::run(leader.replica.clone(), leader.clock.clone())
        });
        duties.spawn("canary analysis", |leader| canary_analysis::run(leader.replica.clone(), leader.traffic.clone()));
        duties.spawn("autoscaling", |leader| leader.autoscaling.clone().run(leader.callers.clone()));
        duties.spawn("volumes", |leader| leader.volumes.clone().detach_unused());
        duties.spawn("preparations", |leader| preparations::run(leader.replica.clone(), leader.tunnels.clone()));
        duties.spawn("volumes of images", |leader| {
            server_storage::image_volumes::run(leader.replica.clone(), leader.tunnels.clone())
        });
        duties.spawn("volume moves", |leader| VolumeMoves::new(leader.replica.clone(), leader.tunnels.clone()).run());
        duties.spawn("pushed images", |leader| leader.pushed_images.clone().maintain());
        // These proposals must not reach the next leader, to which the agents may have told something newer.
        duties.spawn("failure detection", move |leader| {
            only_in_term(term, failure_detector::run(leader.replica.clone(), leader.sessions.clone(), leader.timing))
        });
        duties.spawn("node pressure", async |leader| node_pressure::run(&leader.replica, &leader.sessions).await);
        duties.spawn("raft membership", async |leader| {
            let autopilot = leader.initial_autopilot.as_ref();
            let scheduler = leader.scheduler_defaults.as_ref();
            raft_membership::run(&leader.replica, &leader.membership, autopilot, scheduler).await;
        });
        duties.spawn("mTLS rollout", async |leader| {
            mesh_rollout::run(&leader.replica, &leader.sessions, leader.mesh_mtls).await;
        });
        duties.spawn("load balancer", async |leader| {
            let listener = leader.secrets.config.listener.clone();
            balancer::run(&leader.replica, &leader.sessions, &leader.traffic, listener).await;
        });
        duties.spawn("lock expiry", async |leader| lock_expiry::run(&leader.replica).await);
        duties
            .spawn("token expiry", async |leader| server_core::auth::acl::delete_expired_tokens(&leader.replica).await);
        duties.spawn("ACL replication", async |leader| leader.acl_replication.run().await);
        duties.spawn("CA rotation", async |leader| leader.ca_rotation.run().await);
        duties.spawn("secrets", |leader| publish::run(leader.secrets.clone()));
        duties.spawn("public keys", |leader| jwks::run(leader.secrets.clone()));
        duties.spawn("ingress certificates", |leader| leader.certificates.clone().run());
        if let Some(saver) = snapshots {
            duties.spawn("snapshots", move |_| saver.clone().run());
        }
        duties
    }

    /// Boxes the duty's future, so that all duties share one copy of the code that runs them.
    fn spawn<F>(&mut self, name: &'static str, duty: impl Fn(Arc<Leader>) -> F + Send + Sync + 'static)
    where
        F: Future<Output = ()> + Send + 'static,
    {
        self.spawn_boxed(name, Arc::new(move |leader| Box::pin(duty(leader))));
    }

    /// Each duty starts once this server has applied everything that earlier leaders committed, because decisions need
    /// the newest state.
    fn spawn_boxed(&mut self, name: &'static str, duty: Arc<Duty>) {
        let leader = Arc::clone(&self.leader);
        self.tasks.spawn(restart_on_exit(name, move || {
            let leader = Arc::clone(&leader);
            let duty = Arc::clone(&duty);
            async move {
                while leader.replica.read_barrier().await.is_err() {}
                duty(leader).await;
            }
        }));
    }
}

/// Runs a duty, and restarts it whenever it exits.
pub(crate) async fn restart_on_exit<F>(name: &'static str, duty: impl Fn() -> F)
where
    F: Future<Output = ()> + Send + 'static,
{
    loop {
        // A set, because dropping it ends the task.
        let mut running = JoinSet::new();
        running.spawn(housekeeping::scope(duty()));
        running.join_next().await;
        tracing::error!(duty = name, "a duty exited unexpectedly; restarting it. This is a bug");
        tokio::time::sleep(RESTART_DELAY).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::sync::atomic::{AtomicU32, Ordering};

    #[tokio::test(start_paused = true)]
    async fn a_duty_that_panics_is_restarted() {
        let begun = Arc::new(AtomicU32::new(0));
        let done = Arc::new(tokio::sync::Notify::new());
        let duty = {
            let done = Arc::clone(&done);
            move || {
                let run = begun.fetch_add(1, Ordering::Relaxed);
                let done = Arc::clone(&done);
                async move {
                    assert!(run > 0, "a bug");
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
