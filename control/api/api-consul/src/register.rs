//! `/v1/catalog/register` and `/deregister`: external nodes with their services and checks.

use crate::datacenters;
use crate::errors::{as_server_error, decode};
use crate::external_nodes::{
    authorize_change, check_durations, has_agent, set_check, set_node, set_service, with_defaults,
};
use api_core::request::AppState;
use api_core::request::body::RequestBody;
use api_core::request::params::QueryOptions;
use api_core::response::{ApiResult, HttpError, json_response};
use axum::extract::State;
use catalog::Catalog;
use cluster_state::{Command, ExternalChange, ExternalOp, Garbage, Refusal, Retention, TxnOp};
use consul_api::{CatalogDeregistration, CatalogNodeRequest, CatalogRegistration};
use model::discovery::external::external_instance_id;
use model::{Index, NodeStatus};
use server::ServerState;
use server::raft::ProposeError;

pub(crate) async fn register(State(state): AppState, options: QueryOptions, body: RequestBody) -> ApiResult {
    let node: CatalogNodeRequest = decode(&body)?;
    let request: CatalogRegistration = decode(&body)?;
    if state.compatibility_mode() {
        for check in request.check.iter().chain(&request.checks) {
            check_durations(check)?;
        }
    }
    let index = try_register(&state, &options, node, request).await.map_err(|error| as_server_error(&state, error))?;
    Ok(json_response(&state, &options, index, &true))
}

async fn try_register(
    state: &ServerState,
    options: &QueryOptions,
    node: CatalogNodeRequest,
    request: CatalogRegistration,
) -> Result<Index, HttpError> {
    if !node.node.is_empty() && node.address.is_empty() && !request.skip_node_update {
        return Err(HttpError::bad_request("Must provide address if SkipNodeUpdate is not set"));
    }
    state.read_barrier().await?;
    let catalog = state.snapshot();
    let mut node = with_defaults(state, &catalog, node)?;
    let has_agent = catalog.nodes().named(&node.node).is_some();

    // With SkipNodeUpdate, an existing external node stays as it is, and the service inherits its datacenter and
    // address. Otherwise the node is written first, because the service and the checks refer to it.
    let mut changes = Vec::new();
    match catalog.registrations().external_node(&node.node).filter(|_| request.skip_node_update && !has_agent) {
        Some(existing) => {
            node.datacenter.clone_from(&existing.datacenter);
            if node.address.is_empty() {
                node.address.clone_from(&existing.address);
            }
        }
        None => {
            if state.compatibility_mode() {
                changes.extend(renamed(&catalog, &node));
            }
            changes.push(set_node(node.clone())?);
        }
    }
    if let Some(service) = request.service {
        changes.push(set_service(service, &node)?);
    }
    for check in request.check.into_iter().chain(request.checks) {
        changes.push(set_check(check, &node.node)?);
    }

    // The record beside an agent's node only repeats what the agent says, so with SkipNodeUpdate, the
    // permissions for what it is to hold are enough.
    let unchecked = usize::from(has_agent && request.skip_node_update);
    if changes.len() == unchecked {
        return Ok(catalog.index());
    }
    for change in changes.iter().skip(unchecked) {
        authorize_change(options, &catalog, change)?;
    }

    let Some(command) = command(changes) else { return Ok(catalog.index()) };
    match state.propose(command).await {
        Ok(applied) => Ok(applied.index),
        Err(ProposeError::Refused(Refusal::TransactionFailed { failures })) if !failures.is_empty() => {
            Err(HttpError::bad_request(failures.into_iter().map(|(_, what)| what).collect::<Vec<_>>().join("; ")))
        }
        Err(error) => Err(error.into()),
    }
}

/// In Consul, a node that gets the id of another one replaces it. Programs written for meshctl may reuse ids.
fn renamed(catalog: &Catalog, node: &CatalogNodeRequest) -> Option<ExternalChange> {
    let has_id = |other: &model::ExternalNode| other.id.eq_ignore_ascii_case(&node.id);
    if node.id.is_empty() || catalog.registrations().external_node(&node.node).is_some_and(|existing| has_id(existing))
    {
        return None;
    }
    catalog
        .registrations()
        .external_nodes()
        .find(|other| has_id(other))
        .map(|old| ExternalChange::RemoveNode { name: old.name.clone() })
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
    let index =
        try_deregister(&state, &options, decode(&body)?).await.map_err(|error| as_server_error(&state, error))?;
    Ok(json_response(&state, &options, index, &true))
}

async fn try_deregister(
    state: &ServerState,
    options: &QueryOptions,
    request: CatalogDeregistration,
) -> Result<Index, HttpError> {
    let CatalogDeregistration { datacenter, node, service_id, check_id } = request;
    if node.is_empty() {
        return Err(HttpError::bad_request("Must provide node"));
    }
    state.read_barrier().await?;
    let catalog = state.snapshot();
    let named = Some(datacenter.as_str()).filter(|name| !name.is_empty() && state.compatibility_mode());
    datacenters::check(&catalog, state.datacenter(), named)?;

    let agent = catalog.nodes().named(&node);
    // What a live agent has registered stays, as Consul's agent registers it again.
    if agent.is_some() && catalog.registrations().external_node(&node).is_none() && !state.compatibility_mode() {
        return Err(has_agent(&node));
    }

    // The request names what to remove. If it has both ids, the service's counts.
    let change = match (service_id.as_str(), check_id.as_str()) {
        ("", "") => ExternalChange::RemoveNode { name: node },
        ("", _) => ExternalChange::RemoveCheck { node, id: check_id },
        (service, _) => ExternalChange::Deregister { id: external_instance_id(&node, service) },
    };
    authorize_change(options, &catalog, &change)?;

    // In compatibility mode, deregistering a node also removes the record of its agent, if that is down.
    let removes_agent = matches!(change, ExternalChange::RemoveNode { .. }) && state.compatibility_mode();
    if let Some(dead) = agent.filter(|agent| removes_agent && agent.status == NodeStatus::Down) {
        let (evals, allocs, deployments, jobs) = Default::default();
        let garbage = Garbage { retention: Retention::NONE, evals, allocs, deployments, jobs, nodes: vec![dead.id] };
        state.propose(Command::CollectGarbage(Box::new(garbage))).await?;
    }
    Ok(state.propose(Command::ChangeExternal(change)).await?.index)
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
