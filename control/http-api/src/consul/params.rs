//! Query parameters that only Consul's API has.

use super::view::{Host, Registration};
use crate::request::origin::ForwardedBy;
use crate::request::params::QueryOptions;
use crate::response::HttpError;
use acl::{Kind, Permission, Verb};
use axum::extract::{FromRequestParts, Query};
use axum::http::request::Parts;
use catalog::Catalog;
use consul_api::{InstanceFilter, Near, is_near_agent};
use model::{Instance, Node, NodeId};
use serde_json::json;
use server::ServerState;
use std::sync::Arc;

/// Unsupported parameters. They are rejected, because ignoring them would give wrong results.
const UNSUPPORTED_PARAMS: [&str; 4] = ["ns", "partition", "peer", "sg"];

pub(crate) struct ConsulParams {
    pub(super) options: QueryOptions,
    instances: InstanceFilter,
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
        let instances =
            InstanceFilter::from_query(&pairs).map_err(|error| HttpError::bad_request(error.to_string()))?;
        let param = |name: &str| options.get(name).map(str::to_owned);
        let forwarded_by = parts.extensions.get::<ForwardedBy>().map(|ForwardedBy(node)| *node);
        Ok(Self { instances, datacenter: param("dc"), near: param("near"), forwarded_by, options })
    }
}

impl ConsulParams {
    pub(super) fn has_tags(&self, tags: &[String]) -> bool {
        self.instances.matches_tags(tags)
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
        self.instances.has_node_meta() || self.options.filter.is_some()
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
        self.can_read_host(host)
            && self.datacenter.as_deref().is_none_or(|wanted| host.datacenter() == wanted)
            && (!self.instances.has_node_meta() || self.instances.matches_node_meta(&host.meta()))
    }

    /// With `?near`, sorts rows on that node first, then those in its zone.
    pub(super) fn sort_by_distance<T>(&self, catalog: &Catalog, rows: &mut [T], host: impl Fn(&T) -> Host<'_>) {
        let near = match self.near.as_deref() {
            Some(name) if is_near_agent(name) => self.client_node(catalog),
            named => named.and_then(|name| catalog.node_named(name)).map(|node| &**node),
        };
        if let Some(near) = near.map(|node| Near::new(node.id, &node.meta)) {
            rows.sort_by_key(|row| match host(row) {
                Host::Node(node) => near.distance(Some((&node.id, &node.meta))),
                Host::ExternalNode(_) | Host::AddressOnly(_) => near.distance(None),
            });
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
