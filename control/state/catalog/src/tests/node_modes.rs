//! Nodes without a data path.

use super::fixtures::*;
use crate::features::NODES_WITHOUT_DATA_PATH;
use cluster_state::{Command, Refusal};
use model::node::{MODE_ATTRIBUTE, NodeMode};
use model::{Epoch, InstanceNetwork, Node};

/// All have the same address.
fn register(number: u128, epoch: u64, mode: NodeMode) -> Command {
    let mut own = Node { epoch: Epoch(epoch), address: node(1, "n1").address, ..node(number, &format!("n{number}")) };
    own.attributes.extend(mode.attribute().map(|value| (MODE_ATTRIBUTE.to_owned(), value.to_owned())));
    Command::RegisterNode(Box::new(own))
}

#[test]
fn they_share_addresses_and_have_no_block() {
    let mut log = Log::ready();
    for (number, mode) in [(1, NodeMode::NoTasks), (2, NodeMode::Full), (3, NodeMode::NoDataPath)] {
        log.must(register(number, 1, mode));
    }
    let found = [1, 2, 3].map(|number| log.state.nodes().get(node_id(number)).unwrap());
    assert_eq!(found.map(|node| (node.blocks.len(), node.is_schedulable())), [(0, false), (1, true), (0, true)]);
    let host = InstanceNetwork::Host;
    let external = InstanceNetwork::External;
    assert_eq!(found.map(|node| node.instance_network()), [external, host, external]);
}

#[test]
fn block_and_address_follow_the_mode() {
    let mut log = Log::ready();
    log.must(register(1, 1, NodeMode::NoTasks));
    log.must(register(2, 1, NodeMode::Full));
    assert!(matches!(log.refused(register(1, 2, NodeMode::Full)), Refusal::AddressTaken { .. }));
    let block = log.state.nodes().get(node_id(2)).unwrap().blocks.clone();
    log.must(register(2, 2, NodeMode::NoTasks));
    log.must(register(1, 2, NodeMode::Full));
    assert_eq!(
        [1, 2].map(|number| log.state.nodes().get(node_id(number)).unwrap().blocks.clone()),
        [block, Vec::new()]
    );
}

#[test]
fn below_their_level_they_are_nodes_like_others() {
    let mut log = Log::ready();
    log.state.feature_level = NODES_WITHOUT_DATA_PATH - 1;
    log.must(register(1, 1, NodeMode::NoTasks));
    assert_eq!(log.state.nodes().get(node_id(1)).unwrap().blocks.len(), 1);
    assert!(matches!(log.refused(register(2, 1, NodeMode::NoTasks)), Refusal::AddressTaken { .. }));
}
