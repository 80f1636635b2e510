//! Tests of keys, locks, variables, settings, and services without allocations.

use super::fixtures::*;
use crate::{Catalog, Routing};
use cluster_state::store::KV_VALUE_BYTES_MAX;
use cluster_state::store::lock::{LockChange, LockSession, LockedWrite, SessionBehavior, variable_key};
use cluster_state::{
    Autopilot, Command, Envelope, ExternalChange, ExternalCheck, ExternalId, ExternalOp, ExternalRecord, KvChange,
    QueryChange, Refusal, Retention, Table, TxnOp, TxnResult, UserEvent, VariableChange,
};
use model::{
    CatalogEntry, Epoch, EventId, ExternalNode, ExternalService, Failover, Families, Health, Index, InstanceNetwork,
    LockSessionId, NodeCheck, NodeService, NodeStatus, NodeStatusChange, PreparedQuery, QueryId, Timestamp, Weights,
};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

#[test]
fn consuls_restore_takes_back_keys_and_leaves_newer_jobs() {
    let mut log = Log::ready();
    let set = |value: &str| {
        Command::ChangeKv(KvChange::Set { key: "word".to_owned(), value: value.into(), flags: 0, cas: None })
    };
    log.must(set("old"));
    let snapshot = log.state.image();
    log.must(set("new"));
    log.register(job("web", 1));

    let image = Box::new(log.state.image_with_consul_data_of(snapshot));
    log.must(Command::RestoreCatalog { image, evals: Vec::new() });
    assert_eq!(log.state.store().kv("word").unwrap().value, b"old");
    assert!(log.state.jobs().get(&job_id("web")).is_some_and(|job| !job.stopped));
}

#[test]
fn keys_are_set_compared_listed_and_deleted() {
    let mut log = Log::ready();
    let set = |key: &str, value: &str, cas: Option<u64>| {
        let key = key.to_owned();
        let value = value.as_bytes().to_vec();
        Command::ChangeKv(KvChange::Set { key, value, flags: 7, cas: cas.map(Index) })
    };
    log.must(set("app/a", "1", None));
    log.must(set("app/b", "2", Some(0)));
    log.must(set("other", "3", None));
    let first = log.state.store().kv("app/a").unwrap().modified_at_index;
    assert!(
        matches!(log.refused(set("app/a", "x", Some(0))), Refusal::CasMismatch { current, .. } if current == first)
    );
    log.must(set("app/a", "4", Some(first.0)));
    let entry = log.state.store().kv("app/a").unwrap();
    assert_eq!((entry.value.as_slice(), entry.created_at_index, entry.flags), (b"4".as_slice(), first, 7));
    let keys = |log: &Log, prefix: &str| log.state.store().kv_prefix(prefix).map(|e| e.key.clone()).collect::<Vec<_>>();
    assert_eq!(keys(&log, "app/"), ["app/a", "app/b"]);
    let before = log.state.store().kv_prefix_index("app/");
    log.must(Command::ChangeKv(KvChange::DeletePrefix { prefix: "app/".to_owned() }));
    assert!(keys(&log, "app/").is_empty() && keys(&log, "") == ["other"]);
    assert!(log.state.store().kv_prefix_index("app/") > before, "blocking queries see the deletion");
    log.must(Command::ChangeKv(KvChange::Delete { key: "app/a".to_owned(), cas: Some(first) }));
    for bad in ["", "a\nb"] {
        assert!(matches!(log.refused(set(bad, "", None)), Refusal::StoreInvalid { .. }), "{bad:?}");
    }
    let refused = log.refused(set("app/a", &"x".repeat(KV_VALUE_BYTES_MAX + 1), None)).to_string();
    assert!(refused.contains("Value exceeds"), "{refused}");
    assert_eq!(Catalog::from_image(log.state.image()).image(), log.state.image());
}

pub(super) fn lock_session(number: u128, at_end: SessionBehavior, node: Option<u128>) -> LockSession {
    LockSession {
        id: LockSessionId::from_random(number),
        name: "writer".to_owned(),
        node_id: node.map(node_id),
        survives_node: false,
        checks: BTreeSet::new(),
        ttl: Some(Duration::from_secs(15)),
        lock_delay: Duration::from_secs(15),
        behavior: at_end,
        created_at_index: Index(0),
        renewed_at_index: Index(0),
        details: Default::default(),
    }
}

fn lock(change: LockChange) -> Command {
    Command::ChangeLock(change)
}

fn write(key: &str, session: &LockSession) -> LockedWrite {
    LockedWrite { key: key.to_owned(), value: b"me".to_vec(), flags: 0, session: session.id }
}

