//! Follows the machine's lifecycle: fetches the join token at launch, and drains the node before a shutdown, a
//! scale-in or a spot interruption.
//!
//! ```text
//!   start ──> no notice ──> eligible again, launch hook
//!                 │ spot notice, or the group terminates the instance
//!                 ▼
//!               drain, and wait for its volumes to leave (heartbeats) ──> termination hook
//! ```

mod join_token;
mod protection;
mod self_drain;
mod shutdown;

pub(crate) use join_token::with_join_token;
pub(crate) use shutdown::is_host_shutting_down;

use agent_core::cluster::{ServerClient, SessionStatus};
use agent_core::config::LifecycleConfig;
use cloud::{AwsClient, Instance, Notices};
use config::DrainOnShutdown;
use protection::Protection;
use self_drain::{DrainSpec, SelfDrain};
use std::convert::Infallible;
use std::future::pending;
use std::path::Path;
use std::time::{Duration, SystemTime};
use tokio::sync::watch;
use tokio::time::Instant;

const HOOK_DEADLINE_DEFAULT: Duration = Duration::from_secs(600);
/// Time for the tasks to stop between the drain's deadline and a spot interruption.
const SPOT_MARGIN: Duration = Duration::from_secs(30);
/// How long a shutdown waits for servers that do not answer. The tasks still need time to stop after it.
const SHUTDOWN_SERVER_TIMEOUT: Duration = Duration::from_secs(15);

pub(crate) struct Lifecycle {
    config: LifecycleConfig,
    instance: Instance,
    drain: SelfDrain,
    protection: Protection,
    session: watch::Receiver<SessionStatus>,
}

impl Lifecycle {
    pub fn new(
        config: LifecycleConfig,
        servers: ServerClient,
        session: watch::Receiver<SessionStatus>,
        data_dir: &Path,
    ) -> Self {
        let instance = Instance::new(&AwsClient::from_env(config.aws.region.clone()), &config.aws);
        Self {
            config,
            instance,
            drain: SelfDrain::new(servers, data_dir),
            protection: Protection::new(data_dir),
            session,
        }
    }

    /// Follows the instance's notices while the agent runs.
    pub async fn run(&self) -> Infallible {
        let (sender, notices) = watch::channel(None);
        tokio::select! {
            never = self.instance.watch(&sender) => never,
            never = self.follow(notices) => never,
        }
    }

    /// Drains the node, if it is configured so.
    pub async fn drain_for_shutdown(&self) {
        let Some(DrainOnShutdown { deadline, ignore_system_jobs }) = self.config.drain_on_shutdown else { return };
        let deadline = deadline.and_then(|deadline| Instant::now().checked_add(deadline));
        let spec = DrainSpec { deadline, ignore_system_jobs, message: "shutting down", is_termination: false };
        self.drain.run(|| spec, SHUTDOWN_SERVER_TIMEOUT).await;
    }

    async fn follow(&self, notices: watch::Receiver<Option<Notices>>) -> Infallible {
        loop {
            tokio::select! {
                () = until(&notices, |now| now != Notices::default()) => {}
                never = self.enter_service(&notices) => return never,
            }
            tokio::select! {
                () = self.drain_for_termination(&notices) => {}
                never = self.delay_termination(&notices) => return never,
            }
            // A spot instance that was hibernated comes back without its notice.
            until(&notices, |now| now.is_terminating || now.interruption.is_none()).await;
            if notices.borrow().is_some_and(|now| now.is_terminating) {
                tokio::select! {
                    () = self.protection.until_data_has_left(&self.drain) => {}
                    never = self.instance.delay_termination() => return never,
                }
                self.instance.complete_termination().await;
                pending::<!>().await;
            }
        }
    }

    /// Waits for the metadata service first: an agent that restarts during a termination must not end the drain.
    async fn enter_service(&self, notices: &watch::Receiver<Option<Notices>>) -> Infallible {
        until(notices, |now| now == Notices::default()).await;
        let _ = self.session.clone().wait_for(|status| status.connected_to.is_some()).await;
        self.drain.end().await;
        let protect = async {
            match self.config.aws.termination_hook {
                Some(_) => self.protection.follow(&self.instance, &self.drain).await,
                None => pending().await,
            }
        };
        tokio::join!(protect, self.instance.complete_launch()).0
    }

    async fn drain_for_termination(&self, notices: &watch::Receiver<Option<Notices>>) {
        let started = Instant::now();
        let clock = SystemTime::now();
        let limit = self.config.aws.drain_deadline.unwrap_or(HOOK_DEADLINE_DEFAULT);
        let spec = || {
            let (time, message) = time_to_drain(notices.borrow().unwrap_or_default(), limit, clock);
            DrainSpec { deadline: started.checked_add(time), ignore_system_jobs: false, message, is_termination: true }
        };
        self.drain.run(spec, Duration::MAX).await;
    }

    async fn delay_termination(&self, notices: &watch::Receiver<Option<Notices>>) -> Infallible {
        until(notices, |now| now.is_terminating).await;
        self.instance.delay_termination().await
    }
}

async fn until(notices: &watch::Receiver<Option<Notices>>, holds: impl Fn(Notices) -> bool) {
    // The sender lives as long as this future.
    let _ = notices.clone().wait_for(|now| now.is_some_and(&holds)).await;
}

/// How long a drain that began at `started` may take, and the reason for it.
fn time_to_drain(notices: Notices, hook_limit: Duration, started: SystemTime) -> (Duration, &'static str) {
    let Some(interruption) = notices.interruption else {
        return (hook_limit, "the Auto Scaling group terminates the instance");
    };
    let left = interruption.duration_since(started).unwrap_or_default().saturating_sub(SPOT_MARGIN);
    (if notices.is_terminating { left.min(hook_limit) } else { left }, "spot interruption")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_earlier_of_hook_and_spot_notice_sets_the_deadline() {
        let started = SystemTime::UNIX_EPOCH;
        let seconds = Duration::from_secs;
        let time = |is_terminating, spot: Option<u64>| {
            let notices = Notices { is_terminating, interruption: spot.map(|after| started + seconds(after)) };
            time_to_drain(notices, seconds(60), started).0.as_secs()
        };
        assert_eq!([time(true, None), time(false, Some(120)), time(true, Some(120))], [60, 90, 60]);
        assert_eq!([time(true, Some(50)), time(false, Some(10))], [20, 0]);
    }
}
