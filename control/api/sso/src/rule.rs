//! Binding rules in the JSON of both APIs: reading and validating a request, and showing a stored rule.

use crate::error::{InvalidInput, excerpt, require};
use crate::fields::{Body, check_text, is_name, with_revision};
use crate::identity::{check_template, interpolate, parse_selector, unmapped_selector, value_variables};
use acl::PolicyTemplate;
use cluster_state::acl::sso::{AuthMethod, BindType, BindingRule, Revision};
use model::acl::Api;
use model::ids::BindingRuleId;
use serde_json::{Value, json};

const NOMAD_TYPES: [BindType; 3] = [BindType::Role, BindType::Policy, BindType::Management];
const CONSUL_TYPES: [BindType; 5] =
    [BindType::Service, BindType::Node, BindType::Role, BindType::Policy, BindType::TemplatedPolicy];

/// Reads a request; [`check`] validates the result. In Nomad's API an update keeps the fields that it leaves out, except
/// for the selector.
pub fn read(
    api: Api,
    id: BindingRuleId,
    body: Value,
    existing: Option<&BindingRule>,
) -> Result<BindingRule, InvalidInput> {
    let mut body = Body::new(body)?;
    let kept = existing.filter(|_| api == Api::Nomad);
    let is_same_id = body.optional::<String>("ID")?.is_none_or(|given| given == id.to_string());
    require(is_same_id, "the ID must be that in the path, and a new binding rule cannot have one")?;
    let bind_type = match (body.optional::<String>("BindType")?, kept) {
        (None, Some(kept)) => kept.bind_type,
        (given, _) => parse_type(api, &given.unwrap_or_default())?,
    };
    let kept_name = kept.filter(|_| bind_type != BindType::Management).map(|rule| rule.bind_name.clone());
    let mut variables = Body::new(body.optional("BindVars")?.unwrap_or_else(|| json!({})))?;
    let rule = BindingRule {
        id,
        api,
        auth_method: body.optional("AuthMethod")?.or(existing.map(|rule| rule.auth_method.clone())).unwrap_or_default(),
        description: body.optional("Description")?.or(kept.map(|rule| rule.description.clone())).unwrap_or_default(),
        selector: body.take("Selector")?,
        bind_type,
        bind_name: body.optional("BindName")?.or(kept_name).unwrap_or_default(),
        bind_variable: variables.take("Name")?,
        revision: Revision::NONE,
    };
    variables.finish()?;
    body.finish()?;
    require(!rule.auth_method.is_empty(), "AuthMethod is missing")?;
    let is_same_method = existing.is_none_or(|existing| existing.auth_method == rule.auth_method);
    require(is_same_method, "AuthMethod cannot be changed; create a new binding rule")?;
    Ok(rule)
}

fn parse_type(api: Api, name: &str) -> Result<BindType, InvalidInput> {
    let known: &[BindType] = if api == Api::Nomad { &NOMAD_TYPES } else { &CONSUL_TYPES };
    known.iter().copied().find(|kind| type_name(*kind) == name).ok_or_else(|| {
        let names: Vec<&str> = known.iter().copied().map(type_name).collect();
        InvalidInput(format!("invalid BindType {:?}: expected one of {}", excerpt(name), names.join(", ")))
    })
}

fn type_name(kind: BindType) -> &'static str {
    match kind {
        BindType::Role => "role",
        BindType::Policy => "policy",
        BindType::Management => "management",
        BindType::Service => "service",
        BindType::Node => "node",
        BindType::TemplatedPolicy => "templated-policy",
    }
}

/// Why the rule matches nobody, if its selector needs a claim that the auth method does not map. It cannot be evaluated
/// without the claim, because `not in` would match everybody.
pub fn unmapped_claim(rule: &BindingRule, method: &AuthMethod) -> Option<InvalidInput> {
    let unmapped = unmapped_selector(&parse_selector(&rule.selector).ok()?, &method.config)?;
    Some(InvalidInput(format!(
        "invalid Selector: unknown field {:?}; use value.NAME or list.NAME with a name from the auth method's \
         ClaimMappings or ListClaimMappings",
        excerpt(&unmapped)
    )))
}

/// Checks a rule against its auth method, except for what [`unmapped_claim`] finds.
pub fn check(rule: &BindingRule, method: &AuthMethod) -> Result<(), InvalidInput> {
    check_text("Description", &rule.description)?;
    if !rule.selector.is_empty() {
        parse_selector(&rule.selector).map_err(|error| InvalidInput(format!("invalid Selector: {error}")))?;
    }
    let template = PolicyTemplate::named(&rule.bind_name).filter(|_| rule.bind_type == BindType::TemplatedPolicy);
    if template.is_some_and(|template| template.takes_name()) {
        return check_bind_name("BindVars.Name", &rule.bind_variable, method);
    }
    require(rule.bind_variable.is_empty(), "BindVars is only for a templated policy that takes a name")?;
    match rule.bind_type {
        BindType::Management => require(rule.bind_name.is_empty(), "the type management takes no BindName"),
        BindType::TemplatedPolicy => require(template.is_some(), "invalid BindName: no such templated policy"),
        _ => check_bind_name("BindName", &rule.bind_name, method),
    }
}

fn check_bind_name(field: &str, template: &str, method: &AuthMethod) -> Result<(), InvalidInput> {
    check_text(field, template)?;
    check_template(field, template, &value_variables(&method.config))?;
    let example = interpolate(template, |_| Some("x".to_owned()));
    let text = format!("invalid {field}: expected 1 to 128 letters, digits, `-` or `_`, and ${{value.NAME}}");
    require(example.is_some_and(|name| is_name(&name)), &text)
}

pub fn view(rule: &BindingRule) -> Value {
    let mut view = json!({
        "ID": rule.id.to_string(),
        "Description": rule.description,
        "AuthMethod": rule.auth_method,
        "Selector": rule.selector,
        "BindType": type_name(rule.bind_type),
        "BindName": rule.bind_name,
    });
    if !rule.bind_variable.is_empty() {
        view["BindVars"] = json!({ "Name": rule.bind_variable });
    }
    with_revision(view, rule.api, rule.revision)
}