#[test]
fn one_session_at_a_time_holds_a_key() {
    let mut log = Log::ready();
    let one = lock_session(1, SessionBehavior::Release, None);
    let two = lock_session(2, SessionBehavior::Delete, None);
    log.must(lock(LockChange::Create(one.clone())));
    log.must(lock(LockChange::Create(two.clone())));
    log.must(lock(LockChange::Acquire(write("leader", &one))));
    assert!(matches!(log.refused(lock(LockChange::Acquire(write("leader", &two)))), Refusal::KeyLocked { .. }));
    assert!(matches!(log.refused(lock(LockChange::Release(write("leader", &two)))), Refusal::KeyLocked { .. }));
    log.must(lock(LockChange::Acquire(write("leader", &one))));
    let held = |log: &Log| log.state.store().kv("leader").map(|entry| (entry.session, entry.lock_index));
    assert_eq!(held(&log), Some((Some(one.id), 1)), "taking it again is no new lock");
    log.must(lock(LockChange::Release(write("leader", &one))));
    log.must(lock(LockChange::Acquire(write("leader", &two))));
    assert_eq!(held(&log), Some((Some(two.id), 2)));
    assert_eq!(Catalog::from_image(log.state.image()).image(), log.state.image());
    log.must(lock(LockChange::Destroy { id: two.id, renewed_at: None }));
    assert_eq!(held(&log), None, "its keys go with it");
    assert_eq!(log.refused(lock(LockChange::Acquire(write("leader", &two)))), Refusal::SessionUnknown { id: two.id });
    assert!(matches!(log.refused(lock(LockChange::Release(write("leader", &two)))), Refusal::KeyLocked { .. }));
}

#[test]
fn a_transaction_changes_all_of_its_keys_or_none() {
    let mut log = Log::ready();
    let session = lock_session(1, SessionBehavior::Release, None);
    log.must(lock(LockChange::Create(session.clone())));
    let set = |key: &str, cas| {
        let key = key.to_owned();
        TxnOp::Change(KvChange::Set { key, value: b"1".to_vec(), flags: 0, cas })
    };
    let read = |key: &str, must_exist| TxnOp::Read { key: key.to_owned(), must_exist };
    let found = |results: &[TxnResult]| {
        let key = |result: &TxnResult| match result {
            TxnResult::Key(entry) => (entry.key.clone(), entry.value.len()),
            other => panic!("{other:?}"),
        };
        results.iter().map(key).collect::<Vec<_>>()
    };
    let keys = |pairs: &[(&str, usize)]| pairs.iter().map(|(key, size)| ((*key).to_owned(), *size)).collect::<Vec<_>>();
    let steps = vec![
        set("a", Some(Index(0))),
        TxnOp::Acquire(write("lock", &session)),
        TxnOp::CheckSession { key: "lock".to_owned(), session: session.id },
        read("a", true),
        read("none", false),
        TxnOp::CheckAbsent { key: "none".to_owned() },
    ];
    let applied = log.must(Command::Transaction(steps));
    assert_eq!(found(&applied.results), keys(&[("a", 0), ("lock", 0), ("lock", 0), ("a", 1), ("none", 0)]));

    let gone = KvChange::Delete { key: "none".to_owned(), cas: Some(Index(7)) };
    log.must(Command::Transaction(vec![TxnOp::Change(gone)]));
    let before = log.state.image();
    let index = applied.index;
    let delete = TxnOp::Change(KvChange::Delete { key: "a".to_owned(), cas: None });
    let steps = vec![delete, read("a", true), set("b", None), set("lock", Some(Index(1)))];
    let Refusal::TransactionFailed { failures } = log.refused(Command::Transaction(steps)) else {
        panic!("refused otherwise")
    };
    assert_eq!(failures.iter().map(|(position, _)| *position).collect::<Vec<_>>(), [1, 3]);
    assert_eq!(log.state.image().kv, before.kv);

    let all = TxnOp::ReadPrefix { prefix: String::new() };
    let seen = log.state.read_transaction(&[TxnOp::CheckIndex { key: "a".to_owned(), index }, all.clone()]);
    assert_eq!(found(&seen.expect("nothing fails")), keys(&[("a", 0), ("a", 1), ("lock", 2)]));
    let big = KvChange::Set { key: "big".to_owned(), value: vec![0; 500 << 10], flags: 0, cas: None };
    log.must(Command::ChangeKv(big));
    let refused = log.state.read_transaction(&vec![all; 5]);
    assert!(matches!(refused, Err(Refusal::TransactionFailed { .. })), "results are limited in size");
}

