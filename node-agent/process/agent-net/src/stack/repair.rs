//! Puts back what other programs have removed or changed.
//!
//! ```text
//! notification ──> compare the records with the kernel ──> damage ──> set its owner up again ──> event, metric
//! ```
//!
//! The functions that set things up accept what exists, so a repair calls them again. This node's own changes cause
//! notifications too; they find no damage, because the records change on the same thread.

use super::Stack;
use crate::allocs::endpoints::SetUp;
use crate::overlay::source_check::ipv4;
use crate::problem::Problem;
use agent_core::datapath::NetError;
use agent_core::node::repairs::{Damage, DamageKind};
use bpf_loader::PinKeeper;
use model::AllocId;
use netlink::{Attached, Attachment, Changes, ExistingNetwork, Expected, KernelState};
use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::time::{Duration, SystemTime};
use tokio::time::Instant;
use usertext::one_line;

/// A script changes several things in a row, which are awaited for this long.
const SETTLE_TIME: Duration = Duration::from_millis(100);
/// After a comparison, the next one waits this many times as long as it took, up to [`PAUSE_MAX`].
const PAUSE_FACTOR: u32 = 20;
const PAUSE_MAX: Duration = Duration::from_secs(3);
/// When damage that was not repaired is looked at again.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

pub(super) struct RepairState {
    pins: PinKeeper,
    /// When to compare the records with the kernel.
    due: Option<Instant>,
    comparison_took: Duration,
    /// Programs have to be attached again for this reason.
    lost_programs: BTreeSet<Damage>,
    namespaces_modified_at: Option<SystemTime>,
    /// What the kernel had when the agent started, for as long as allocations are being adopted.
    pub at_start: Option<StateAtStart>,
    network_problem: Problem,
    program_problem: Problem,
    pin_problem: Problem,
}

pub(super) struct StateAtStart {
    kernel: KernelState,
    /// The networks that outlived the last agent and have not been adopted yet, by the short ids of their allocations.
    networks: BTreeMap<String, ExistingNetwork>,
    /// What their adoption has repaired, and has not been reported yet.
    repaired: Vec<Damage>,
}

/// What is set up as a whole.
#[derive(Clone, Debug, PartialEq, Eq)]
enum Owner {
    Overlay,
    Wireguard,
    PlainRoutes,
    UnreachableRoutes,
    Alloc(AllocId),
}

/// An owner with damage.
struct Finding {
    owner: Owner,
    drifted: Vec<Expected>,
    damages: Vec<Damage>,
}

impl RepairState {
    pub fn new(pins: PinKeeper, kernel: KernelState, networks: BTreeMap<String, ExistingNetwork>) -> Self {
        Self {
            pins,
            due: Some(Instant::now()),
            comparison_took: Duration::ZERO,
            lost_programs: BTreeSet::new(),
            namespaces_modified_at: None,
            at_start: Some(StateAtStart { kernel, networks, repaired: Vec::new() }),
            network_problem: Problem::default(),
            program_problem: Problem::default(),
            pin_problem: Problem::default(),
        }
    }

    /// Asks for a comparison soon.
    pub fn schedule(&mut self) {
        self.schedule_in((self.comparison_took * PAUSE_FACTOR).clamp(SETTLE_TIME, PAUSE_MAX));
    }

    /// Returns when a comparison is due. Can be canceled.
    pub async fn wait(&self) {
        match self.due {
            Some(due) => tokio::time::sleep_until(due).await,
            None => std::future::pending().await,
        }
    }

    /// Notes what an allocation's network lacked when this agent started, now that it is complete again.
    pub fn on_adopted(&mut self, attachment: &Attachment, attached: &Attached) {
        if let Some(start) = &mut self.at_start
            && let Some(existing) = start.networks.remove(&attachment.alloc_id.short())
        {
            start.repaired.extend(existing.netns.is_none().then(|| removed_namespace(attached)));
            let expected = Expected::of_attached(attachment, attached);
            start.repaired.extend(expected.iter().filter_map(|expected| damage_of(&start.kernel, expected)));
        }
    }

