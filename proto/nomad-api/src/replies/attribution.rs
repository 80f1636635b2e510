//! Who changed a job, a deployment, a drain or a variable. Nomad has none of this.

use super::reply;
use std::fmt;

reply! {
    Actor {
        kind: String,
        /// A token's accessor or a task's allocation.
        #[serde(rename = "ID")]
        id: String,
        name: String,
        auth_method: String,
        /// All of the above, for people.
        label: String,
    }
}

reply! {
    /// An element of `Changes` in a job's versions and in a deployment.
    JobChange {
        time: u64,
        action: String,
        version: u64,
        #[serde(rename = "DeploymentID")]
        deployment_id: Option<String>,
        /// Null if the servers made the change by themselves.
        author: Option<Actor>,
    }
}

impl From<&model::Actor> for Actor {
    fn from(actor: &model::Actor) -> Self {
        let model::Actor { kind, id, name, auth_method } = actor.clone();
        Self { kind: kind.as_str().to_owned(), id, name, auth_method, label: actor.to_string() }
    }
}

impl From<&cluster_state::job::history::JobChange> for JobChange {
    fn from(change: &cluster_state::job::history::JobChange) -> Self {
        Self {
            time: change.at.0,
            action: change.action.as_str().to_owned(),
            version: change.version,
            deployment_id: change.deployment.map(|id| id.to_string()),
            author: change.author.as_deref().map(Actor::from),
        }
    }
}

impl fmt::Display for JobChange {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.author {
            Some(author) => write!(f, "{} by {}", self.action, author.label),
            None => write!(f, "{} automatically", self.action),
        }
    }
}
