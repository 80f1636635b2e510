//! Finds the record that a request names, or returns the 404 that Nomad's clients expect.

use crate::request::id_prefix;
use crate::request::identifiers::Name;
use crate::request::params::QueryOptions;
use crate::response::HttpError;
use catalog::Catalog;
use cluster_state::{Deployment, Evaluation};
use model::{AllocId, Allocation, DeploymentId, EvalId, Job, Node, NodeId};
use nomad_api::blocked_eval_id;
use std::sync::Arc;

pub fn find_job<'a>(catalog: &'a Catalog, options: &QueryOptions, name: &Name) -> Result<&'a Arc<Job>, HttpError> {
    let missing = || match catalog.namespaces().check_exists(options.namespace()) {
        Ok(()) => HttpError::not_found("job not found"),
        Err(reason) => HttpError::not_found(format!("job not found: {reason}")),
    };
    catalog.jobs().get(&options.job_id(name)).filter(|job| !is_hidden(catalog, options, job)).ok_or_else(missing)
}

/// Nomad removes a purged job at once. The catalog keeps it until its allocations have stopped.
pub fn is_hidden(catalog: &Catalog, options: &QueryOptions, job: &Job) -> bool {
    options.compatibility_mode && job.stopped && catalog.jobs().is_being_purged(&job.id)
}

pub fn find_alloc<'a>(catalog: &'a Catalog, id: &str) -> Result<&'a Arc<Allocation>, HttpError> {
    id_prefix::find(id, "alloc", |id| catalog.allocs().get(AllocId(id)), catalog.allocs().iter(), |alloc| alloc.id.0)
}

pub fn find_deployment<'a>(catalog: &'a Catalog, id: &str) -> Result<&'a Arc<Deployment>, HttpError> {
    let by_full_id = |id| catalog.deployments().get(DeploymentId(id));
    id_prefix::find(id, "deployment", by_full_id, catalog.deployments().iter(), |deployment| deployment.id.0)
}

/// Finds an evaluation by its own id, or by the id under which clients see its blocked part.
pub fn find_eval<'a>(catalog: &'a Catalog, id: &str) -> Result<&'a Arc<Evaluation>, HttpError> {
    let found =
        id_prefix::find(id, "eval", |id| catalog.evals().get(EvalId(id)), catalog.evals().iter(), |eval| eval.id.0);

    // If the id is not that of a blocked part either, report the error of the first lookup.
    let blocked = |id| catalog.evals().get(blocked_eval_id(EvalId(id)));
    found.or_else(|error| {
        id_prefix::find(id, "eval", blocked, catalog.evals().iter(), |eval| blocked_eval_id(eval.id).0)
            .map_err(|_| error)
    })
}

pub fn find_node<'a>(catalog: &'a Catalog, id: &str) -> Result<&'a Arc<Node>, HttpError> {
    id_prefix::find(id, "node", |id| catalog.nodes().get(NodeId(id)), catalog.nodes().iter(), |node| node.id.0)
}
