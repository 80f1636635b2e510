//! Keeps the programs at the machine's interfaces in line with the uplink's mode and with the other interfaces.

use super::Stack;
use crate::NetConfig;
use crate::problem::Problem;
use crate::report::routes::mode_name;
use crate::uplink::mode::ModeSelector;
use crate::uplink::others::OtherInterfaces;
use agent_core::cluster::LinkGaps;
use bpf_loader::netdev::nic;
use bpf_loader::{Interfaces, UplinkMode};
use netlink::Network;
use ordered::CollectMap;
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::Duration;
use tokio::time::Instant;
use usertext::one_line;

/// How long a starting agent puts off a change of mode until it has a session.
const SESSION_PATIENCE: Duration = Duration::from_secs(5);

#[derive(Default)]
pub(super) struct InterfaceState {
    /// `None` without an uplink.
    pub selector: Option<ModeSelector>,
    /// The mode that the selector was last told of.
    attached: Option<UplinkMode>,
    inherited: Option<InheritedMode>,
    pub others: OtherInterfaces,
    /// The machine's addresses that have no kernel ports, with their interfaces.
    pub closed_addresses: BTreeMap<IpAddr, String>,
    /// Those of all interfaces.
    pub own_addresses: BTreeSet<IpAddr>,
    /// A program that listens at all addresses answers at these too.
    pub link_local_addresses: BTreeSet<IpAddr>,
    pub attach_problem: Problem,
    /// A kernel port leads to an instance that is behind another interface.
    pub external_problem: Problem,
}

/// An earlier agent's mode, which is about to change.
struct InheritedMode {
    mode: UplinkMode,
    /// `None` while the data path is being attached.
    waits_since: Option<Instant>,
}

impl InterfaceState {
    pub async fn read(config: &NetConfig, network: &Network) -> Self {
        let Some(uplink) = &config.uplink else { return Self::default() };
        let others = OtherInterfaces::default()
            .read_again(network, uplink, &config.data_path.kernel_port_interfaces, BTreeSet::new())
            .await;
        others.notices().iter().for_each(|notice| tracing::warn!("{notice}"));
        let selector = ModeSelector::new(uplink, &config.data_path, &config.node_id.to_string());
        let mut state = Self { selector: Some(selector), others, ..Self::default() };
        state.read_addresses(config);
        state.postpone_change(config, uplink);
        state
    }

    /// Returns whether [`Self::closed_addresses`] or [`Self::link_local_addresses`] has changed.
    fn read_addresses(&mut self, config: &NetConfig) -> bool {
        let Some(uplink) = &config.uplink else { return false };
        let all = netlink::machine_addresses();
        self.own_addresses = all.iter().map(|(address, _)| *address).collect();
        let is_closed = |link: &String| link != uplink && !config.data_path.kernel_port_interfaces.contains(link);
        let closed = all.into_iter().filter(|(_, link)| is_closed(link)).collect_map();
        let link_local = std::mem::replace(&mut self.link_local_addresses, netlink::link_local_addresses());
        std::mem::replace(&mut self.closed_addresses, closed) != self.closed_addresses
            || link_local != self.link_local_addresses
    }

    pub fn attachments(&self) -> Interfaces {
        self.others.attachments(self.wanted().0, self.own_addresses.clone())
    }

    /// Keeps an earlier agent's mode for now, because there is no session before the data path is attached.
    fn postpone_change(&mut self, config: &NetConfig, uplink: &str) {
        let pinned = bpf_loader::pinned_mode(&config.data_path.pin_root, &config.node_id.to_string());
        let is_attached = match pinned {
            UplinkMode::Native => nic::xdp_mode(uplink).is_ok_and(|mode| mode.is_some()),
            UplinkMode::Tc => true,
            UplinkMode::Absent => false,
        };
        if is_attached && config.link_gaps.is_some() && pinned != self.wanted().0 {
            self.inherited = Some(InheritedMode { mode: pinned, waits_since: None });
        }
    }

    /// The mode that the node should have, and why.
    pub fn wanted(&self) -> (UplinkMode, String) {
        if let Some(inherited) = &self.inherited {
            return (inherited.mode, "its change waits until the leader can be warned".to_owned());
        }
        self.selector.as_ref().map_or((UplinkMode::Absent, String::new()), ModeSelector::wanted)
    }
}

