//! The request and the reply of Consul's `/v1/discovery-chain`.

use super::compile::{Compiled, Next, Resolved};
use super::{ChainOptions, Split, Target};
use crate::duration;
use crate::error::{ChainError, EntryError};
use crate::kind::Kind;
use crate::protocol::{self, Protocol};
use crate::schema::{self, tables};
use crate::set::ConfigEntries;
use crate::spec::splitter::percentage;
use crate::spec::typed;
use model::namespace::split;
use ordered::CollectMap;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value, json};
use std::collections::BTreeMap;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::time::Duration;

/// What Consul shows for a resolver that sets none.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// The only admin partition.
const PARTITION: &str = "default";

#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct ChainRequest {
    #[serde(deserialize_with = "protocol::optional")]
    override_protocol: Option<Protocol>,
    #[serde(deserialize_with = "duration::optional")]
    override_connect_timeout: Option<Duration>,
}

/// How the nodes and targets of a reply are named.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ChainIds {
    /// `web.default.dc1`, which programs written for meshctl expect.
    WithoutPartition,
    /// `web.default.default.dc1`, as since Consul 1.11.
    WithPartition,
}

#[derive(Debug, Serialize)]
#[serde(rename_all = "PascalCase")]
pub struct ChainReply {
    chain: Graph,
}

#[derive(Debug, Serialize)]
#[serde(rename_all = "PascalCase")]
struct Graph {
    service_name: String,
    namespace: String,
    partition: &'static str,
    datacenter: String,
    /// Set if no entry affects the chain.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    default: bool,
    /// Set if the request's overrides have changed the chain.
    #[serde(skip_serializing_if = "Option::is_none")]
    customization_hash: Option<String>,
    #[serde(with = "protocol")]
    protocol: Protocol,
    start_node: String,
    nodes: BTreeMap<String, Node>,
    targets: BTreeMap<String, GraphTarget>,
}

#[derive(Debug, Serialize)]
#[serde(tag = "Type", rename_all = "lowercase", rename_all_fields = "PascalCase")]
enum Node {
    Router {
        name: String,
        routes: Vec<GraphRoute>,
    },
    Splitter {
        name: String,
        splits: Vec<GraphSplit>,
    },
    Resolver {
        name: String,
        resolver: GraphResolver,
        #[serde(skip_serializing_if = "Value::is_null")]
        load_balancer: Value,
    },
}

#[derive(Debug, Serialize)]
#[serde(rename_all = "PascalCase")]
struct GraphRoute {
    definition: Value,
    next_node: String,
}

#[derive(Debug, Serialize)]
#[serde(rename_all = "PascalCase")]
struct GraphSplit {
    #[serde(skip_serializing_if = "Option::is_none")]
    weight: Option<Value>,
    next_node: String,
}

#[derive(Debug, Serialize)]
#[serde(rename_all = "PascalCase")]
struct GraphResolver {
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    default: bool,
    connect_timeout: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    request_timeout: Option<String>,
    target: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    failover: Option<GraphFailover>,
}

#[derive(Debug, Serialize)]
#[serde(rename_all = "PascalCase")]
struct GraphFailover {
    targets: Vec<String>,
}

#[derive(Debug, Serialize)]
#[serde(rename_all = "PascalCase")]
struct GraphTarget {
    #[serde(rename = "ID")]
    id: String,
    service: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    service_subset: Option<String>,
    namespace: String,
    partition: &'static str,
    datacenter: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    peer: Option<String>,
    /// Always empty: gateways are not chosen per target.
    mesh_gateway: Map<String, Value>,
    subset: GraphSubset,
    #[serde(rename = "SNI")]
    sni: String,
    name: String,
}

#[derive(Debug, Serialize)]
#[serde(rename_all = "PascalCase")]
struct GraphSubset {
    #[serde(skip_serializing_if = "String::is_empty")]
    filter: String,
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    only_passing: bool,
}

impl ChainRequest {
    /// Reads the body of a request, which may be empty.
    pub fn parse(text: &str) -> Result<Self, EntryError> {
        typed(&schema::canonical(crate::input::parse(text)?, tables::CHAIN_REQUEST, "body")?)
    }

    pub fn options(&self, datacenter: &str) -> ChainOptions {
        let protocol = self.override_protocol;
        let connect_timeout = self.override_connect_timeout;
        ChainOptions { datacenter: datacenter.to_owned(), protocol, connect_timeout }
    }
}

impl ConfigEntries {
    pub fn chain_reply(
        &self,
        service: &str,
        options: &ChainOptions,
        trust_domain: &str,
        ids: ChainIds,
    ) -> Result<ChainReply, ChainError> {
        let compiled = self.compile(service, options)?;
        let mut nodes = BTreeMap::new();
        let next_nodes: Vec<String> =
            compiled.routes.iter().map(|(_, next)| compiled.add_node(next, &mut nodes, ids)).collect();
        let start_node = if compiled.has_router {
            nodes.insert(ids.node_key("router", service), self.router_node(service, next_nodes, ids));
            ids.node_key("router", service)
        } else {
            next_nodes.concat()
        };
        for resolved in compiled.targets.iter().filter(|resolved| resolved.is_primary) {
            nodes.insert(ids.resolver_key(resolved), self.resolver_node(&compiled, resolved, ids));
        }
        let targets =
            compiled.targets.iter().map(|one| (ids.target_id(&one.target), to_target(one, options, trust_domain, ids)));
        let (namespace, name) = split(service);
        let chain = Graph {
            service_name: name.to_owned(),
            namespace: namespace.to_owned(),
            partition: PARTITION,
            datacenter: options.datacenter.clone(),
            default: [Kind::ServiceRouter, Kind::ServiceSplitter, Kind::ServiceResolver]
                .iter()
                .all(|kind| self.get(*kind, service).is_none()),
            customization_hash: customization_hash(&compiled, options),
            protocol: compiled.protocol,
            start_node,
            nodes,
            targets: targets.collect_map(),
        };
        Ok(ChainReply { chain })
    }

