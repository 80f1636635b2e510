//! The policies and identities of a token or role: from a request to the model, and back.

use super::{invalid, parse_id};
use crate::request::params::QueryOptions;
use crate::response::HttpError;
use acl::PolicyTemplate;
use catalog::Catalog;
use consul_api::acl::{Link, NodeIdentity, ServiceIdentity, TemplateVariables, TemplatedPolicy};
use model::acl::consul::{Grants, Identity, IdentityKind};
use server::auth::acl::identity_rules;
use std::collections::{BTreeMap, BTreeSet};

/// The fields that tokens and roles share.
#[derive(Default)]
pub(super) struct GrantFields {
    pub policies: Vec<Link>,
    pub service_identities: Vec<ServiceIdentity>,
    pub node_identities: Vec<NodeIdentity>,
    pub templated_policies: Vec<TemplatedPolicy>,
}

impl GrantFields {
    /// Leaves out links to deleted policies.
    pub fn of(catalog: &Catalog, grants: &Grants) -> Self {
        let policies = grants.policies.iter().filter_map(|id| catalog.consul_policy(*id));
        let policies = policies.map(|policy| Link { id: policy.id.to_string(), name: policy.name.clone() }).collect();
        let mut fields = Self { policies, ..Self::default() };
        for Identity { kind, name, datacenters } in grants.identities.iter().cloned() {
            match kind {
                IdentityKind::Service => {
                    fields.service_identities.push(ServiceIdentity { service_name: name, datacenters });
                }
                IdentityKind::Node => {
                    fields.node_identities.push(NodeIdentity { node_name: name, datacenter: datacenters.concat() });
                }
                IdentityKind::Template(template_name) => {
                    let template_variables = (!name.is_empty()).then_some(TemplateVariables { name });
                    fields.templated_policies.push(TemplatedPolicy { template_name, template_variables, datacenters });
                }
            }
        }
        fields
    }

    /// `holder` is `token` or `role`, for errors.
    pub fn resolve(self, catalog: &Catalog, options: &QueryOptions, holder: &str) -> Result<Grants, HttpError> {
        let find = |Link { id, name }: &Link| {
            let (found, missing) = if id.is_empty() {
                (catalog.consul_policy_named(name), format!("No such ACL policy with name {name:?}"))
            } else {
                (catalog.consul_policy(parse_id(options, id)?), format!("No such policy with ID: {id}"))
            };
            found.map(|policy| policy.id).ok_or_else(|| invalid(options, &format!("{missing}; create it first")))
        };
        let policies = without_repeats(self.policies.iter().map(find).collect::<Result<_, _>>()?);
        let identities = self.identities();
        match identities.iter().find_map(|identity| problem_of(identity, holder)) {
            Some(problem) => Err(invalid(options, &problem)),
            None => Ok(Grants { policies, identities }),
        }
    }

    fn identities(self) -> Vec<Identity> {
        // Those of one service are merged, and one without datacenters applies in all.
        let mut services: BTreeMap<String, Option<BTreeSet<String>>> = BTreeMap::new();
        for ServiceIdentity { service_name, datacenters } in self.service_identities {
            let merged = services.entry(service_name).or_insert(Some(BTreeSet::new()));
            *merged = merged.take().filter(|_| !datacenters.is_empty());
            merged.iter_mut().for_each(|merged| merged.extend(datacenters.iter().cloned()));
        }
        let services = services.into_iter().map(|(name, datacenters)| Identity {
            kind: IdentityKind::Service,
            name,
            datacenters: datacenters.into_iter().flatten().collect(),
        });
        let nodes = self.node_identities.into_iter().map(|node| Identity {
            kind: IdentityKind::Node,
            name: node.node_name,
            datacenters: vec![node.datacenter],
        });
        let templates = self.templated_policies.into_iter().map(|policy| Identity {
            kind: IdentityKind::Template(policy.template_name),
            name: policy.template_variables.unwrap_or_default().name,
            datacenters: policy.datacenters,
        });
        without_repeats(services.chain(nodes).chain(templates).collect())
    }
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