#[test]
fn a_key_cannot_be_acquired_during_its_lock_delay() {
    let mut log = Log::running();
    let lost = lock_session(1, SessionBehavior::Release, Some(1));
    let next = lock_session(2, SessionBehavior::Release, None);
    log.must(lock(LockChange::Create(lost.clone())));
    log.must(lock(LockChange::Create(next.clone())));
    log.must(lock(LockChange::Acquire(write("leader", &lost))));
    let status = NodeStatus::Down;
    let evals = Vec::new();
    log.must(Command::SetNodeStatus { node_id: node_id(1), epoch: Epoch(1), status, evals });
    assert!(log.state.store().lock_session(lost.id).is_none());
    assert_eq!(log.state.store().kv("leader").unwrap().session, None);
    assert!(matches!(log.refused(lock(LockChange::Acquire(write("leader", &next)))), Refusal::KeyLocked { .. }));
    let since = log.state.store().lock_delays().next().unwrap().since;
    log.must(lock(LockChange::ExpireDelays(vec![("leader".to_owned(), Index(since.0 - 1))])));
    assert_eq!(log.state.store().lock_delays().count(), 1, "another delay was meant");
    log.must(lock(LockChange::ExpireDelays(vec![("leader".to_owned(), since)])));
    log.must(lock(LockChange::Acquire(write("leader", &next))));
}

#[test]
fn a_session_that_survives_its_node_keeps_its_keys_while_that_is_down() {
    let mut log = Log::running();
    let session = LockSession { survives_node: true, ..lock_session(1, SessionBehavior::Release, Some(1)) };
    log.must(lock(LockChange::Create(session.clone())));
    log.must(lock(LockChange::Acquire(write("leader", &session))));
    log.must(status(1, 1, NodeStatus::Down));
    assert_eq!(log.state.store().kv("leader").unwrap().session, Some(session.id));
    log.must(lock(LockChange::Destroy { id: session.id, renewed_at: None }));
    assert_eq!(log.state.store().kv("leader").unwrap().session, None);
}

#[test]
fn only_a_session_with_a_ttl_outlives_a_collected_node() {
    let mut log = Log::ready();
    log.must(Command::RegisterNode(Box::new(node(1, "n1"))));
    let timed = LockSession { survives_node: true, ..lock_session(1, SessionBehavior::Release, Some(1)) };
    let endless = LockSession { id: LockSessionId::from_random(2), ttl: None, ..timed.clone() };
    [&timed, &endless].into_iter().for_each(|session| drop(log.must(lock(LockChange::Create(session.clone())))));
    log.must(status(1, 1, NodeStatus::Down));
    assert_eq!(log.state.store().lock_sessions().count(), 2);
    log.now += 24 * 3600;
    let garbage = log.state.garbage(Timestamp::from_secs(log.now), Retention::DEFAULT, 10);
    log.must(Command::CollectGarbage(Box::new(garbage)));
    assert_eq!(log.state.store().lock_sessions().map(|session| session.id).collect::<Vec<_>>(), [timed.id]);
}

#[test]
fn a_session_that_was_renewed_meanwhile_does_not_end() {
    let mut log = Log::ready();
    let session = lock_session(1, SessionBehavior::Release, None);
    let opened = log.must(lock(LockChange::Create(session.clone()))).index;
    log.must(lock(LockChange::Renew { id: session.id }));
    log.must(lock(LockChange::Destroy { id: session.id, renewed_at: Some(opened) }));
    assert!(log.state.store().lock_session(session.id).is_some());
    for wrong in [Duration::from_millis(999), Duration::from_secs(90_000)] {
        let session = LockSession { ttl: Some(wrong), ..lock_session(2, SessionBehavior::Release, None) };
        assert!(matches!(log.refused(lock(LockChange::Create(session))), Refusal::StoreInvalid { .. }));
    }
}

#[test]
fn variables_keep_their_create_index_and_support_cas() {
    let mut log = Log::ready();
    let namespace = "default".to_owned();
    let path = "app/db".to_owned();
    let change = |sealed: Option<&[u8]>, cas: Option<Index>| {
        let namespace = namespace.clone();
        let path = path.clone();
        Command::ChangeVariable(match sealed {
            Some(sealed) => VariableChange::Set { namespace, path, sealed: sealed.to_vec(), cas, lock: None },
            None => VariableChange::Delete { namespace, path, cas },
        })
    };
    log.must(change(Some(b"one"), Some(Index(0))));
    let born = log.state.store().variable("default", "app/db").unwrap().modified_at_index;
    log.must(change(Some(b"two"), Some(born)));
    let variable = log.state.store().variable("default", "app/db").unwrap().clone();
    assert_eq!((variable.created_at_index, variable.sealed.as_slice()), (born, b"two".as_slice()));
    assert!(matches!(log.refused(change(None, Some(born))), Refusal::CasMismatch { .. }));
    assert_eq!(Catalog::from_image(log.state.image()).store().variable("default", "app/db"), Some(&variable));
    log.must(change(None, None));
    assert_eq!(log.state.store().variables().count(), 0);
}

