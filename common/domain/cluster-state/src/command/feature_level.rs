//! The feature level that each command needs.

use crate::command::Command;
use crate::{HostVolumeChange, RestoreScope, RestoreStep, features};

impl Command {
    /// The lowest feature level that a cluster must have for this command, so that every server understands it.
    pub fn feature_level(&self) -> u32 {
        match self {
            Command::Bootstrap { .. }
            | Command::UpsertServer(_)
            | Command::RemoveServer { .. }
            | Command::SetFeatureLevel { .. } => features::INITIAL,
            Command::RegisterJob { job, .. }
            | Command::PlaceJob { job, .. }
            | Command::DispatchJob { child: job, .. }
            | Command::LaunchPeriodic { child: Some(job), .. } => features::job_level(job),
            Command::CheckAndSet { change, .. } | Command::Attributed { change, .. } => {
                change.feature_level().max(features::BASELINE)
            }
            Command::ChunkedRestore(RestoreStep::Commit { scope: RestoreScope::Consul, .. }) => features::DATA_IDENTITY,
            Command::ChangeHostVolume(change) if never_pauses(change) => features::DATA_IDENTITY,
            Command::ChangeMesh(crate::MeshChange::SetSlots(_)) => features::SLOTS,
            // No `_` here: an older server halts on a command that it does not know, so the compiler must ask for the
            // level of each new one.
            Command::CreateToken(_)
            | Command::UseToken { .. }
            | Command::RegisterNode(_)
            | Command::SetNodeStatus { .. }
            | Command::SetNodeStatusWithReason { .. }
            | Command::SetNodeStatuses { .. }
            | Command::SetNodeEligibility { .. }
            | Command::SetNodeDrain { .. }
            | Command::SetNodeServices { .. }
            | Command::DeregisterJob { .. }
            | Command::LaunchPeriodic { child: None, .. }
            | Command::MarkStable { .. }
            | Command::RestartJob { .. }
            | Command::ScaleJob { .. }
            | Command::ApplyPlan { .. }
            | Command::UpdateAllocs { .. }
            | Command::StopAllocs { .. }
            | Command::UpsertEvals(_)
            | Command::UpdateDeployment { .. }
            | Command::CollectGarbage(_)
            | Command::RestoreCatalog { .. }
            | Command::ChunkedRestore(_)
            | Command::SetAutopilot { .. }
            | Command::SetScheduler { .. }
            | Command::ChangePool(_)
            | Command::ChangeKv(_)
            | Command::ChangeVariable(_)
            | Command::ChangeLock(_)
            | Command::Transaction(_)
            | Command::ChangeVolume { .. }
            | Command::ChangeExternal(_)
            | Command::ChangeNamespace(_)
            | Command::ChangeQuota(_)
            | Command::ChangeCa(_)
            | Command::ChangeSigningKeys(_)
            | Command::ChangeQuery(_)
            | Command::ChangeLink(_)
            | Command::ReturnNode { .. }
            | Command::SetPreparation { .. }
            | Command::ChangeNodeServices { .. }
            | Command::ChangeHostVolume(_)
            | Command::MoveVolume { .. }
            | Command::ReleaseStickyClaim { .. }
            | Command::RecordBackupProblem { .. }
            | Command::TagJobVersion { .. }
            | Command::SetTakeover { .. }
            | Command::SetAuditCheckpoint(_)
            | Command::DeleteEvals { .. }
            | Command::StopWithoutDelay { .. }
            | Command::Adopt { .. }
            | Command::Autoscale { .. }
            | Command::RevokeToken { .. }
            | Command::SetNodePressure(_)
            | Command::RecordRepair { .. }
            | Command::RecordDaemonCrash { .. }
            | Command::RecordLeftNode(_)
            | Command::ForgetLeftNode { .. }
            | Command::SetAddressPool(_)
            | Command::DeleteAddressPool { .. }
            | Command::PurgeNode { .. }
            | Command::ChangeConfig(_)
            | Command::ChangeMesh(_)
            | Command::ChangeImports(_)
            | Command::ChangeAcl(_)
            | Command::ChangeIntention(_)
            | Command::FireEvent(_) => features::BASELINE,
        }
    }
}

fn never_pauses(change: &HostVolumeChange) -> bool {
    let spec = match change {
        HostVolumeChange::Add(volume) => &volume.spec,
        HostVolumeChange::Update { spec, .. } => spec,
        HostVolumeChange::BeginDelete { .. } | HostVolumeChange::Remove { .. } => return false,
    };
    spec.backup.as_ref().is_some_and(|policy| policy.pause == Some(false))
}
