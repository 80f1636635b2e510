//! Follows the plan: finds out which of its addresses this node can serve, and has those announced.

use crate::obstacle::Obstacle;
use crate::plan::{self, Entry, Plan};
use crate::routes::{Routes, Withdrawal};
use crate::saved::{self, Saved};
use crate::segment::Segment;
use crate::substitutes::SubstituteSearch;
use crate::{Announcer, Report, Sources};
use agent_core::node::repairs::{Damage, DamageKind};
use agent_core::util::clock::every;
use failover::{Fitness, ServerContact, TICK};
use model::RoutedService;
use netlink::Network;
use nomad_api::routes::addresses::AddressStatus;
use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::Instant;
use usertext::one_line;

/// How often the uplink, the routes to the addresses and the ingress are checked.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// How long a new agent's probes may take to find a blocked path, once it has a routing.
const PATHS_KNOWN_AFTER: Duration = Duration::from_secs(60);

pub async fn run(sources: Sources, announcer: Announcer) {
    if sources.data_path.attached().await.is_err() {
        return;
    }
    let saved = saved::load(&sources.data_dir);
    let (plans_tx, mut plans) = watch::channel(saved.as_ref().map(|saved| saved.plan.clone()));
    let follow = plan::follow(sources.node_id, sources.routing.clone(), Arc::clone(&sources.data_path), plans_tx);
    let (states_tx, states) = watch::channel(saved.clone().unwrap_or_default());
    let keep = saved::keep(sources.data_dir.clone(), states);
    let speak = async move {
        // Without a saved state, the kernel has nothing of an earlier agent either.
        let needs_speaker =
            |plan: &Option<Plan>| saved.is_some() || plan.as_ref().is_some_and(|plan| !plan.entries.is_empty());
        if plans.wait_for(needs_speaker).await.is_err() {
            return;
        }
        match Network::open(sources.node_id) {
            Ok(network) => Speaker::new(sources, network, announcer, states_tx).run(plans).await,
            Err(error) => {
                tracing::error!(error = one_line(&error), "failed to open netlink; this node announces no address")
            }
        }
    };
    tokio::join!(follow, keep, speak);
}

struct Speaker {
    sources: Sources,
    network: Network,
    announcer: Announcer,
    saved: watch::Sender<Saved>,
    plan: Plan,
    segment: Segment,
    routes: Routes,
    substitutes: SubstituteSearch,
    /// Why this node cannot serve an address of the plan.
    obstacles: BTreeMap<IpAddr, Obstacle>,
    /// The addresses whose instances this node cannot reach. It gives way to a node that can.
    stranded: BTreeSet<IpAddr>,
    /// The same, by an earlier agent.
    stranded_before: BTreeSet<IpAddr>,
    /// What the firewall's guard was last written for.
    guarded: Option<BTreeMap<IpAddr, Vec<u16>>>,
    /// The number of repairs of the firewall when the guard was last written. The network stack notices its damage.
    firewall_repairs: u64,
    /// `None` if subscribing has failed.
    watch: Option<netlink::Watch>,
    /// Addresses and routes have to be compared with the kernel's.
    may_be_damaged: bool,
    is_drained: bool,
    contact: ServerContact,
    started: Instant,
    has_routing_since: Option<Instant>,
    /// The routed addresses that this node could announce for others, and how well it serves each.
    offered: BTreeMap<IpAddr, Fitness>,
    /// Those that it leaves to other nodes.
    withdrawn: BTreeSet<IpAddr>,
}

impl Speaker {
    fn new(sources: Sources, network: Network, announcer: Announcer, saved: watch::Sender<Saved>) -> Self {
        let Saved { plan, is_drained, held, is_outdated, stranded, withdrawn } = saved.borrow().clone();
        // A node with a data path has an IPv4 address.
        let own = if let IpAddr::V4(own) = sources.address { own } else { Ipv4Addr::UNSPECIFIED };
        let segment = Segment::new(network.clone(), sources.name.clone(), own, held);
        let routes = Routes::new(network.clone());
        let substitutes = SubstituteSearch::new(sources.address, &withdrawn);
        let watch = network.watch().inspect_err(|error| {
            tracing::warn!(error = one_line(error), "failed to watch addresses and routes; polling them instead");
        });
        let watch = watch.ok();
        Self {
            sources,
            network,
            announcer,
            saved,
            plan,
            segment,
            routes,
            substitutes,
            obstacles: BTreeMap::new(),
            stranded: BTreeSet::new(),
            stranded_before: stranded,
            guarded: None,
            firewall_repairs: 0,
            watch,
            may_be_damaged: false,
            is_drained,
            contact: ServerContact::new(is_outdated),
            started: Instant::now(),
            has_routing_since: None,
            offered: BTreeMap::new(),
            withdrawn,
        }
    }

