//! Tests of registrations that are stored as given, and of the servers in the routing.

use super::fixtures::*;
use super::store::{check, lock_session, machine, node_service};
use crate::features;
use crate::{Catalog, Routing};
use cluster_state::store::lock::{LockChange, LockSession, SessionBehavior, SessionDetails};
use cluster_state::{Command, ExternalChange, ExternalCheck, Refusal, Retention, ServerRecord};
use model::node::consul_node::ID_KEY;
use model::{
    CatalogEntry, Epoch, ExternalNode, ExternalService, Health, Index, NodeService, NodeStatus, ServerId, Verbatim,
};
use std::sync::Arc;

fn at_address(address: &str) -> Option<Arc<Verbatim>> {
    Some(Arc::new(Verbatim { address: address.to_owned(), ..Verbatim::default() }))
}

fn register(node: &str, id: &str, address: &str, port: u16, tags: &[&str]) -> Command {
    let meta = Default::default();
    let tagged_addresses = Default::default();
    let verbatim = at_address(address);
    Command::ChangeExternal(ExternalChange::Register(ExternalService {
        address: [0, 0, 0, 0].into(),
        port,
        vip_port: port,
        tags: tags.iter().map(|tag| (*tag).to_owned()).collect(),
        catalog_entry: Some(CatalogEntry {
            node: node.to_owned(),
            id: id.to_owned(),
            meta,
            tagged_addresses,
            verbatim,
        }),
        ..fixtures::external_service()
    }))
}

fn set_node(node: ExternalNode) -> Command {
    Command::ChangeExternal(ExternalChange::SetNode(node))
}

fn report(services: Vec<NodeService>) -> Command {
    Command::SetNodeServices { node_id: node_id(1), epoch: Epoch(1), services, checks: Vec::new() }
}

/// What clients are told about the service's only instance, and whether a data path may send traffic there.
fn listed(catalog: &Catalog, service: &str) -> (String, bool) {
    let restored = Catalog::from_image(catalog.image());
    assert!(restored.services().instances().eq(catalog.services().instances()));
    let instance = catalog.services().instances_of(service).next().expect("an instance");
    let is_routed = instance.port > 0 || instance.vip_port.is_some() || !instance.address.is_unspecified();
    (format!("{} {}", instance.advertised_text(), instance.advertised_addr().port()), is_routed)
}

#[test]
fn a_service_is_routed_only_at_a_reachable_address_with_a_port() {
    let mut log = Log::running();
    log.must(set_node(machine("legacy")));
    for (address, port, advertised, is_routed) in [
        ("192.0.2.1", 80, "192.0.2.1 80", true),
        ("192.0.2.1", 0, "192.0.2.1 0", false),
        ("127.0.0.1", 80, "127.0.0.1 80", false),
        ("169.254.0.9", 80, "169.254.0.9 80", false),
        ("own.example", 80, "own.example 80", false),
        ("", 80, "db.example 80", false),
    ] {
        log.must(register("legacy", "db", address, port, &[]));
        assert_eq!(listed(&log.state, "db"), (advertised.to_owned(), is_routed), "{address}");
    }
    log.must(set_node(ExternalNode { address: "192.0.2.2".to_owned(), ..machine("legacy") }));
    assert_eq!(listed(&log.state, "db"), ("192.0.2.2 80".to_owned(), true), "it follows its node");

    let loopback = NodeService { address: Some([127, 0, 0, 1].into()), ..node_service("a", 80, Health::Passing) };
    log.refused(report(vec![loopback.clone()]));
    log.must(report(vec![NodeService { verbatim: at_address("127.0.0.1"), ..loopback }]));
    assert_eq!(listed(&log.state, "bat"), ("127.0.0.1 80".to_owned(), false));
}

#[test]
fn nothing_is_stored_as_given_until_all_servers_know_how() {
    let mut log = Log::running();
    log.state.feature_level = features::VERBATIM_REGISTRATIONS - 1;
    log.must(set_node(machine("legacy")));
    log.refused(set_node(machine("n1")));
    let reported = NodeService { verbatim: at_address("localhost"), ..node_service("a", 80, Health::Passing) };
    assert_eq!(log.state.admit_node_service(reported).verbatim, None);
}

