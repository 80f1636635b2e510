//! Who has logged in, as an auth method's mappings see the claims, and what the binding rules give them.

use crate::Claims;
use crate::error::{InvalidInput, LoginError, excerpt};
use crate::fields::is_name;
use crate::method::{token_name_format, type_name};
use bexpr::{Filter, FilterError};
use cluster_state::acl::sso::{AuthConfig, AuthMethod, BindType, BindingRule};
use serde_json::{Map, Value, json};
use std::collections::BTreeSet;

const NAME_BYTES_MAX: usize = 256;
/// The field that says which mapped claims a login has. `"team" in value` reads `present.value.team`.
const PRESENT: &str = "present";

#[derive(Debug)]
pub struct Identity {
    /// The email address if the provider calls it verified, and otherwise the subject.
    pub user: String,
    pub token_name: String,
    /// What selectors see: `value`, `list` and [`PRESENT`].
    fields: Value,
    /// The fields, such as `list.groups`, whose claims the provider says that it has left out.
    withheld: BTreeSet<String>,
    /// The fields with an email address that the provider has not verified. Users can often enter any.
    unverified: BTreeSet<String>,
}

/// What a rule gives to a login. Its name is well-formed, but need not exist.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Binding {
    pub kind: BindType,
    pub name: String,
    /// Of a templated policy.
    pub variable: String,
}

impl Identity {
    pub fn new(method: &AuthMethod, claims: Claims) -> Result<Self, LoginError> {
        let claims = Value::Object(claims);
        let mut values = Map::new();
        let mut lists = Map::new();
        for (claim, name) in &method.config.claim_mappings {
            let value = find(&claims, claim).map(|value| to_text(claim, value)).transpose()?;
            values.insert(name.clone(), json!(value.unwrap_or_default()));
        }
        for (claim, name) in &method.config.list_claim_mappings {
            let items: &[Value] = match find(&claims, claim) {
                None => &[],
                Some(Value::Array(items)) => items,
                Some(one) => std::slice::from_ref(one),
            };
            let items = items.iter().map(|item| to_text(claim, item).map(Value::String));
            lists.insert(name.clone(), Value::Array(items.collect::<Result<_, _>>()?));
        }
        let mut withheld = BTreeSet::new();
        let mut unverified = BTreeSet::new();
        let has_unverified_email = find(&claims, "email").is_some() && !is_email_verified(&claims);
        let mut present = json!({});
        for (group, mappings) in
            [("value", &method.config.claim_mappings), ("list", &method.config.list_claim_mappings)]
        {
            for (claim, name) in mappings {
                present[group][name] = find(&claims, claim).is_some().into();
            }
            let missing = mappings.iter().filter(|(claim, _)| is_withheld(&claims, claim));
            withheld.extend(missing.map(|(_, name)| format!("{group}.{name}")));
            let doubtful =
                mappings.iter().filter(|(claim, _)| has_unverified_email && claim.trim_start_matches('/') == "email");
            unverified.extend(doubtful.map(|(_, name)| format!("{group}.{name}")));
        }
        let token_name = interpolate(token_name_format(method), |variable| match variable {
            "auth_method_type" => Some(type_name(method).to_owned()),
            "auth_method_name" => Some(method.name.clone()),
            other => Some(values.get(other.strip_prefix("value.")?)?.as_str()?.to_owned()),
        });
        let fields = Map::from_iter([
            ("value".to_owned(), values.into()),
            ("list".to_owned(), lists.into()),
            (PRESENT.to_owned(), present),
        ]);
        Ok(Self {
            user: printable(user_of(&claims)),
            token_name: printable(&token_name.unwrap_or_default()),
            fields: Value::Object(fields),
            withheld,
            unverified,
        })
    }

    /// What the rules give to this identity.
    pub fn bindings<'a>(
        &self,
        method: &AuthMethod,
        rules: impl IntoIterator<Item = &'a BindingRule>,
    ) -> Result<BTreeSet<Binding>, LoginError> {
        let mut bindings = BTreeSet::new();
        let mut undecided = None;
        for rule in rules.into_iter().filter(|rule| rule.api == method.api && rule.auth_method == method.name) {
            // With an unknown list, `not in` would match everybody.
            if let Some(field) = field_of(rule, &self.withheld) {
                undecided = Some(LoginError::Withheld(field));
            } else if let Some(field) = field_of(rule, &self.unverified) {
                undecided = Some(LoginError::Unverified(field));
            } else if self.is_selected(&method.config, rule)? {
                bindings.extend(self.binding(rule));
            }
        }
        match undecided {
            Some(error) if bindings.is_empty() => Err(error),
            _ => Ok(bindings),
        }
    }

    /// A rule whose selector needs a mapping that has been removed matches nobody.
    fn is_selected(&self, config: &AuthConfig, rule: &BindingRule) -> Result<bool, LoginError> {
        if rule.selector.is_empty() {
            return Ok(true);
        }
        let failed = |cause| LoginError::Selector { rule: rule.id.to_string(), cause };
        let filter = parse_selector(&rule.selector).map_err(failed)?;
        Ok(unmapped_selector(&filter, config).is_none() && filter.matches(&self.fields).map_err(failed)?)
    }

    fn binding(&self, rule: &BindingRule) -> Option<Binding> {
        let (name, variable) = match rule.bind_type {
            BindType::Management => (String::new(), String::new()),
            BindType::TemplatedPolicy if rule.bind_variable.is_empty() => (rule.bind_name.clone(), String::new()),
            BindType::TemplatedPolicy => (rule.bind_name.clone(), self.bind_name(&rule.bind_variable)?),
            _ => (self.bind_name(&rule.bind_name)?, String::new()),
        };
        Some(Binding { kind: rule.bind_type, name, variable })
    }

    /// `None` if a claim is missing: `team-${value.team}` must not become `team-`. Values are in lower case, as in Nomad.
    fn bind_name(&self, template: &str) -> Option<String> {
        let value = |variable: &str| {
            let text = self.fields["value"].get(variable.strip_prefix("value.")?)?.as_str()?;
            is_name(text).then(|| text.to_ascii_lowercase())
        };
        interpolate(template, value).filter(|name| is_name(name))
    }
}