#[test]
fn a_locked_variable_is_changed_by_its_holder_alone() {
    let mut log = Log::ready();
    let namespace = "default".to_owned();
    let path = "app/db".to_owned();
    let set = |lock: Option<LockSessionId>| {
        let namespace = namespace.clone();
        let path = path.clone();
        Command::ChangeVariable(VariableChange::Set { namespace, path, sealed: vec![1], cas: None, lock })
    };
    let delete = VariableChange::Delete { namespace: namespace.clone(), path: path.clone(), cas: None };
    let holder = lock_session(1, SessionBehavior::Delete, None);
    let other = LockSessionId::from_random(2);
    log.must(set(None));
    log.must(lock(LockChange::Create(holder.clone())));
    log.must(lock(LockChange::Acquire(write(&variable_key(&namespace, &path), &holder))));

    log.must(set(Some(holder.id)));
    log.must(Command::ChangeKv(KvChange::DeletePrefix { prefix: String::new() }));
    for change in [set(None), set(Some(other)), Command::ChangeVariable(delete.clone())] {
        assert!(matches!(log.refused(change), Refusal::KeyLocked { .. }));
    }
    log.must(lock(LockChange::Destroy { id: holder.id, renewed_at: None }));
    assert!(matches!(log.refused(set(Some(holder.id))), Refusal::KeyLocked { .. }), "it has lost the lock");
    log.must(Command::ChangeVariable(delete));
}

#[test]
fn commands_are_refused_until_the_level_is_raised() {
    let mut log = Log::ready().at_initial_level();
    let autopilot = Command::SetAutopilot { autopilot: Autopilot::default(), cas: None };
    let envelope = Envelope { proposed_at: Timestamp(1), feature_level: autopilot.feature_level(), command: autopilot };
    let index = Index(log.state.index().0 + 1);
    let refused = log.state.apply(index, &envelope).unwrap_err();
    assert_eq!(refused, Refusal::FeatureLevelTooLow { cluster: 1, needed: crate::features::BASELINE });
}

#[test]
fn a_disconnected_node_keeps_its_allocations_and_has_no_instances() {
    let mut log = Log::running();
    assert!(log.state.services().instances().count() > 0);
    let judge = |status, reason: &str| Command::SetNodeStatusWithReason {
        node_id: node_id(1),
        epoch: Epoch(1),
        status,
        reason: reason.to_owned(),
        evals: Vec::new(),
    };
    log.must(judge(NodeStatus::Disconnected, "2 of 2 peers get no answer"));
    assert_eq!(log.state.services().instances().count(), 0);
    assert_eq!(log.state.nodes().status_reason(node_id(1)), "2 of 2 peers get no answer");
    assert!(log.state.allocs().iter().all(|alloc| alloc.is_live()));
    log.must(judge(NodeStatus::Ready, ""));
    assert!(log.state.services().instances().count() > 0 && log.state.nodes().status_reason(node_id(1)).is_empty());
}

#[test]
fn batched_status_changes_skip_nodes_with_a_newer_epoch() {
    let mut log = Log::ready();
    for number in [1, 2] {
        log.must(Command::RegisterNode(Box::new(node(number, &format!("n{number}")))));
    }
    let change = |(number, epoch)| {
        let id = node_id(number);
        let reason = "its agent is silent".to_owned();
        NodeStatusChange { id, epoch: Epoch(epoch), status: NodeStatus::Suspect, reason }
    };
    let changes = [(1, 0), (2, 1), (3, 1)].map(change).into();
    log.must(Command::SetNodeStatuses { changes, evals: Vec::new() });
    let status = |number| log.state.nodes().get(node_id(number)).map(|node| node.status);
    assert_eq!([1, 2].map(status), [NodeStatus::Ready, NodeStatus::Suspect].map(Some));
    assert_eq!(log.state.nodes().status_reasons().collect::<Vec<_>>(), [(node_id(2), "its agent is silent")]);
}

