//! `meshctl status`: shows the object that an id belongs to.

use crate::client::{Endpoint, encode};
use crate::commands::{
    cluster::node,
    workloads::{alloc, deployment, eval, job},
};
use crate::output::json::{list, text};
use crate::output::table::{columns, row};
use anyhow::{Result, bail};
use serde_json::Value;
use std::process::ExitCode;

/// Kinds of objects, most likely ones first, with the API paths that list them.
const KINDS: [(&str, &str); 5] = [
    ("job", "/v1/jobs"),
    ("allocation", "/v1/allocations"),
    ("node", "/v1/nodes"),
    ("deployment", "/v1/deployments"),
    ("evaluation", "/v1/evaluations"),
];

pub fn run(endpoint: &Endpoint, id: Option<String>, json: bool) -> Result<ExitCode> {
    let Some(id) = id else {
        return job::run(endpoint, job::Command::Status(job::StatusOptions::of(None, json)));
    };
    let Match { kind, id, endpoint } = find(endpoint, &id)?;
    show(&endpoint, kind, id, json)
}

/// What an id belongs to.
pub struct Match {
    pub kind: &'static str,
    pub id: String,
    /// For the namespace that it is in.
    pub endpoint: Endpoint,
}

/// Finds the one object with this id or the beginning of it.
pub fn find(endpoint: &Endpoint, id: &str) -> Result<Match> {
    let mut found = Vec::new();
    for (kind, path) in KINDS {
        let rows: Value = endpoint.get(&format!("{path}?prefix={}", encode(id)))?;
        // A full name takes precedence over others that only start with it.
        if let Some(row) = list(&rows).iter().find(|row| text(row, "ID") == id) {
            return Ok(found_as(endpoint, kind, row));
        }
        found.extend(list(&rows).iter().map(|row| found_as(endpoint, kind, row)));
    }
    match found.len() {
        0 => bail!("nothing has an id that begins with {id}; `meshctl status` lists the jobs"),
        1 => Ok(found.remove(0)),
        _ => {
            let rows = found.into_iter().map(|Match { kind, id, .. }| vec![kind.to_owned(), id]);
            let table: Vec<_> = std::iter::once(row(["Kind", "ID"])).chain(rows).collect();
            bail!("{id} may be any of these, give more of it:\n{}", columns(&table))
        }
    }
}

fn found_as(endpoint: &Endpoint, kind: &'static str, row: &Value) -> Match {
    let namespace = text(row, "Namespace");
    let endpoint = if namespace.is_empty() { endpoint.clone() } else { endpoint.with_namespace(&namespace) };
    Match { kind, id: text(row, "ID"), endpoint }
}

fn show(endpoint: &Endpoint, kind: &str, id: String, json: bool) -> Result<ExitCode> {
    match kind {
        "job" => job::run(endpoint, job::Command::Status(job::StatusOptions::of(Some(id), json))),
        "allocation" => alloc::run(endpoint, alloc::Command::Status(alloc::StatusOptions::of(id, json))),
        "node" => {
            node::run(endpoint, node::Command::Status(node::StatusOptions::of(id, json))).map(|()| ExitCode::SUCCESS)
        }
        "deployment" => deployment::run(endpoint, deployment::Command::Status { json, monitor: false, id }),
        _ => eval::run(endpoint, eval::Command::Status { json, id }).map(|()| ExitCode::SUCCESS),
    }
}
