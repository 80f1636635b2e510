//! `consul catalog` and `consul rtt`.

use super::api::Api;
use super::flags::{Arguments, Flag};
use super::{Command, entries, items, joined_pairs, text};
use anyhow::{Context, Result, bail};
use cli_base::client::{encode, with_query};
use cli_base::output::{print_name, table};
use serde_json::Value;
use std::collections::{BTreeMap, BTreeSet};

const NODE_META: Flag = ("node-meta=KEY=VALUE", "Only nodes with this metadata; may be repeated");

pub(super) const COMMANDS: &[Command] = &[
    Command { name: "catalog datacenters", usage: "", summary: "List datacenters", flags: &[], run: datacenters },
    Command {
        name: "catalog nodes",
        usage: "",
        summary: "List nodes",
        flags: &[&[
            ("detailed", "Show full IDs, tagged addresses and metadata"),
            ("filter=EXPRESSION", "Only nodes that match"),
            ("near=NODE", "Sort by the distance to this node, or to `_agent`"),
            ("service=NAME", "Only nodes with this service"),
            NODE_META,
        ]],
        run: nodes,
    },
    Command {
        name: "catalog services",
        usage: "",
        summary: "List services",
        flags: &[&[("node=NODE", "Only the services of this node"), ("tags", "Show their tags"), NODE_META]],
        run: services,
    },
    Command {
        name: "rtt",
        usage: "NODE [NODE]",
        summary: "Estimate the round-trip time between two nodes, or to the agent's",
        flags: &[&[("wan", "Between servers, given as NODE.DATACENTER")]],
        run: rtt,
    },
];

fn datacenters(api: &Api, _: &Arguments) -> Result<()> {
    let names = api.get("/v1/catalog/datacenters").context("Error listing datacenters")?;
    items(&names).iter().for_each(|name| print_name(&text(name)));
    Ok(())
}

fn with_node_meta(path: &str, arguments: &Arguments) -> Result<String> {
    let pairs: Vec<_> = arguments.pairs("node-meta")?.iter().map(|(key, value)| format!("{key}:{value}")).collect();
    Ok(with_query(path, pairs.iter().map(|pair| ("node-meta", Some(pair.as_str())))))
}

fn nodes(api: &Api, arguments: &Arguments) -> Result<()> {
    let of_service = |name| format!("/v1/catalog/service/{}", encode(name));
    let path = arguments.text("service").map_or("/v1/catalog/nodes".to_owned(), of_service);
    let path = with_query(&path, ["near", "filter"].map(|name| (name, arguments.text(name))));
    let reply = api.get(&with_node_meta(&path, arguments)?).context("Error listing nodes")?;
    let nodes = items(&reply).iter();
    let field = |node: &Value, name: &str| text(&node[name]);
    if items(&reply).is_empty() {
        eprintln!("No nodes match the given query - try expanding your search.");
    } else if arguments.is_on("detailed") {
        let row = |node: &Value| {
            let [name, id, address, datacenter] = ["Node", "ID", "Address", "Datacenter"].map(|key| field(node, key));
            let meta = joined_pairs(node.get("NodeMeta").unwrap_or(&node["Meta"]), ", ");
            [name, id, address, datacenter, joined_pairs(&node["TaggedAddresses"], ", "), meta]
        };
        println!("{}", table(["Node", "ID", "Address", "DC", "TaggedAddresses", "Meta"], nodes.map(row)));
    } else {
        let row = |node: &Value| {
            let id = field(node, "ID").split('-').next().unwrap_or_default().to_owned();
            [field(node, "Node"), id, field(node, "Address"), field(node, "Datacenter")]
        };
        println!("{}", table(["Node", "ID", "Address", "DC"], nodes.map(row)));
    }
    Ok(())
}

fn services(api: &Api, arguments: &Arguments) -> Result<()> {
    let of_node = |name| format!("/v1/catalog/node/{}", encode(name));
    let path = arguments.text("node").map_or("/v1/catalog/services".to_owned(), of_node);
    let reply = api.get(&with_node_meta(&path, arguments)?).context("Error listing services")?;
    let mut services: BTreeMap<String, BTreeSet<String>> = BTreeMap::new();
    let mut add = |name: String, tags: &Value| services.entry(name).or_default().extend(items(tags).iter().map(text));
    if arguments.text("node").is_some() {
        entries(&reply["Services"]).values().for_each(|service| add(text(&service["Service"]), &service["Tags"]));
    } else {
        entries(&reply).into_iter().for_each(|(name, tags)| add(name.to_owned(), tags));
    }
    if services.is_empty() {
        eprintln!("No services match the given query - try expanding your search.");
    }
    let width = services.keys().map(|name| name.chars().count() + 6).max().unwrap_or(0);
    for (name, tags) in services {
        let with_tags = || format!("{name:<width$}{}", Vec::from_iter(tags).join(","));
        print_name(&if arguments.is_on("tags") { with_tags() } else { name.clone() });
    }
    Ok(())
}

fn rtt(api: &Api, arguments: &Arguments) -> Result<()> {
    let is_wan = arguments.is_on("wan");
    let own_name = || {
        let agent = api.get("/v1/agent/self").context("Unable to look up agent info")?;
        let [name, datacenter] = ["NodeName", "Datacenter"].map(|key| text(&agent["Config"][key]));
        anyhow::Ok(if is_wan { format!("{name}.{datacenter}") } else { name })
    };
    let (first, second) = match arguments.positionals.as_slice() {
        [first] => (first, own_name()?),
        [first, second] => (first, second.clone()),
        _ => bail!("One or two node names must be specified"),
    };
    let reply = api.get(if is_wan { "/v1/coordinate/datacenters" } else { "/v1/coordinate/nodes" });
    let reply = reply.context("Error getting coordinates")?;
    let pools = if is_wan { items(&reply) } else { std::slice::from_ref(&reply) };
    let find = |name: &str| {
        let found = pools.iter().find_map(|pool| {
            let node = if is_wan { name.strip_suffix(&format!(".{}", text(&pool["Datacenter"])))? } else { name };
            let entries = items(pool.get("Coordinates").unwrap_or(pool));
            entries.iter().find(|entry| text(&entry["Node"]).eq_ignore_ascii_case(node))
        });
        found.map(|entry| &entry["Coord"]).with_context(|| format!("Could not find a coordinate for node {name:?}"))
    };
    let millis = distance_seconds(find(first)?, find(&second)?) * 1000.0;
    let pool = if is_wan { "WAN" } else { "LAN" };
    println!("Estimated {first} <-> {second} rtt: {millis:.3} ms (using {pool} coordinates)");
    Ok(())
}

/// The distance of two Vivaldi coordinates. Their adjustments count unless they would make it negative.
pub(super) fn distance_seconds(one: &Value, other: &Value) -> f64 {
    let number = |value: &Value| value.as_f64().unwrap_or(0.0);
    let axes = items(&one["Vec"]).iter().zip(items(&other["Vec"]));
    let sum = |key: &str| number(&one[key]) + number(&other[key]);
    let distance = axes.map(|(a, b)| (number(a) - number(b)).powi(2)).sum::<f64>().sqrt() + sum("Height");
    Some(distance + sum("Adjustment")).filter(|adjusted| *adjusted > 0.0).unwrap_or(distance)
}
