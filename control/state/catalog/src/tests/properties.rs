//! Property tests with arbitrary sequences of commands, sensible or hostile. Ids come from small
//! sets, so that commands interact.

use super::fixtures::*;
use super::plan_of;
use crate::{Catalog, Routing};
use cluster_state::{
    Command, EvalStatus, Evaluation, JoinToken, PlacementFailure, Plan, PlannedStop, QuotaUsage, ServerRecord,
};
use model::{
    AllocUpdate, Allocation, ClientStatus, DesiredStatus, Epoch, Index, JobId, Node, NodeStatus, Resources, Role,
    RoutingSnapshot, ServerId, Timestamp,
};
use proptest::prelude::*;
use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

const NAMES: [&str; 5] = ["web", "db", "", "no spaces", "cache"];

/// Random numbers from which a command is made. Their meaning depends on the command.
type Dice = (u8, u8, u8, u8, u32);

fn dice() -> impl Strategy<Value = Vec<Dice>> {
    prop::collection::vec((0..16u8, 0..5u8, 0..8u8, 0..6u8, any::<u32>()), 1..120)
}

fn command(log: &mut Log, dice: Dice) -> Command {
    let (kind, a, b, c, big) = dice;
    let node = node_id(u128::from(a));
    let name = NAMES[usize::from(a)];
    match kind {
        0 => bootstrap(
            ["10.64.0.0/11", "10.64.0.0/25", "0.0.0.0/0", "fd00::/8", "10.0.0.0/26"][usize::from(a)],
            "10.43.0.0/29",
        ),
        1 => {
            let rpc_address = SocketAddr::from(([10, 77, 0, a], 4647));
            Command::UpsertServer(ServerRecord { id: ServerId(u64::from(b)), name: name.to_owned(), rpc_address })
        }
        2 => Command::RemoveServer { id: ServerId(u64::from(b)) },
        3 => {
            let expires_at = Timestamp::from_secs(u64::from(big % 200));
            Command::CreateToken(JoinToken {
                digest: [a; 32],
                role: role(b),
                uses_left: big % 3,
                expires_at,
                last_user: None,
            })
        }
        4 => {
            Command::UseToken { digest: [a; 32], role: role(b), name: NAMES[usize::from(c % 5)].to_owned(), user: None }
        }
        5 | 6 => {
            let mut joining =
                Node { epoch: Epoch(u64::from(big % 50)), ..super::node(u128::from(a), &format!("n{}", b % 5)) };
            joining.resources.cpu_mhz = u64::from(big % 5000);
            Command::RegisterNode(Box::new(joining))
        }
        7 => {
            let epoch = log.state.nodes().get(node).map_or(Epoch(3), |node| node.epoch);
            let evals = vec![some_eval(log, name, big)];
            Command::SetNodeStatus { node_id: node, epoch, status: node_status(b), evals }
        }
        8 => {
            let mut job = job(name, big % 9);
            job.groups[0].tasks[0].resources.cpu_mhz = if b == 0 { u64::MAX } else { 100 };
            job.groups[0].services[0].name = format!("service-{}", b % 7);
            let target = [":80", ":81", "10.0.0.1:80"][usize::from(c % 3)];
            job.groups[0].services[0].tags.push(format!("urlprefix-{target} proto=tcp"));
            let eval = some_eval(log, NAMES[usize::from(if c == 0 { 0 } else { a })], big);
            let enforce_index = None;
            match some_plan(log, name, dice) {
                Command::ApplyPlan { plan, .. } if big.is_multiple_of(3) => {
                    let plan = Box::new(Plan { eval_id: eval.id, ..*plan });
                    Command::PlaceJob { job: Box::new(job), eval, enforce_index, plan }
                }
                _ => Command::RegisterJob { job: Box::new(job), eval, enforce_index },
            }
        }
        9 => {
            let eval = some_eval(log, name, big);
            Command::DeregisterJob { job_id: JobId::in_default(name), purge: b % 2 == 0, eval }
        }
        10 | 11 => some_plan(log, name, dice),
        12 => {
            let epoch = log.state.nodes().get(node).map_or(Epoch(3), |node| node.epoch);
            let mut updates: Vec<AllocUpdate> =
                log.state.allocs().iter().map(|alloc| log.update_of(alloc.id, client(big))).collect();
            // Addresses around the first nodes' blocks, so that some belong to the node and others do not.
            let address = IpAddr::from([10, 64, 0, (big % 256) as u8]);
            updates.iter_mut().for_each(|update| update.address = Some(address));
            Command::UpdateAllocs { node_id: node, epoch, updates, evals: Vec::new() }
        }
        13 if b < 4 => super::mesh::advance(log, if b == 0 { model::MtlsStage::Off } else { model::MtlsStage::Strict }),
        13 => super::intentions::set(name, "db", c < 3),
        14 => {
            let entry = super::mesh::entry("db");
            let since = log.state.mesh().config_index();
            let (set, delete) = if b < 2 { (vec![entry], Vec::new()) } else { (Vec::new(), vec![entry.key()]) };
            Command::ChangeConfig(cluster_state::ConfigChange { since, set, delete, intentions: Vec::new() })
        }
        _ => Command::SetFeatureLevel { level: cluster_state::FEATURE_LEVEL - u32::from(b % 2) },
    }
}