impl Stack {
    /// Reads the uplink's card and the other interfaces again, and retries a failed attachment.
    pub(super) async fn check_interfaces(&mut self) {
        self.note_mode();
        let (Some(selector), Some(uplink)) = (&mut self.interfaces.selector, &self.config.uplink) else { return };
        if !self.uplink.is_usable() {
            return;
        }
        selector.check_card();

        let others = self
            .interfaces
            .others
            .read_again(&self.network, uplink, &self.config.data_path.kernel_port_interfaces, self.reply_interfaces())
            .await;
        let has_changed = others != self.interfaces.others;
        if has_changed {
            others.notices().iter().for_each(|notice| tracing::warn!("{notice}"));
            self.interfaces.others = others;
            self.publisher.all_changed = true;
            self.check_ports_in_use();
        }
        if has_changed || !self.interfaces.attach_problem.is_clear() || self.has_wrong_mode() {
            self.attach_interfaces().await;
        }
        if self.uplink.set_other_mtus(&self.interfaces.others) {
            self.update_mtu().await;
        }
    }

    /// Any interface may have the route to a client. Only instances in the node's own network depend on that.
    fn reply_interfaces(&self) -> BTreeSet<String> {
        let closed = &self.interfaces.closed_addresses;
        if closed.is_empty() || dataplane::instance_ports(self.publisher.image()).is_empty() {
            return BTreeSet::new();
        }
        closed.values().cloned().collect()
    }

    pub(super) fn check_own_addresses(&mut self) {
        self.publisher.all_changed |= self.interfaces.read_addresses(&self.config);
        if let Err(error) = self.datapath.set_own_addresses(self.interfaces.own_addresses.clone()) {
            self.interfaces
                .attach_problem
                .record(Err(error), "failed to tell the programs the machine's addresses; will retry");
        }
    }

    /// Takes the next step of the test of native XDP, and follows its verdict.
    pub(super) async fn test_uplink(&mut self) {
        self.note_mode();
        if let Some(inherited) = &mut self.interfaces.inherited {
            let waited = inherited.waits_since.get_or_insert_with(Instant::now).elapsed();
            if waited >= SESSION_PATIENCE || self.config.link_gaps.as_ref().is_some_and(LinkGaps::has_session) {
                self.interfaces.inherited = None;
                self.check_interfaces().await;
            }
            return;
        }
        if self.datapath.is_migrating() || !self.uplink.is_usable() || self.has_wrong_mode() {
            return;
        }
        let Some(selector) = &mut self.interfaces.selector else { return };
        selector.probe(self.config.address, self.publisher.image(), &self.datapath);
        if self.has_wrong_mode() {
            self.attach_interfaces().await;
        }
    }

    fn has_wrong_mode(&self) -> bool {
        self.interfaces.wanted().0 != self.datapath.uplink_mode()
    }

    /// Warns the leader if the mode is about to change.
    async fn announce_change(&mut self) {
        // Retries must not keep the leader from ever declaring the node lost.
        let is_first_attempt = self.has_wrong_mode() && self.interfaces.attach_problem.is_clear();
        // Loading takes a while, so it comes first. If it fails, the attempt fails in the same way and reports that.
        if let Some(link_gaps) = &self.config.link_gaps
            && is_first_attempt
            && self.datapath.uplink_mode() != UplinkMode::Absent
            && self.datapath.load_mode(self.interfaces.wanted().0).is_ok()
        {
            link_gaps.announce().await;
        }
    }

    async fn attach_interfaces(&mut self) {
        self.announce_change().await;
        let mut outcome = self.datapath.set_interfaces(self.interfaces.attachments());
        // A node that works in TC mode stays there, whatever keeps XDP from being attached.
        let is_refused = self.has_wrong_mode() && self.datapath.uplink_mode() == UplinkMode::Tc;
        if let (Some(selector), true) = (&mut self.interfaces.selector, is_refused) {
            let error = outcome.as_ref().err().map(|error| one_line(error));
            selector.on_refused(self.datapath.take_refusal().or(error).unwrap_or_default());
            self.interfaces.attached = None;
            outcome = self.datapath.set_interfaces(self.interfaces.attachments());
        }
        self.interfaces.attach_problem.record(outcome, "failed to attach the programs to an interface; will retry");
        self.note_mode();
    }

    /// The mode also changes when the programs are loaded again.
    fn note_mode(&mut self) {
        let mode = self.datapath.uplink_mode();
        if let Some(selector) = &mut self.interfaces.selector
            && mode != UplinkMode::Absent
            && self.interfaces.attached.replace(mode) != Some(mode)
        {
            selector.on_attached(&mut self.datapath);
            selector.notices().for_each(|notice| tracing::warn!("{notice}"));
            tracing::info!("the uplink's mode is {}: {}", mode_name(mode), self.interfaces.wanted().1);
        }
    }
}
