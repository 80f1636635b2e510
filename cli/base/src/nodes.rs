//! Finds a node by its name or by a prefix of its ID, and lists nodes as a table.

use crate::client::{Endpoint, encode};
use crate::output::{columns, row, short_id};
use anyhow::{Result, bail};
use nomad_api::NodeListStub;
use serde_json::json;

/// The full id of the node with this name or id prefix.
pub fn resolve_id(endpoint: &Endpoint, name_or_id: &str) -> Result<String> {
    let filter = format!("Name == {}", json!(name_or_id));
    let by_name = endpoint.get(&format!("/v1/nodes?filter={}", encode(&filter)))?;
    let by_id = endpoint.get(&format!("/v1/nodes?prefix={}", encode(name_or_id)))?;
    single_match(name_or_id, by_name, by_id)
}

/// `db1` may be one node's name and a prefix of another one's id.
fn single_match(name_or_id: &str, mut matches: Vec<NodeListStub>, mut by_id: Vec<NodeListStub>) -> Result<String> {
    by_id.retain(|node| matches.iter().all(|named| named.id != node.id));
    matches.append(&mut by_id);
    match matches.as_slice() {
        [node] => Ok(node.id.clone()),
        [] => bail!("no node found with name or ID prefix \"{name_or_id}\"; see `meshctl node status`"),
        several => bail!("\"{name_or_id}\" matches multiple nodes:\n{}", node_table(several, true)),
    }
}

pub fn node_table(nodes: &[NodeListStub], full_ids: bool) -> String {
    columns(&node_rows(nodes, full_ids))
}

pub fn node_rows(nodes: &[NodeListStub], full_ids: bool) -> Vec<Vec<String>> {
    let heading = ["ID", "Node Pool", "DC", "Name", "Class", "Address", "Version", "Drain", "Eligibility", "Status"];
    let rows = nodes.iter().map(|node| {
        Vec::from(cells![
            if full_ids { node.id.clone() } else { short_id(&node.id) },
            node.node_pool,
            node.datacenter,
            node.name,
            node.node_class,
            node.address,
            node.version,
            node.drain,
            node.scheduling_eligibility,
            status_of(&node.mesh_status, &node.status),
        ])
    });
    std::iter::once(row(heading)).chain(rows).collect()
}

/// A node's `MeshStatus`, which tells suspect nodes from disconnected ones, or else Nomad's `Status`.
pub fn status_of<'a>(mesh_status: &'a str, status: &'a str) -> &'a str {
    if mesh_status.is_empty() { status } else { mesh_status }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_node_is_found_by_name_or_id_prefix() {
        let nodes =
            |ids: &[&str]| ids.iter().map(|id| NodeListStub { id: (*id).to_owned(), ..Default::default() }).collect();
        let check = |by_name: &[&str], by_id: &[&str], expected: Option<&str>| {
            assert_eq!(single_match("db1", nodes(by_name), nodes(by_id)).ok().as_deref(), expected);
        };
        check(&["aa11"], &[], Some("aa11"));
        check(&[], &["db12"], Some("db12"));
        check(&["aa11"], &["aa11"], Some("aa11"));
        check(&["aa11"], &["db12"], None);
        check(&[], &[], None);
    }
}