fn some_plan(log: &mut Log, name: &str, (_, a, b, c, big): Dice) -> Command {
    let id = JobId::in_default(name);
    let pending = log.state.evals().of_job(&id).find(|eval| eval.status == EvalStatus::Pending).cloned();
    let eval = pending.map_or_else(|| some_eval(log, name, big), |eval| Evaluation::clone(&eval));
    let known = log.state.jobs().get(&id).cloned().unwrap_or_else(|| Arc::new(job(name, 3)));
    let place = |n: u8| Allocation {
        node_id: node_id(u128::from((a + n) % 5)),
        job: known.clone(),
        ports: vec![model::AllocatedPort {
            label: "http".to_owned(),
            host_port: u16::from(b % 3) + 1,
            to: 8080,
            address: None,
        }],
        slot: u32::from((b + n) % 9),
        ..allocation(&known, big.wrapping_add(u32::from(n)))
    };
    let stops = log.state.allocs().iter().take(usize::from(c)).map(|alloc| PlannedStop {
        alloc_id: alloc.id,
        reason: "because".to_owned(),
        client: (b % 2 == 0).then_some(client(big)),
    });
    let mut plan = plan_of(&eval, (0..c).map(place).collect(), stops.collect());
    plan.in_place = log.state.allocs().iter().map(|alloc| alloc.id).collect();
    if b == 7 {
        plan.failures.insert("main".to_owned(), PlacementFailure::default());
    }
    let follow_up = (c == 1)
        .then(|| Evaluation { wait_until: Timestamp::from_secs(u64::from(big)), ..some_eval(log, name, big ^ 9) });
    Command::ApplyPlan { plan: Box::new(plan), follow_up }
}

fn allocation(job: &Arc<model::Job>, n: u32) -> Allocation {
    let mut log = Log::ready();
    log.register(super::job("web", 1));
    Allocation { job: job.clone(), ..log.placement("web", 0, alloc_id(u128::from(n % 64))) }
}

fn some_eval(log: &mut Log, name: &str, big: u32) -> Evaluation {
    if big.is_multiple_of(5) { eval(u128::from(big % 3), name) } else { log.new_eval(name) }
}

fn role(n: u8) -> Role {
    if n.is_multiple_of(2) { Role::Agent } else { Role::Server }
}

fn node_status(n: u8) -> NodeStatus {
    [NodeStatus::Ready, NodeStatus::Suspect, NodeStatus::Down, NodeStatus::Initializing][usize::from(n % 4)]
}

fn client(n: u32) -> ClientStatus {
    use ClientStatus::*;
    [Pending, Running, Running, Complete, Failed, Lost][(n % 6) as usize]
}

#[test]
fn releasing_unlimited_memory_keeps_other_usage() {
    let share = |memory_max_mb| {
        let mut job = job("web", 1);
        job.groups[0].tasks[0].resources.memory_max_mb = memory_max_mb;
        QuotaUsage::of(&allocation(&Arc::new(job), 1))
    };
    let limited = share(512);
    let unlimited = share(Resources::MEMORY_UNLIMITED);
    assert_ne!(limited, QuotaUsage::default());
    assert_eq!(limited.plus(unlimited).minus(unlimited), limited);
}

/// Checks that all derived tables agree with the records.
fn indices_agree(catalog: &Catalog) {
    let (allocs_by_job, allocs_by_node) = catalog.allocs.secondary_indexes();
    let by_job: usize = allocs_by_job.map(|ids| ids.len()).sum();
    let by_node: usize = allocs_by_node.values().map(|on_node| on_node.ids.len()).sum();
    let evals: usize = catalog.evals.ids_by_job().map(|ids| ids.len()).sum();
    let alloc_count = catalog.allocs.table().len();
    assert_eq!((by_job, by_node, evals), (alloc_count, alloc_count, catalog.evals.table().len()));
    for (id, on_node) in allocs_by_node {
        assert_eq!(
            on_node.usage,
            cluster_state::scheduling::capacity::Usage::of(catalog.allocs().of_node(*id).map(AsRef::as_ref))
        );
    }
    assert!(
        catalog.allocs().iter().all(|alloc| catalog.allocs().of_job(alloc.job_id()).any(|other| other.id == alloc.id))
    );
    let modified: BTreeMap<_, _> = catalog.services.instances_modified().collect();
    let derived = |id| {
        let mut instances = catalog.derive_instances(id, modified.get(&id).copied().unwrap_or_default());
        catalog.mark_refused_tags(&mut instances);
        instances
    };
    assert!(catalog.allocs().iter().all(|alloc| catalog.services().instances_of_alloc(alloc.id) == derived(alloc.id)));
}

