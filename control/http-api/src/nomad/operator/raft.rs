//! The Raft configuration: listing and removing peers, and transferring leadership.

use crate::request::AppState;
use crate::request::params::QueryOptions;
use crate::response::{ApiResult, HttpError, blocking_query, json_response};
use axum::extract::State;
use catalog::Catalog;
use model::{Index, ServerId, Table};
use server::ServerState;
use std::net::SocketAddr;

pub(crate) async fn configuration(State(state): AppState, options: QueryOptions) -> ApiResult {
    blocking_query(&state, &options, &[Table::Servers], |catalog| {
        let status = state.raft().status();
        let servers = raft_servers(catalog, &status, |id| state.peer_address(id));
        Ok(nomad_api::RaftConfiguration { servers, index: status.applied })
    })
    .await
}

/// Removes a server given by `?id=` or `?address=`, as in Nomad.
pub(crate) async fn remove_peer(State(state): AppState, options: QueryOptions) -> ApiResult {
    let id = requested_server(&state, &options).await?.ok_or_else(|| {
        HttpError::bad_request("Must specify either ?id with the server's ID or ?address with its address")
    })?;
    state.membership().remove_server(id).await?;
    Ok(json_response(&state, &options, Index::default(), &()))
}

pub(crate) async fn transfer_leadership(State(state): AppState, options: QueryOptions) -> ApiResult {
    let to = requested_server(&state, &options).await?;
    state.membership().transfer_leadership(to).await?;
    Ok(json_response(&state, &options, Index::default(), &()))
}

async fn requested_server(state: &ServerState, options: &QueryOptions) -> Result<Option<ServerId>, HttpError> {
    match (options.get("id"), options.get("address")) {
        (Some(_), Some(_)) => Err(HttpError::bad_request("specify either ?id or ?address, not both")),
        (Some(id), None) => match id.parse() {
            Ok(id) => Ok(Some(ServerId(id))),
            Err(_) => Err(HttpError::bad_request(format!("invalid server id `{id}`: expected an integer"))),
        },
        (None, Some(address)) => {
            state.read_barrier().await?;
            let catalog = state.snapshot();
            let found = catalog.servers().find(|server| server.rpc_address.to_string() == address);
            let missing = || HttpError::not_found(format!("no server found at address `{address}`"));
            found.map(|server| Some(server.id)).ok_or_else(missing)
        }
        (None, None) => Ok(None),
    }
}

/// The listed servers, and removed ones that still vote. Without the latter, clients could not
/// determine the majority.
fn raft_servers(
    catalog: &Catalog,
    status: &consensus::Status,
    address: impl Fn(ServerId) -> Option<SocketAddr>,
) -> Vec<nomad_api::RaftServer> {
    let to_raft_server = |id: ServerId, node: &str, address: Option<SocketAddr>| nomad_api::RaftServer {
        id: id.to_string(),
        node: node.to_owned(),
        address: address.map(|address| address.to_string()).unwrap_or_default(),
        leader: status.leader == Some(id.0),
        voter: status.voters.contains(&id.0),
        raft_protocol: "3".to_owned(),
    };
    let listed = catalog.servers().map(|server| to_raft_server(server.id, &server.name, Some(server.rpc_address)));
    let in_raft = status.voters.iter().chain(&status.learners).copied().map(ServerId);
    let removed = in_raft.filter(|id| catalog.server(*id).is_none());
    listed.chain(removed.map(|id| to_raft_server(id, "(removed)", address(id)))).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use model::{CatalogImage, ServerRecord};

    #[test]
    fn removed_server_that_still_votes_is_listed() {
        let at = |id: u64| SocketAddr::from(([10, 0, 0, id as u8], 4647));
        let servers = [1, 2].map(|id| ServerRecord { id: ServerId(id), name: format!("s{id}"), rpc_address: at(id) });
        let catalog = Catalog::from_image(CatalogImage { servers: servers.into(), ..CatalogImage::default() });
        let status = consensus::Status {
            id: 1,
            leader: Some(1),
            term: 1,
            role: consensus::Role::Leader,
            commit: 9,
            applied: 9,
            voters: vec![1, 3],
            learners: vec![2, 4],
        };
        let servers = raft_servers(&catalog, &status, |id| (id.0 == 3).then(|| at(3)));
        let servers = servers.iter().map(|server| (server.id.as_str(), server.node.as_str(), server.voter));
        assert!(servers.eq([
            ("1", "s1", true),
            ("2", "s2", false),
            ("3", "(removed)", true),
            ("4", "(removed)", false)
        ]));
    }
}