/// The first of these fields that the rule's selector uses.
fn field_of(rule: &BindingRule, fields: &BTreeSet<String>) -> Option<String> {
    if fields.is_empty() {
        return None;
    }
    let filter = parse_selector(&rule.selector).ok()?;
    filter.selectors().into_iter().map(|path| claim_of(path).join(".")).find(|field| fields.contains(field))
}

/// A claim by its name, or by a JSON pointer.
fn find<'a>(claims: &'a Value, claim: &str) -> Option<&'a Value> {
    let found = if claim.starts_with('/') { claims.pointer(claim) } else { claims.get(claim) };
    found.filter(|value| !value.is_null())
}

/// Whether the provider has left the claim out although it has a value: as a distributed claim (OpenID Connect Core
/// 5.6.2), or with Entra ID's `hasgroups`.
fn is_withheld(claims: &Value, claim: &str) -> bool {
    let name = claim.strip_prefix('/').map_or(claim, |pointer| pointer.split('/').next().unwrap_or_default());
    let has_groups = claims["hasgroups"] == true || claims["hasgroups"] == "true";
    claims["_claim_names"].get(name).is_some() || (name == "groups" && has_groups && find(claims, claim).is_none())
}

fn to_text(claim: &str, value: &Value) -> Result<String, LoginError> {
    match value {
        Value::String(text) => Ok(text.clone()),
        Value::Bool(_) | Value::Number(_) => Ok(value.to_string()),
        _ => Err(LoginError::Claim(excerpt(claim))),
    }
}

fn is_email_verified(claims: &Value) -> bool {
    // Entra ID never sends `email_verified`. It has an optional claim instead.
    let verified = find(claims, "email_verified").or(find(claims, "xms_edov"));
    verified.is_some_and(|verified| verified == true || verified == "true" || verified == "1")
}

fn user_of(claims: &Value) -> &str {
    let email = claims["email"].as_str().filter(|email| is_email_verified(claims) && !email.is_empty());
    email.or(claims["sub"].as_str()).unwrap_or("unknown")
}

/// The text as a token can store it.
fn printable(text: &str) -> String {
    let line = usertext::escape::single_line(text).replace(char::is_control, " ");
    line[..line.floor_char_boundary(NAME_BYTES_MAX)].to_owned()
}

pub(crate) fn parse_selector(text: &str) -> Result<Filter, FilterError> {
    Ok(Filter::parse(text)?.with_key_tests_below(PRESENT, &["value", "list"]))
}

/// The mapped claim that a field of a selector is about, such as `value.team`.
fn claim_of(path: &[String]) -> &[String] {
    match path {
        [first, claim @ ..] if first == PRESENT => claim,
        _ => path,
    }
}

/// The first field of a selector that the mappings do not provide.
pub(crate) fn unmapped_selector(filter: &Filter, config: &AuthConfig) -> Option<String> {
    let is_mapped = |path: &[String]| match path {
        [group, name] if group == "value" => config.claim_mappings.values().any(|mapped| mapped == name),
        [group, name] if group == "list" => config.list_claim_mappings.values().any(|mapped| mapped == name),
        _ => false,
    };
    filter.selectors().into_iter().map(claim_of).find(|path| !is_mapped(path)).map(|path| path.join("."))
}

/// Replaces each `${NAME}`. `None` if one is not closed or has no value.
pub(crate) fn interpolate(template: &str, value_of: impl Fn(&str) -> Option<String>) -> Option<String> {
    let mut parts = template.split("${");
    let mut text = parts.next().unwrap_or_default().to_owned();
    for part in parts {
        let (variable, rest) = part.split_once('}')?;
        text.push_str(&value_of(variable.trim())?);
        text.push_str(rest);
    }
    Some(text)
}

pub(crate) fn value_variables(config: &AuthConfig) -> Vec<String> {
    config.claim_mappings.values().map(|name| format!("value.{name}")).collect()
}

pub(crate) fn token_name_variables(config: &AuthConfig) -> Vec<String> {
    ["auth_method_type", "auth_method_name"].map(str::to_owned).into_iter().chain(value_variables(config)).collect()
}

pub(crate) fn check_template(field: &str, template: &str, variables: &[String]) -> Result<(), InvalidInput> {
    let known = |variable: &str| variables.iter().find(|known| *known == variable).cloned();
    interpolate(template, known).map(drop).ok_or_else(|| {
        let variables = variables.join(", ");
        InvalidInput(format!("invalid {field}: ${{NAME}} takes one of [{variables}]; ClaimMappings adds others"))
    })
}
