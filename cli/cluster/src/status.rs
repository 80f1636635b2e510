//! `meshctl status`: shows the object that an id belongs to.

use super::node;
use anyhow::{Result, bail};
use cli_base::client::{Endpoint, encode};
use cli_base::output::table;
use cli_workloads::{alloc, deployment, eval, job};
use serde::Deserialize;

#[derive(Clone, Copy)]
pub enum Kind {
    Job,
    Allocation,
    Node,
    Deployment,
    Evaluation,
}

impl Kind {
    /// The most likely ones come first.
    const ALL: [Self; 5] = [Self::Job, Self::Allocation, Self::Node, Self::Deployment, Self::Evaluation];

    pub fn name(self) -> &'static str {
        match self {
            Self::Job => "job",
            Self::Allocation => "allocation",
            Self::Node => "node",
            Self::Deployment => "deployment",
            Self::Evaluation => "evaluation",
        }
    }
}

/// The object that an id belongs to.
pub struct Match {
    pub kind: Kind,
    pub id: String,
    /// For the object's namespace.
    pub endpoint: Endpoint,
}

/// The fields that the list stubs of all kinds share. Nodes have no namespace.
#[derive(Deserialize)]
struct Stub {
    #[serde(rename = "ID")]
    id: String,
    #[serde(rename = "Namespace")]
    namespace: Option<String>,
}

pub fn run(endpoint: &Endpoint, id: Option<String>, json: bool) -> Result<()> {
    let Some(id) = id else { return job::status::run(endpoint, &job::status::Options::of(None, json)) };
    let Match { kind, id, endpoint } = find(endpoint, &id)?;
    match kind {
        Kind::Job => job::status::run(&endpoint, &job::status::Options::of(Some(id), json)),
        Kind::Allocation => alloc::status::run(&endpoint, &alloc::status::Options::of(id, json)),
        Kind::Node => node::status::run(&endpoint, &node::status::Options::of(id, json)),
        Kind::Deployment => deployment::status(&endpoint, &id, json),
        Kind::Evaluation => eval::status(&endpoint, &id, json),
    }
}

/// Finds the one object with this id or id prefix.
pub fn find(endpoint: &Endpoint, id: &str) -> Result<Match> {
    let mut matches = Vec::new();
    for kind in Kind::ALL {
        for stub in endpoint.get::<Vec<Stub>>(&format!("/v1/{}s?prefix={}", kind.name(), encode(id)))? {
            let namespace = stub.namespace.filter(|namespace| !namespace.is_empty());
            let endpoint = namespace.map_or_else(|| endpoint.clone(), |namespace| endpoint.with_namespace(&namespace));
            let found = Match { kind, id: stub.id, endpoint };
            // An exact match takes precedence over prefix matches.
            if found.id == id {
                return Ok(found);
            }
            matches.push(found);
        }
    }
    match matches.len() {
        0 => bail!("nothing found with ID or prefix \"{id}\"; `meshctl status` lists the jobs"),
        1 => Ok(matches.remove(0)),
        _ => {
            let rows = matches.iter().map(|found| cells![found.kind.name(), found.id]);
            bail!("prefix \"{id}\" matches multiple objects:\n{}", table(["Kind", "ID"], rows))
        }
    }
}
