//! Query parameters that only Consul's API has.

use crate::datacenters;
use acl::{Kind, Permission, Verb};
use api_core::request::origin::ForwardedBy;
use api_core::request::params::QueryOptions;
use api_core::response::HttpError;
use api_core::views::instances::Host;
use axum::extract::{FromRequestParts, Query};
use axum::http::request::Parts;
use catalog::Catalog;
use consul_api::{InstanceFilter, Near, QueryMeta, Style, is_near_agent};
use model::{Instance, Node, NodeId};
use ordered::SharedSort;
use serde::Serialize;
use serde_json::json;
use server::ServerState;
use std::sync::Arc;

pub(crate) struct ConsulParams {
    pub(crate) options: QueryOptions,
    pub(crate) style: Style,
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
        options.check_consul_parameters()?;
        let pairs = Query::<Vec<(String, String)>>::try_from_uri(&parts.uri);
        let Query(pairs) = pairs.map_err(|error| HttpError::bad_request(error.body_text()))?;
        let instances = InstanceFilter::from_query(&pairs);
        let style = Style::of(state.compatibility_mode());
        let param = |name: &str| options.get(name).map(str::to_owned);
        let forwarded_by = parts.extensions.get::<ForwardedBy>().map(|ForwardedBy(node)| *node);
        Ok(Self { style, instances, datacenter: param("dc"), near: param("near"), forwarded_by, options })
    }
}

/// What the headers of a read say, for the responses that repeat it in their body.
pub(crate) fn query_meta(state: &ServerState, options: &QueryOptions) -> QueryMeta {
    let (last_contact, level) =
        if options.is_stale() { (state.raft().last_contact(), "stale") } else { (Default::default(), "consistent") };
    QueryMeta {
        index: 0,
        last_contact: u64::try_from(last_contact.as_nanos()).unwrap_or(u64::MAX),
        known_leader: state.leader().is_some(),
        consistency_level: level.to_owned(),
    }
}

impl ConsulParams {
    pub(crate) fn has_tags(&self, tags: &[String]) -> bool {
        self.instances.matches_tags(tags)
    }

    /// Whether `?filter` accepts the row. For responses that are not lists of such rows.
    pub(crate) fn matches_filter<T: Serialize>(&self, row: impl FnOnce() -> T) -> Result<bool, HttpError> {
        match &self.options.filter {
            Some(filter) => Ok(!filter.keep(vec![json!(row())])?.is_empty()),
            None => Ok(true),
        }
    }

    /// Whether the selection of instances depends on node data other than names and datacenters.
    pub(crate) fn depends_on_nodes(&self) -> bool {
        self.instances.has_node_meta() || self.options.filter.is_some()
    }

    /// Whether the caller may see the service.
    pub(crate) fn can_read_service(&self, instance: &Instance) -> bool {
        self.options.may(Permission::Service {
            namespace: instance.namespace(),
            name: &instance.service,
            verb: Verb::Read,
        })
    }

    /// Whether the caller may see the host.
    pub(crate) fn can_read_host(&self, host: &Host<'_>) -> bool {
        self.options.may(Permission::Resource { kind: Kind::Node, name: &host.name(), verb: Verb::Read })
    }

    pub(crate) fn datacenter(&self) -> Option<&str> {
        self.datacenter.as_deref()
    }

    /// Sorts by distance to this node unless the request names another.
    pub(crate) fn near_by_default(mut self, near: &str) -> Self {
        self.near = self.near.or_else(|| Some(near.to_owned()).filter(|near| !near.is_empty()));
        self
    }

    /// The node whose agent forwarded the request.
    pub(crate) fn client_node<'a>(&self, catalog: &'a Catalog) -> Option<&'a Node> {
        self.forwarded_by.and_then(|id| catalog.nodes().get(id)).map(|node| &**node)
    }

    /// Whether the host matches the request and the caller may see it.
    pub(crate) fn matches_host(&self, host: &Host<'_>) -> bool {
        self.can_read_host(host)
            && self.datacenter.as_deref().is_none_or(|wanted| host.is_in(wanted))
            && (!self.instances.has_node_meta() || self.instances.matches_node_meta(&host.meta(self.style)))
    }

    /// Orders rows by their node's name, as Consul does, and then by distance.
    pub(crate) fn sort<T>(&self, catalog: &Catalog, rows: &mut [T], host: impl Fn(&T) -> Host<'_>) {
        if self.style == Style::Consul {
            rows.sort_by_cached_key(|row| host(row).name().to_lowercase());
        }
        self.sort_by_distance(catalog, rows, host);
    }

    /// With `?near`, sorts rows on that node first, then those in its zone.
    pub(crate) fn sort_by_distance<T>(&self, catalog: &Catalog, rows: &mut [T], host: impl Fn(&T) -> Host<'_>) {
        let near = match self.near.as_deref() {
            Some(name) if is_near_agent(name) => self.client_node(catalog),
            named => named.and_then(|name| catalog.nodes().named(name)).map(|node| &**node),
        };
        if let Some(near) = near.map(|node| Near::new(node.id, &node.meta)) {
            rows.shared_sort_by_key(|row| match host(row) {
                Host::Node(node) => near.distance(Some((&node.id, &node.meta))),
                Host::ExternalNode(_) | Host::AddressOnly(_) | Host::Virtual { .. } | Host::Server { .. } => {
                    near.distance(None)
                }
            });
        }
    }

    /// Rejects unknown datacenters, so that a typo does not look like a service without instances.
    pub(crate) fn check_datacenter(&self, catalog: &Catalog, local_datacenter: &str) -> Result<(), HttpError> {
        datacenters::check(catalog, local_datacenter, self.datacenter())
    }
}