    async fn run(mut self, mut plans: watch::Receiver<Option<Plan>>) {
        let mut ticks = every(TICK);
        let mut checked_at = Instant::now();
        let mut last_fitness = None;
        plans.mark_changed();
        loop {
            let has_new_plan = plans.has_changed().unwrap_or(false);
            if has_new_plan {
                self.plan = plans.borrow_and_update().clone().unwrap_or_default();
                self.segment.cluster = self.plan.cluster;
            }
            let fitness = self.fitness();
            let is_check_due = has_new_plan || last_fitness != Some(fitness) || checked_at.elapsed() >= CHECK_INTERVAL;
            if is_check_due {
                self.check(fitness).await;
                (checked_at, last_fitness) = (Instant::now(), Some(fitness));
            }
            self.substitutes.receive(&self.plan, &self.offered);
            if self.segment.tick(fitness).await || is_check_due {
                self.publish();
            }

            if self.plan.entries.is_empty() && self.segment.close_if_idle() {
                if plans.changed().await.is_err() {
                    return;
                }
                plans.mark_changed();
            }
            ticks.tick().await;
        }
    }

    fn fitness(&mut self) -> Fitness {
        self.is_drained = self.sources.is_drained.borrow().unwrap_or(self.is_drained);
        let now = self.started.elapsed();
        if self.sources.session.borrow().connected_to.is_some() {
            self.contact.on_connected(now);
        }
        let by_contact =
            self.contact.update(now, self.segment.hears_ready_node() || self.substitutes.hears_ready_node());
        if self.is_drained || *self.announcer.is_leaving.borrow() {
            by_contact.min(Fitness::Leaving)
        } else {
            by_contact
        }
    }

    /// Passes on the addresses that this node can serve now.
    async fn check(&mut self, fitness: Fitness) {
        let link = match &self.sources.uplink {
            Some(name) => self.segment.check_link(name).await,
            None => Err(Obstacle::NoUplink),
        };
        let guard = self.update_guard();
        let mut on_segment = BTreeMap::new();
        let mut tables = BTreeMap::new();
        let mut obstacles = BTreeMap::new();
        for (address, entry) in &self.plan.entries {
            let mut checked = guard.clone().and(link.clone()).and_then(|()| self.check_entry(*address, entry));
            if checked.is_ok() {
                checked = match entry.route_table {
                    Some(_) => self.segment.check_routed_address(*address).await,
                    None => self.segment.check_address(*address).await,
                };
            }
            match (checked, entry.route_table) {
                (Err(obstacle), _) => drop(obstacles.insert(*address, obstacle)),
                (Ok(()), Some(table)) => drop(tables.insert(*address, table)),
                (Ok(()), None) => drop(on_segment.insert(*address, entry.is_ingress())),
            }
        }
        self.obstacles = obstacles;
        self.update_stranded();
        self.segment.set_addresses(&on_segment).await;
        self.segment.set_stranded(&self.stranded);
        self.sync_routes(&tables, fitness).await;
        self.repair().await;
    }

    async fn sync_routes(&mut self, tables: &BTreeMap<IpAddr, u32>, fitness: Fitness) {
        let fitness_for = |address| if self.stranded.contains(address) { Fitness::Stranded } else { fitness };
        self.offered = tables.keys().map(|address| (*address, fitness_for(address))).collect();
        self.withdrawn = self.substitutes.check(&self.plan, &self.offered);

        let is_shutting_down = *self.announcer.is_leaving.borrow();
        let withdrawal = |address: IpAddr| {
            let is_withdrawn = self.withdrawn.contains(&address);
            // A drained node that is impaired as well is no last resort.
            let is_impaired = self.offered.get(&address) < Some(&Fitness::Leaving);
            if is_shutting_down || (self.is_drained && (is_withdrawn || is_impaired)) {
                Some(Withdrawal::Leaving)
            } else {
                is_withdrawn.then_some(Withdrawal::CutOff)
            }
        };
        self.routes.sync(tables, withdrawal).await;
        self.offered.retain(|address, _| {
            !is_shutting_down && (self.routes.announces(*address) || self.withdrawn.contains(address))
        });
    }

    /// What an earlier agent has found holds until this one's probes can know better.
    fn update_stranded(&mut self) {
        if self.sources.routing.borrow().is_some()
            && self.has_routing_since.get_or_insert_with(Instant::now).elapsed() >= PATHS_KNOWN_AFTER
        {
            self.stranded_before.clear();
        }
        self.stranded = &self.find_stranded() | &self.stranded_before;
    }

    fn find_stranded(&self) -> BTreeSet<IpAddr> {
        let blocked = self.sources.repairs.blocked_peers();
        let routing = self.sources.routing.borrow();
        let Some(routing) = routing.as_ref().filter(|_| !blocked.is_empty()) else { return BTreeSet::new() };
        let is_out_of_reach = |service: &RoutedService| {
            let mut active = service.instances.iter().filter(|instance| instance.is_active()).peekable();
            active.peek().is_some() && active.all(|instance| blocked.contains(&instance.node_id))
        };
        let is_stranded = |entry: &Entry| {
            let mut behind =
                routing.services.values().filter(|one| entry.is_ingress() || entry.services.contains(&one.name));
            behind.any(|service| is_out_of_reach(service))
        };
        self.plan.entries.iter().filter(|(_, entry)| is_stranded(entry)).map(|(address, _)| *address).collect()
    }

