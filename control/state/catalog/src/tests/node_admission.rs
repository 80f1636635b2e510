//! What is refused at the limits of a cluster's size, and when a node's registration is not needed.

use super::fixtures::*;
use crate::Catalog;
use cluster_state::{CatalogImage, Command, Refusal};
use model::{Epoch, Node, NodeStatus};
use std::sync::Arc;

#[test]
fn a_node_is_refused_when_the_tables_are_full() {
    let max = model::routing::limits::NODES_MAX as u32;
    let numbered = |number: u32, epoch| Node {
        id: node_id(number.into()),
        address: std::net::Ipv4Addr::from(0x0a64_0000 + number).into(),
        epoch: Epoch(epoch),
        ..node(1, &format!("n{number}"))
    };
    let with_block = |number: u32| {
        let block = ipnet::Ipv4Net::new((0x0a40_0000 + number * 64).into(), 26).unwrap();
        let node = Node { blocks: vec![block.into()], status: NodeStatus::Ready, ..numbered(number, 1) };
        Arc::new(node)
    };
    let mut log = Log::ready();
    let nodes = (1..=max).map(with_block).collect();
    log.state = Catalog::from_image(CatalogImage { nodes, ..log.state.image() });

    let one_more = Command::RegisterNode(Box::new(numbered(max + 1, 1)));
    assert_eq!(log.apply(one_more.clone()).unwrap_err(), Refusal::TooManyNodes { max });
    log.must(Command::RegisterNode(Box::new(numbered(7, 2))));
    let status = NodeStatus::Down;
    log.must(Command::SetNodeStatus { node_id: node_id(7), epoch: Epoch(2), status, evals: Vec::new() });
    log.must(one_more);
}

#[test]
fn a_registration_is_needed_only_for_a_change() {
    let mut log = Log::ready();
    let described = |epoch| Node { epoch: Epoch(epoch), ..node(9, "n9") };
    assert!(!log.state.is_registered_as(&described(1)));
    log.must(Command::RegisterNode(Box::new(described(1))));
    assert!(log.state.is_registered_as(&described(2)));
    assert!(!log.state.is_registered_as(&described(1)), "an agent behind the servers has to learn the epoch");
    assert!(!log.state.is_registered_as(&Node { class: "large".to_owned(), ..described(2) }));

    let status = NodeStatus::Suspect;
    log.must(Command::SetNodeStatus { node_id: node_id(9), epoch: Epoch(1), status, evals: Vec::new() });
    assert!(!log.state.is_registered_as(&described(2)));
}

/// Gives a made-up allocation instances of these services, in place of those that it had.
fn fill(log: &mut Log, services: impl Iterator<Item = String>) {
    let instances = services.map(|service| model::Instance { service, ..::fixtures::instance() });
    log.state.services.store_instances(alloc_id(999), instances.collect(), model::Index(1));
}

fn refusal_of(log: &mut Log, name: &str, count: u32) -> String {
    let eval = log.new_eval(name);
    let command = Command::RegisterJob { job: job(name, count).into(), eval, enforce_index: None };
    log.apply(command).unwrap_err().to_string()
}

#[test]
fn a_job_cannot_grow_beyond_the_tables_but_can_shrink() {
    let mut log = Log::ready();
    log.register(job("web", 5));
    fill(&mut log, std::iter::repeat_n("crowd".to_owned(), 131_069));
    let refusal = refusal_of(&mut log, "web", 8);
    assert!(refusal.contains("131069 service instances") && refusal.contains("room for 2 more, not 3"), "{refusal}");
    log.register(job("web", 7));
    log.register(job("web", 4));
    fill(&mut log, std::iter::empty());
    log.register(job("web", 50));
}

#[test]
fn a_service_is_refused_when_the_tables_are_full() {
    let mut log = Log::ready();
    fill(&mut log, (1..16_384).map(|number| format!("s{number}")));
    let refusal = refusal_of(&mut log, "web", 1);
    assert!(refusal.contains("16383 services") && refusal.contains("room for 0 more"), "{refusal}");
    fill(&mut log, std::iter::empty());
    log.register(job("web", 1));
}
