//! Replaces a daemon that hangs.

use agent_core::node::repairs::{Damage, DamageKind, Repairs};
use daemon::{DaemonDir, Pinger};
use std::time::Duration;

const PING_INTERVAL: Duration = Duration::from_millis(1500);

/// Kills the daemon when it does not answer. The module that keeps it up to date then starts another one.
pub async fn run(name: &'static str, dir: DaemonDir, repairs: Repairs) {
    let mut pinger = Pinger::new(dir);
    let damage = [Damage::new(DamageKind::Daemon, format!("{name} did not answer, and was replaced"))];
    loop {
        if let Some(daemon) = pinger.ping().await
            && repairs.may_repair(&damage)
        {
            tracing::error!(waited_ms = daemon.waited.as_millis(), "{name} does not answer; killing it");
            match pinger.kill(&daemon) {
                Ok(()) => repairs.record(&damage),
                Err(error) => tracing::error!(%error, "failed to kill {name}; will retry"),
            }
        }
        tokio::time::sleep(PING_INTERVAL).await;
    }
}
