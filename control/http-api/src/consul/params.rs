//! Query parameters that only Consul's API has.

use super::view::{Host, Registration};
use crate::request::origin::ForwardedBy;
use crate::request::params::QueryOptions;
use crate::response::HttpError;
use acl::{Kind, Permission, Verb};
use axum::extract::{FromRequestParts, Query};
use axum::http::request::Parts;
use catalog::Catalog;
use model::{Instance, Node, NodeId};
use serde_json::json;
use server::ServerState;
use std::sync::Arc;

/// Unsupported parameters. They are rejected, because ignoring them would give wrong results.
const UNSUPPORTED_PARAMS: [&str; 4] = ["ns", "partition", "peer", "sg"];

/// Metadata key of a node's zone.
const ZONE: &str = "zone";

pub(crate) struct ConsulParams {
    pub(super) options: QueryOptions,
    /// Tags that an instance must all have.
    tags: Vec<String>,
    /// Metadata (key, value) that the node must all have.
    node_meta: Vec<(String, String)>,
    datacenter: Option<String>,
    near: Option<String>,
    /// The node whose agent forwarded the request.
    forwarded_by: Option<NodeId>,
}

impl FromRequestParts<Arc<ServerState>> for ConsulParams {
    type Rejection = HttpError;

    async fn from_request_parts(parts: &mut Parts, state: &Arc<ServerState>) -> Result<Self, HttpError> {
        let options = QueryOptions::from_request_parts(parts, state).await?;
        if let Some(name) = UNSUPPORTED_PARAMS.iter().find(|name| options.get(name).is_some()) {
            return Err(HttpError::not_implemented(format!("the parameter `{name}` is not supported yet; omit it")));
        }
        let pairs = Query::<Vec<(String, String)>>::try_from_uri(&parts.uri);
        let Query(pairs) = pairs.map_err(|error| HttpError::bad_request(error.body_text()))?;
        let all = |wanted: &str| {
            let named = pairs.iter().filter(|(name, value)| name == wanted && !value.is_empty());
            named.map(|(_, value)| value.clone()).collect::<Vec<_>>()
        };
        let node_meta = all("node-meta").iter().map(|pair| node_meta(pair)).collect::<Result<_, _>>()?;
        let param = |name: &str| options.get(name).map(str::to_owned);
        let forwarded_by = parts.extensions.get::<ForwardedBy>().map(|ForwardedBy(node)| *node);
        Ok(Self { tags: all("tag"), node_meta, datacenter: param("dc"), near: param("near"), forwarded_by, options })
    }
}

fn node_meta(pair: &str) -> Result<(String, String), HttpError> {
    let invalid = || HttpError::bad_request(format!("invalid node-meta `{pair}`: expected key:value"));
    pair.split_once(':').map(|(key, value)| (key.to_owned(), value.to_owned())).ok_or_else(invalid)
}

impl ConsulParams {
    pub(super) fn has_tags(&self, tags: &[String]) -> bool {
        self.tags.iter().all(|tag| tags.iter().any(|present| present.eq_ignore_ascii_case(tag)))
    }

    /// Whether `?filter` accepts the instance. For responses that are not lists of instances.
    pub(super) fn matches_filter(&self, catalog: &Catalog, instance: &Instance) -> Result<bool, HttpError> {
        match &self.options.filter {
            Some(filter) => {
                Ok(!filter.keep(vec![json!(Registration::of(catalog, instance).to_catalog_service())])?.is_empty())
            }
            None => Ok(true),
        }
    }

    /// Whether the selection of instances depends on node data other than names and datacenters.
    pub(super) fn depends_on_nodes(&self) -> bool {
        !self.node_meta.is_empty() || self.options.filter.is_some()
    }

    /// Whether the caller may see the service.
    pub(super) fn can_read_service(&self, instance: &Instance) -> bool {
        self.options.may(Permission::Service {
            namespace: instance.namespace(),
            name: &instance.service,
            verb: Verb::Read,
        })
    }

    /// Whether the caller may see the host.
    pub(super) fn can_read_host(&self, host: &Host<'_>) -> bool {
        self.options.may(Permission::Resource { kind: Kind::Node, name: &host.name(), verb: Verb::Read })
    }

    pub(super) fn datacenter(&self) -> Option<&str> {
        self.datacenter.as_deref()
    }

    /// Sorts by distance to this node unless the request names another.
    pub(super) fn near_by_default(mut self, near: &str) -> Self {
        self.near = self.near.or_else(|| Some(near.to_owned()).filter(|near| !near.is_empty()));
        self
    }

    /// The node whose agent forwarded the request.
    pub(super) fn client_node<'a>(&self, catalog: &'a Catalog) -> Option<&'a Node> {
        self.forwarded_by.and_then(|id| catalog.node(id)).map(|node| &**node)
    }

    /// Whether the host matches the request and the caller may see it.
    pub(super) fn matches_host(&self, host: &Host<'_>) -> bool {
        let meta = host.meta();
        self.can_read_host(host)
            && self.datacenter.as_deref().is_none_or(|wanted| host.datacenter() == wanted)
            && self.node_meta.iter().all(|(key, value)| meta.get(key) == Some(value))
    }

    /// With `?near`, sorts rows on that node first, then those in its zone. `_agent` is the node that
    /// forwarded the request, and so is `_ip`: agents serve their own node.
    pub(super) fn sort_by_distance<T>(&self, catalog: &Catalog, rows: &mut [T], host: impl Fn(&T) -> Host<'_>) {
        let near = match self.near.as_deref() {
            Some("_agent" | "_ip") => self.client_node(catalog),
            named => named.and_then(|name| catalog.node_named(name)).map(|node| &**node),
        };
        if let Some(near) = near {
            rows.sort_by_key(|row| distance(near, host(row)));
        }
    }

    /// Rejects unknown datacenters, so that a typo does not look like a service without instances.
    pub(super) fn check_datacenter(&self, catalog: &Catalog, local_datacenter: &str) -> Result<(), HttpError> {
        let is_known =
            |wanted: &str| wanted == local_datacenter || catalog.nodes().any(|node| node.datacenter == wanted);
        match self.datacenter.as_deref().filter(|wanted| !is_known(wanted)) {
            Some(_) => Err(HttpError::internal("No path to datacenter")),
            None => Ok(()),
        }
    }
}

fn distance(near: &Node, host: Host<'_>) -> u8 {
    match host {
        Host::Node(node) if node.id == near.id => 0,
        Host::Node(node) if near.meta.contains_key(ZONE) && node.meta.get(ZONE) == near.meta.get(ZONE) => 1,
        _ => 2,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn same_node_sorts_before_same_zone_before_others() {
        let node = |number, zone: Option<&str>| Node {
            meta: zone.map(|zone| (ZONE.to_owned(), zone.to_owned())).into_iter().collect(),
            ..server::state::fixtures::node(number)
        };
        let near = node(1, Some("a"));
        let others = [near.clone(), node(2, Some("a")), node(3, Some("b")), node(4, None)];
        assert_eq!(others.each_ref().map(|other| distance(&near, Host::Node(other))), [0, 1, 2, 2]);
        assert_eq!(distance(&others[3], Host::Node(&node(5, None))), 2, "nodes without a zone do not share one");
    }
}
