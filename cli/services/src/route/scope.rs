//! Whom `meshctl route` asks. Without a flag, that is whoever has the API's address: an agent answers for its node, a
//! server for the cluster. Servers lack the agents' own routes, which is how the two are told apart.

use anyhow::{Context, Result};
use clap::Args;
use cli_base::client::{Endpoint, is_not_found};
use cli_base::nodes::resolve_id;
use nomad_api::replies::AgentSelf;
use nomad_api::routes::RouteReport;
use serde::de::DeserializeOwned;
use std::io::Read;

const NEEDS_NODE: &str =
    "this address is a server, and the command reads one node's kernel; add -node NAME (see `meshctl node status`)";

#[derive(Args)]
pub struct NodeOption {
    /// The node to ask, by name or ID prefix [default: the agent at the API's address]
    #[arg(long, value_name = "NODE")]
    node: Option<String>,
}

#[derive(Args)]
pub struct Scope {
    /// Only this node, by name or ID prefix [default: at an agent, its node; at a server, the cluster]
    #[arg(long, value_name = "NODE")]
    node: Option<String>,
    /// The whole cluster, also at an agent
    #[arg(long, conflicts_with = "node")]
    cluster: bool,
}

/// The agent that a command is for.
pub struct Node<'a> {
    pub endpoint: &'a Endpoint,
    /// `None` for the one at the endpoint, if an agent is there at all. Others are reached through a server.
    pub id: Option<String>,
}

impl NodeOption {
    pub fn resolve<'a>(&self, endpoint: &'a Endpoint) -> Result<Node<'a>> {
        Node::find(endpoint, self.node.as_deref())
    }
}

impl Scope {
    /// `None` if the cluster was asked for.
    pub fn resolve<'a>(&self, endpoint: &'a Endpoint) -> Result<Option<Node<'a>>> {
        (!self.cluster).then(|| Node::find(endpoint, self.node.as_deref())).transpose()
    }

    pub fn names_a_node(&self) -> bool {
        self.node.is_some()
    }
}

impl<'a> Node<'a> {
    pub fn own(endpoint: &'a Endpoint) -> Self {
        Self { endpoint, id: None }
    }

    /// An agent knows its own node, also while no server can be asked.
    fn find(endpoint: &'a Endpoint, name_or_id: Option<&str>) -> Result<Self> {
        let own = Self::own(endpoint);
        let Some(wanted) = name_or_id else { return Ok(own) };
        anyhow::ensure!(!wanted.is_empty(), "invalid -node: expected a node's name or a prefix of its ID");
        if own.report("").is_ok_and(|report| report.is_some_and(|report| report.node == wanted)) {
            return Ok(own);
        }
        let own_id = || endpoint.get::<AgentSelf>("/v1/agent/self").ok()?.stats.client.remove("node_id");
        match resolve_id(endpoint, wanted) {
            Ok(id) => Ok(Self { endpoint, id: Some(id) }),
            Err(_) if own_id().is_some_and(|id| id.starts_with(wanted)) => Ok(own),
            Err(error) => Err(error),
        }
    }

    /// `None` if there is only a server.
    pub fn report(&self, query: &str) -> Result<Option<RouteReport>> {
        self.ask("routes", query, |path| self.endpoint.get(path))
    }

    pub fn require_report(&self, query: &str) -> Result<RouteReport> {
        self.get("routes", query)
    }

    pub fn get<T: DeserializeOwned>(&self, route: &str, query: &str) -> Result<T> {
        self.ask(route, query, |path| self.endpoint.get(path))?.context(NEEDS_NODE)
    }

    pub fn open(&self, route: &str, query: &str) -> Result<Box<dyn Read + Send>> {
        self.ask(route, query, |path| self.endpoint.open(path))?.context(NEEDS_NODE)
    }

    fn ask<T>(&self, route: &str, query: &str, request: impl FnOnce(&str) -> Result<T>) -> Result<Option<T>> {
        let Some(id) = &self.id else { return unless_missing(request(&format!("/v1/mesh/{route}?{query}"))) };
        request(&format!("/v1/client/{route}?node_id={id}&{query}")).map(Some)
    }
}

/// Requests a route that servers have for the cluster, or for the node with a given id, and agents for their own node.
/// `request` gets its path, which is ready for more parameters.
pub fn ask_either<T>(node: Option<Node<'_>>, route: &str, request: impl Fn(&str) -> Result<T>) -> Result<T> {
    let of_cluster = |query: &str| request(&format!("/v1/mesh/cluster/{route}?{query}"));
    match node.map(|node| node.id) {
        None => of_cluster(""),
        Some(Some(id)) => of_cluster(&format!("node_id={id}")),
        Some(None) => unless_missing(request(&format!("/v1/mesh/{route}?")))?.map_or_else(|| of_cluster(""), Ok),
    }
}

/// The endpoint for the requested namespace, or else for all that the token may read.
pub fn widest(endpoint: &Endpoint) -> Endpoint {
    endpoint.with_namespace(&endpoint.namespace().unwrap_or_else(|| "*".to_owned()))
}

fn unless_missing<T>(reply: Result<T>) -> Result<Option<T>> {
    match reply {
        Err(error) if is_not_found(&error) => Ok(None),
        reply => reply.map(Some),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use cli_base::client::mock::{mock_api, recording_api_with};
    use serde_json::{Value, json};

    const NO_ROUTE: (&str, &str) = ("404 Not Found", "Invalid path /v1/mesh/routes: no such route");

    fn paths(requests: &std::sync::mpsc::Receiver<String>) -> Vec<String> {
        requests.try_iter().map(|request| request.split(' ').nth(1).unwrap().to_owned()).collect()
    }

    #[test]
    fn a_server_asks_for_a_node_where_one_is_needed() {
        let endpoint = mock_api(NO_ROUTE.0, NO_ROUTE.1);
        let error = Node::own(&endpoint).get::<Value>("flows", "").unwrap_err();
        assert!(error.to_string().contains("add -node NAME"), "{error}");
    }

    #[test]
    fn an_agent_knows_its_own_name_without_a_server() {
        let report = json!({ "node": "n1", "generation": 0, "services": [], "drops": {} });
        let endpoint = mock_api("200 OK", &report.to_string());
        assert_eq!(Node::find(&endpoint, Some("n1")).unwrap().id, None);
    }

    #[test]
    fn a_route_that_both_have_is_asked_of_the_agent_first() {
        let (endpoint, requests) = recording_api_with(&[NO_ROUTE, ("200 OK", "1"), ("200 OK", "2")]);
        let ask = |id| ask_either(Some(Node { endpoint: &endpoint, id }), "tap", |path| endpoint.get::<u8>(path));
        assert_eq!([ask(None).unwrap(), ask(Some("ab".to_owned())).unwrap()], [1, 2]);
        assert_eq!(paths(&requests), ["/v1/mesh/tap?", "/v1/mesh/cluster/tap?", "/v1/mesh/cluster/tap?node_id=ab"]);
    }
}
