//! The replicated commands.

use super::scalar::{span, to_span};
use super::scheduling::eval::to_compact_plan;
use super::{
    ConvertError, ConvertErrorKind, Result, ToModel, ToPb, all, digest, enum_pairs, list, message, oneof, optional,
    present, required, to_uuid, uuid,
};
use crate::pb;
use crate::pb::envelope::Command as Pb;
use cluster_state::{
    CatalogImage, CertificateAuthority, Command, Garbage, JoinToken, Retention, ServerRecord, StopTarget,
};
use model::{Index, NodeStatusChange, RegistrationChanges, Role};

oneof! {
    Command = Pb
    values {
        UpsertServer, CreateToken, RegisterNode, CollectGarbage, RecordLeftNode, SetAddressPool, ChangeLock, ChangeKv,
        ChangeVariable, ChangePool, ChangeHostVolume, ChangeExternal, ChangeAcl, ChangeNamespace, ChangeQuota,
        ChangeIntention, ChangeConfig, ChangeMesh, ChangeImports, ChangeLink, FireEvent, SetAuditCheckpoint,
        ChangeQuery, ChangeCa, ChunkedRestore, ChangeSigningKeys,
    }
    messages {
        Bootstrap { authority, alloc_range, vip_range },
        RemoveServer { id },
        UseToken { digest, role, name, user },
        SetNodeStatus { node_id, epoch, status, evals },
        RegisterJob { job, eval, enforce_index },
        DeregisterJob { job_id, purge, eval },
        UpdateAllocs { node_id, epoch, updates, evals },
        SetNodeServices { node_id, epoch, services, checks },
        ChangeNodeServices { node_id, epoch, changes },
        DispatchJob { child, eval },
        LaunchPeriodic { parent, launch, child, eval },
        MarkStable { job_id, version, stable },
        ScaleJob { job_id, event, eval, enforce_index },
        Autoscale { job_id, version, event, eval },
        SetTakeover { job_id, shares, eval },
        RestartJob { job_id, eval },
        Adopt { adoption, evals },
        PurgeNode { node_id, evals },
        ReturnNode { node, running },
        SetPreparation { alloc_id, target, state, error, evals },
        StopAllocs { alloc_ids, evals },
        SetNodeEligibility { node_id, eligibility, evals },
        SetNodeDrain { node_id, drain, eligibility, meta, evals },
        UpdateDeployment { update, eval },
        SetNodeStatusWithReason { node_id, epoch, status, reason, evals },
        SetNodeStatuses { changes, evals },
        SetAutopilot { autopilot, cas },
        SetScheduler { settings, cas },
        ReleaseStickyClaim { id, evals },
        TagJobVersion { job_id, change },
        DeleteEvals { ids, unblock },
        ChangeVolume { change, evals },
        RecordRepair { node_id, message },
        RecordDaemonCrash { node_id, message },
        SetFeatureLevel { level },
    }
    to_pb {
        Command::PlaceJob { job, eval, enforce_index, plan } => Pb::PlaceJob(pb::PlaceJob {
            registration: Some(pb::RegisterJob {
                job: Some(job.to_pb()),
                eval: Some(eval.to_pb()),
                enforce_index: enforce_index.map(|index| index.0),
            }),
            plan: Some(to_compact_plan(plan)),
        }),
        Command::ApplyPlan { plan, follow_up } => Pb::ApplyPlan(pb::ApplyPlan {
            plan: Some(to_compact_plan(plan)),
            follow_up: follow_up.as_ref().map(ToPb::to_pb),
        }),
        Command::RestoreCatalog { image, evals } => {
            Pb::RestoreCatalog(pb::RestoreCatalog { snapshot: crate::snapshot::encode(image), evals: all(evals) })
        }
        Command::UpsertEvals(evals) => Pb::UpsertEvals(pb::UpsertEvals { evals: all(evals) }),
        Command::StopWithoutDelay { target, eval } => {
            let (alloc_id, purge) = match *target {
                StopTarget::Job { purge } => (None, purge),
                StopTarget::Alloc(id) => (Some(to_uuid(id.0)), false),
            };
            Pb::StopWithoutDelay(pb::StopWithoutDelay { eval: Some(eval.to_pb()), alloc_id, purge })
        }
        Command::ForgetLeftNode { name } => Pb::ForgetLeftNode(name.clone()),
        Command::DeleteAddressPool { name } => Pb::DeleteAddressPool(name.clone()),
        Command::MoveVolume { id, step, evals } => {
            Pb::MoveVolume(pb::MoveVolume { id: to_uuid(id.0), evals: all(evals), ..step.to_pb() })
        }
        Command::RecordBackupProblem { node_id, message } => {
            Pb::RecordBackupProblem(pb::RecordRepair { node_id: to_uuid(node_id.0), message: message.clone() })
        }
        Command::RevokeToken { digest } => Pb::RevokeToken(pb::RevokeToken { digest: digest.to_vec() }),
        Command::SetNodePressure(nodes) => Pb::SetNodePressure(pb::SetNodePressure { nodes: all(nodes) }),
        Command::Transaction(steps) => Pb::Transaction(pb::Transaction { steps: all(steps) }),
        Command::Attributed { author, change } => {
            let change = pb::Envelope { command: Some(change.to_pb()), ..Default::default() };
            Pb::Attributed(Box::new(pb::Attributed {
                author: Some(author.to_pb()),
                change: Some(Box::new(change)),
            }))
        }
        Command::CheckAndSet { since, change } => {
            let change = pb::Envelope { command: Some(change.to_pb()), ..Default::default() };
            Pb::CheckAndSet(Box::new(pb::CheckAndSet { since: since.0, change: Some(Box::new(change)) }))
        }
    }
    to_model {
        Pb::PlaceJob(command) => {
            let registration = present(command.registration, "registration")?;
            Command::PlaceJob {
                job: Box::new(required(registration.job, "registration.job")?),
                eval: required(registration.eval, "registration.eval")?,
                enforce_index: registration.enforce_index.map(Index),
                plan: Box::new(required(command.plan, "plan")?),
            }
        }
        Pb::ApplyPlan(command) => Command::ApplyPlan {
            plan: Box::new(required(command.plan, "plan")?),
            follow_up: optional(command.follow_up, "follow_up")?,
        },
        Pb::RestoreCatalog(command) => Command::RestoreCatalog {
            image: Box::new(image(&command.snapshot)?),
            evals: list(command.evals, "evals")?,
        },
        Pb::UpsertEvals(command) => Command::UpsertEvals(list(command.evals, "evals")?),
        Pb::StopWithoutDelay(command) => Command::StopWithoutDelay {
            target: match &command.alloc_id {
                Some(id) => StopTarget::Alloc(uuid(id, "alloc_id")?),
                None => StopTarget::Job { purge: command.purge },
            },
            eval: required(command.eval, "eval")?,
        },
        Pb::ForgetLeftNode(name) => Command::ForgetLeftNode { name },
        Pb::DeleteAddressPool(name) => Command::DeleteAddressPool { name },
        Pb::MoveVolume(mut command) => Command::MoveVolume {
            id: uuid(&command.id, "id")?,
            evals: list(std::mem::take(&mut command.evals), "evals")?,
            step: command.to_model()?,
        },
        Pb::RecordBackupProblem(command) => {
            Command::RecordBackupProblem { node_id: uuid(&command.node_id, "node_id")?, message: command.message }
        }
        Pb::RevokeToken(command) => Command::RevokeToken { digest: digest(&command.digest, "digest")? },
        Pb::SetNodePressure(command) => Command::SetNodePressure(list(command.nodes, "nodes")?),
        Pb::Transaction(pb::Transaction { steps }) => Command::Transaction(list(steps, "steps")?),
        Pb::Attributed(command) => {
            let change = present(command.change.and_then(|envelope| envelope.command), "change")?;
            Command::Attributed {
                author: required(command.author, "author")?,
                change: Box::new(change.to_model()?),
            }
        }
        Pb::CheckAndSet(command) => {
            let change = present(command.change.and_then(|envelope| envelope.command), "change")?;
            Command::CheckAndSet { since: Index(command.since), change: Box::new(change.to_model()?) }
        }
    }
}

