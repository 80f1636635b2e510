//! The Raft configuration: listing and removing peers.

use crate::request::params::QueryOptions;
use crate::response::HttpError;
use axum::http::StatusCode;
use catalog::Catalog;
use cluster_state::ServerRecord;
use model::ServerId;
use server::ServerState;
use std::net::SocketAddr;

pub fn configuration(state: &ServerState, catalog: &Catalog) -> nomad_api::RaftConfiguration {
    let status = state.raft().status();
    let servers = raft_servers(catalog, &status, |id| state.peer_address(id));
    nomad_api::RaftConfiguration { servers, index: status.applied }
}

/// Removes a server given by `?id=` or `?address=`.
pub async fn remove_peer(state: &ServerState, options: &QueryOptions) -> Result<(), HttpError> {
    let id = requested_server(state, options).await?.ok_or_else(|| {
        HttpError::bad_request(
            "Must specify either ?id with the server's ID or ?address with IP:port of peer to remove",
        )
    })?;
    Ok(state.membership().remove_server(id).await?)
}

/// Removes a server if it does not respond. Returns whether it did.
pub async fn remove_if_failed(state: &ServerState, server: &ServerRecord) -> Result<bool, HttpError> {
    if state.membership().hello_of_any(server.id).await.is_some() {
        return Ok(false);
    }
    state.membership().remove_server(server.id).await?;
    Ok(true)
}

pub async fn requested_server(state: &ServerState, options: &QueryOptions) -> Result<Option<ServerId>, HttpError> {
    let (key, value, status) = match (options.get("id"), options.get("address")) {
        (Some(_), Some(_)) => return Err(HttpError::bad_request("Must specify only one of ?id or ?address")),
        (Some(id), None) if id.parse::<u64>().is_err() => ("id", id, StatusCode::BAD_REQUEST),
        // Removing and transferring each report an unknown id in their own way.
        (Some(id), None) if !state.compatibility_mode() => return Ok(id.parse().ok().map(ServerId)),
        (Some(id), None) => ("id", id, StatusCode::NOT_FOUND),
        (None, Some(address)) => ("address", address, StatusCode::NOT_FOUND),
        (None, None) => return Ok(None),
    };

    // Look the server up by its address, by its own id, or by the id that Consul's clients see.
    state.read_barrier().await?;
    let catalog = state.snapshot();
    let is_wanted = |server: &&ServerRecord| match key {
        "id" => value.parse() == Ok(server.id.0) || value == consul_id(&catalog, &server.id.to_string()),
        _ => server.rpc_address.to_string() == value,
    };
    if let Some(server) = catalog.cluster().servers().find(is_wanted) {
        return Ok(Some(server.id));
    }
    let status = if state.compatibility_mode() { StatusCode::INTERNAL_SERVER_ERROR } else { status };
    let text =
        format!("{key} {value:?} was not found in the Raft configuration; see `meshctl operator raft list-peers`");
    Err(HttpError::new(status, text))
}

/// The ID of the node that has the server's name, by which Consul's clients match the two. Without such a node, it is
/// the server's own ID.
pub fn consul_id(catalog: &Catalog, server_id: &str) -> String {
    let server = server_id.parse().ok().and_then(|id| catalog.cluster().server(ServerId(id)));
    let node = server.and_then(|server| catalog.nodes().named(&server.name));
    node.map_or_else(|| server_id.to_owned(), |node| node.consul_id())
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
    let listed =
        catalog.cluster().servers().map(|server| to_raft_server(server.id, &server.name, Some(server.rpc_address)));
    let in_raft = status.voters.iter().chain(&status.learners).copied().map(ServerId);
    let removed = in_raft.filter(|id| catalog.cluster().server(*id).is_none());
    listed.chain(removed.map(|id| to_raft_server(id, "(removed)", address(id)))).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use cluster_state::CatalogImage;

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
