//! Chooses between eBPF and nftables for masquerading, and keeps the programs in line with that choice.
//!
//! A connection stays with the way by which it was opened. When the machine comes to need connection tracking, the
//! programs remain until their last flow has ended. They take over again only when nftables has no connection left,
//! because they cannot see which ports it uses.

use crate::problem::Problem;
use agent_core::config::MasqueradeMode;
use agent_core::datapath::NetError;
use agent_core::util::random::random_bits;
use bpf_loader::{FlowPressure, MasqueradePrograms, MasqueradeSource};
use netlink::{Handover, HandoverScope, Network, TrackingCause, Uplink};
use std::collections::BTreeSet;
use std::time::{Duration, Instant};
use usertext::one_line;

/// For how long dropped flows are reported.
const EXHAUSTION_NOTICE: Duration = Duration::from_secs(300);

pub struct Masquerade {
    mode: MasqueradeMode,
    programs: MasqueradePrograms,
    /// The interface at which this agent has attached them.
    attached_at: Option<u32>,
    source: Option<MasqueradeSource>,
    /// The ports of frontends; replies to them would not get past XDP.
    service_ports: BTreeSet<u16>,
    outline: Outline,
    description: String,
    problem: Problem,
    pressure: Option<FlowPressure>,
    exhausted: u64,
    exhausted_at: Option<Instant>,
}

/// The facts that are cheap enough to compare at every event.
#[derive(Default, PartialEq, Eq)]
struct Outline {
    is_needed: bool,
    cause: Option<TrackingCause>,
}

impl Outline {
    fn of(network: &Network) -> Self {
        let is_needed = network.needs_masquerade();
        Self { is_needed, cause: is_needed.then(|| network.obvious_tracking_cause()).flatten() }
    }
}

impl Masquerade {
    pub fn new(mode: MasqueradeMode, kernel: &bpf_loader::Config) -> Self {
        let programs = MasqueradePrograms::of(kernel);
        Self {
            mode,
            exhausted: programs.exhausted().unwrap_or(0),
            programs,
            attached_at: None,
            source: None,
            service_ports: BTreeSet::new(),
            outline: Outline::default(),
            description: String::new(),
            problem: Problem::default(),
            pressure: None,
            exhausted_at: None,
        }
    }

    /// Whether [`Self::sync`] is due at once, as for the node's first allocation.
    pub fn is_outdated(&self, network: &Network) -> bool {
        Outline::of(network) != self.outline
    }

    /// Chooses anew. Returns whether the firewall's rules have to be written again.
    pub fn sync(&mut self, network: &mut Network, uplink: Option<&Uplink>) -> bool {
        let before = std::mem::replace(&mut self.outline, Outline::of(network));
        let outcome = self.choose(network, uplink);
        let (scope, description) = match &outcome {
            Ok(chosen) => chosen.clone(),
            Err(_) => {
                (self.attached_at.map(|_| HandoverScope::OpenConnections), "nftables: eBPF has failed".to_owned())
            }
        };
        self.problem.record(outcome.map(drop), "failed to masquerade with eBPF, so connection tracking is used");
        if description != self.description {
            tracing::info!("masquerading with {description}");
            self.description = description;
        }
        let handover = uplink.zip(scope).map(|(uplink, scope)| Handover {
            uplink: uplink.name.clone(),
            mark: MasqueradePrograms::MARK,
            scope,
        });
        network.set_handover(handover) || before.is_needed != self.outline.is_needed
    }

