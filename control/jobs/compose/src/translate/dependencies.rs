//! The order in which services start, and which of them run to an end.

use super::deploy::{Restart, restart_of};
use crate::load::Project;
use crate::node::Node;
use crate::plan::{Condition, Dependency, Kind};
use crate::problem::Result;
use std::collections::BTreeSet;

/// Services with their dependencies. Each comes after those that it depends on.
pub(super) type Order<'a> = Vec<(&'a str, Vec<Dependency>)>;

pub(super) fn order(project: &Project) -> Result<Order<'_>> {
    let services = &project.root["services"];
    let mut waiting = Order::new();
    for (name, service) in services.entries() {
        waiting.push((name, dependencies_of(project, service)?));
    }
    let mut order = Order::new();
    while let Some(&(first, _)) = waiting.first() {
        let names: BTreeSet<&str> = waiting.iter().map(|(name, _)| *name).collect();
        order.extend(
            waiting.extract_if(.., |(_, needed)| needed.iter().all(|other| !names.contains(other.service.as_str()))),
        );
        if waiting.len() == names.len() {
            let names = Vec::from_iter(names).join(", ");
            return Err(services[first].problem(format!("a circle in `depends_on` keeps these from starting: {names}")));
        }
    }
    Ok(order)
}

pub(super) fn kind_of(name: &str, service: &Node, order: &Order<'_>) -> Result<Kind> {
    let dependents = order.iter().flat_map(|(_, needed)| needed).filter(|dependency| dependency.service == name);
    let conditions: Vec<Condition> = dependents.map(|dependency| dependency.condition).collect();
    // Only a batch job leaves a task alone after it has succeeded, but it has no rolling updates.
    let serves = ["ports", "expose", "healthcheck", "x-meshctl"].iter().any(|key| service[key].is_set());
    match service["deploy"]["mode"].text()? {
        "" | "replicated" if conditions.contains(&Condition::Completed) => Ok(Kind::OneShot),
        "" if !serves && restart_of(service)?.0 == Restart::OnFailure => Ok(Kind::Background),
        "" | "replicated" => Ok(Kind::Replicated),
        "replicated-job" => Ok(Kind::OneShot),
        "global" if !conditions.contains(&Condition::Completed) => Ok(Kind::Global),
        _ => {
            Err(service["deploy"]["mode"]
                .invalid("replicated, replicated-job, or global for a service that does not end"))
        }
    }
}

fn dependencies_of(project: &Project, service: &Node) -> Result<Vec<Dependency>> {
    let mut written = service["depends_on"].map()?.clone();
    for link in service["links"].items() {
        written.entry(link.text()?.split(':').next().unwrap_or_default().to_owned()).or_insert_with(|| link.clone());
    }
    let mut dependencies = Vec::new();
    for (name, node) in written {
        let condition = match node["condition"].text()? {
            "" | "service_started" => Condition::Started,
            "service_healthy" => Condition::Healthy,
            "service_completed_successfully" => Condition::Completed,
            _ => {
                return Err(
                    node["condition"].invalid("service_started, service_healthy or service_completed_successfully")
                );
            }
        };
        let is_required = node["required"].flag(true)?;
        if project.root["services"][&name].is_set() {
            dependencies.push(Dependency {
                service: name,
                condition,
                is_required,
                restarts: node["restart"].flag(false)?,
            });
        } else if !project.inactive.contains(&name) {
            return Err(node.problem(format!("unknown service `{name}`")));
        } else if is_required {
            return Err(node.problem(format!("service `{name}` is in no active profile; add --profile")));
        }
    }
    Ok(dependencies)
}