fn slots_and_addresses_are_unique(catalog: &Catalog) {
    let mut slots: BTreeMap<_, Vec<&Allocation>> = BTreeMap::new();
    for alloc in catalog.allocs().iter().filter(|alloc| alloc.is_live() && alloc.desired == DesiredStatus::Run) {
        slots.entry((alloc.job_id(), &alloc.group, alloc.slot)).or_default().push(alloc);
    }
    // A second allocation is placed in a slot only while the first one's node is away. When the
    // node is back, the scheduler chooses between them.
    let was_away = |alloc: &Allocation| {
        catalog.nodes().get(alloc.node_id).is_none_or(|node| node.modified_at_index > alloc.created_at_index)
    };
    for holders in slots.into_values() {
        let never_away = holders.iter().filter(|alloc| !was_away(alloc)).count();
        assert!(holders.len() == 1 || never_away <= 1, "a slot is held by {holders:?}");
    }
    let blocks: Vec<_> = catalog.nodes().iter().flat_map(|node| node.blocks.clone()).collect();
    let vips: Vec<_> = catalog.services.vip_table().values().collect();
    assert_eq!(blocks.len(), blocks.iter().collect::<std::collections::BTreeSet<_>>().len());
    assert_eq!(vips.len(), vips.iter().collect::<std::collections::BTreeSet<_>>().len());
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 256, failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn an_agent_resumes_from_any_earlier_generation(rolls in dice()) {
        let mut log = Log::ready();
        let mut followed = Routing::default();
        let mut journal = model::RoutingJournal::default();
        let mut held = Vec::new();
        for roll in &rolls {
            let command = command(&mut log, *roll);
            let _ = log.state.apply(Index(log.state.index().0 + 1), &at(log.now, command));
            journal.record(followed.update(&log.state), followed.state());
            held.push(followed.state().clone());
        }
        let newest = log.state.routing();
        for mut state in held.into_iter().filter(|state| state.generation.0 > 0) {
            let delta = journal.since(state.generation);
            prop_assert!(delta.is_some_and(|delta| state.apply(delta)));
            prop_assert_eq!(&state, &newest);
        }
    }

    #[test]
    fn replay_equals_restore_and_refusals_leave_no_trace(rolls in dice(), cut in 0..120usize) {
        let mut log = Log::ready();
        let mut restored: Option<Catalog> = None;
        let mut followed = Routing::default();
        let mut replica = RoutingSnapshot::default();
        for (i, roll) in rolls.iter().enumerate() {
            if i == cut {
                restored = Some(Catalog::from_image(log.state.image()));
            }
            log.now += u64::from(roll.4 % 100);
            let before = log.state.image();
            let routing = log.state.routing();
            let command = command(&mut log, *roll);
            let envelope = at(log.now, command);
            let index = Index(log.state.index().0 + 1);
            let outcome = log.state.apply(index, &envelope);
            if let Some(restored) = &mut restored {
                prop_assert_eq!(&restored.apply(index, &envelope), &outcome);
            }
            if outcome.is_err() {
                prop_assert_eq!(&log.state.image(), &cluster_state::CatalogImage { index, ..before });
            }
            let routed = log.state.routing();
            prop_assert!(routed == routing || routed.generation.0 == index.0, "routing changed without its generation");
            // Not after every command, so that some updates cover several commands.
            if i % 3 != 0 {
                replica.apply(followed.update(&log.state));
                prop_assert_eq!((followed.state(), &replica), (&routed, &routed));
            }
            indices_agree(&log.state);
            slots_and_addresses_are_unique(&log.state);
        }
        if let Some(restored) = restored {
            prop_assert_eq!(restored.image(), log.state.image());
            prop_assert_eq!(restored.routing(), log.state.routing());
        }
        let again = Catalog::from_image(log.state.image());
        prop_assert_eq!(again.image(), log.state.image());
        prop_assert_eq!(again.routing(), log.state.routing());
        indices_agree(&again);
    }
}