#[test]
fn the_catalog_changes_only_the_tags_of_an_agents_service_and_only_if_it_allows_that() {
    let mut log = Log::running();
    let tags = |log: &Log| log.state.services().instances_of("bat").next().expect("an instance").tags.concat();
    let plain = node_service("a", 80, Health::Passing);
    log.must(report(vec![plain.clone()]));
    assert!(log.refused(register("n1", "a", "", 81, &["new"])).to_string().contains("EnableTagOverride"));

    let verbatim = Some(Arc::new(Verbatim { enable_tag_override: true, ..Verbatim::default() }));
    let open = NodeService { verbatim, ..plain };
    log.must(report(vec![open.clone()]));
    log.must(register("n1", "a", "", 81, &["new"]));
    assert_eq!(
        (tags(&log).as_str(), log.state.services().instances().filter(|one| one.port == 81).count()),
        ("new", 0)
    );
    log.must(report(vec![log.state.admit_node_service(open.clone())]));
    assert_eq!(tags(&log), "new", "the agent's repeated report keeps them");
    log.must(report(vec![log.state.admit_node_service(NodeService { tags: vec!["own".to_owned()], ..open })]));
    assert_eq!(tags(&log), "own");
}

#[test]
fn what_the_catalog_has_for_a_node_with_an_agent_goes_with_that_node() {
    let mut log = Log::ready();
    log.must(Command::RegisterNode(Box::new(node(1, "n1"))));
    let meta = [(ID_KEY.to_owned(), node_id(1).to_string())].into();
    log.must(set_node(ExternalNode { meta, ..machine("n1") }));
    log.must(register("n1", "db", "192.0.2.1", 80, &[]));
    let status = NodeStatus::Down;
    let reason = String::new();
    let evals = Vec::new();
    log.must(Command::SetNodeStatusWithReason { node_id: node_id(1), epoch: Epoch(1), status, reason, evals });
    let (evals, allocs, deployments, jobs) = Default::default();
    let nodes = vec![node_id(1)];
    log.must(Command::CollectGarbage(Box::new(cluster_state::Garbage {
        retention: Retention::NONE,
        evals,
        allocs,
        deployments,
        jobs,
        nodes,
    })));
    assert_eq!((log.state.registrations().external_nodes().count(), log.state.services().instances().count()), (0, 0));
}

#[test]
fn a_session_of_an_external_node_ends_with_its_check_or_the_node() {
    let mut log = Log::ready();
    let create = |number, checks: &[&str]| {
        let details = SessionDetails { external_node: Some("legacy".to_owned()), ..SessionDetails::default() };
        let checks = checks.iter().map(|id| (*id).to_owned()).collect();
        let session = LockSession { checks, details, ..lock_session(number, SessionBehavior::Release, None) };
        Command::ChangeLock(LockChange::Create(session))
    };
    let set_check = |health| {
        Command::ChangeExternal(ExternalChange::SetCheck(ExternalCheck {
            node: "legacy".to_owned(),
            service_id: String::new(),
            check: check("up", health),
            definition: String::new(),
            created_at_index: Index(0),
            modified_at_index: Index(0),
        }))
    };
    assert!(matches!(log.refused(create(1, &[])), Refusal::StoreInvalid { .. }));
    log.must(set_node(machine("legacy")));
    log.must(create(1, &[]));
    log.refused(create(2, &["up"]));
    log.must(set_check(Health::Passing));
    log.must(create(2, &["up"]));
    for (command, left) in [
        (set_check(Health::Warning), 2),
        (set_check(Health::Critical), 1),
        (Command::ChangeExternal(ExternalChange::RemoveNode { name: "legacy".to_owned() }), 0),
    ] {
        log.must(command);
        assert_eq!(log.state.store().lock_sessions().count(), left);
    }
}

#[test]
fn servers_reach_the_agents_once_all_of_them_route_each_other() {
    let mut log = Log::running();
    log.state.feature_level = features::ROUTED_SERVERS - 1;
    let mut routing = Routing::default();
    let mut advance = |state: &Catalog| {
        let delta = routing.update(state);
        assert_eq!(routing.state(), &state.routing());
        (delta.base != delta.generation, routing.state().servers.addresses.iter().any(|(name, _)| name == "s9"))
    };
    advance(&log.state);
    let server = ServerRecord { id: ServerId(9), name: "s9".to_owned(), rpc_address: ([192, 0, 2, 9], 4647).into() };
    log.must(Command::UpsertServer(server));
    assert_eq!(advance(&log.state), (false, false));
    log.must(Command::SetFeatureLevel { level: features::ROUTED_SERVERS });
    assert_eq!(advance(&log.state), (true, true));
    log.must(Command::RemoveServer { id: ServerId(9) });
    assert_eq!(advance(&log.state), (true, false));
}
