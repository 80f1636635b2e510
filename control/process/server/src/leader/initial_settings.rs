//! Applies the scheduler settings from this server's configuration to a cluster in which nobody has changed them yet.

use cluster_state::{Algorithm, Command, Refusal, SchedulerSettings};
use config::SchedulerDefaults;
use model::Index;
use server_core::raft::{ProposeError, Replica};

pub(crate) async fn apply_scheduler_defaults(replica: &Replica, defaults: &SchedulerDefaults) {
    let catalog = replica.snapshot();
    let current = *catalog.cluster().scheduler_settings();

    // The check-and-set on index 0 fails if an operator has changed the settings meanwhile.
    let command = Command::SetScheduler { settings: with_defaults(current, defaults), cas: Some(Index(0)) };
    let is_untouched = catalog.cluster().bootstrap_record().is_some() && current.modified_at_index == Index(0);
    if !is_untouched || command.feature_level() > catalog.feature_level() {
        return;
    }

    match replica.propose(command).await {
        Ok(_) => tracing::info!("applied the scheduler settings from the configuration"),
        Err(ProposeError::Refused(Refusal::CasMismatch { .. })) => {}
        Err(error) => {
            tracing::warn!(%error, "failed to apply the scheduler settings from the configuration; will retry")
        }
    }
}

fn with_defaults(mut settings: SchedulerSettings, defaults: &SchedulerDefaults) -> SchedulerSettings {
    settings.algorithm = defaults.algorithm.as_deref().and_then(Algorithm::parse).unwrap_or(settings.algorithm);
    for (setting, default) in [
        (&mut settings.memory_oversubscription, defaults.memory_oversubscription),
        (&mut settings.preemption.system, defaults.preempt_system),
        (&mut settings.preemption.sysbatch, defaults.preempt_sysbatch),
        (&mut settings.preemption.batch, defaults.preempt_batch),
        (&mut settings.preemption.service, defaults.preempt_service),
        (&mut settings.rejects_jobs, defaults.reject_job_registration),
        (&mut settings.is_paused, defaults.pause_eval_broker),
    ] {
        *setting = default.unwrap_or(*setting);
    }
    settings
}