#[test]
fn an_external_service_is_an_instance_until_deregistered() {
    let mut log = Log::ready();
    let external = |address: [u8; 4], port| ExternalService {
        address: address.into(),
        port,
        vip_port: 5432,
        ..fixtures::external_service()
    };
    let register = |one: ExternalService| Command::ChangeExternal(ExternalChange::Register(one));
    let before = log.state.routing_generation();
    log.must(register(external([192, 0, 2, 7], 5000)));
    log.must(register(ExternalService {
        weights: Weights { passing: 3, warning: 3 },
        ..external([192, 0, 2, 7], 5000)
    }));
    let routing = log.state.routing();
    let db = &routing.services["db"];
    let [instance] = &db.instances[..] else { panic!("{db:?}") };
    assert_eq!((instance.network, instance.weight, instance.vip_port), (InstanceNetwork::External, 3, Some(5432)));
    assert!(routing.generation > before);
    assert_eq!(Catalog::from_image(log.state.image()).routing(), routing);
    for (address, port) in [([10, 64, 0, 2], 80), ([10, 43, 0, 2], 80), ([127, 0, 0, 1], 80), ([192, 0, 2, 7], 0)] {
        assert!(matches!(log.refused(register(external(address, port))), Refusal::StoreInvalid { .. }), "{address:?}");
    }
    let ipv6 =
        |address: &str| ExternalService { address: address.parse().expect("an address"), ..external([0; 4], 5000) };

    log.must(register(ipv6("2001:db8::7")));
    let families: Vec<Families> = log.state.services().instances_of("db").map(|one| one.balancing.families).collect();
    assert!(families.len() == 2 && families.contains(&Families::Ipv4) && families.contains(&Families::Ipv6));
    log.must(Command::ChangeExternal(ExternalChange::Deregister { id: ipv6("2001:db8::7").id() }));
    let mapped =
        routing.ipv6_prefix.and_then(|mapped| mapped.map_ip(routing.services["db"].vip)).expect("the overlay has IPv6");
    for address in [&mapped.to_string(), "::1", "fe80::1", "ff02::1", "::ffff:192.0.2.7"] {
        assert!(matches!(log.refused(register(ipv6(address))), Refusal::StoreInvalid { .. }), "{address}");
    }
    log.must(Command::ChangeExternal(ExternalChange::Deregister { id: instance.alloc_id }));
    assert_eq!(log.state.services().instances_of("db").count(), 0);
}

pub(super) fn machine(name: &str) -> ExternalNode {
    ExternalNode {
        name: name.to_owned(),
        address: "db.example".to_owned(),
        created_at_index: Index(0),
        modified_at_index: Index(0),
        ..fixtures::external_node()
    }
}

#[test]
fn a_transaction_returns_the_result_of_each_operation() {
    let mut log = Log::ready();
    let step = |step| TxnOp::External(Box::new(step));
    let find = || step(ExternalOp::Get(ExternalId::Node { name: "legacy".to_owned() }));
    let change = |change| step(ExternalOp::Change { change, cas: None });
    let moved = ExternalNode { address: "new.example".to_owned(), ..machine("legacy") };
    log.must(Command::ChangeExternal(ExternalChange::SetNode(machine("legacy"))));
    let gone = ExternalChange::RemoveNode { name: "legacy".to_owned() };
    let steps = vec![find(), change(ExternalChange::SetNode(moved)), find(), change(gone)];
    let applied = log.must(Command::Transaction(steps));
    let addresses = applied.results.iter().map(|result| match result {
        TxnResult::External(ExternalRecord::Node(node)) => node.address.as_str(),
        other => panic!("{other:?}"),
    });
    assert_eq!(addresses.collect::<Vec<_>>(), ["db.example", "new.example", "new.example"]);
    assert!(matches!(log.refused(Command::Transaction(vec![find()])), Refusal::TransactionFailed { .. }), "it is gone");
}

#[test]
fn external_nodes_reach_the_agents_once_all_servers_route_them() {
    let mut log = Log::running();
    log.state.feature_level = crate::features::FIRST_RELEASE;
    let mut routing = Routing::default();
    let mut advance = |state: &Catalog| {
        let delta = routing.update(state);
        assert_eq!(routing.state(), &state.routing());
        (delta.base != delta.generation, Vec::from_iter(routing.state().external_nodes.keys().cloned()).join(" "))
    };
    advance(&log.state);
    log.must(Command::ChangeExternal(ExternalChange::SetNode(machine("a"))));
    assert_eq!(advance(&log.state), (false, String::new()));
    log.must(Command::SetFeatureLevel { level: crate::features::ROUTED_EXTERNAL_NODES });
    assert_eq!(advance(&log.state), (true, "a".to_owned()));
    log.must(Command::ChangeExternal(ExternalChange::SetNode(machine("b"))));
    assert_eq!(advance(&log.state), (true, "a b".to_owned()));
    log.must(Command::ChangeExternal(ExternalChange::RemoveNode { name: "a".to_owned() }));
    assert_eq!(advance(&log.state), (true, "b".to_owned()));
}

