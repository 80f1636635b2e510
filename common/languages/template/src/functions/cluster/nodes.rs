//! Functions that read nodes and datacenters, and the distance between nodes.

use super::query::{Query, datacenters, is_name, optional};
use crate::data::{Content, Dependency, NodeEntry};
use crate::eval::context::{Context, EvalError};
use crate::eval::value::Value;
use crate::functions::args::{expected, list_of};
use crate::functions::{CallResult, Cost, Table};
use ordered::CollectMap;
use std::collections::BTreeMap;

pub const TABLES: &[Table] = &[(
    Cost::Query,
    &[
        ("node", 0, 1, node),
        ("nodes", 0, 1, nodes),
        // The argument leaves out unreachable datacenters, but a cluster's own are never unreachable.
        ("datacenters", 0, 1, |c, args| match args {
            [] | [Value::Bool(_)] => Ok(Value::texts(datacenters(c)?.unwrap_or_default())),
            _ => Err(expected("true or false", &args[0])),
        }),
    ],
)];

/// The node that results are sorted by the distance to.
pub struct Origin(Option<NodeEntry>);

impl Origin {
    /// `_agent` and `_ip` are the task's node. As in Consul, all distances to a node that does not exist are the same.
    pub fn of(context: &mut Context<'_>, query: &Query<'_>) -> Result<Self, EvalError> {
        let Some(near) = query.near else { return Ok(Self(None)) };
        let name = Some(near.to_owned()).filter(|name| name != "_agent" && name != "_ip");
        Ok(Self(fetch(context, &Dependency::Node(name))?.pop()))
    }

    /// The node itself is nearest, then those of its zone, as in the HTTP API.
    pub fn distance(&self, node_id: &str, meta: &BTreeMap<String, String>) -> u8 {
        match &self.0 {
            Some(origin) if origin.id == node_id => 0,
            Some(origin) if meta.get("zone").is_some_and(|zone| origin.meta.get("zone") == Some(zone)) => 1,
            _ => 2,
        }
    }
}

/// A node has one address, under the names that the HTTP API has for it.
pub fn tagged_addresses(address: &str) -> Value {
    let names = ["lan", "lan_ipv4", "wan", "wan_ipv4"].into_iter().filter(|_| !address.is_empty());
    Value::text_map(&names.map(|name| (name.to_owned(), address.to_owned())).collect_map())
}

fn fetch(context: &mut Context<'_>, wanted: &Dependency) -> Result<Vec<NodeEntry>, EvalError> {
    match context.fetch(wanted)? {
        Some(Content::Nodes(found)) => Ok(found),
        Some(_) => Err(EvalError::unexpected_content()),
        None => Ok(Vec::new()),
    }
}

fn parse<'a>(context: &mut Context<'_>, args: &'a [Value], markers: &str) -> Result<Query<'a>, EvalError> {
    let query = Query::parse(optional(args)?, markers)?;
    query.check_no_namespace("nodes")?;
    query.check_datacenter(context)?;
    Ok(query)
}

/// A node, as the field `.Node` like in consul-template; nil if it does not exist.
fn node(context: &mut Context<'_>, args: &[Value]) -> CallResult {
    let query = parse(context, args, "?@")?;
    let name = match query.subject {
        "" => None,
        name if is_name(name, "._-") => Some(name.to_owned()),
        name => return Err(EvalError(format!("invalid node name {name:?}"))),
    };
    let found = fetch(context, &Dependency::Node(name))?.pop().filter(|node| query.is_in_datacenter(&node.datacenter));
    Ok(found.map_or(Value::Nil, |node| Value::record("CatalogNode", vec![("Node", record(&node))])))
}

fn nodes(context: &mut Context<'_>, args: &[Value]) -> CallResult {
    let query = parse(context, args, "?@~")?;
    query.check_no_subject()?;
    let mut found = fetch(context, &Dependency::Nodes)?;
    let origin = Origin::of(context, &query)?;
    found.retain(|node| query.is_in_datacenter(&node.datacenter));
    let order: BTreeMap<_, _> = found
        .iter()
        .map(|node| ((origin.distance(&node.id, &node.meta), &*node.name, &*node.id), record(node)))
        .collect_map();
    list_of(order.into_values().collect())
}

fn record(node: &NodeEntry) -> Value {
    let fields = vec![
        ("ID", Value::text(&node.id)),
        ("Node", Value::text(&node.name)),
        ("Address", Value::text(&node.address)),
        ("Datacenter", Value::text(&node.datacenter)),
        ("TaggedAddresses", tagged_addresses(&node.address)),
        ("Meta", Value::text_map(&node.meta)),
    ];
    Value::record("Node", fields)
}
