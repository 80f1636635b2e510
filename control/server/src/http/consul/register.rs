//! `/v1/catalog/register` and `/deregister`: machines without an agent, with their services and checks.

use super::external_nodes::{CheckBody, NodeBody, ServiceBody, authorize_change, reject_agent_node};
use crate::http::answer::{Answer, HttpError, json};
use crate::http::body::Whole;
use crate::http::options::Options;
use crate::raft::replica::ServerState;
use axum::extract::State;
use http_util::read_body;
use model::service::external::external_instance_id;
use model::{Command, ExternalChange, ExternalOp, TxnOp, features};
use serde::Deserialize;
use std::sync::Arc;

type Shared = State<Arc<ServerState>>;

/// What is registered beside the node, whose own fields are in the same object.
#[derive(Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
struct Registration {
    skip_node_update: bool,
    service: Option<ServiceBody>,
    check: Option<CheckBody>,
    checks: Vec<CheckBody>,
}

pub(super) async fn register(State(member): Shared, options: Options, body: Whole) -> Answer {
    let (node, request): (NodeBody, Registration) = (read_body(&body)?, read_body(&body)?);
    member.read_barrier().await?;
    let catalog = member.snapshot();
    let mut node = node.located(&member, &catalog)?;
    let mut changes = Vec::new();
    match catalog.external_node(&node.node).filter(|_| request.skip_node_update) {
        Some(existing) => {
            node.datacenter.clone_from(&existing.datacenter);
            if node.address.is_empty() {
                node.address.clone_from(&existing.address);
            }
        }
        None => changes.push(node.clone().change(&catalog)?),
    }
    changes.extend(request.service.map(|service| service.change(&catalog, &node)).transpose()?);
    for check in request.check.into_iter().chain(request.checks) {
        changes.push(check.change(&node.node)?);
    }
    changes.iter().try_for_each(|change| authorize_change(&options, &catalog, change))?;
    let mut index = catalog.index();
    for command in commands(changes, catalog.feature_level()) {
        index = member.propose(command).await?.index;
    }
    Ok(json(&member, &options, index, &true))
}

/// A single command, so that all changes take effect or none. Below its feature level, there is one for each change.
fn commands(changes: Vec<ExternalChange>, feature_level: u32) -> Vec<Command> {
    if changes.len() < 2 || feature_level < features::OUTSIDE_TRANSACTIONS {
        return changes.into_iter().map(Command::ChangeExternal).collect();
    }
    let step = |change| TxnOp::External(Box::new(ExternalOp::Change { change, cas: None }));
    vec![Command::Transaction(changes.into_iter().map(step).collect())]
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
struct Deregistration {
    node: String,
    #[serde(rename = "ServiceID")]
    service_id: String,
    #[serde(rename = "CheckID")]
    check_id: String,
}

/// Removes a service, a check, or a node with all of them. As in Consul, it does not matter whether there was one.
pub(super) async fn deregister(State(member): Shared, options: Options, body: Whole) -> Answer {
    let Deregistration { node, service_id, check_id } = read_body(&body)?;
    if node.is_empty() {
        return Err(HttpError::bad_request("Must provide node"));
    }
    member.read_barrier().await?;
    let catalog = member.snapshot();
    // A machine may have got its agent after others had registered it.
    if catalog.external_node(&node).is_none() {
        reject_agent_node(&catalog, &node)?;
    }
    let change = match (service_id.as_str(), check_id.as_str()) {
        ("", "") => ExternalChange::RemoveNode { name: node },
        ("", _) => ExternalChange::RemoveCheck { node, id: check_id },
        (service, _) => ExternalChange::Deregister { id: external_instance_id(&node, service) },
    };
    authorize_change(&options, &catalog, &change)?;
    let index = member.propose(Command::ChangeExternal(change)).await?.index;
    Ok(json(&member, &options, index, &true))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_machine_is_registered_by_one_command_once_all_servers_know_it() {
        let changes = |count: usize| vec![ExternalChange::RemoveNode { name: "legacy".to_owned() }; count];
        let older = commands(changes(3), features::OUTSIDE_TRANSACTIONS - 1);
        assert!(older.len() == 3 && older.iter().all(|command| matches!(command, Command::ChangeExternal(_))));
        let newer = commands(changes(3), features::OUTSIDE_TRANSACTIONS);
        assert!(matches!(&newer[..], [Command::Transaction(steps)] if steps.len() == 3));
        assert!(commands(changes(0), features::OUTSIDE_TRANSACTIONS).is_empty());
    }
}