    /// Messages for the operator.
    pub fn notices(&self) -> impl Iterator<Item = String> {
        [&self.network_problem, &self.program_problem, &self.pin_problem].into_iter().filter_map(Problem::notice)
    }

    fn schedule_in(&mut self, delay: Duration) {
        let due = Instant::now() + delay;
        self.due = Some(self.due.map_or(due, |earlier| earlier.min(due)));
    }
}

impl Stack {
    /// Schedules a comparison if the changes may concern what this node has set up.
    pub(super) fn suspect_damage(&mut self, changes: &Changes) {
        if changes.may_have_damaged
            || changes.addresses
            || changes.sysctls
            || changes.neighbours.iter().any(|at| self.has_veth(*at))
        {
            self.repair.schedule();
        }
        // Kernels without tcx have filters in place of links.
        for &(ifindex, priority) in &changes.removed_filters {
            let is_external = self.interfaces.others.all().chain(self.uplink.get()).any(|link| link.ifindex == ifindex);
            let is_own = is_external || self.has_veth(ifindex) || self.overlay.link_ends().1 == ifindex;
            if is_own && self.datapath.may_have_filter(ifindex, priority) {
                let description = format!("a filter of interface {ifindex} was removed");
                self.repair.lost_programs.insert(Damage::new(DamageKind::Program, description));
                self.repair.schedule();
            }
        }
    }

    /// Looks for the damage of which the kernel sends no notification.
    pub(super) fn poll_for_damage(&mut self) {
        self.config.repairs.set_uplink_problem(self.uplink.problem().or_else(|| self.misrouted_peer()));
        let modified_at = std::fs::metadata(netlink::NETNS_DIR).and_then(|directory| directory.modified()).ok();
        let has_namespace_changed =
            std::mem::replace(&mut self.repair.namespaces_modified_at, modified_at) != modified_at;
        let has_detached_link = self.uplink.is_usable() && !self.repair.pins.detached().is_empty();
        if has_namespace_changed || has_detached_link || self.firewall.has_lost_reservation() {
            self.repair.schedule();
        }
        if let Some(start) = &mut self.repair.at_start {
            self.config.repairs.record(&std::mem::take(&mut start.repaired));
        }
    }

    /// Pins again what another program has removed.
    pub(super) fn repair_pins(&mut self) {
        let missing = self.repair.pins.check();
        let damage = |pin: &PathBuf| Damage::new(DamageKind::Pin, format!("the pin {} was removed", pin.display()));
        let damages: Vec<Damage> = missing.iter().map(damage).collect();
        if self.config.repairs.may_repair(&damages) {
            let restored = self.repair.pins.restore(&missing);
            if restored.is_ok() {
                self.config.repairs.record(&damages);
            }
            let effect = "failed to restore removed pins, so the data path stops when the agent does";
            self.repair.pin_problem.record(restored, effect);
        }
    }

    /// Compares everything with the kernel, and repairs what differs.
    pub(super) async fn repair_all(&mut self) {
        self.repair.due = None;
        self.repair_pins();

        let network = self.repair_network().await;
        let programs = self.repair_programs().await;
        self.sync_masquerade();
        let sysctls_are_intact = self.repair_sysctls();
        if !(matches!(network, Ok(true)) && matches!(programs, Ok(true)) && sysctls_are_intact) {
            self.repair.schedule_in(RETRY_INTERVAL);
        }
        self.repair.network_problem.record(network.map(drop), "failed to repair the node's network; will retry");
        self.repair.program_problem.record(programs.map(drop), "failed to attach detached programs again; will retry");
    }

