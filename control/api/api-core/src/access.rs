//! What both APIs answer alike about ACLs: why a token has a permission, and the state of their replication.

use crate::operator::forwarding;
use crate::request::AppState;
use crate::request::params::QueryOptions;
use crate::response::{ApiResult, HttpError, blocking_query, json_response};
use crate::views::NO_TIME;
use acl::{Kind, Permission, Verb};
use axum::Json;
use axum::extract::State;
use axum::response::IntoResponse;
use catalog::Catalog;
use cluster_state::Table;
use consul_api::acl::ReplicationStatus;
use model::Timestamp;
use model::acl::Api;
use nomad_api::replies;
use server::ServerState;
use server::auth::acl::{AccessVerdict, Principal, RuleSource};

/// Where the leader answers other servers.
pub const LEADER_PATH: &str = "/v1/internal/acl-replication";
pub async fn explain_nomad(State(state): AppState, options: QueryOptions) -> ApiResult {
    explain(&state, &options, Api::Nomad).await
}

pub async fn explain_consul(State(state): AppState, options: QueryOptions) -> ApiResult {
    explain(&state, &options, Api::Consul).await
}

async fn explain(state: &ServerState, options: &QueryOptions, api: Api) -> ApiResult {
    let permission = asked_permission(options)?;
    blocking_query(state, options, &[Table::Access], |catalog| {
        let principal = asked_principal(state, catalog, options, api)?;
        let AccessVerdict { actor, is_allowed, reason, rule, sources } =
            state.callers().explain(catalog, api, principal, permission);
        let to_source =
            |RuleSource { policy, is_direct, roles }| replies::AclRuleSource { policy, direct: is_direct, roles };
        Ok(replies::AclExplanation {
            allowed: is_allowed,
            token: (&actor).into(),
            permission: permission.to_string(),
            reason: reason.to_owned(),
            rule,
            sources: sources.into_iter().map(to_source).collect(),
        })
    })
    .await
}

fn asked_permission(options: &QueryOptions) -> Result<Permission<'_>, HttpError> {
    let missing = || HttpError::bad_request("missing ?action: expected a capability such as submit-job, or key:read");
    let action = options.get("action").ok_or_else(missing)?;
    let name = options.get("name").unwrap_or_default();
    let permission = Permission::parse(action, options.namespace(), name);
    match permission.map_err(|error| HttpError::bad_request(error.to_string()))? {
        permission if !options.is_set("recurse") => Ok(permission),
        Permission::Resource { kind: Kind::Key, name: prefix, verb } => {
            Ok(Permission::Prefix { kind: Kind::Key, prefix, verb })
        }
        _ => Err(HttpError::bad_request("recurse applies only to keys")),
    }
}

/// The caller, or the token that it names and may read.
fn asked_principal(
    state: &ServerState,
    catalog: &Catalog,
    options: &QueryOptions,
    api: Api,
) -> Result<Principal, HttpError> {
    let accessor = match options.get("accessor") {
        Some(accessor) if accessor != options.caller.actor().id => accessor,
        _ => return Ok(options.caller.principal.clone()),
    };

    // Only a caller who may read ACLs can ask about another token.
    options.require(Permission::Resource { kind: Kind::Acl, name: "", verb: Verb::Read })?;
    if accessor == "anonymous" {
        return Ok(Principal::Anonymous);
    }
    let id =
        accessor.parse().map_err(|_| HttpError::bad_request("invalid accessor: expected a UUID or `anonymous`"))?;

    // Whoever manages only Consul's tokens may not read Nomad's.
    let sees_nomad = api == Api::Nomad
        || options.caller.principal == Principal::Root
        || options.caller.token().is_some_and(|token| token.is_management)
        || state.acl_enforcement().nomad == Some(false);

    // Consul's API accepts Nomad's tokens too, so it looks in both tables. Nomad's API knows only its own tokens.
    let consul = catalog.acl().consul_token(id).filter(|_| api == Api::Consul).cloned().map(Principal::ConsulToken);
    let nomad = catalog.acl().token(id).filter(|_| sees_nomad).cloned().map(Principal::Token);
    let hint = if api == Api::Nomad { "; for one of Consul's, ask its API with -consul" } else { "" };
    consul.or(nomad).ok_or_else(|| HttpError::not_found(format!("ACL token not found{hint}")))
}

pub async fn replication(State(state): AppState, options: QueryOptions) -> ApiResult {
    let status: ReplicationStatus = match state.acl_replication().source() {
        Some(_) => forwarding::ask_leader(&state, LEADER_PATH, own_status).await?,
        None => own_status(&state),
    };
    Ok(json_response(&state, &options, state.snapshot().table_index(Table::Access), &status))
}

/// Serves [`LEADER_PATH`].
pub async fn answer_server(State(state): AppState) -> ApiResult {
    if !state.is_leader() {
        return Err(HttpError::internal("the leader has changed"));
    }
    Ok(Json(own_status(&state)).into_response())
}

fn own_status(state: &ServerState) -> ReplicationStatus {
    let source = state.acl_replication().source();
    let status = state.acl_replication().status();
    let time = |at: Option<Timestamp>| at.and_then(nomad_api::rfc3339).unwrap_or_else(|| NO_TIME.to_owned());
    let (failed_at, problem) = status.last_error.unzip();
    ReplicationStatus {
        enabled: source.is_some(),
        running: status.is_running,
        source_datacenter: source.unwrap_or_default().to_owned(),
        // Consul's name for the replication of policies, roles and tokens.
        replication_type: source.map_or("", |_| "tokens").to_owned(),
        replicated_index: status.index.0,
        replicated_role_index: status.index.0,
        replicated_token_index: status.index.0,
        last_success: time(status.last_success),
        last_error: time(failed_at),
        last_error_message: problem.unwrap_or_default(),
    }
}
