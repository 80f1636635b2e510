//! Finds the jobs and policies of a cluster of release 0.5.0 that may rely on one of its open defaults. Only the operator
//! knows whether they do.

use anyhow::Result;
use cli_base::client::{Endpoint, encode};
use model::namespace::DEFAULT;
use serde_json::Value;
use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;

/// What a service may rely on.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Reliance {
    AllowlistOnlyAtFrontends,
    HostPortWithoutBlock,
    TagOpensIpv6,
    ShortNameOfDefault,
}

impl Reliance {
    /// What changes, and what to do before the upgrade.
    pub fn describe(self) -> (&'static str, &'static str) {
        match self {
            Self::AllowlistOnlyAtFrontends => (
                "`mesh.allow` will also apply at the instances' own addresses",
                "add the allocations and machines that connect there to `mesh.allow`",
            ),
            Self::HostPortWithoutBlock => (
                "a service's port number will no longer open a port of the node",
                "if something calls that port, give the service `address_mode = \"host\"` or a `port` block",
            ),
            Self::TagOpensIpv6 => (
                "a tag with an IPv4 address will no longer open its port at the node's IPv6 address",
                "if clients use that, add a tag for it, or omit the address",
            ),
            Self::ShortNameOfDefault => (
                "a short name will lead to the service of the task's own namespace, and not to that of `default`",
                "where a job needs the one of `default`, write `NAME.default.ns.cluster`",
            ),
        }
    }
}

/// The definitions of the jobs that run, without the children of periodic and parameterized ones.
pub(super) fn read_jobs(endpoint: &Endpoint) -> Result<Vec<Value>> {
    let stubs: Vec<Value> = endpoint.get("/v1/jobs?namespace=*")?;
    let mut jobs = Vec::new();
    for stub in stubs.iter().filter(|stub| stub["Stop"] != true && text(stub, "ParentID").is_empty()) {
        let path = format!("/v1/job/{}?namespace={}", encode(text(stub, "ID")), encode(text(stub, "Namespace")));
        jobs.extend(endpoint.get_optional::<Value>(&path)?);
    }
    Ok(jobs)
}

/// The services, as `NAME` or `NAME@NAMESPACE`, by what they may rely on.
pub(super) fn reliances(jobs: &[Value]) -> BTreeMap<Reliance, BTreeSet<String>> {
    let of_default = jobs.iter().filter(|job| text(job, "Namespace") == DEFAULT);
    let groups_of_default = of_default.flat_map(|job| list(job, "TaskGroups"));
    let names_in_default: BTreeSet<&str> =
        groups_of_default.flat_map(services_of).map(|service| text(service, "Name")).collect();

    let mut found: BTreeMap<Reliance, BTreeSet<String>> = BTreeMap::new();
    for job in jobs {
        let namespace = text(job, "Namespace");
        for group in list(job, "TaskGroups") {
            for service in services_of(group) {
                let name = text(service, "Name");
                let tests = [
                    (Reliance::AllowlistOnlyAtFrontends, service["Meta"]["mesh.allow"].is_string()),
                    (Reliance::HostPortWithoutBlock, names_port_by_number(group, service)),
                    (Reliance::TagOpensIpv6, list(service, "Tags").filter_map(Value::as_str).any(names_ipv4_address)),
                    (Reliance::ShortNameOfDefault, namespace != DEFAULT && names_in_default.contains(name)),
                ];
                for (reliance, _) in tests.into_iter().filter(|(_, applies)| *applies) {
                    found.entry(reliance).or_default().insert(model::namespace::key(namespace, name).into_owned());
                }
            }
        }
    }
    found
}

fn services_of(group: &Value) -> impl Iterator<Item = &Value> {
    list(group, "Services").chain(list(group, "Tasks").flat_map(|task| list(task, "Services")))
}

fn names_port_by_number(group: &Value, service: &Value) -> bool {
    list(group, "Networks").any(|network| network["Mode"] == "bridge")
        && text(service, "PortLabel").parse::<u16>().is_ok()
        && text(service, "AddressMode") != "host"
}

fn names_ipv4_address(tag: &str) -> bool {
    let source = tag.strip_prefix("urlprefix-").and_then(|rest| rest.split_whitespace().next());
    source.and_then(|source| source.parse::<SocketAddr>().ok()).is_some_and(|address| address.is_ipv4())
}

fn list<'a>(object: &'a Value, key: &str) -> impl Iterator<Item = &'a Value> + use<'a> {
    object[key].as_array().into_iter().flatten()
}

fn text<'a>(object: &'a Value, key: &str) -> &'a str {
    object[key].as_str().unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn only_the_services_that_an_upgrade_may_affect_are_named() {
        let job = |namespace: &str, services: Value| json!({ "Namespace": namespace, "TaskGroups": [{ "Networks": [{ "Mode": "bridge" }], "Services": services }] });
        let of_default = json!([
            { "Name": "db", "PortLabel": "5432", "Meta": { "mesh.allow": "10.0.0.7" } },
            { "Name": "kept", "PortLabel": "6379", "AddressMode": "host", "Tags": ["urlprefix-:6379 proto=tcp"] },
            { "Name": "private", "PortLabel": "sql", "Tags": ["urlprefix-10.0.0.11:5432 proto=tcp"] },
        ]);
        let of_staging = json!([{ "Name": "db", "PortLabel": "sql" }, { "Name": "own", "PortLabel": "http" }]);

        let found = reliances(&[job("default", of_default), job("staging", of_staging)]);
        let expected = [
            (Reliance::AllowlistOnlyAtFrontends, "db"),
            (Reliance::HostPortWithoutBlock, "db"),
            (Reliance::TagOpensIpv6, "private"),
            (Reliance::ShortNameOfDefault, "db@staging"),
        ];
        assert_eq!(found, expected.map(|(reliance, name)| (reliance, BTreeSet::from([name.to_owned()]))).into());
    }
}
