//! ACL policies.

use super::{ACL_READ, check_name_and_description, invalid, require_token, to_job_acl};
use api_core::request::AppState;
use api_core::request::body::{RequestBody, read_body};
use api_core::request::denial::permission_denied;
use api_core::request::params::{ALL_NAMESPACES, QueryOptions, cas};
use api_core::response::{ApiResult, HttpError, blocking_query, empty_response};
use api_core::tokens::content_hash;
use axum::extract::{Path, State};
use catalog::Catalog;
use cluster_state::acl::{AclChange, AclPolicy, TaskScope};
use cluster_state::{Command, Table};
use model::Index;
use nomad_api::replies;
use serde::Deserialize;
use std::sync::Arc;

pub(crate) async fn list(State(state): AppState, options: QueryOptions) -> ApiResult {
    require_token(&options)?;
    blocking_query(&state, &options, &[Table::Access], |catalog| {
        let is_visible = |policy: &&Arc<AclPolicy>| {
            options.matches_prefix(&policy.name) && can_read_policy(catalog, &options, &policy.name)
        };
        Ok(catalog.acl().policies().filter(is_visible).map(|policy| to_policy_stub(policy)).collect::<Vec<_>>())
    })
    .await
}

pub(crate) async fn read(State(state): AppState, Path(name): Path<String>, options: QueryOptions) -> ApiResult {
    blocking_query(&state, &options, &[Table::Access], |catalog| {
        if !can_read_policy(catalog, &options, &name) {
            return Err(permission_denied(&options.caller, "'acl:read'"));
        }
        let found = catalog.acl().policy(&name).ok_or_else(|| HttpError::not_found("ACL policy not found"))?;
        Ok(to_policy(found))
    })
    .await
}

/// Whether the caller may read the policy. Callers may always read their own.
fn can_read_policy(catalog: &Catalog, options: &QueryOptions, name: &str) -> bool {
    options.caller.policies(catalog).contains(name) || options.may(ACL_READ)
}

fn hash_of(policy: &AclPolicy) -> String {
    content_hash(&(&policy.name, &policy.description, &policy.rules, policy.tasks.as_ref().map(to_job_acl)))
}

fn to_policy_stub(policy: &AclPolicy) -> replies::AclPolicyListStub {
    replies::AclPolicyListStub {
        name: policy.name.clone(),
        description: policy.description.clone(),
        hash: hash_of(policy),
        create_index: policy.created_at_index.0,
        modify_index: policy.modified_at_index.0,
    }
}

pub(crate) fn to_policy(policy: &AclPolicy) -> replies::AclPolicy {
    replies::AclPolicy {
        name: policy.name.clone(),
        description: policy.description.clone(),
        hash: hash_of(policy),
        rules: policy.rules.clone(),
        job_acl: policy.tasks.as_ref().map(to_job_acl),
        create_index: policy.created_at_index.0,
        modify_index: policy.modified_at_index.0,
    }
}

#[derive(Deserialize, Default)]
#[serde(rename_all = "PascalCase", default)]
struct PolicyBody {
    name: String,
    description: String,
    rules: String,
    #[serde(rename = "JobACL")]
    tasks: Option<JobAcl>,
}

/// The tasks that have the policy. An empty field stands for all.
#[derive(Deserialize, Default)]
#[serde(rename_all = "PascalCase", default)]
struct JobAcl {
    namespace: String,
    #[serde(rename = "JobID")]
    job: String,
    group: Option<String>,
    task: Option<String>,
}

impl JobAcl {
    /// `None` if all fields are empty, as Nomad's clients send them for policies without a workload.
    fn scope(self) -> Result<Option<TaskScope>, HttpError> {
        let namespace = self.namespace;
        let job = self.job;
        let [group, task] = [self.group, self.task].map(Option::unwrap_or_default);
        let incomplete = |reason: &str| Err(invalid("policy", &format!("{reason} in JobACL")));
        match [&namespace, &job, &group, &task].map(|part| !part.is_empty()) {
            [false, false, false, false] => Ok(None),
            [false, ..] => incomplete("namespace must be set to set job ID"),
            [_, _, false, true] => incomplete("group must be set to set task"),
            [_, false, true, _] => incomplete("job ID must be set to set group"),
            _ if namespace == ALL_NAMESPACES => Err(HttpError::bad_request(
                "invalid JobACL.Namespace: a wildcard is not allowed; create one policy per namespace",
            )),
            _ => Ok(Some(TaskScope { namespace, job, group, task })),
        }
    }
}

pub(crate) async fn set(
    State(state): AppState,
    Path(name): Path<String>,
    options: QueryOptions,
    body: RequestBody,
) -> ApiResult {
    let body: PolicyBody = read_body(&body)?;
    if !body.name.is_empty() && body.name != name {
        return Err(HttpError::bad_request("ACL policy name does not match request path"));
    }
    check_name_and_description("policy", &name, &body.description)?;
    let tasks = body.tasks.map(JobAcl::scope).transpose()?.flatten();
    if tasks.is_some() && name == AclPolicy::ANONYMOUS {
        return Err(HttpError::bad_request(
            "invalid JobACL: the `anonymous` policy applies only to requests without a token",
        ));
    }
    // The rules are stored as text. They are parsed here only to reject invalid ones.
    acl::parse_policy(&body.rules).map_err(|error| invalid("policy", &format!("failed to parse rules: {error}")))?;

    let policy = AclPolicy {
        name,
        description: body.description,
        rules: body.rules,
        tasks,
        created_at_index: Index(0),
        modified_at_index: Index(0),
    };
    let index = state.propose(Command::ChangeAcl(AclChange::SetPolicy(policy)).with_cas(cas(&options)?)).await?.index;
    Ok(empty_response(&state, &options, index))
}

pub(crate) async fn delete(State(state): AppState, Path(name): Path<String>, options: QueryOptions) -> ApiResult {
    state.read_barrier().await?;
    if state.snapshot().acl().policy(&name).is_none() && !options.compatibility_mode {
        return Err(HttpError::not_found("ACL policy not found"));
    }
    let index =
        state.propose(Command::ChangeAcl(AclChange::DeletePolicy { name }).with_cas(cas(&options)?)).await?.index;
    Ok(empty_response(&state, &options, index))
}
