//! Servers, linked regions and the nodes' scores.

use catalog::Catalog;
use cluster_state::{RegionLink, ServerRecord};
use futures::future::join_all;
use nomad_api::replies;
use ordered::CollectMap;
use scheduler::{ClusterView, NodeExplanation};
use server::cluster::members::{nomad_member, nomad_version};
use server::scheduling::state_of;
use server::{Mode, ServerState};
use std::collections::BTreeMap;

/// The servers of all regions, and which of them are alive.
pub async fn known_servers(state: &ServerState) -> Vec<nomad_api::AgentMember> {
    let servers: Vec<ServerRecord> = state.snapshot().cluster().servers().cloned().collect();
    let mut members = join_all(servers.iter().map(|server| agent_member(state, server))).await;
    for route in state.regions().known() {
        members.extend(route.region.servers.iter().map(|server| remote_member(state, &route, server)));
    }
    members
}

/// A server of another region. As in Nomad, its name ends with the region.
fn remote_member(state: &ServerState, route: &gossip::Route, server: &gossip::Server) -> nomad_api::AgentMember {
    let config = state.config();
    let region = &route.region;
    let tags = [
        ("region", region.name.clone()),
        ("dc", server.datacenter.clone()),
        ("build", nomad_version(config, &region.version).to_owned()),
        ("meshctl_build", region.version.clone()),
    ];
    let status = if route.is_alive(server) { "alive" } else { "failed" };
    let member = nomad_member(config, &server.name, server.address, status, tags);
    nomad_api::AgentMember { name: format!("{}.{}", server.name, region.name), ..member }
}

/// A server as an agent member. There is no gossip within a region, so each server is asked for its status and release.
pub async fn agent_member(state: &ServerState, server: &ServerRecord) -> nomad_api::AgentMember {
    let hello = state.membership().hello_of_any(server.id).await;
    let status = if hello.is_some() { "alive" } else { "failed" };
    let hello = hello.unwrap_or_default();
    let config = state.config();
    let mut tags = vec![
        ("id", server.id.to_string()),
        ("build", nomad_version(config, &hello.version).to_owned()),
        ("meshctl_build", hello.version),
        ("feature_level", hello.feature_level.to_string()),
    ];
    // Servers that have formed a cluster together expect the same number.
    if let Mode::Form { expect: expect @ 1.., .. } = config.mode {
        tags.push(("expect", expect.to_string()));
        tags.extend((expect == 1).then(|| ("bootstrap", "1".to_owned())));
    }
    nomad_member(config, &server.name, server.rpc_address, status, tags)
}

pub fn voter_addresses(state: &ServerState, catalog: &Catalog) -> Vec<String> {
    let voters = state.status().borrow().voters.clone();
    let servers = catalog.cluster().servers().filter(|server| voters.contains(&server.id.0));
    servers.map(|server| server.rpc_address.to_string()).collect()
}

/// This server's Raft in `agent/self`. Every value is a string.
pub fn raft_stats(state: &ServerState) -> serde_json::Value {
    let status = state.raft().status();
    let catalog = state.snapshot();
    let describe = |server: &ServerRecord| {
        let suffrage = if status.voters.contains(&server.id.0) { "Voter" } else { "Nonvoter" };
        format!("{{Suffrage:{suffrage} ID:{} Address:{}}}", server.id, server.rpc_address)
    };
    let last_contact = state.raft().last_contact().as_millis();
    serde_json::json!({
        "state": format!("{:?}", status.role),
        "term": status.term.to_string(),
        "commit_index": status.commit.to_string(),
        "applied_index": status.applied.to_string(),
        "fsm_pending": status.commit.saturating_sub(status.applied).to_string(),
        "last_contact": if state.is_leader() { "0".to_owned() } else { format!("{last_contact}ms") },
        "num_peers": status.voters.len().saturating_sub(1).to_string(),
        "latest_configuration": format!("[{}]", catalog.cluster().servers().map(describe).collect::<Vec<_>>().join(" ")),
        "protocol_version": "3",
    })
}

/// The replicated record of a linked region.
pub fn to_region_link(link: &RegionLink) -> replies::RegionLink {
    replies::RegionLink {
        name: link.region.clone(),
        servers: link.servers.clone(),
        create_index: link.created_at_index.0,
        modify_index: link.modified_at_index.0,
    }
}

/// For each group of the job, every node's score or the reasons why it is infeasible, best first.
pub fn node_scores(catalog: &Catalog, job: &model::Job) -> BTreeMap<String, Vec<replies::NodeScore>> {
    let state = state_of(catalog);
    let allocs = catalog.allocs().of_job(&job.id).map(AsRef::as_ref).collect();
    let settings = catalog.cluster().scheduler_settings_of(&job.node_pool);
    let view = ClusterView { settings, ..ClusterView::new(&state, catalog.jobs().versions(&job.id), allocs, None) };
    let group_scores = |group: &model::TaskGroup| {
        let explanations = scheduler::explain_nodes(&view, job, group, 0);
        (group.name.clone(), explanations.iter().map(to_node_score).collect())
    };
    job.groups.iter().map(group_scores).collect_map()
}

fn to_node_score(explanation: &NodeExplanation) -> replies::NodeScore {
    replies::NodeScore {
        node_id: explanation.node.to_string(),
        node_name: explanation.node_name.clone(),
        scores: explanation.score_parts.iter().map(|(part, score)| (part.as_str().to_owned(), *score)).collect_map(),
        norm_score: explanation.score,
        constraints_filtered: explanation.filtered.clone(),
        dimensions_exhausted: explanation.exhausted.clone(),
    }
}
