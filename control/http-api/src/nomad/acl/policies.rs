//! ACL policies.

use super::{ACL_READ, require_token, to_job_acl};
use crate::request::AppState;
use crate::request::body::RequestBody;
use crate::request::denial::permission_denied;
use crate::request::params::cas;
use crate::request::params::{ALL_NAMESPACES, QueryOptions};
use crate::response::{ApiResult, HttpError, blocking_query, json_response};
use axum::extract::{Path, State};
use catalog::Catalog;
use http_util::read_body;
use model::acl::{AclChange, AclPolicy, TaskScope};
use model::{Command, Index, Table};
use nomad_api::replies;
use serde::Deserialize;
use serde_json::Value;
use std::sync::Arc;

pub(crate) async fn list(State(state): AppState, options: QueryOptions) -> ApiResult {
    require_token(&options)?;
    blocking_query(&state, &options, &[Table::Access], |catalog| {
        let is_visible = |policy: &&Arc<AclPolicy>| {
            options.matches_prefix(&policy.name) && can_read_policy(catalog, &options, &policy.name)
        };
        Ok(catalog.acl_policies().filter(is_visible).map(|policy| to_policy_stub(policy)).collect::<Vec<_>>())
    })
    .await
}

pub(crate) async fn read(State(state): AppState, Path(name): Path<String>, options: QueryOptions) -> ApiResult {
    blocking_query(&state, &options, &[Table::Access], |catalog| {
        if !can_read_policy(catalog, &options, &name) {
            return Err(permission_denied(&options.caller, "'acl:read'"));
        }
        let found = catalog.acl_policy(&name).ok_or_else(|| HttpError::not_found("ACL policy not found"))?;
        Ok(to_policy(found))
    })
    .await
}

/// Whether the caller may read the policy. Callers may always read their own.
fn can_read_policy(catalog: &Catalog, options: &QueryOptions, name: &str) -> bool {
    options.caller.policies(catalog).contains(name) || options.may(ACL_READ)
}

fn to_policy_stub(policy: &AclPolicy) -> replies::AclPolicyListStub {
    replies::AclPolicyListStub {
        name: policy.name.clone(),
        description: policy.description.clone(),
        create_index: policy.created_at_index.0,
        modify_index: policy.modified_at_index.0,
    }
}

pub(crate) fn to_policy(policy: &AclPolicy) -> replies::AclPolicy {
    replies::AclPolicy {
        name: policy.name.clone(),
        description: policy.description.clone(),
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
        let (namespace, job) = (self.namespace, self.job);
        let [group, task] = [self.group, self.task].map(Option::unwrap_or_default);
        let incomplete = |field: &str, missing: &str| {
            Err(HttpError::bad_request(format!("invalid JobACL.{field}: {missing} is required")))
        };
        match [&namespace, &job, &group, &task].map(|part| !part.is_empty()) {
            [false, false, false, false] => Ok(None),
            [false, ..] => incomplete("Namespace", "name"),
            [_, false, true, _] | [_, false, _, true] => incomplete("Group", "JobID"),
            [_, _, false, true] => incomplete("Task", "Group"),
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
        return Err(HttpError::bad_request("Name does not match the name in the URL"));
    }
    let tasks = body.tasks.map(JobAcl::scope).transpose()?.flatten();
    if tasks.is_some() && name == AclPolicy::ANONYMOUS {
        return Err(HttpError::bad_request(
            "invalid JobACL: the `anonymous` policy applies only to requests without a token",
        ));
    }
    if body.rules.trim().is_empty() {
        return Err(HttpError::bad_request(
            "Rules must not be empty; to remove a policy, use `meshctl acl policy delete`",
        ));
    }
    acl::parse_policy(&body.rules).map_err(|error| HttpError::bad_request(format!("Rules: {error}")))?;
    let policy = AclPolicy {
        name,
        description: body.description,
        rules: body.rules,
        tasks,
        created_at_index: Index(0),
        modified_at_index: Index(0),
    };
    let index = state.propose(Command::ChangeAcl(AclChange::SetPolicy(policy)).with_cas(cas(&options)?)).await?.index;
    Ok(json_response(&state, &options, index, &Value::Null))
}

pub(crate) async fn delete(State(state): AppState, Path(name): Path<String>, options: QueryOptions) -> ApiResult {
    state.read_barrier().await?;
    if state.snapshot().acl_policy(&name).is_none() {
        return Err(HttpError::not_found("ACL policy not found"));
    }
    let index =
        state.propose(Command::ChangeAcl(AclChange::DeletePolicy { name }).with_cas(cas(&options)?)).await?.index;
    Ok(json_response(&state, &options, index, &Value::Null))
}
