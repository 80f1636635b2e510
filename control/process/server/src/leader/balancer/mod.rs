//! Gives the slots to services, and keeps the load balancer's rules in step. The decisions are in the crate `slots`.

mod alb;

use alb::Alb;
use catalog::{Catalog, Routing};
use cloud::Listener;
use cluster_state::{Command, MeshChange};
use model::{Generation, Slots};
use server_core::raft::Replica;
use server_nodes::sessions::Sessions;
use server_traffic::Traffic;
use slots::{BalancerState, ClusterState, Planner, RouteTable};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;
use tokio::time::{Instant, sleep};
use traffic::{Caller, Family, SeriesKey};

/// Each step makes at most one change to the balancer.
const STEP_INTERVAL: Duration = Duration::from_secs(1);
const IDLE_INTERVAL: Duration = Duration::from_secs(5);
const RATES_INTERVAL: Duration = Duration::from_secs(60);
const RATES_WINDOW: Duration = Duration::from_secs(600);
/// For a balancer whose configuration an operator installs.
const STATIC_RULES_MAX: usize = 500;

/// Runs while this server leads. Without a `listener`, the balancer learns of changes through its health checks.
pub(crate) async fn run(replica: &Replica, sessions: &Sessions, traffic: &Traffic, listener: Option<Listener>) {
    let began = Instant::now();
    let mut alb = listener.map(Alb::new);
    let mut planner = Planner::default();
    let mut routing = Routing::default();
    let mut table = RouteTable::default();
    let mut rates = BTreeMap::new();
    let mut rates_due = began;
    loop {
        sleep(STEP_INTERVAL).await;
        let has_slots =
            |catalog: &Catalog| !ports_of_nodes(catalog).is_empty() || !catalog.mesh().slots().assigned.is_empty();
        if alb.is_none() && !has_slots(&replica.snapshot()) {
            sleep(IDLE_INTERVAL).await;
            continue;
        }
        if Instant::now() >= rates_due {
            rates = traffic.query(|view| outside_rates(&view)).await;
            rates_due = Instant::now() + RATES_INTERVAL;
        }
        let observed = match &mut alb {
            Some(alb) => match alb.state().await {
                Some(state) => Some(state),
                None => continue,
            },
            None => None,
        };

        // Decide on the newest catalog, after the calls that may have taken long.
        let catalog = replica.snapshot();
        let stored = catalog.mesh().slots();
        routing.update(&catalog);
        table.update(routing.state(), &catalog.route_overrides(|_| true));
        let balancer = observed.unwrap_or_else(|| BalancerState {
            ports: ports_of_nodes(&catalog),
            rules: slots::rules(stored).into_iter().collect(),
            rules_max: STATIC_RULES_MAX,
            ..BalancerState::default()
        });
        let cluster = ClusterState { table: &table, rates: &rates, is_applied: is_applied(&catalog, sessions) };
        let next = planner.step(&cluster, &balancer, began.elapsed());

        // The balancer gets only rules that are stored, so that nodes and a later leader know of them.
        if next != **stored {
            match replica.propose(Command::ChangeMesh(MeshChange::SetSlots(next.clone()))).await {
                Ok(_) => log_changes(stored, &next),
                Err(error) => tracing::warn!(%error, "failed to store the load balancer's slots; will retry"),
            }
        } else if let Some(alb) = &mut alb {
            alb.change_towards(&slots::rules(stored)).await;
        }
    }
}

fn ports_of_nodes(catalog: &Catalog) -> BTreeSet<u16> {
    catalog.nodes().iter().flat_map(|node| slots::announced_ports(&node.meta)).collect()
}

/// A node without a session may still get the balancer's requests, and so counts until it is removed.
fn is_applied(catalog: &Catalog, sessions: &Sessions) -> bool {
    let slots = catalog.mesh().slots();
    if slots.assigned.iter().all(|slot| !slot.assumed.routes.is_empty()) {
        return false;
    }
    let progress = sessions.mesh_progress();
    let mut with_slots = catalog.nodes().iter().filter(|node| slots::announced_ports(&node.meta).next().is_some());
    with_slots.all(|node| progress.get(&node.id).and_then(|node| node.applied) >= Some(Generation(slots.index.0)))
}

/// Requests per second from outside the cluster, by service.
fn outside_rates(view: &traffic::View) -> BTreeMap<String, f64> {
    let totals = view.group(Family::Paths, RATES_WINDOW, |key| match key {
        SeriesKey::Path(path) if !matches!(path.caller, Caller::Service(_) | Caller::Job(_)) => {
            Some(path.service.to_string())
        }
        _ => None,
    });
    totals.into_iter().map(|(service, total)| (service, total.metrics().rate)).collect()
}

fn log_changes(before: &Slots, after: &Slots) {
    for slot in &after.assigned {
        if before.at(slot.port).is_none_or(|old| old.wanted.routes != slot.wanted.routes) {
            let routes: Vec<String> = slot.wanted.routes.iter().map(ToString::to_string).collect();
            tracing::info!(port = slot.port, service = slot.service, ?routes, "the routes of a slot have changed");
        }
    }
    for slot in before.assigned.iter().filter(|slot| after.at(slot.port).is_none()) {
        tracing::info!(port = slot.port, service = slot.service, "a slot is free");
    }
}