    /// Returns `false` if a repair is postponed.
    async fn repair_network(&mut self) -> Result<bool, NetError> {
        let began = Instant::now();
        let state = self.network.kernel_state().await?;
        let findings = self.find_damage(&state);
        self.repair.comparison_took = began.elapsed();

        let mut outcome = Ok(true);
        let mut repaired = Vec::new();
        for finding in findings {
            if !self.config.repairs.may_repair(&finding.damages) {
                outcome = outcome.and(Ok(false));
                continue;
            }
            // One owner's failure does not keep the others from being repaired.
            match self.set_up_again(&finding, &state).await {
                Ok(()) => repaired.push(finding.damages),
                Err(error) => outcome = Err(error),
            }
        }
        self.config.repairs.record_all(&repaired);
        outcome
    }

    fn find_damage(&self, state: &KernelState) -> Vec<Finding> {
        let uplink = self.uplink.get().filter(|_| self.uplink.is_usable());
        let plain_routes = uplink.map(|uplink| self.plain_routes.expected(&self.network, uplink.ifindex));
        let mut findings = vec![
            Finding::of(Owner::Overlay, state, self.overlay.expected(&self.uplink)),
            Finding::of(Owner::Wireguard, state, self.wireguard.expected(&self.network, self.uplink.mtu())),
            Finding::of(Owner::PlainRoutes, state, plain_routes.unwrap_or_default()),
            Finding::of(Owner::UnreachableRoutes, state, self.sites.expected_routes(&self.network)),
        ];
        if findings[0].damages.is_empty() {
            findings[0].damages.extend(self.overlay.offload_drift().map(|drift| Damage::new(DamageKind::Link, drift)));
        }

        for SetUp { attachment, attached, .. } in self.allocs.all().filter_map(|alloc| alloc.set_up.as_ref()) {
            let owner = Owner::Alloc(attachment.alloc_id);
            let mut finding = Finding::of(owner, state, Expected::of_attached(attachment, attached));
            if !netlink::is_namespace(&attached.netns) {
                finding.damages.insert(0, removed_namespace(attached));
            }
            findings.push(finding);
        }
        findings.retain(|finding| !finding.damages.is_empty());
        findings
    }

    async fn set_up_again(&mut self, finding: &Finding, state: &KernelState) -> Result<(), NetError> {
        for expected in &finding.drifted {
            if let Expected::Link(link) = expected {
                self.network.restore_link(link, state).await?;
            }
        }
        match &finding.owner {
            Owner::Overlay => {
                let link_ends = self.overlay.link_ends();
                self.overlay.restore(&self.network, &mut self.datapath, &self.uplink).await?;
                if self.overlay.link_ends() != link_ends {
                    self.publisher.all_changed = true;
                    self.datapath.detach_veth(link_ends.1)?;
                }
            }
            // An interface that is gone needs a new agent, which `poll` asks for.
            Owner::Wireguard => self.wireguard.check(&self.network)?,
            Owner::PlainRoutes => {
                let uplink = self.uplink.get().map_or(0, |uplink| uplink.ifindex);
                self.plain_routes.restore(&self.network, uplink).await?;
            }
            Owner::UnreachableRoutes => self.sites.restore_routes(&self.network).await?,
            Owner::Alloc(id) => self.restore_alloc(*id, state).await?,
        }
        Ok(())
    }

    /// Returns `false` if the repair is postponed.
    async fn repair_programs(&mut self) -> Result<bool, NetError> {
        // The links at a missing uplink are attached again when it is back. An older release's are replaced soon.
        if !self.uplink.is_usable() || self.datapath.is_migrating() {
            return Ok(self.repair.lost_programs.is_empty());
        }
        let detached = self.repair.pins.detached();
        for pin in &detached {
            let name = pin.file_name().unwrap_or_default().display();
            self.repair
                .lost_programs
                .insert(Damage::new(DamageKind::Program, format!("the BPF link {name} was detached")));
        }
        let damages: Vec<Damage> = self.repair.lost_programs.iter().cloned().collect();
        if !self.config.repairs.may_repair(&damages) {
            return Ok(damages.is_empty());
        }

        self.repair.pins.remove(&detached)?;
        self.enforcement.forget_attached();
        self.masquerade.forget_attached();
        self.publisher.changed.intentions = true;
        self.datapath.reattach()?;
        self.overlay.restore(&self.network, &mut self.datapath, &self.uplink).await?;
        self.create_all_again().await?;
        self.repair.lost_programs.clear();
        self.config.repairs.record(&damages);
        Ok(true)
    }