    /// Returns what the programs now translate, if anything, and the text for reports.
    fn choose(
        &mut self,
        network: &Network,
        uplink: Option<&Uplink>,
    ) -> Result<(Option<HandoverScope>, String), NetError> {
        let remaining = HandoverScope::OpenConnections;
        let (scope, description) = match (self.mode, uplink) {
            _ if !self.outline.is_needed => (remaining, "none: no allocation has a network of its own".to_owned()),
            (MasqueradeMode::Nftables, _) => (remaining, "nftables: `client.masquerade` says so".to_owned()),
            (_, None) => (remaining, "nftables: the node has no uplink".to_owned()),
            (_, Some(Uplink { mac: None, .. })) => (remaining, "nftables: the uplink is a layer-3 device".to_owned()),
            (mode, Some(uplink)) => match network.tracking_cause(uplink.ifindex)? {
                None => (HandoverScope::All, "ebpf: nothing needs connection tracking".to_owned()),
                Some(cause) if mode == MasqueradeMode::Ebpf => (
                    HandoverScope::Uplink,
                    format!("ebpf: `client.masquerade` says so, but connections are tracked because {cause}"),
                ),
                Some(cause) => (remaining, format!("nftables: {cause}")),
            },
        };

        let Some(uplink) = uplink else { return Ok((None, description)) };
        if uplink.mac.is_none() || scope == remaining && !self.has_flows()? {
            self.programs.detach()?;
            self.forget_attached();
            self.pressure = None;
            return Ok((None, description));
        }
        if self.attached_at != Some(uplink.ifindex) {
            self.programs.attach(uplink.ifindex)?;
            self.attached_at = Some(uplink.ifindex);
            self.measure();
        }
        self.configure(network, uplink)?;
        Ok((Some(scope), description))
    }

    fn has_flows(&self) -> Result<bool, NetError> {
        if !self.programs.exist() {
            return Ok(false);
        }
        let pressure = self.programs.pressure()?;
        Ok(pressure.confirmed + pressure.unconfirmed > 0)
    }

    fn configure(&mut self, network: &Network, uplink: &Uplink) -> Result<(), NetError> {
        let (mut ports, mut reserved_ports) = network.source_ports();
        // Open flows depend on the range, so a new one has to wait for a moment without any.
        if let Some(in_use) = self.programs.ports()?.filter(|in_use| *in_use != ports)
            && self.has_flows()?
        {
            ports = in_use;
        }
        reserved_ports.extend(&self.service_ports);
        let addresses = network.source_addresses(uplink.ifindex)?;
        let source = MasqueradeSource { addresses, ports, reserved_ports };
        if self.source.as_ref() != Some(&source) {
            self.programs.configure(&source, random_bits().map_err(NetError::Entropy)? as u32)?;
            self.source = Some(source);
        }
        Ok(())
    }

    /// Returns whether [`Self::sync`] is due.
    pub fn set_service_ports(&mut self, ports: &BTreeSet<u16>) -> bool {
        if self.service_ports == *ports {
            return false;
        }
        let mut added = ports.difference(&self.service_ports);
        let is_due = self.source.as_ref().is_some_and(|source| added.any(|port| source.ports.contains(port)));
        self.service_ports.clone_from(ports);
        is_due
    }

    /// Makes the next [`Self::sync`] attach the programs again.
    pub fn forget_attached(&mut self) {
        self.attached_at = None;
        self.source = None;
    }

    /// Counts the flows for [`Self::pressure`].
    pub fn measure(&mut self) {
        self.exhausted();
        match self.attached_at.map(|_| self.programs.pressure()).transpose() {
            Ok(pressure) => self.pressure = pressure,
            Err(error) => tracing::warn!(error = one_line(&error), "failed to count the masqueraded flows"),
        }
    }

    /// `None` without the programs.
    pub fn pressure(&self) -> Option<FlowPressure> {
        self.pressure
    }

    /// The number of packets that have found no port.
    pub fn exhausted(&mut self) -> u64 {
        let count = self.programs.exhausted().unwrap_or(0);
        if count > std::mem::replace(&mut self.exhausted, count) {
            self.exhausted_at = Some(Instant::now());
        }
        count
    }

    pub fn description(&self) -> &str {
        &self.description
    }

    /// Messages for the operator.
    pub fn notices(&self) -> impl Iterator<Item = String> {
        let is_exhausted = self.exhausted_at.is_some_and(|at| at.elapsed() < EXHAUSTION_NOTICE);
        let exhausted = "allocations' new connections to the outside were dropped, because this node has no free source port \
             for their destination or its masquerade table is full: reuse connections, or spread the allocations over more nodes";
        self.problem.notice().into_iter().chain(is_exhausted.then(|| exhausted.to_owned()))
    }
}
