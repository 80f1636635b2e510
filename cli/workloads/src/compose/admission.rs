//! Finds what the cluster would not run, before anything is changed.

use super::record::{Deployed, job_url};
use anyhow::{Result, ensure};
use cli_base::client::{Endpoint, is_forbidden};
use compose::{Plan, Service, dns_label};
use model::Plugin;
use model::job::driver::builtin;
use nomad_api::NodeListStub;
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::Value;
use std::collections::BTreeMap;

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct ServiceList {
    namespace: String,
    services: Vec<ListedService>,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct ListedService {
    service_name: String,
    tags: Option<Vec<String>>,
}

pub(super) enum Shared {
    Volume,
    Port,
}

pub(super) fn check(deployed: &Deployed, plan: &Plan, selected: &[&Service]) -> Result<()> {
    let mut problems = [node_problems(deployed, plan)?, port_conflicts(deployed, plan)?].concat();
    for id in plan.services.iter().map(|service| service.job.id.name()) {
        if deployed.jobs.iter().any(|job| job.id == id) && !deployed.services().any(|(_, job)| job.id == id) {
            problems
                .push(format!("the namespace has a job `{id}` that is from no Compose file; choose a name with -p"));
        }
    }
    let will_run = |service: &&Service| {
        selected.iter().any(|other| other.name == service.name)
            || deployed.services().any(|(name, _)| *name == service.name)
    };
    let mut owners = BTreeMap::new();
    for service in plan.services.iter().filter(will_run) {
        for port in &service.ports {
            if let Some(other) = owners.insert(port.tag(), &service.name) {
                problems.push(format!("{}`{other}` has port {}; name the services to start", port.at, port.published));
            }
        }
    }
    ensure!(problems.is_empty(), "the cluster cannot run this project:\n{}", problems.join("\n"));
    Ok(())
}

/// After a service is renamed, its old job would share the port with the new one, or write to the same database files.
/// Returns what they share, and the new service's name.
pub(super) fn overlap<'a>(deployed: &Deployed, plan: &'a Plan, orphan: &str) -> Result<Option<(Shared, &'a str)>> {
    let job: Value = deployed.endpoint.get(&job_url(orphan, ""))?;
    let group = &job["TaskGroups"][0];
    let tags: Vec<&Value> = group["Services"].as_array().into_iter().flatten().map(|entry| &entry["Tags"][0]).collect();
    let mut found = None;
    for service in &plan.services {
        let is_new = !deployed.jobs.iter().any(|job| job.id == service.job.id.name());
        if is_new && service.volumes.iter().any(|name| group["Volumes"].get(name).is_some()) {
            return Ok(Some((Shared::Volume, &service.name)));
        }
        if service.ports.iter().any(|port| tags.contains(&&port.tag().into())) {
            found = Some((Shared::Port, service.name.as_str()));
        }
    }
    Ok(found)
}

fn node_problems(deployed: &Deployed, plan: &Plan) -> Result<Vec<String>> {
    let Some(nodes) = if_allowed::<Vec<NodeListStub>>(&deployed.endpoint, "/v1/nodes")? else { return Ok(Vec::new()) };
    let revision = builtin::revision_attribute(Plugin::Docker);
    let mut drivers: Vec<_> = nodes.iter().filter_map(|node| Some(&node.drivers.get("docker")?.attributes)).collect();
    drivers.retain(|driver| {
        driver.get(&revision).and_then(|text| text.parse().ok()) >= Some(builtin::REVISION_FOR_COMPOSE)
    });
    if drivers.is_empty() {
        let needs = "root and `client.containers.runtime = \"auto\"`; if Docker is installed but does not run, \
                     start it, or set \"built-in\" (`meshctl dev -container-runtime built-in`)";
        return Ok(vec![format!("no node has the built-in container runtime, which needs {needs}")]);
    }
    let is_allowed =
        |attribute: &str| drivers.iter().any(|driver| driver.get(attribute).is_some_and(|flag| flag == "true"));
    let requirements = plan.services.iter().flat_map(|service| &service.requirements);
    Ok(requirements.filter(|needed| !is_allowed(needed.attribute)).map(|needed| needed.problem.to_string()).collect())
}

/// A published port is the whole cluster's.
fn port_conflicts(deployed: &Deployed, plan: &Plan) -> Result<Vec<String>> {
    let lists: Vec<ServiceList> =
        if_allowed(&deployed.endpoint.with_namespace("*"), "/v1/services")?.unwrap_or_default();
    let mut problems = Vec::new();
    for port in plan.services.iter().flat_map(|service| &service.ports) {
        let own = port.tag();
        let opens_port = |tag: &String| own.split(' ').all(|word| tag.split(' ').any(|other| other == word));
        for list in lists.iter().filter(|list| list.namespace != dns_label(&deployed.name)) {
            for other in list.services.iter().filter(|other| other.tags.iter().flatten().any(opens_port)) {
                let owner = format!("service `{}` of namespace `{}`", other.service_name, list.namespace);
                problems.push(format!("{}{owner} has port {}; publish another one", port.at, port.published));
            }
        }
    }
    Ok(problems)
}

/// A token for one namespace can still deploy. The scheduler and the nodes enforce these rules anyway.
pub(super) fn if_allowed<T: DeserializeOwned>(endpoint: &Endpoint, path: &str) -> Result<Option<T>> {
    match endpoint.get(path) {
        Err(error) if is_forbidden(&error) => Ok(None),
        result => result.map(Some),
    }
}
