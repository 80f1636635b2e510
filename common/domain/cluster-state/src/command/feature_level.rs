//! The feature level that each command needs.

use crate::command::Command;
use crate::discovery::{ExternalChange, ExternalOp, QueryChange};
use crate::features;
use crate::store::TxnOp;
use crate::store::lock::{LockChange, SessionDetails};
use crate::{AllowDenyList, CaChange, HostVolumeChange, NamespaceChange};
use model::service::balancing::prefers_node;
use model::{ConnectionPolicy, NodeService, QueryDetails};

impl Command {
    /// Whether the command has a field of [`crate::features::VERBATIM_REGISTRATIONS`].
    fn has_verbatim_fields(&self) -> bool {
        match self {
            Command::ChangeExternal(change) => change.has_verbatim_fields(),
            Command::Transaction(ops) => ops.iter().any(|op| match op {
                TxnOp::External(op) => {
                    matches!(&**op, ExternalOp::Change { change, .. } if change.has_verbatim_fields())
                }
                _ => false,
            }),
            Command::ChangeLock(LockChange::Create(session)) => session.details != SessionDetails::default(),
            Command::ChangeQuery(QueryChange::Set(query)) => query.details != QueryDetails::default(),
            _ => self.node_services().iter().any(|service| service.verbatim.is_some()),
        }
    }

    /// The services that the command registers at a node.
    fn node_services(&self) -> &[NodeService] {
        match self {
            Command::SetNodeServices { services, .. } => services,
            Command::ChangeNodeServices { changes, .. } => &changes.services,
            _ => &[],
        }
    }

    /// The lowest feature level that a cluster must have for this command, so that every server understands it.
    pub fn feature_level(&self) -> u32 {
        match self {
            _ if self.node_services().iter().any(|service| prefers_node(&service.meta)) => features::NODE_PREFERENCE,
            _ if self.has_verbatim_fields() => features::VERBATIM_REGISTRATIONS,
            Command::Bootstrap { .. }
            | Command::UpsertServer(_)
            | Command::RemoveServer { .. }
            | Command::SetFeatureLevel { .. } => features::INITIAL,
            Command::ChangeLink(change) => change.feature_level(),
            Command::ScaleJob { enforce_index: Some(_), .. } => features::CONDITIONAL_SCALING,
            Command::ReturnNode { .. } => features::RETURNING_ALLOCS,
            Command::SetPreparation { .. } => features::PREPARATIONS,
            Command::PlaceJob { plan, .. } | Command::ApplyPlan { plan, .. } if !plan.preparations.is_empty() => {
                features::PREPARATIONS
            }
            Command::RegisterJob { job, .. }
            | Command::PlaceJob { job, .. }
            | Command::DispatchJob { child: job, .. }
            | Command::LaunchPeriodic { child: Some(job), .. } => features::job_level(job),
            Command::SetNodeServices { services, .. }
                if services.iter().any(|service| ConnectionPolicy::is_in(&service.meta)) =>
            {
                features::CONNECTION_POLICIES
            }
            Command::ChangeNodeServices { .. } => features::NODE_SERVICE_CHANGES,
            Command::RegisterNode(node) if !node.inventory.dynamic_volumes.is_empty() => features::DYNAMIC_HOST_VOLUMES,
            Command::ChangeHostVolume(HostVolumeChange::Add(volume)) => volume.spec.feature_level(),
            Command::ChangeHostVolume(HostVolumeChange::Update { spec, .. }) => spec.feature_level(),
            Command::MoveVolume { step: crate::MoveStep::BeginTogether { .. }, .. } => features::VOLUME_RECOVERY,
            Command::MoveVolume { .. } | Command::ReleaseStickyClaim { .. } | Command::RecordBackupProblem { .. } => {
                features::VOLUME_DATA
            }
            Command::ChangeHostVolume(_) => features::DYNAMIC_HOST_VOLUMES,
            Command::TagJobVersion { .. } => features::VERSION_TAGS,
            Command::SetTakeover { .. } => features::MULTIREGION_JOBS,
            Command::SetAuditCheckpoint(_) => features::AUDIT_CHECKPOINTS,
            Command::DeleteEvals { .. } => features::EVAL_DELETION,
            Command::StopWithoutDelay { .. } => features::STOP_WITHOUT_DELAY,
            Command::ChangeNamespace(NamespaceChange::Set(namespace))
                if namespace.hosts != AllowDenyList::default() =>
            {
                features::ROUTE_OWNERS
            }
            Command::ChangeCa(CaChange::RetirePredecessor) | Command::Adopt { .. } => features::CLUSTER_SUCCESSION,
            Command::Autoscale { .. } => features::AUTOSCALING,
            Command::RevokeToken { .. } => features::JOIN_TOKEN_REVOCATION,
            Command::SetNodePressure(_) => features::NODE_PRESSURE,
            Command::RecordRepair { .. } => features::NODE_REPAIRS,
            Command::RecordDaemonCrash { .. } => features::DAEMON_CRASHES,
            Command::RecordLeftNode(_) | Command::ForgetLeftNode { .. } => features::LEFT_NODES,
            Command::SetAddressPool(_) | Command::DeleteAddressPool { .. } => features::ADDRESS_POOLS,
            Command::PurgeNode { .. } => features::FORCED_NODE_PURGE,
            Command::ChangeMesh(crate::MeshChange::SetAuditKeepsDenials(_)) => features::AUDIT_KEEPS_DENIALS,
            Command::ChangeConfig(_) | Command::ChangeMesh(_) => features::MESH_CONFIG,
            Command::ChangeImports(_) => features::REGION_SERVICES,
            Command::ChangeAcl(change) => change.feature_level(),
            Command::ChangeIntention(change) => change.feature_level(),
            Command::CheckAndSet { change, .. } => change.feature_level().max(features::BASELINE),
            Command::Attributed { change, .. } => change.feature_level().max(features::ATTRIBUTION),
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
            | Command::FireEvent(_) => features::BASELINE,
        }
    }
}

impl ExternalChange {
    fn has_verbatim_fields(&self) -> bool {
        match self {
            ExternalChange::Register(service) => service.verbatim().is_some(),
            ExternalChange::SetNode(node) => !node.id.is_empty(),
            _ => false,
        }
    }
}
