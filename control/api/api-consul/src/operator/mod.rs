//! Consul's routes about the cluster itself: members, status, coordinates, `/v1/operator/` and snapshots.

pub(crate) mod autopilot;
pub(crate) mod coordinates;
pub(crate) mod keyring;
pub(crate) mod members;
pub(crate) mod raft;
pub(crate) mod snapshot;
pub(crate) mod usage;

use acl::{Kind, Permission, Verb};
use api_core::request::origin::ForwardedBy;
use api_core::request::params::QueryOptions;
use api_core::response::HttpError;
use axum::extract::FromRequestParts;
use axum::http::request::Parts;
use model::Node;
use server::{NodeApi, ServerState};
use std::sync::Arc;

/// The options of a request, whose `?dc` has been checked.
pub(crate) struct OperatorRequest {
    options: QueryOptions,
    /// The node whose agent forwarded the request.
    node: Option<Arc<Node>>,
    /// The datacenter in which the client believes the servers to be.
    datacenter: String,
}

impl FromRequestParts<Arc<ServerState>> for OperatorRequest {
    type Rejection = HttpError;

    async fn from_request_parts(parts: &mut Parts, state: &Arc<ServerState>) -> Result<Self, HttpError> {
        let options = QueryOptions::from_request_parts(parts, state).await?;
        let catalog = state.snapshot();
        let node = parts.extensions.get().and_then(|ForwardedBy(id)| catalog.nodes().get(*id)).cloned();

        let is_local = |name: &&str| {
            *name == state.datacenter() || catalog.nodes().iter().any(|node| node.consul_datacenter() == *name)
        };
        // Without compatibility mode, the status routes answer for any datacenter.
        let is_checked = state.compatibility_mode() || !parts.uri.path().contains("/v1/status/");
        let wanted = options.get("dc").filter(|_| is_checked);
        if wanted.is_some_and(|name| !is_local(&name)) {
            return Err(HttpError::internal("No path to datacenter: this route answers only for the local region"));
        }

        let own = node.as_ref().filter(|_| state.compatibility_mode()).map(|node| node.consul_datacenter());
        let datacenter = wanted.or(own).unwrap_or(state.datacenter()).to_owned();
        Ok(Self { options, node, datacenter })
    }
}

impl OperatorRequest {
    fn can_read_node(&self, name: &str) -> bool {
        self.options.may(Permission::Resource { kind: Kind::Node, name, verb: Verb::Read })
    }
}

/// Rejects what changes the cluster or reveals secrets, unless the servers trust nodes with everything.
fn require_trusted_nodes(state: &ServerState) -> Result<(), HttpError> {
    if state.node_api() == NodeApi::Everything {
        return Ok(());
    }
    Err(HttpError::forbidden(
        "this request is not allowed through nodes; use `meshctl operator` on a server, or start the servers with \
         `-node-api everything`",
    ))
}

/// The version to report for a server or agent of this release. Clients decide by it which routes they may use.
fn consul_version<'a>(state: &ServerState, release: &'a str) -> &'a str {
    if state.compatibility_mode() && !release.is_empty() { model::CONSUL_VERSION } else { release }
}
