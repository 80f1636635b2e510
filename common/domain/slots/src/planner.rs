//! The leader's decisions: which service has which slot, and what nodes may assume about the balancer's rules.
//!
//! `assumed` widens together with every change of `wanted`, before the balancer hears of it. It narrows to `wanted` only
//! after the balancer has had those rules for its idle timeout. A planner keeps nothing but timers, so a new leader only
//! waits longer.

use crate::instances::{announced_idle_timeout, announced_ports};
use crate::rules::for_all_slots;
use crate::table::{check_plain, host_path};
use crate::{Match, RouteTable, Rule};
use model::{HostPath, Slot, SlotRules, Slots};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// A service keeps its slot for this long while it cannot use it, or while a busier one waits. A deployment is shorter.
const PATIENCE: Duration = Duration::from_secs(600);
/// How many times as busy a service must be to get another one's slot.
const BUSIER_FACTOR: f64 = 2.0;
/// The most services whose exceptions are looked for in one step, because that may read the whole table.
const CANDIDATES_MAX: usize = 32;

pub struct ClusterState<'a> {
    /// With the stored slots.
    pub table: &'a RouteTable,
    /// Requests per second from outside the cluster, by service.
    pub rates: &'a BTreeMap<String, f64>,
    /// Whether all nodes with slots have applied the stored ones, also those that are down.
    pub is_applied: bool,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct BalancerState {
    /// The ports to which it may be told to send requests. Empty while following the tags is switched off.
    pub ports: BTreeSet<u16>,
    /// Our rules, as it has them.
    pub rules: BTreeSet<Rule>,
    /// The ports to which other rules lead.
    pub foreign_ports: BTreeSet<u16>,
    /// How many rules we may have.
    pub rules_max: usize,
    /// For how long after a change it may still use the earlier rules.
    pub delay: Duration,
}

#[derive(Debug, Default)]
pub struct Planner {
    /// By port: since when the balancer has had these rules.
    in_sync: BTreeMap<u16, (SlotRules, Duration)>,
    /// By port: since when its service has not deserved it.
    undeserved: BTreeMap<u16, Duration>,
    /// By port without a service: when a rule last led there.
    last_stray_rule: BTreeMap<u16, Duration>,
    /// Any port may have had such a rule until then.
    first_step: Option<Duration>,
}

impl Planner {
    /// The slots to store. The balancer gets their rules only after that. `now` counts from any fixed time.
    pub fn step(&mut self, cluster: &ClusterState<'_>, balancer: &BalancerState, now: Duration) -> Slots {
        let routing = cluster.table.routing();
        let stored = &*routing.slots;
        let idle_timeouts = routing.nodes.iter().filter_map(|node| announced_idle_timeout(&node.meta));
        let settle_time = idle_timeouts.max().unwrap_or_default().max(balancer.delay);
        let usable = usable_ports(cluster, balancer);
        let waiting = waiting_services(cluster);
        let mut free = self.free_ports(stored, &usable, balancer, now, settle_time);
        let mut budget = RuleBudget::of(stored, balancer);

        // Only the least busy service makes way, and only while no slot is free or being freed.
        let rate = |service: &str| cluster.rates.get(service).copied().unwrap_or_default();
        let is_full = free.is_empty() && stored.assigned.iter().all(|slot| !slot.wanted.routes.is_empty());
        let least_busy = stored.assigned.iter().min_by(|a, b| rate(&a.service).total_cmp(&rate(&b.service)));
        let outdone = least_busy.filter(|slot| {
            let mut busier = waiting.iter().filter(|service| rate(service) > BUSIER_FACTOR * rate(&slot.service));
            is_full && busier.any(|service| !budget.clone().take(cluster.table, service).is_empty())
        });

        let mut assigned = Vec::new();
        for slot in &stored.assigned {
            let is_deserved = outdone != Some(slot) && cluster.table.check_instances(&slot.service).is_ok();
            let is_kept = self.is_kept(slot, is_deserved, now) && usable.contains(&slot.port);
            let routes = if is_kept { budget.take(cluster.table, &slot.service) } else { BTreeSet::new() };
            let next = self.follow(slot, routes, cluster.table, balancer, now, settle_time);

            // A node that has not heard of this would hand the next service's requests to this one.
            if next.assumed.routes.is_empty() && !next.has_foreign_rule && next == *slot && cluster.is_applied {
                self.in_sync.remove(&slot.port);
                self.undeserved.remove(&slot.port);
            } else {
                assigned.push(next);
            }
        }

        for service in waiting {
            let Some(&port) = free.first() else { break };
            let routes = budget.take(cluster.table, service);
            if !routes.is_empty() {
                free.remove(&port);
                let empty = Slot { port, service: service.to_owned(), ..Slot::default() };
                assigned.push(self.follow(&empty, routes, cluster.table, balancer, now, settle_time));
            }
        }
        assigned.sort_by_key(|slot| slot.port);
        Slots { assigned, index: stored.index }
    }

    fn free_ports(
        &mut self,
        stored: &Slots,
        usable: &BTreeSet<u16>,
        balancer: &BalancerState,
        now: Duration,
        settle_time: Duration,
    ) -> BTreeSet<u16> {
        let in_use = balancer.rules.iter().filter_map(|rule| rule.slot).chain(balancer.foreign_ports.iter().copied());
        self.last_stray_rule.extend(in_use.filter(|port| stored.at(*port).is_none()).map(|port| (port, now)));
        self.last_stray_rule.retain(|_, at| now <= *at + settle_time);
        if now < *self.first_step.get_or_insert(now) + settle_time {
            return BTreeSet::new();
        }
        let is_free = |port: &u16| stored.at(*port).is_none() && !self.last_stray_rule.contains_key(port);
        usable.iter().copied().filter(is_free).collect()
    }