    fn router_node(&self, service: &str, next_nodes: Vec<String>, ids: ChainIds) -> Node {
        let (namespace, name) = split(service);
        let catch_all = json!({
            "Match": { "HTTP": { "PathPrefix": "/" } },
            "Destination": { "Service": name, "Namespace": namespace },
        });
        let written = self.field(Kind::ServiceRouter, service, "Routes");
        let definitions = written.as_array().into_iter().flatten().cloned().chain([catch_all]);
        let routes = definitions.zip(next_nodes).map(|(definition, next_node)| GraphRoute { definition, next_node });
        Node::Router { name: ids.node_name(service), routes: routes.collect() }
    }

    fn resolver_node(
        &self,
        compiled: &Compiled<'_>,
        Resolved { target, resolver, .. }: &Resolved<'_>,
        ids: ChainIds,
    ) -> Node {
        let targets: Vec<String> =
            target.failover.iter().map(|other| ids.target_id(&compiled.targets[*other].target)).collect();
        let resolver = GraphResolver {
            default: resolver.is_none(),
            connect_timeout: duration::format(target.connect_timeout.unwrap_or(CONNECT_TIMEOUT)),
            request_timeout: resolver.and_then(|resolver| resolver.request_timeout).map(duration::format),
            target: ids.target_id(target),
            failover: (!targets.is_empty()).then_some(GraphFailover { targets }),
        };
        let mut load_balancer = self.field(Kind::ServiceResolver, &target.service, "LoadBalancer");
        schema::reply::convert(&mut load_balancer, tables::LOAD_BALANCER);
        Node::Resolver { name: ids.target_id(target), resolver, load_balancer }
    }

    fn field(&self, kind: Kind, service: &str, name: &str) -> Value {
        self.get(kind, service).and_then(|entry| entry.to_value().get_mut(name).map(Value::take)).unwrap_or_default()
    }
}

impl Compiled<'_> {
    /// Returns the key of the node. Adds it if it is a splitter, so those that were flattened into others stay out.
    fn add_node(&self, next: &Next, nodes: &mut BTreeMap<String, Node>, ids: ChainIds) -> String {
        let service = match next {
            Next::Target(index) => return ids.resolver_key(&self.targets[*index]),
            Next::Splitter(service) => service,
        };
        let to_split = |split: Split| GraphSplit {
            weight: (split.weight > 0).then(|| percentage(split.weight)),
            next_node: ids.resolver_key(&self.targets[split.target]),
        };
        let splits = self.splits(next).into_iter().map(to_split).collect();
        nodes.insert(ids.node_key("splitter", service), Node::Splitter { name: ids.node_name(service), splits });
        ids.node_key("splitter", service)
    }
}

fn to_target(
    Resolved { target, .. }: &Resolved<'_>,
    options: &ChainOptions,
    trust_domain: &str,
    ids: ChainIds,
) -> GraphTarget {
    let (namespace, name) = split(&target.service);
    let subset = target.subset.as_ref();
    let sni = format!("{}.internal.{trust_domain}", target.id);
    GraphTarget {
        id: ids.target_id(target),
        service: name.to_owned(),
        service_subset: subset.map(|subset| subset.name.clone()),
        namespace: namespace.to_owned(),
        partition: PARTITION,
        datacenter: target.datacenter.clone().unwrap_or_else(|| options.datacenter.clone()),
        peer: target.region.clone(),
        mesh_gateway: Map::new(),
        subset: GraphSubset {
            filter: subset.map(|subset| subset.filter.clone()).unwrap_or_default(),
            only_passing: subset.is_some_and(|subset| subset.only_passing),
        },
        name: sni.clone(),
        sni,
    }
}

fn customization_hash(compiled: &Compiled<'_>, options: &ChainOptions) -> Option<String> {
    let protocol = (compiled.protocol != compiled.declared_protocol).then_some(compiled.protocol);
    let timeout =
        options.connect_timeout.filter(|timeout| compiled.targets.iter().any(|one| declared_timeout(one) != *timeout));
    if protocol.is_none() && timeout.is_none() {
        return None;
    }
    let mut hasher = DefaultHasher::new();
    (protocol, timeout).hash(&mut hasher);
    Some(format!("{:08x}", hasher.finish() >> 32))
}

fn declared_timeout(target: &Resolved<'_>) -> Duration {
    target.resolver.and_then(|resolver| resolver.connect_timeout).unwrap_or(CONNECT_TIMEOUT)
}

impl ChainIds {
    fn node_name(self, service: &str) -> String {
        let (namespace, name) = split(service);
        match self {
            Self::WithoutPartition => format!("{name}.{namespace}"),
            Self::WithPartition => format!("{name}.{namespace}.{PARTITION}"),
        }
    }

    fn node_key(self, node_type: &str, service: &str) -> String {
        format!("{node_type}:{}", self.node_name(service))
    }

    fn target_id(self, target: &Target) -> String {
        let without_partition = Self::WithoutPartition.node_name(&target.service);
        target.id.replacen(&without_partition, &self.node_name(&target.service), 1)
    }

    fn resolver_key(self, resolved: &Resolved<'_>) -> String {
        format!("resolver:{}", self.target_id(&resolved.target))
    }
}