#[test]
fn removing_an_external_node_removes_its_services() {
    let mut log = Log::running();
    let change = |change| Command::ChangeExternal(change);
    let listed = |port| ExternalService {
        address: [192, 0, 2, 7].into(),
        port,
        vip_port: 5432,
        catalog_entry: Some(CatalogEntry {
            node: "legacy".to_owned(),
            id: "db-1".to_owned(),
            meta: BTreeMap::new(),
            tagged_addresses: BTreeMap::new(),
            verbatim: None,
        }),
        ..fixtures::external_service()
    };
    log.refused(change(ExternalChange::Register(listed(5000))));
    let index = log.must(change(ExternalChange::SetNode(machine("legacy")))).index;
    log.must(change(ExternalChange::SetNode(machine("legacy"))));
    assert_eq!(log.state.table_index(Table::Nodes), index, "the same again is no change");
    for port in [5000, 5001] {
        log.must(change(ExternalChange::Register(listed(port))));
    }
    let ports = |state: &Catalog| state.services().instances_of("db").map(|instance| instance.port).collect::<Vec<_>>();
    assert_eq!(ports(&log.state), [5001], "the catalog entry is replaced");
    let restored = Catalog::from_image(log.state.image());
    assert_eq!(restored.image(), log.state.image());
    assert_eq!(restored.registrations().external_services_on("legacy").collect::<Vec<_>>(), [listed(5001).id()]);

    let check = |id: &str, service_id: &str, health| {
        change(ExternalChange::SetCheck(ExternalCheck {
            node: "legacy".to_owned(),
            service_id: service_id.to_owned(),
            check: check(id, health),
            definition: String::new(),
            created_at_index: Index(0),
            modified_at_index: Index(0),
        }))
    };
    let health = |state: &Catalog| state.services().instances_of("db").next().map(|instance| instance.health);
    let entry = CatalogEntry { id: "cache-1".to_owned(), ..listed(6379).catalog_entry.expect("is listed") };
    let weights = Weights { passing: 4, warning: 2 };
    let cache = ExternalService { service: "cache".to_owned(), weights, catalog_entry: Some(entry), ..listed(6379) };
    log.must(change(ExternalChange::Register(cache)));
    let sibling_health =
        |state: &Catalog| state.services().instances_of("cache").next().map(|instance| instance.health);
    log.refused(check("a", "db-2", Health::Critical));
    log.must(check("a", "db-1", Health::Warning));
    assert_eq!(health(&log.state), Some(Health::Warning));
    log.must(check("node", "", Health::Critical));
    assert_eq!(health(&log.state), Some(Health::Critical), "no service is healthier than its machine");
    assert_eq!(sibling_health(&log.state), Some(Health::Critical));
    assert_eq!(Catalog::from_image(log.state.image()).routing(), log.state.routing());
    let modified =
        |state: &Catalog| state.registrations().external_check("legacy", "node").map(|check| check.modified_at_index);
    let before = modified(&log.state);
    log.must(check("node", "", Health::Critical));
    assert_eq!(modified(&log.state), before, "the same again is no change");
    log.must(check("node", "", Health::Warning));
    assert_eq!(log.state.services().instances_of("cache").next().map(|instance| instance.weight), Some(2));
    log.must(change(ExternalChange::RemoveCheck { node: "legacy".to_owned(), id: "node".to_owned() }));
    assert_eq!((health(&log.state), sibling_health(&log.state)), (Some(Health::Warning), Some(Health::Passing)));
    log.must(change(ExternalChange::RemoveNode { name: "legacy".to_owned() }));
    assert!(ports(&log.state).is_empty() && log.state.registrations().external_nodes().next().is_none());
    assert_eq!(log.state.registrations().external_checks("legacy").count(), 0);
}

#[test]
fn prepared_queries_reach_the_nodes_and_end_with_their_session() {
    let mut log = Log::running();
    let session = LockSessionId::from_random(1);
    log.must(Command::ChangeLock(LockChange::Create(lock_session(1, SessionBehavior::Release, Some(1)))));
    let query = |number: u128, name: &str, session| PreparedQuery {
        id: QueryId::from_random(number),
        name: name.to_owned(),
        template: None,
        session,
        service: "web".to_owned(),
        tags: Vec::new(),
        node_meta: BTreeMap::new(),
        service_meta: BTreeMap::new(),
        near: String::new(),
        failover: Failover::default(),
        only_passing: false,
        ttl: Duration::ZERO,
        created_at_index: Index(0),
        modified_at_index: Index(0),
        details: Default::default(),
    };
    let set = |query: PreparedQuery| Command::ChangeQuery(QueryChange::Set(Box::new(query)));
    let mut routing = Routing::default();
    routing.update(&log.state);
    log.must(set(query(1, "a", None)));
    log.must(set(query(2, "b", Some(session))));
    log.refused(set(query(3, "A", None)));
    log.refused(set(query(3, "c", Some(LockSessionId::from_random(2)))));
    let mut names = |state: &Catalog| {
        routing.update(state);
        assert_eq!(routing.state(), &state.routing());
        routing.state().queries.values().map(|query| query.name.clone()).collect::<Vec<_>>()
    };
    assert_eq!(names(&log.state), ["a", "b"]);
    assert_eq!(Catalog::from_image(log.state.image()).image(), log.state.image());
    log.must(Command::ChangeLock(LockChange::Destroy { id: session, renewed_at: None }));
    assert_eq!(names(&log.state), ["a"]);
    log.must(Command::ChangeQuery(QueryChange::Delete { id: QueryId::from_random(1) }));
    assert!(names(&log.state).is_empty());
    log.refused(Command::ChangeQuery(QueryChange::Delete { id: QueryId::from_random(1) }));
}