    fn is_kept(&mut self, slot: &Slot, is_deserved: bool, now: Duration) -> bool {
        if is_deserved {
            // A slot that is being given up goes through the queue again.
            let has_made_way = self.undeserved.get(&slot.port).is_some_and(|since| now >= *since + PATIENCE);
            if !has_made_way {
                self.undeserved.remove(&slot.port);
            }
            return !has_made_way;
        }
        now < *self.undeserved.entry(slot.port).or_insert(now) + PATIENCE
    }

    /// The slot after it has been told to have these routes.
    fn follow(
        &mut self,
        slot: &Slot,
        routes: BTreeSet<HostPath>,
        table: &RouteTable,
        balancer: &BalancerState,
        now: Duration,
        settle_time: Duration,
    ) -> Slot {
        // A rule that an earlier leader has asked for may appear at any time, and an operator may delete one.
        let seen = balancer.rules_for(slot.port);
        let mut assumed = slot.assumed.clone();
        assumed.routes.extend(routes.iter().chain(&seen.routes).cloned());

        // A route keeps its exceptions for as long as its requests may arrive.
        let current = assumed.routes.iter().filter_map(|at| table.route(&slot.service, at));
        let exceptions = current.filter_map(|route| table.exceptions(&slot.service, route).ok()).flatten().collect();
        let wanted = SlotRules { routes, exceptions };
        assumed.exceptions.retain(|at| wanted.exceptions.contains(at) && seen.exceptions.contains(at));

        let is_foreign = balancer.foreign_ports.contains(&slot.port);
        let is_in_sync = !is_foreign
            && wanted == slot.wanted
            && seen.routes == wanted.routes
            && seen.exceptions.is_superset(&wanted.exceptions)
            && (wanted.routes.is_empty()
                || for_all_slots().all(|matches| balancer.rules.contains(&Rule { matches, slot: None })));
        let since = match self.in_sync.remove(&slot.port) {
            Some((rules, since)) if rules == wanted => since,
            _ => now,
        };
        if is_in_sync {
            self.in_sync.insert(slot.port, (wanted.clone(), since));
        }
        let is_settled = is_in_sync && now >= since + settle_time;
        Slot {
            port: slot.port,
            service: slot.service.clone(),
            assumed: if is_settled { wanted.clone() } else { assumed },
            wanted,
            has_foreign_rule: is_foreign || slot.has_foreign_rule && !is_settled,
        }
    }
}

impl BalancerState {
    /// The routes that lead to a port, and those that lead elsewhere.
    fn rules_for(&self, port: u16) -> SlotRules {
        let mut found = SlotRules::default();
        for rule in &self.rules {
            if let Match::Route(at) = &rule.matches {
                let set = if rule.slot == Some(port) { &mut found.routes } else { &mut found.exceptions };
                set.insert(at.clone());
            }
        }
        found
    }
}

/// The hosts and paths that have rules. Those that have one already keep it.
#[derive(Clone)]
struct RuleBudget {
    used: BTreeSet<HostPath>,
    max: usize,
}

impl RuleBudget {
    fn of(stored: &Slots, balancer: &BalancerState) -> Self {
        let wanted = stored.assigned.iter().flat_map(|slot| slot.wanted.routes.iter().chain(&slot.wanted.exceptions));
        Self { used: wanted.cloned().collect(), max: balancer.rules_max.saturating_sub(for_all_slots().count()) }
    }

    /// The service's routes that need no proxy, as far as rules are left for them and their exceptions.
    fn take(&mut self, table: &RouteTable, service: &str) -> BTreeSet<HostPath> {
        let mut routes = BTreeSet::new();
        if table.check_unguarded(service).is_err() {
            return routes;
        }
        for route in table.routes_of(service) {
            let Ok(mut needed) = table.exceptions(service, route) else { continue };
            needed.insert(host_path(route));
            needed.retain(|at| !self.used.contains(at));
            if needed.is_empty() || self.used.len() + needed.len() <= self.max {
                self.used.extend(needed);
                routes.insert(host_path(route));
            }
        }
        routes
    }
}

/// The balancer's ports that nodes listen on.
fn usable_ports(cluster: &ClusterState<'_>, balancer: &BalancerState) -> BTreeSet<u16> {
    let nodes = cluster.table.routing().nodes.iter().filter(|node| node.status.is_reachable());
    let announced = nodes.flat_map(|node| announced_ports(&node.meta));
    announced.filter(|port| balancer.ports.contains(port) && !balancer.foreign_ports.contains(port)).collect()
}

/// The services without a slot that may be able to use one, the busiest first.
fn waiting_services<'a>(cluster: &ClusterState<'a>) -> Vec<&'a str> {
    let table = cluster.table;
    let routing = table.routing();
    let can_use_slot = |service: &&str| {
        routing.slots.of_service(service).is_none()
            && table.routes_of(service).any(|route| check_plain(service, route).is_ok())
            && table.check_unguarded(service).is_ok()
            && table.check_instances(service).is_ok()
    };
    let rate = |service: &str| cluster.rates.get(service).copied().unwrap_or_default();
    let mut services: Vec<&str> = routing.services.keys().map(String::as_str).filter(can_use_slot).collect();
    services.sort_by(|a, b| rate(b).total_cmp(&rate(a)));
    services.truncate(CANDIDATES_MAX);
    services
}