fn image(bytes: &[u8]) -> Result<CatalogImage> {
    use crate::snapshot::DecodeError;
    crate::snapshot::decode(bytes).map_err(|error| match error {
        DecodeError::Convert(error) => error.within("snapshot"),
        DecodeError::UnknownFormat(_) => {
            ConvertError::new("snapshot", ConvertErrorKind::Invalid("unsupported snapshot format"))
        }
        DecodeError::Malformed(_) | DecodeError::Read(_) => {
            ConvertError::new("snapshot", ConvertErrorKind::Invalid("invalid snapshot"))
        }
    })
}

message! { Garbage = pb::Garbage { retention, evals, allocs, deployments, jobs, nodes } }

impl ToPb<pb::Retention> for Retention {
    fn to_pb(&self) -> pb::Retention {
        let Retention { eval, batch_eval, job, deployment, node } = self;
        let [eval, batch_eval, job, deployment, node] =
            [eval, batch_eval, job, deployment, node].map(|span| Some(to_span(*span)));
        pb::Retention { eval, batch_eval, job, deployment, node }
    }
}

impl ToModel<Retention> for pb::Retention {
    fn to_model(self) -> Result<Retention> {
        Ok(Retention {
            eval: span(self.eval, "eval")?,
            batch_eval: span(self.batch_eval, "batch_eval")?,
            job: span(self.job, "job")?,
            deployment: span(self.deployment, "deployment")?,
            node: span(self.node, "node")?,
        })
    }
}

message! { NodeStatusChange = pb::NodeStatusChange { id as node_id, epoch, status, reason } }

message! { CertificateAuthority = pb::CertificateAuthority { certificate_der, sealed_key } }

message! { ServerRecord = pb::ServerRecord { id, name, rpc_address } }

message! { JoinToken = pb::JoinToken { digest, role, uses_left, expires_at, last_user } }

enum_pairs!(Role, pb::Role, Server, Agent, Region);

impl ToPb<pb::RegistrationChanges> for RegistrationChanges {
    fn to_pb(&self) -> pb::RegistrationChanges {
        pb::RegistrationChanges {
            services: all(&self.services),
            removed: self.removed.clone(),
            has_checks: self.checks.is_some(),
            checks: all(self.checks.as_deref().unwrap_or_default()),
        }
    }
}

impl ToModel<RegistrationChanges> for pb::RegistrationChanges {
    fn to_model(self) -> Result<RegistrationChanges> {
        Ok(RegistrationChanges {
            services: list(self.services, "services")?,
            removed: self.removed,
            checks: self.has_checks.then(|| list(self.checks, "checks")).transpose()?,
        })
    }
}
