//! `agent/join` on a server that belongs to a cluster.
//!
//! | the other server | what happens |
//! |---|---|
//! | belongs to this cluster | nothing |
//! | waits for its peers | it learns this server's address, and joins this cluster |
//! | belongs to another cluster | this server discards its own cluster and joins the other, if nothing is lost by that |

use super::introduction::{Introduction, introduce};
use super::join::JoinGate;
use crate::joiner::{JoinPeerError, Joiner};
use catalog::Catalog;
use cluster_state::CatalogImage;
use cluster_state::acl::AclRecords;
use http_util::host::is_own_address;
use server_core::util::ErrorChain;
use std::net::SocketAddr;

pub(crate) async fn join(
    gate: &JoinGate,
    joiner: &Joiner,
    initial_token: Option<[u8; 32]>,
    address: SocketAddr,
) -> Result<(), JoinPeerError> {
    // A server with a certificate of this cluster's CA is a member already.
    match pki::check_cluster(address, &gate.pki.credentials().current().ca_pem()).await {
        Err(pki::FirstContactError::UnknownCa { .. }) => {}
        checked => return checked.map_err(|error| failed(&error)),
    }

    // Only a waiting server lists the servers that it has met. It now knows this server's address, and joins by itself.
    let name = gate.membership.name.clone();
    let rpc_address = gate.membership.rpc_address.to_string();
    let own = Introduction { name, rpc_address, ..Introduction::default() };
    gate.invited.lock().insert(address.ip());
    let other = introduce(&gate.trust, address, &own).await.map_err(|error| failed(&error))?;
    if !other.met.is_empty() {
        return Ok(());
    }

    // The other server belongs to another cluster, which this server joins only if it can, and if no data is lost.
    if other.token.is_empty() {
        return Err(JoinPeerError::Failed(format!("{} belongs to a cluster without a leader; try again", other.name)));
    }
    if other.name == own.name {
        return Err(JoinPeerError::Failed(format!("both servers are named `{}`; rename one of them", own.name)));
    }
    gate.replica.read_barrier().await.map_err(|error| failed(&error))?;
    if let Some(contents) = user_data(&gate.replica.snapshot(), initial_token) {
        return Err(JoinPeerError::NotEmpty(contents));
    }

    // Setting the target makes this server shut down, empty its data directory, and start again.
    tracing::warn!(%address, "this server's cluster is empty; discarding it to join another one");
    joiner.merge_target().send_replace(Some(address));
    Ok(())
}

/// What would be lost with this cluster, or `None` if nothing. `initial_token` is the digest of the configured one.
pub(crate) fn user_data(catalog: &Catalog, initial_token: Option<[u8; 32]>) -> Option<&'static str> {
    if catalog.cluster().servers().count() > 1 {
        return Some("other servers");
    }
    if catalog.nodes().iter().count() > 1 || catalog.nodes().iter().any(|node| !is_own_address(node.address)) {
        return Some("nodes other than its own");
    }

    // What a start creates, or the node's agent registers again. Any table that is not listed counts as data.
    let image = catalog.image();
    let empty = Catalog::default().image();
    let contents = CatalogImage {
        index: empty.index,
        feature_level: empty.feature_level,
        bootstrap: None,
        servers: Vec::new(),
        audit_checkpoints: Vec::new(),
        tokens: Vec::new(),
        nodes: Vec::new(),
        node_reasons: Vec::new(),
        left_nodes: Vec::new(),
        node_services: Vec::new(),
        node_checks: Vec::new(),
        instances_modified: Vec::new(),
        vips: Vec::new(),
        signing_keys: Vec::new(),
        tables: empty.tables.clone(),
        routing_modified: empty.routing_modified,
        kv_deleted: empty.kv_deleted,
        autopilot: empty.autopilot.clone(),
        scheduler: empty.scheduler,
        ca: empty.ca.clone(),
        acl: empty.acl.clone(),
        ..image
    };

    match contents {
        _ if has_acl_data(&image.acl, initial_token) => Some("ACL tokens or policies"),
        _ if !contents.jobs.is_empty() => Some("jobs"),
        _ if !contents.kv.is_empty() || !contents.variables.is_empty() => Some("keys or variables"),
        _ => (contents != empty).then_some("data"),
    }
}

fn has_acl_data(acl: &AclRecords, initial_token: Option<[u8; 32]>) -> bool {
    // The next start creates this one from the configuration again.
    let has_tokens = acl.consul.tokens.iter().any(|token| Some(token.digest) != initial_token);
    let others =
        [acl.tokens.len(), acl.policies.len(), acl.roles.len(), acl.consul.policies.len(), acl.consul.roles.len()];
    has_tokens || others.iter().any(|count| *count > 0)
}

fn failed(error: &(dyn std::error::Error + 'static)) -> JoinPeerError {
    JoinPeerError::Failed(ErrorChain(error).to_string())
}

#[cfg(test)]
mod tests {
    use super::*;
    use cluster_state::acl::consul::ConsulToken;

    #[test]
    fn the_configured_token_is_known_by_its_secret_and_not_by_its_name() {
        let description = "Initial Management Token".to_owned();
        let mut acl = AclRecords::default();
        acl.consul.tokens.push(ConsulToken { description, digest: [1; 32], ..ConsulToken::anonymous() });
        assert_eq!([None, Some([2; 32]), Some([1; 32])].map(|digest| has_acl_data(&acl, digest)), [true, true, false]);
    }
}