    /// Puts back the addresses and routes that another program has removed.
    async fn repair(&mut self) {
        let changes = self.watch.as_mut().and_then(|watch| watch.take().ok());
        self.may_be_damaged |= changes.is_none_or(|changes| changes.may_have_damaged);
        if !self.may_be_damaged {
            return;
        }
        let mut damages = Vec::new();
        for address in self.segment.take_removed_addresses().await {
            damages.push(Damage::new(DamageKind::Address, format!("address {address} was removed")));
        }
        for address in self.routes.missing().await {
            damages.push(Damage::new(DamageKind::Route, format!("a route to {address} was removed")));
        }
        self.may_be_damaged = !damages.is_empty();
        if self.sources.repairs.may_repair(&damages) {
            self.segment.renew().await;
            self.routes.restore().await;
            self.sources.repairs.record(&damages);
        }
    }

    fn check_entry(&self, address: IpAddr, entry: &Entry) -> Result<(), Obstacle> {
        if self.segment.own_addresses.contains(&address) {
            return Err(Obstacle::OwnAddress);
        }
        if address.is_ipv6() && !netlink::has_ipv6() {
            return Err(Obstacle::NoIpv6);
        }
        if !entry.is_ingress() {
            return Ok(());
        }
        if self.ingress_ports(address).is_empty() {
            return Err(Obstacle::NoIngress);
        }
        self.sources.ingress_problem.borrow().clone().map_or(Ok(()), |problem| Err(Obstacle::IngressFailing(problem)))
    }

    fn ingress_ports(&self, address: IpAddr) -> Vec<u16> {
        // A socket for all IPv6 addresses also accepts IPv4.
        let accepts =
            |listener: &&SocketAddr| listener.ip().is_unspecified() && (listener.is_ipv6() || address.is_ipv4());
        self.sources.ingress_listeners.iter().filter(accepts).map(SocketAddr::port).collect()
    }

    fn update_guard(&mut self) -> Result<(), Obstacle> {
        let ports = |(address, entry): (&IpAddr, &Entry)| {
            (*address, if entry.is_ingress() { self.ingress_ports(*address) } else { Vec::new() })
        };
        // The servers do not know all of a node's addresses, so a pool may have one. SSH must go on working there.
        let foreign = self.plan.entries.iter().filter(|(address, _)| !self.segment.own_addresses.contains(address));
        let wanted: BTreeMap<IpAddr, Vec<u16>> = foreign.map(ports).collect();
        let repairs = self.sources.repairs.count(DamageKind::Firewall);
        let may_be_changed = std::mem::replace(&mut self.firewall_repairs, repairs) != repairs;
        if may_be_changed
            || self.guarded.as_ref() != Some(&wanted)
            || !(wanted.is_empty() || self.network.has_pool_guard())
        {
            self.network.guard_pool_addresses(&wanted)?;
            self.guarded = Some(wanted);
        }
        Ok(())
    }

    fn publish(&self) {
        let addresses: Vec<AddressStatus> =
            self.plan.entries.iter().map(|(at, entry)| self.status(*at, entry)).collect();
        let known = problems(&self.announcer.report.borrow().addresses);
        for (address, problem) in problems(&addresses).difference(&known) {
            tracing::warn!(%address, "an address has a problem: {problem}");
        }
        let has_to_hand_over = self.segment.has_to_hand_over() || self.routes.announces_any();
        replace(&self.announcer.report, Report { addresses, has_to_hand_over });
        let saved = Saved {
            plan: self.plan.clone(),
            is_drained: self.is_drained,
            held: self.segment.held(),
            is_outdated: self.contact.is_outdated,
            stranded: self.stranded.clone(),
            withdrawn: self.withdrawn.clone(),
        };
        replace(&self.saved, saved);
    }

    fn status(&self, address: IpAddr, entry: &Entry) -> AddressStatus {
        let mut status = AddressStatus::new(address, &entry.pool, entry.services.clone());
        status.problems.extend(self.obstacles.get(&address).map(|obstacle| one_line(obstacle)));
        if self.stranded.contains(&address) {
            status
                .problems
                .push("the node cannot reach the instances of a service; see `meshctl operator nodes`".to_owned());
        }
        self.segment.add_to_status(&mut status);
        self.routes.add_to_status(&mut status, &self.sources.name);
        status
    }
}

fn problems(addresses: &[AddressStatus]) -> BTreeSet<(IpAddr, String)> {
    addresses
        .iter()
        .flat_map(|status| status.problems.iter().map(|problem| (status.address, problem.clone())))
        .collect()
}

fn replace<T: PartialEq>(sender: &watch::Sender<T>, value: T) {
    if *sender.borrow() != value {
        sender.send_replace(value);
    }
}
