//! The policies and identities of a token or role, from a request to the model.

use super::{invalid, parse_id};
use acl::PolicyTemplate;
use api_core::request::params::QueryOptions;
use api_core::response::HttpError;
use api_core::views::tokens::GrantFields;
use catalog::Catalog;
use cluster_state::acl::consul::{Grants, Identity, IdentityKind};
use consul_api::acl::{AclLink, ServiceIdentity};
use server::auth::acl::identity_rules;
use std::collections::{BTreeMap, BTreeSet};

/// `holder` is `token` or `role`, for errors.
pub(super) fn resolve(
    fields: GrantFields,
    catalog: &Catalog,
    options: &QueryOptions,
    holder: &str,
) -> Result<Grants, HttpError> {
    // A link names its policy by id, or by name if it has no id. Only the id is stored.
    let find = |AclLink { id, name }: &AclLink| {
        let (found, missing) = if id.is_empty() {
            (catalog.acl().consul_policy_named(name), format!("No such ACL policy with name {name:?}"))
        } else {
            (catalog.acl().consul_policy(parse_id(options, id)?), format!("No such policy with ID: {id}"))
        };
        found.map(|policy| policy.id).ok_or_else(|| invalid(options, &format!("{missing}; create it first")))
    };
    let policies = without_repeats(fields.policies.iter().map(find).collect::<Result<_, _>>()?);

    let identities = to_identities(fields);
    match identities.iter().find_map(|identity| problem_of(identity, holder)) {
        Some(problem) => Err(invalid(options, &problem)),
        None => Ok(Grants { policies, identities }),
    }
}

fn to_identities(fields: GrantFields) -> Vec<Identity> {
    // Those of one service are merged, and one without datacenters applies in all.
    let mut services: BTreeMap<String, Option<BTreeSet<String>>> = BTreeMap::new();
    for ServiceIdentity { service_name, datacenters } in fields.service_identities {
        let merged = services.entry(service_name).or_insert(Some(BTreeSet::new()));
        *merged = merged.take().filter(|_| !datacenters.is_empty());
        if let Some(merged) = merged {
            merged.extend(datacenters);
        }
    }

    let services = services.into_iter().map(|(name, datacenters)| Identity {
        kind: IdentityKind::Service,
        name,
        datacenters: datacenters.into_iter().flatten().collect(),
    });
    let nodes = fields.node_identities.into_iter().map(|node| Identity {
        kind: IdentityKind::Node,
        name: node.node_name,
        datacenters: vec![node.datacenter],
    });
    let templates = fields.templated_policies.into_iter().map(|policy| Identity {
        kind: IdentityKind::Template(policy.template_name),
        name: policy.template_variables.unwrap_or_default().name,
        datacenters: policy.datacenters,
    });
    without_repeats(services.chain(nodes).chain(templates).collect())
}

/// Why the identity is invalid.
pub(super) fn problem_of(identity: &Identity, holder: &str) -> Option<String> {
    let Identity { kind, name, datacenters } = identity;
    let (title, subject) = match kind {
        IdentityKind::Service => ("Service identity", "service"),
        IdentityKind::Node if datacenters.concat().is_empty() => {
            return Some(format!("Node identity is missing the datacenter field on this {holder}"));
        }
        IdentityKind::Node => ("Node identity", "node"),
        IdentityKind::Template(template) if PolicyTemplate::named(template).is_none() => {
            let known = PolicyTemplate::ALL.map(|template| template.name).join(", ");
            return Some(format!("no such ACL templated policy with Name {template:.80?}; expected one of {known}"));
        }
        IdentityKind::Template(_) => ("Templated policy", "variables'"),
    };

    // The identity is valid if its rules can be rendered. Its template is known by now, so only the name can be wrong.
    match identity_rules(identity) {
        Some(_) => None,
        None if name.is_empty() => Some(format!("{title} is missing the {subject} name field on this {holder}")),
        None => Some(format!(
            "{title} {name:.80?} has an invalid name. Only alphanumeric characters, '-' and '_' are allowed, in lowercase"
        )),
    }
}

/// Keeps the first of equal items.
pub(super) fn without_repeats<T: Ord + Clone>(mut items: Vec<T>) -> Vec<T> {
    let mut seen = BTreeSet::new();
    items.retain(|item| seen.insert(item.clone()));
    items
}
