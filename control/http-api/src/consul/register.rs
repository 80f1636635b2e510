//! `/v1/catalog/register` and `/deregister`: external nodes with their services and checks.

use super::external_nodes::{authorize_change, reject_agent_node, set_check, set_node, set_service, with_datacenter};
use crate::request::AppState;
use crate::request::body::RequestBody;
use crate::request::params::QueryOptions;
use crate::response::{ApiResult, HttpError, json_response};
use axum::extract::State;
use consul_api::{CatalogDeregistration, CatalogNodeRequest, CatalogRegistration};
use http_util::read_body;
use model::service::external::external_instance_id;
use model::{Command, ExternalChange, ExternalOp, TxnOp};

pub(crate) async fn register(State(state): AppState, options: QueryOptions, body: RequestBody) -> ApiResult {
    let (node, request): (CatalogNodeRequest, CatalogRegistration) = (read_body(&body)?, read_body(&body)?);
    state.read_barrier().await?;
    let catalog = state.snapshot();
    let mut node = with_datacenter(&state, &catalog, node)?;
    let mut changes = Vec::new();
    match catalog.external_node(&node.node).filter(|_| request.skip_node_update) {
        Some(existing) => {
            node.datacenter.clone_from(&existing.datacenter);
            if node.address.is_empty() {
                node.address.clone_from(&existing.address);
            }
        }
        None => changes.push(set_node(node.clone())?),
    }
    changes.extend(request.service.map(|service| set_service(service, &node)).transpose()?);
    for check in request.check.into_iter().chain(request.checks) {
        changes.push(set_check(check, &node.node)?);
    }
    changes.iter().try_for_each(|change| authorize_change(&options, &catalog, change))?;
    let index = match command(changes) {
        Some(command) => state.propose(command).await?.index,
        None => catalog.index(),
    };
    Ok(json_response(&state, &options, index, &true))
}

/// A single command, so that all changes take effect or none.
fn command(mut changes: Vec<ExternalChange>) -> Option<Command> {
    if changes.len() < 2 {
        return changes.pop().map(Command::ChangeExternal);
    }
    let op = |change| TxnOp::External(Box::new(ExternalOp::Change { change, cas: None }));
    Some(Command::Transaction(changes.into_iter().map(op).collect()))
}

/// Removes a service, a check, or a node with all of them. As in Consul, it does not matter whether there was one.
pub(crate) async fn deregister(State(state): AppState, options: QueryOptions, body: RequestBody) -> ApiResult {
    let CatalogDeregistration { node, service_id, check_id } = read_body(&body)?;
    if node.is_empty() {
        return Err(HttpError::bad_request("Must provide node"));
    }
    state.read_barrier().await?;
    let catalog = state.snapshot();
    // A machine may have been registered as an external node before it got an agent.
    if catalog.external_node(&node).is_none() {
        reject_agent_node(&catalog, &node)?;
    }
    let change = match (service_id.as_str(), check_id.as_str()) {
        ("", "") => ExternalChange::RemoveNode { name: node },
        ("", _) => ExternalChange::RemoveCheck { node, id: check_id },
        (service, _) => ExternalChange::Deregister { id: external_instance_id(&node, service) },
    };
    authorize_change(&options, &catalog, &change)?;
    let index = state.propose(Command::ChangeExternal(change)).await?.index;
    Ok(json_response(&state, &options, index, &true))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_registration_is_one_command() {
        let changes = |count: usize| vec![ExternalChange::RemoveNode { name: "legacy".to_owned() }; count];
        assert!(matches!(command(changes(3)), Some(Command::Transaction(ops)) if ops.len() == 3));
        assert!(matches!(command(changes(1)), Some(Command::ChangeExternal(_))));
        assert!(command(changes(0)).is_none());
    }
}