#[test]
fn the_last_user_events_are_kept() {
    let mut log = Log::ready();
    for number in 0..260u32 {
        log.must(Command::FireEvent(UserEvent {
            id: EventId::from_random(u128::from(number)),
            name: number.to_string(),
            payload: Vec::new(),
            node: String::new(),
            service: String::new(),
            tag: String::new(),
            fired_at_index: Index(0),
        }));
    }
    let names: Vec<&str> = log.state.cluster().user_events().map(|event| event.name.as_str()).collect();
    assert_eq!((names.len(), names[0], names[255]), (256, "4", "259"));
}

pub(super) fn check(id: &str, health: Health) -> NodeCheck {
    NodeCheck {
        id: id.to_owned(),
        name: "alive".to_owned(),
        kind: "ttl".to_owned(),
        notes: String::new(),
        health,
        output: String::new(),
    }
}

#[test]
fn a_failing_node_check_fails_all_instances_of_the_node() {
    let mut log = Log::running();
    let set = |checks: Vec<NodeCheck>| Command::SetNodeServices {
        node_id: node_id(1),
        epoch: Epoch(1),
        services: Vec::new(),
        checks,
    };
    let health = |state: &Catalog| state.services().instances_of("web").map(|one| one.health).collect::<Vec<_>>();
    let healthy = health(&log.state);
    for (routed, expect) in [(Health::Passing, healthy[0]), (Health::Critical, Health::Critical)] {
        log.must(set(vec![check("disk", routed)]));
        assert_eq!(health(&log.state), [expect]);
    }
    assert_eq!(
        (log.state.services().checks_index(), log.state.services().health_index("web")),
        (log.state.index(), log.state.index())
    );
    let image = log.state.image();
    assert_eq!(Catalog::from_image(image.clone()).routing(), log.state.routing());
    log.must(set(Vec::new()));
    log.must(Command::RestoreCatalog { image: Box::new(image), evals: Vec::new() });
    assert_eq!(health(&log.state), healthy, "current registrations are kept");
    log.refused(set((0..65).map(|number| check(&number.to_string(), Health::Passing)).collect()));
}

#[test]
fn a_session_ends_when_one_of_its_checks_fails_or_is_gone() {
    let mut log = Log::running();
    let set = |disk: Health, services: Vec<NodeService>| Command::SetNodeServices {
        node_id: node_id(1),
        epoch: Epoch(1),
        services,
        checks: vec![check("disk", disk)],
    };
    let checks = ["disk", "service:a"].map(str::to_owned).into();
    let session = LockSession { checks, ..lock_session(1, SessionBehavior::Release, Some(1)) };
    let open = || lock(LockChange::Create(session.clone()));
    let service = |health| vec![node_service("a", 80, health)];
    for failing in [
        set(Health::Critical, service(Health::Passing)),
        set(Health::Passing, service(Health::Critical)),
        set(Health::Passing, Vec::new()),
    ] {
        log.must(set(Health::Passing, service(Health::Passing)));
        log.must(open());
        log.must(set(Health::Passing, service(Health::Warning)));
        assert!(log.state.store().lock_session(session.id).is_some());
        log.must(failing.clone());
        assert!(log.state.store().lock_session(session.id).is_none(), "{failing:?}");
        assert!(matches!(log.refused(open()), Refusal::StoreInvalid { .. }));
    }
    log.must(set(Health::Passing, service(Health::Passing)));
    log.must(open());
    let image = Box::new(log.state.image());
    log.must(set(Health::Critical, service(Health::Passing)));
    log.must(Command::RestoreCatalog { image, evals: Vec::new() });
    assert!(log.state.store().lock_session(session.id).is_none(), "its check has failed since");
}

pub(super) fn node_service(id: &str, port: u16, health: Health) -> NodeService {
    NodeService {
        node_id: node_id(1),
        id: id.to_owned(),
        service: "bat".to_owned(),
        tags: vec!["urlprefix-/".to_owned()],
        port,
        weights: Weights { passing: 10, warning: 1 },
        checks: vec![check(&format!("service:{id}"), health)],
        ..fixtures::node_service()
    }
}

