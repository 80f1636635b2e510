//! Lists, reads, writes and deletes binding rules.

use super::{Side, propose};
use api_core::request::AppState;
use api_core::request::audit::AuditNote;
use api_core::request::body::{RequestBody, read_body};
use api_core::request::params::QueryOptions;
use api_core::response::{ApiResult, HttpError, blocking_query, empty_response, json_response};
use api_core::tokens::content_hash;
use axum::extract::{Path, State};
use catalog::Catalog;
use cluster_state::Table;
use cluster_state::acl::sso::{BindingRule, SsoChange};
use model::acl::Api;
use model::ids::BindingRuleId;
use serde_json::{Value, json};
use server::{ServerState, clock};
use sso::InvalidInput;
use std::sync::Arc;

pub(crate) async fn list<S: Side>(State(state): AppState, _: S::Checks, options: QueryOptions) -> ApiResult {
    let method = options.get("authmethod").filter(|name| !name.is_empty());
    blocking_query(&state, &options, &[Table::Access], |catalog| {
        let rules =
            catalog.acl().binding_rules(S::API).filter(|rule| method.is_none_or(|name| rule.auth_method == name));
        Ok(rules.filter(|rule| options.matches_prefix(&rule.id.to_string())).map(|rule| view(rule)).collect::<Vec<_>>())
    })
    .await
}

pub(crate) async fn read<S: Side>(
    State(state): AppState,
    Path(id): Path<String>,
    _: S::Checks,
    options: QueryOptions,
) -> ApiResult {
    blocking_query(&state, &options, &[Table::Access], |catalog| find(catalog, S::API, &id).map(|rule| view(&rule)))
        .await
}

pub(crate) async fn create<S: Side>(
    State(state): AppState,
    _: S::Checks,
    audit: AuditNote,
    options: QueryOptions,
    body: RequestBody,
) -> ApiResult {
    let id = BindingRuleId::from_random(clock::random_bits());
    let rule = sso::rule::read(S::API, id, read_body(&body)?, None).map_err(invalid)?;
    audit.object(&id.to_string());
    state.read_barrier().await?;
    set(&state, &options, rule).await
}

pub(crate) async fn update<S: Side>(
    State(state): AppState,
    Path(id): Path<String>,
    _: S::Checks,
    options: QueryOptions,
    body: RequestBody,
) -> ApiResult {
    state.read_barrier().await?;
    let existing = find(&state.snapshot(), S::API, &id)?;
    let rule = sso::rule::read(S::API, existing.id, read_body(&body)?, Some(&existing)).map_err(invalid)?;
    set(&state, &options, rule).await
}

async fn set(state: &ServerState, options: &QueryOptions, rule: BindingRule) -> ApiResult {
    let api = rule.api;
    let id = rule.id;
    let name = &rule.auth_method;
    let missing = || HttpError::bad_request(format!("ACL auth method {name:.128?} not found; create it first"));
    let method = state.snapshot().acl().auth_method(api, name).cloned().ok_or_else(missing)?;
    sso::rule::check(&rule, &method).map_err(invalid)?;
    if let Some(problem) = sso::rule::unmapped_claim(&rule, &method) {
        // Nomad and Consul accept such a rule, and scripts rely on that when they add the mapping afterwards.
        if !options.compatibility_mode {
            return Err(invalid(problem));
        }
        tracing::warn!(rule = %id, %problem, "the binding rule matches nobody until its claim is mapped");
    }

    let index = propose(state, SsoChange::SetRule(Box::new(rule))).await?;
    let stored = state.snapshot().acl().binding_rule(api, id).cloned();
    let stored = stored.ok_or_else(|| HttpError::internal("the binding rule was deleted concurrently"))?;
    Ok(json_response(state, options, index, &view(&stored)))
}

pub(crate) async fn delete<S: Side>(
    State(state): AppState,
    Path(id): Path<String>,
    _: S::Checks,
    options: QueryOptions,
) -> ApiResult {
    state.read_barrier().await?;
    let found = find(&state.snapshot(), S::API, &id);
    let index = match found {
        Ok(rule) => propose(&state, SsoChange::DeleteRule(rule.id)).await?,
        // On Consul's API, deleting a rule that does not exist succeeds.
        Err(_) if S::API == Api::Consul => state.snapshot().table_index(Table::Access),
        Err(error) => return Err(error),
    };
    Ok(match S::API {
        Api::Nomad => empty_response(&state, &options, index),
        Api::Consul => json_response(&state, &options, index, &true),
    })
}

fn find(catalog: &Catalog, api: Api, id: &str) -> Result<Arc<BindingRule>, HttpError> {
    let found = id.parse().ok().and_then(|id| catalog.acl().binding_rule(api, id));
    found.cloned().ok_or_else(|| HttpError::not_found("ACL binding rule not found"))
}

fn view(rule: &BindingRule) -> Value {
    let mut view = sso::rule::view(rule);
    if rule.api == Api::Nomad {
        view["Hash"] = json!(content_hash(&view));
    }
    view
}

fn invalid(error: InvalidInput) -> HttpError {
    HttpError::bad_request(format!("invalid binding rule: {error}"))
}
