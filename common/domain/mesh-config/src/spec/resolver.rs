//! `service-resolver`.

use super::Reference;
use crate::duration;
use crate::error::{EntryError, each, invalid, require};
use crate::subset::check_filter;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::time::Duration;

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct LoadBalancer {
    pub policy: Policy,
    /// What `RingHash` and `Maglev` hash.
    pub hash_on: Vec<HashPolicy>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Policy {
    #[default]
    Default,
    Random,
    RoundRobin,
    LeastRequest,
    RingHash,
    Maglev,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct HashPolicy {
    pub key: HashKey,
    /// If the request has this key, later ones do not count.
    pub terminal: bool,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum HashKey {
    /// In lower case.
    Header(String),
    Cookie(String),
    QueryParameter(String),
    SourceIp,
}

#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub(crate) struct Resolver {
    pub default_subset: Option<String>,
    pub subsets: BTreeMap<String, SubsetSpec>,
    pub redirect: Option<Reference>,
    /// By subset, or `*`.
    pub failover: BTreeMap<String, Failover>,
    #[serde(deserialize_with = "duration::optional")]
    pub connect_timeout: Option<Duration>,
    #[serde(deserialize_with = "duration::optional")]
    pub request_timeout: Option<Duration>,
    load_balancer: LoadBalancerSpec,
}

#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub(crate) struct SubsetSpec {
    pub filter: String,
    pub only_passing: bool,
}

#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub(crate) struct Failover {
    #[serde(flatten)]
    to: Reference,
    datacenters: Vec<String>,
    targets: Vec<Reference>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
struct LoadBalancerSpec {
    policy: Policy,
    hash_policies: Vec<HashPolicySpec>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
struct HashPolicySpec {
    field: String,
    field_value: String,
    #[serde(rename = "SourceIP")]
    source_ip: bool,
    terminal: bool,
}

impl Resolver {
    pub(crate) fn load_balancer(&self) -> LoadBalancer {
        let hash_on = self.load_balancer.hash_policies.iter().map(|policy| {
            let key = match policy.field.as_str() {
                "header" => HashKey::Header(policy.field_value.to_ascii_lowercase()),
                "cookie" => HashKey::Cookie(policy.field_value.clone()),
                "query_parameter" => HashKey::QueryParameter(policy.field_value.clone()),
                _ => HashKey::SourceIp,
            };
            HashPolicy { key, terminal: policy.terminal }
        });
        LoadBalancer { policy: self.load_balancer.policy, hash_on: hash_on.collect() }
    }

    /// About how much memory a copy of the load balancer takes.
    pub(crate) fn load_balancer_bytes(&self) -> usize {
        self.load_balancer.hash_policies.iter().map(|policy| size_of::<HashPolicy>() + policy.field_value.len()).sum()
    }

    pub(crate) fn references(&self) -> impl Iterator<Item = Reference> {
        self.redirect.iter().cloned().chain(self.failover.values().flat_map(Failover::references))
    }

    pub(super) fn check(&self, own: &str) -> Result<(), EntryError> {
        for (name, subset) in &self.subsets {
            check_filter(&subset.filter, &format!("Subsets.{name}.Filter"))?;
        }
        self.check_subset(self.default_subset.as_deref(), "DefaultSubset")?;
        if let Some(redirect) = &self.redirect {
            require(
                *redirect != Reference::default(),
                "Redirect",
                "is empty; name a service, namespace, datacenter or peer",
            )?;
            require(self.failover.is_empty(), "Redirect", "cannot be set together with Failover; remove one")?;
            let names_service = redirect.service.is_some() || redirect.service_subset.is_none();
            require(names_service, "Redirect.ServiceSubset", "needs Redirect.Service; or use DefaultSubset")?;
            self.check_reference(own, redirect, "Redirect")?;
        }
        for (subset, failover) in &self.failover {
            let at = format!("Failover.{subset}");
            self.check_subset(Some(subset.as_str()).filter(|subset| *subset != "*"), &at)?;
            let is_direct = failover.to != Reference::default() || !failover.datacenters.is_empty();
            let reason = "needs either Targets, or one of Service, ServiceSubset, Namespace and Datacenters";
            require(is_direct == failover.targets.is_empty(), &at, reason)?;
            self.check_reference(own, &failover.to, &at)?;
            each(&format!("{at}.Targets"), &failover.targets, |at, target| {
                require(*target != Reference::default(), at, "is empty; name a service, subset, datacenter or peer")?;
                self.check_reference(own, target, at)
            })?;
        }
        self.load_balancer.check()
    }

    fn check_reference(&self, own: &str, reference: &Reference, at: &str) -> Result<(), EntryError> {
        let is_whole = reference.service_subset.is_none() && reference.datacenter.is_none();
        let reason = "cannot be set together with ServiceSubset or Datacenter; remove one";
        require(is_whole || reference.peer.is_none(), &format!("{at}.Peer"), reason)?;
        let subset = reference.service_subset.as_deref().filter(|_| reference.service_key(own) == own);
        self.check_subset(subset, &format!("{at}.ServiceSubset"))
    }

    fn check_subset(&self, subset: Option<&str>, at: &str) -> Result<(), EntryError> {
        let missing = subset.filter(|subset| !self.subsets.contains_key(*subset));
        missing.map_or(Ok(()), |subset| invalid(at, format!("{subset:?} is not a valid subset; add it to Subsets")))
    }
}

impl Failover {
    /// In the order in which they are tried.
    pub(crate) fn references(&self) -> Vec<Reference> {
        let in_datacenter = |name: &String| Reference { datacenter: Some(name.clone()), ..self.to.clone() };
        match (self.targets.as_slice(), self.datacenters.as_slice()) {
            ([], []) => vec![self.to.clone()],
            ([], datacenters) => datacenters.iter().map(in_datacenter).collect(),
            (targets, _) => targets.to_vec(),
        }
    }
}

impl LoadBalancerSpec {
    fn check(&self) -> Result<(), EntryError> {
        let field = "LoadBalancer.HashPolicies";
        let hashes = matches!(self.policy, Policy::RingHash | Policy::Maglev);
        require(hashes || self.hash_policies.is_empty(), field, "needs the Policy ring_hash or maglev")?;
        each(field, &self.hash_policies, |at, policy| {
            require(policy.source_ip == policy.field.is_empty(), at, "needs either SourceIP or Field")?;
            require(policy.field.is_empty() == policy.field_value.is_empty(), at, "needs Field and FieldValue together")
        })
    }
}