#[test]
fn node_services_are_instances_while_the_node_is_reachable() {
    let mut log = Log::running();
    let set = |services: Vec<NodeService>| Command::SetNodeServices {
        node_id: node_id(1),
        epoch: Epoch(1),
        services,
        checks: Vec::new(),
    };
    log.must(set(vec![node_service("a", 80, Health::Passing), node_service("b", 81, Health::Warning)]));
    let routing = log.state.routing();
    let mut found: Vec<_> =
        routing.services["bat"].instances.iter().map(|one| (one.port, one.weight, one.network)).collect();
    found.sort_by_key(|one| one.0);
    assert_eq!(found, [(80, 10, InstanceNetwork::Host), (81, 1, InstanceNetwork::Host)]);
    assert_eq!(Catalog::from_image(log.state.image()).routing(), routing);
    let judge = |status| Command::SetNodeStatusWithReason {
        node_id: node_id(1),
        epoch: Epoch(1),
        status,
        reason: String::new(),
        evals: Vec::new(),
    };
    log.must(judge(NodeStatus::Disconnected));
    assert_eq!(log.state.services().instances_of("bat").count(), 0);
    log.must(judge(NodeStatus::Ready));
    assert_eq!(log.state.services().instances_of("bat").count(), 2);
    let nowhere = NodeService { address: Some([127, 0, 0, 1].into()), ..node_service("c", 80, Health::Passing) };
    let foreign = NodeService { node_id: node_id(2), ..node_service("c", 80, Health::Passing) };
    let twice = vec![node_service("c", 80, Health::Passing), node_service("c", 81, Health::Passing)];
    for wrong in [vec![nowhere], vec![foreign], twice] {
        assert!(matches!(log.refused(set(wrong)), Refusal::StoreInvalid { .. }));
    }
    let image = Box::new(log.state.image());
    log.must(set(vec![node_service("b", 81, Health::Warning)]));
    log.must(Command::RestoreCatalog { image, evals: Vec::new() });
    assert_eq!(log.state.services().instances_of("bat").count(), 1, "current registrations are kept");
    log.must(set(Vec::new()));
    assert_eq!(log.state.services().instances_of("bat").count(), 0);
}

#[test]
fn single_changes_of_node_services_lead_to_the_same_state_as_whole_lists() {
    let named = |id: &str, health| NodeService { service: format!("of-{id}"), ..node_service(id, 80, health) };
    let a = named("a", Health::Passing);
    let b = named("b", Health::Passing);
    let c = named("c", Health::Warning);
    let steps = [
        (vec![a.clone()], vec![]),
        (vec![a.clone(), b.clone(), c.clone()], vec![]),
        (vec![named("a", Health::Critical), c.clone()], vec![check("disk", Health::Critical)]),
        (vec![NodeService { service: "renamed".to_owned(), ..a }, b], vec![check("disk", Health::Passing)]),
        (vec![], vec![]),
    ];
    let mut whole = Log::running();
    let mut single = Log::running();
    let mut before = model::RegistrationSet::default();
    for (services, checks) in steps {
        let by_id = services.iter().map(|service| (service.id.clone(), std::sync::Arc::new(service.clone())));
        let after = model::RegistrationSet { services: by_id.collect(), checks: checks.clone().into() };
        let node_id = node_id(1);
        let epoch = Epoch(1);
        let changes = after.changes_since(&before);
        single.must(Command::ChangeNodeServices { node_id, epoch, changes });
        // As after a restart, which forgets where the next virtual address is.
        whole.state.services.forget_vip_density();
        whole.must(Command::SetNodeServices { node_id, epoch, services, checks });
        assert_eq!(single.state.image(), whole.state.image());
        assert_eq!(single.state.registrations.instance_ids_by_node(), whole.state.registrations.instance_ids_by_node());
        for name in ["of-a", "of-b", "of-c", "renamed", "web"] {
            assert_eq!(single.state.services().health_index(name), whole.state.services().health_index(name), "{name}");
        }
        before = after;
    }
}

#[test]
fn single_changes_of_node_services_are_validated_and_end_sessions() {
    let mut log = Log::running();
    let service = |id: usize| node_service(&id.to_string(), 80, Health::Passing);
    let change = |services: Vec<NodeService>, removed: &[&str]| {
        let removed = removed.iter().map(|id| (*id).to_owned()).collect();
        let changes = model::RegistrationChanges { services, removed, checks: None };
        Command::ChangeNodeServices { node_id: node_id(1), epoch: Epoch(1), changes }
    };
    let max = model::discovery::validation::NODE_SERVICES_MAX;
    log.must(change((0..max).map(service).collect(), &["unknown"]));
    for wrong in [
        change(vec![service(max)], &["unknown"]),
        change(vec![service(1), service(1)], &[]),
        change(vec![service(max), service(max + 1)], &["1", "1"]),
        change(vec![service(1)], &["1"]),
        change(vec![NodeService { node_id: node_id(2), ..service(1) }], &[]),
    ] {
        assert!(matches!(log.refused(wrong), Refusal::StoreInvalid { .. }));
    }
    let session =
        LockSession { checks: ["service:7".to_owned()].into(), ..lock_session(1, SessionBehavior::Release, Some(1)) };
    log.must(lock(LockChange::Create(session.clone())));
    log.must(change(vec![service(max)], &["0"]));
    assert!(log.state.store().lock_session(session.id).is_some());
    log.must(change(Vec::new(), &["7"]));
    assert!(log.state.store().lock_session(session.id).is_none());
    assert_eq!(log.state.registrations().node_services(node_id(1)).count(), max - 1);
}
