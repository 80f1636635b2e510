//! What a project becomes in a cluster.

use crate::problem::{Position, Problem};
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

/// The items of variables, by path.
pub type Variables = BTreeMap<String, BTreeMap<String, String>>;

#[derive(Debug)]
pub struct Plan {
    /// Each comes after those that it depends on.
    pub services: Vec<Service>,
    /// The volumes of each list must be on one node.
    pub volumes: Vec<Vec<Volume>>,
    pub warnings: BTreeSet<Problem>,
}

#[derive(Debug)]
pub struct Service {
    pub name: String,
    /// All that other services may call it, as the file spells them.
    pub names: BTreeSet<String>,
    pub kind: Kind,
    pub image: String,
    pub build: Option<Build>,
    pub job_file: String,
    pub job: model::Job,
    pub variables: Variables,
    pub dependencies: Vec<Dependency>,
    pub ports: Vec<Port>,
    /// The names of those that it writes to.
    pub volumes: Vec<String>,
    /// The target of each, by its name.
    pub anonymous_volumes: BTreeMap<String, String>,
    pub requirements: Vec<Requirement>,
    pub pull_policy: PullPolicy,
    /// Who may connect to it, if the project's networks are separate.
    pub intentions: Vec<Intention>,
    /// By the name of their volume.
    pub copies: BTreeMap<String, Copied>,
}

/// When `up` asks the registry for the image of a tag.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PullPolicy {
    Always,
    Missing,
    Never,
}

/// Between services of the catalog, in the project's namespace.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Intention {
    /// `None` is everybody.
    pub source: Option<String>,
    pub destination: String,
    pub allows: bool,
}

/// The files that a service puts into a volume. It removes those of an earlier copy that are not among them.
#[derive(Clone, Debug)]
pub struct Copied {
    /// Where the job's templates write them.
    pub place: String,
    pub paths: BTreeSet<String>,
    /// Of the paths and their contents.
    pub digest: String,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    Replicated,
    /// One instance on every node.
    Global,
    /// Another service waits until it has completed.
    OneShot,
    /// It runs until it succeeds, and nothing waits for that.
    Background,
}

#[derive(Clone, Debug)]
pub struct Dependency {
    pub service: String,
    pub condition: Condition,
    pub is_required: bool,
    /// The dependent service restarts after this one was updated.
    pub restarts: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Condition {
    Started,
    Healthy,
    Completed,
}

/// A call of `docker build`.
#[derive(Debug, Default)]
pub struct Build {
    pub arguments: Vec<String>,
    pub env: Vec<(String, String)>,
    pub inline_dockerfile: Option<String>,
}

/// A port that is opened on every node.
#[derive(Clone, Debug)]
pub struct Port {
    pub at: Position,
    pub address: Option<IpAddr>,
    pub published: u16,
    pub target: u16,
    pub protocol: String,
}

/// A node attribute that a service needs, and what to say if no node has it.
#[derive(Clone, Debug)]
pub struct Requirement {
    pub attribute: &'static str,
    pub problem: Problem,
}

#[derive(Debug)]
pub struct Volume {
    pub at: Position,
    pub name: String,
    /// Its specification, or `None` if it is external.
    pub file: Option<String>,
}

impl Service {
    /// Whether its dependents have to wait until it has ended.
    pub fn runs_to_completion(&self) -> bool {
        self.kind == Kind::OneShot && self.job.groups.iter().any(|group| group.count > 0)
    }
}

impl Port {
    /// The route tag that opens it. A loopback address is no part of that.
    pub fn tag(&self) -> String {
        let host = match self.address.filter(|address| !address.is_loopback()) {
            Some(IpAddr::V4(address)) => address.to_string(),
            Some(IpAddr::V6(address)) => format!("[{address}]"),
            None => String::new(),
        };
        format!("urlprefix-{host}:{} proto={}", self.published, self.protocol)
    }
}