    /// Returns `false` if the repair is postponed.
    fn repair_sysctls(&mut self) -> bool {
        // The settings of a missing uplink are missing too.
        if self.uplink.problem().is_some() {
            return false;
        }
        let damage = |path: String| Damage::new(DamageKind::Sysctl, format!("{path} was changed"));
        let damages: Vec<Damage> = self.firewall.check_sysctls(&self.network).into_iter().map(damage).collect();
        if !self.config.repairs.may_repair(&damages) {
            return damages.is_empty();
        }
        self.firewall.apply(&self.network);
        self.config.repairs.record(&damages);
        true
    }

    /// Makes sure that a network that was just added is masqueraded.
    pub(super) fn ensure_masquerade(&mut self) {
        if self.masquerade.is_outdated(&self.network) {
            self.sync_masquerade();
        }
    }

    pub(super) fn sync_masquerade(&mut self) {
        // Nothing can be attached to a missing uplink, and its flows may go on when it is back.
        if self.uplink.problem().is_some() && !self.masquerade.is_outdated(&self.network) {
            return;
        }
        self.repair_pins();
        if self.masquerade.sync(&mut self.network, self.uplink.get()) {
            self.firewall.apply(&self.network);
        }
    }

    pub(super) fn check_firewall(&mut self) {
        self.ensure_masquerade();
        self.read_nf_tables();
        let damage = self.firewall.check(&self.network).map(|what| Damage::new(DamageKind::Firewall, what));
        if damage.is_none() {
            self.check_published_ports();
        } else if self.config.repairs.may_repair(damage.as_slice()) {
            self.firewall.repair(&self.network);
            self.restore_published_ports();
            self.config.repairs.record(damage.as_slice());
        } else {
            self.firewall.check_again_in(RETRY_INTERVAL);
            return;
        }
        self.sync_masquerade();
    }

    /// Clients' connections through kernel ports depend on the routers' MAC addresses.
    pub(super) async fn probe_routers(&mut self) {
        let (Some(uplink), Some(own)) = (self.uplink.get(), ipv4(self.config.address)) else { return };
        if !self.router_probes.is_due() {
            return;
        }
        let has_kernel_ports = dataplane::has_kernel_ports(self.publisher.image());
        let routers = if has_kernel_ports { self.next_hops.routers(uplink.ifindex) } else { Default::default() };
        match self.router_probes.tick(uplink, own, &routers) {
            Ok(former_macs) => self.next_hops.resolve_replaced(&self.network, &former_macs).await,
            Err(error) => tracing::debug!(error = one_line(&error), "failed to probe the routers"),
        }
    }

    fn has_veth(&self, ifindex: u32) -> bool {
        self.allocs.all().any(|alloc| alloc.ifindex == ifindex)
    }
}

impl Finding {
    fn of(owner: Owner, state: &KernelState, expected: Vec<Expected>) -> Self {
        let with_damage = |expected: Expected| damage_of(state, &expected).map(|damage| (expected, damage));
        let (drifted, damages) = expected.into_iter().filter_map(with_damage).unzip();
        Self { owner, drifted, damages }
    }
}

fn removed_namespace(attached: &Attached) -> Damage {
    Damage::new(DamageKind::Namespace, format!("the network namespace {} was removed", attached.netns.display()))
}

fn damage_of(state: &KernelState, expected: &Expected) -> Option<Damage> {
    let kind = match expected {
        Expected::Link(_) => DamageKind::Link,
        Expected::Address { .. } => DamageKind::Address,
        Expected::Route(_) => DamageKind::Route,
        Expected::Neighbour { .. } => DamageKind::Neighbour,
    };
    Some(Damage::new(kind, state.drift(expected)?))
}
