//! Conversions of the records of who changed a job, a drain or a variable.

use crate::convert::{Result, ToModel, ToPb, enum_pairs, enumeration, message};
use crate::pb;
use cluster_state::job::history::{JobAction, JobChange};
use cluster_state::store::variable_history::{VariableHistory, VariableVersion};
use model::attribution::{Actor, ActorKind, DrainAuthors};
use std::sync::Arc;

enum_pairs!(ActorKind, pb::ActorKind, Anonymous, Unrestricted, Root, Token, ConsulToken, Task, Region);

enum_pairs!(
    JobAction,
    pb::JobAction,
    Submit,
    Dispatch,
    Launch,
    Scale,
    Restart,
    AutoRevert,
    Stop,
    MarkStable,
    MarkUnstable,
    Tag,
    Untag,
    Promote,
    Pause,
    Resume,
    Fail,
    UpdateDeployment
);

impl ToPb<pb::Actor> for Actor {
    fn to_pb(&self) -> pb::Actor {
        let Self { kind, id, name, auth_method } = self.clone();
        pb::Actor { kind: kind.to_pb().into(), id, name, auth_method }
    }
}

impl ToModel<Arc<Actor>> for pb::Actor {
    fn to_model(self) -> Result<Arc<Actor>> {
        let Self { kind, id, name, auth_method } = self;
        Ok(Arc::new(Actor { kind: enumeration::<pb::ActorKind, _>(kind, "kind")?, id, name, auth_method }))
    }
}

message! { JobChange = pb::JobChange { at, action, version, deployment, author } }

message! { DrainAuthors = pb::DrainAuthors { started_by, updated_by } }

message! { VariableHistory = pb::VariableHistory { version, author, earlier } }

message! { VariableVersion = pb::VariableVersion { version, sealed, written_at, author } }

#[cfg(test)]
mod tests {
    use super::*;
    use cluster_state::{Command, Envelope};
    use model::{DeploymentId, JobId, Timestamp};

    #[test]
    fn authors_survive_their_encoding() {
        let actor = Actor { auth_method: "okta".to_owned(), ..Actor::new(ActorKind::Token, "1a".to_owned(), "ann") };
        let author = Some(Arc::new(actor));
        let at = Timestamp(1);
        let deployment = Some(DeploymentId::from_random(3));
        let change = JobChange { at, action: JobAction::Promote, version: 2, deployment, author: author.clone() };
        assert_eq!(change.to_pb().to_model(), Ok(change));
        let drain = DrainAuthors { started_by: None, updated_by: author.clone() };
        assert_eq!(drain.to_pb().to_model(), Ok(drain));
        let earlier = VariableVersion { version: 4, sealed: vec![5], written_at: at, author: author.clone() };
        let history = VariableHistory { version: 6, author: author.clone(), earlier: vec![Arc::new(earlier)] };
        assert_eq!(history.to_pb().to_model(), Ok(history));

        let command = Command::MarkStable { job_id: JobId::in_default("web"), version: 1, stable: true };
        let command = command.attributed_to(author);
        let envelope = Envelope { proposed_at: at, feature_level: command.feature_level(), command };
        assert_eq!(envelope.feature_level, cluster_state::features::BASELINE);
        assert_eq!(crate::command::decode(&crate::command::encode(&envelope)).unwrap(), envelope);
    }
}
