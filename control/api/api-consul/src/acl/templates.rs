//! Consul's templated policies, which are all built in.

use super::grants::problem_of;
use super::{bad_request, decode};
use crate::params::ConsulParams;
use acl::PolicyTemplate;
use api_core::request::AppState;
use api_core::request::body::RequestBody;
use api_core::response::{ApiResult, HttpError, json_response};
use api_core::tokens::content_hash;
use axum::extract::{Path, State};
use cluster_state::Table;
use cluster_state::acl::consul::{Identity, IdentityKind};
use consul_api::acl::{Policy, Template, TemplateVariables};
use serde_json::json;
use server::auth::acl::identity_rules;
use std::collections::BTreeMap;

pub(crate) async fn list(State(state): AppState, ConsulParams { options, .. }: ConsulParams) -> ApiResult {
    let all = BTreeMap::from(PolicyTemplate::ALL.map(|template| (template.name, to_template(template))));
    Ok(json_response(&state, &options, state.snapshot().table_index(Table::Access), &all))
}

pub(crate) async fn read(
    State(state): AppState,
    Path(name): Path<String>,
    ConsulParams { options, .. }: ConsulParams,
) -> ApiResult {
    let template = PolicyTemplate::named(&name).map(to_template);
    let template =
        template.ok_or_else(|| HttpError::not_found(format!("Invalid templated policy Name: {name:.80}")))?;
    Ok(json_response(&state, &options, state.snapshot().table_index(Table::Access), &template))
}

pub(crate) async fn preview(
    State(state): AppState,
    Path(template): Path<String>,
    ConsulParams { options, .. }: ConsulParams,
    body: RequestBody,
) -> ApiResult {
    let variables: Option<TemplateVariables> = if body.is_empty() { None } else { decode("Variables", &body)? };
    let name = variables.unwrap_or_default().name;
    let identity = Identity { kind: IdentityKind::Template(template), name, datacenters: Vec::new() };
    if let Some(problem) = problem_of(&identity, "request") {
        return Err(bad_request(&problem));
    }
    Ok(json_response(&state, &options, state.snapshot().table_index(Table::Access), &synthetic_policy(&identity)))
}

/// The policy that an identity stands for.
pub(super) fn synthetic_policy(identity: &Identity) -> Policy {
    let rules = identity_rules(identity).unwrap_or_default();
    let id = hex::encode(&pki::sha256(rules.as_bytes())[..16]);
    let template = match &identity.kind {
        IdentityKind::Service => PolicyTemplate::SERVICE.name,
        IdentityKind::Node => PolicyTemplate::NODE.name,
        IdentityKind::Template(name) => name,
    };
    Policy {
        name: format!("synthetic-policy-{id}"),
        id,
        description: format!("synthetic policy generated from templated policy: {template}"),
        hash: content_hash(&rules),
        rules: Some(rules),
        datacenters: Some(identity.datacenters.clone()).filter(|datacenters| !datacenters.is_empty()),
        ..Policy::default()
    }
}

fn to_template(template: PolicyTemplate) -> Template {
    let schema = json!({ "type": "object", "properties": { "name": { "type": "string", "minLength": 1 } }, "required": ["name"] });
    Template {
        template_name: template.name.to_owned(),
        schema: if template.takes_name() { schema.to_string() } else { String::new() },
        template: template.source(),
    }
}
