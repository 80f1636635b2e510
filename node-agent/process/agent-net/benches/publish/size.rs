//! The part `size`: the CPU time of one change in a cluster, and in one ten times as large. Each node has 20 instances,
//! and each service ten. The time includes what the change causes later, such as the update of the DNS names.

use super::{cpu, encode, in_namespace, ip, millis, name_of, node_address, node_id, publish, receive, sh};
use agent_core::cluster::routing::LatestRouting;
use anyhow::Result;
use bench_report::{Report, Row, Series};
use ipnet::IpNet;
use model::{Generation, Instance, NodeStatus, RoutedNode, RoutedService, RoutingDelta, RoutingSnapshot};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;
use wire::session::ServerMessage;

const SMALL: u32 = 500;
const LARGE: u32 = 5000;
const SERVICES_PER_NODE: u32 = 2;
const SAMPLES: u32 = 40;
/// Longer than the stack delays any work for a change.
const PAUSE: Duration = Duration::from_millis(120);

#[derive(Clone, Copy)]
enum Change {
    Instance,
    NodeStatus,
    Membership,
}

const CHANGES: [(Change, &str); 3] = [
    (Change::Instance, "an instance changes"),
    (Change::NodeStatus, "a node goes down or returns"),
    (Change::Membership, "a node joins or is removed"),
];

pub fn compare(report: &mut Report) -> Result<()> {
    let small = in_namespace(measure(SMALL))?;
    let large = in_namespace(measure(LARGE))?;
    for (((_, name), small), large) in CHANGES.into_iter().zip(small).zip(large) {
        let row = Row::cost(format!("{LARGE} nodes: {name}"), "ms of CPU", Series::values("meshctl", large));
        report.add(row.baseline(Series::values(format!("{SMALL} nodes"), small)).target_ratio(2.0));
    }
    Ok(())
}

/// Returns the samples of each of [`CHANGES`].
async fn measure(nodes: u32) -> Result<Vec<Vec<f64>>> {
    sh(&format!("ip route add 10.200.0.0/16 via {}", node_address(1)))?;
    let mut snapshot = routing(nodes)?;
    let (sender, routes) = watch::channel(None);
    let mut latest = LatestRouting::new(sender, node_id(0), Arc::new(|| None));
    let stack = super::start().await?;
    latest.apply_snapshot(snapshot.clone());
    publish(&stack, &routes).await?;
    // The names are written in the background.
    tokio::time::sleep(Duration::from_secs(4)).await;

    let mut all = Vec::new();
    for (change, _) in CHANGES {
        let mut samples = Vec::new();
        for sample in 0..SAMPLES {
            let message = message(change, &mut snapshot, nodes, sample)?;
            let before = cpu()?;
            receive(&mut latest, &message)?;
            publish(&stack, &routes).await?;
            tokio::time::sleep(PAUSE).await;
            samples.push(millis(cpu()? - before));
        }
        all.push(samples);
    }
    Ok(all)
}

/// Every second sample undoes the one before.
fn message(change: Change, snapshot: &mut RoutingSnapshot, nodes: u32, sample: u32) -> Result<Vec<u8>> {
    let number = 1 + sample / 2 * (nodes / SAMPLES);
    let is_undo = sample % 2 == 1;
    let generation = Generation(snapshot.generation.0 + 1);
    let mut delta = RoutingDelta { base: snapshot.generation, generation, ..RoutingDelta::default() };
    match change {
        Change::Instance => return Ok(super::change(snapshot, number)),
        Change::NodeStatus if is_undo => delta.nodes.push(node(number)?),
        Change::NodeStatus => delta.nodes.push(RoutedNode { status: NodeStatus::Down, ..node(number)? }),
        Change::Membership if is_undo => delta.removed_nodes.push(node_id(nodes + number)),
        Change::Membership => delta.nodes.push(node(nodes + number)?),
    }
    snapshot.apply(delta.clone());
    Ok(encode(ServerMessage::RoutingDelta(delta)))
}

fn routing(nodes: u32) -> Result<RoutingSnapshot> {
    let mut services = Vec::new();
    for service in 0..nodes * SERVICES_PER_NODE {
        let numbers = service * super::INSTANCES..(service + 1) * super::INSTANCES;
        let instances = numbers.map(|number| Instance {
            node_id: node_id(number % nodes),
            tags: Vec::new(),
            ..super::instance(service, number)
        });
        services.push(RoutedService::new(name_of(service), ip(0x0a2b_0001 + service), instances));
    }
    Ok(RoutingSnapshot {
        generation: Generation(1),
        nodes: (0..nodes).map(|number| node(number).map(Arc::new)).collect::<Result<_>>()?,
        services: RoutedService::by_name(services),
        ..RoutingSnapshot::default()
    })
}

/// The other nodes are behind a router.
fn node(number: u32) -> Result<RoutedNode> {
    Ok(RoutedNode {
        address: if number == 0 { node_address(0) } else { ip(0x0ac8_0000 + number) },
        blocks: vec![IpNet::new(ip(0x0a40_0000 + number * 64), 26)?],
        ..super::node(number)
    })
}
