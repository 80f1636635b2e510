//! The error for a caller who lacks a permission.

use cluster_state::acl::TaskScope;
use http_util::HttpError;
use model::AccessorId;
use server::auth::acl::{Caller, Principal};
use server::auth::task_identity::TaskIdentity;

/// Clients match on the prefix "Permission denied".
pub fn permission_denied(caller: &Caller, missing: &str) -> HttpError {
    let of_token = |accessor: AccessorId| {
        format!("Permission denied: token with AccessorID '{accessor}' lacks permission {missing}")
    };
    HttpError::forbidden(match &caller.principal {
        Principal::Token(token) => of_token(token.accessor),
        Principal::ConsulToken(token) => of_token(token.accessor),
        Principal::Task(TaskIdentity { task: TaskScope { namespace, job, task, .. }, .. }) => format!(
            "Permission denied: task {task:?} of job {job:?} lacks permission {missing}; grant it with `meshctl \
             -namespace {namespace} acl policy apply -job {job}`"
        ),
        _ => format!(
            "Permission denied: this needs {missing}, and the request has no token; pass one with `meshctl \
             -token`, MESHCTL_TOKEN or the X-Nomad-Token or X-Consul-Token header, or run `meshctl` as root on a server"
        ),
    })
}
