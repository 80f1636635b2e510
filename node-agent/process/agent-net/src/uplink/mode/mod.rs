//! Watches the uplink's card, and tests its native XDP with other nodes. [`choice`] makes the decisions.

mod choice;
mod probes;

use super::limits::{self, Safety};
use crate::problem::Problem;
use agent_core::config::{DataPathConfig, UplinkModeSetting};
use bpf_loader::netdev::nic::{self, LinkType, Nic, XdpMode};
use bpf_loader::{Datapath, UplinkMode};
use choice::{Answers, ModeChoice, Verdict};
use dataplane::MapImage;
use probes::ProbeSocket;
use std::net::IpAddr;
use std::time::Duration;
use tokio::time::Instant;
use usertext::one_line;

/// Tests are repeated, because not all of a driver's settings can be watched.
const PAUSE_AFTER_VERDICT: Duration = Duration::from_secs(60);
const PAUSE_WITHOUT_VERDICT: Duration = Duration::from_secs(10);
/// The recorded form of [`Verdict::Proven`]. Any other text is a fault.
const PROVEN: &str = "proven";

/// Whether native XDP may be used at this uplink. `meshctl doctor` asks this too.
pub fn safety_of(uplink: &str, config: &DataPathConfig) -> Safety {
    if !config.kernel_port_interfaces.is_empty() {
        Safety::Unsafe("`client.kernel_port_interfaces` needs it".to_owned())
    } else if nic::link_type(uplink).is_ok_and(|link_type| link_type == LinkType::Layer3) {
        Safety::Unsafe(format!("{uplink} is a layer-3 device"))
    } else {
        nic::read(uplink).map_or(Safety::Unknown, |card| limits::safety(&card))
    }
}

#[derive(Debug)]
pub struct ModeSelector {
    uplink: String,
    config: DataPathConfig,
    /// As last seen. `None` if the driver does not describe itself.
    card: Option<Nic>,
    choice: ModeChoice,
    /// Open while a test runs.
    socket: Option<ProbeSocket>,
    socket_problem: Problem,
    next_test: Instant,
    /// The index of the node that is probed.
    peer: u32,
}

impl ModeSelector {
    /// Takes over the verdict of an earlier agent, unless a mode is forced.
    pub fn new(uplink: &str, config: &DataPathConfig, node_id: &str) -> Self {
        let card = nic::read(uplink).ok();
        let mut choice = first_choice(uplink, config);
        if config.uplink_mode == UplinkModeSetting::Auto {
            let recorded = bpf_loader::recorded_verdict(&config.pin_root, node_id, &settings(card.as_ref()));
            choice.verdict = recorded.map(|text| if text == PROVEN { Verdict::Proven } else { Verdict::Failed(text) });
        }
        Self {
            uplink: uplink.to_owned(),
            config: config.clone(),
            card,
            choice,
            socket: None,
            socket_problem: Problem::default(),
            next_test: Instant::now(),
            peer: 0,
        }
    }

    /// The mode that the node should have, and why.
    pub fn wanted(&self) -> (UplinkMode, String) {
        self.choice.wanted()
    }

    /// Messages for the operator.
    pub fn notices(&self) -> impl Iterator<Item = String> + use<> {
        self.choice.notice().into_iter().chain(self.socket_problem.notice())
    }

    /// Starts a new test if the card has changed.
    pub fn check_card(&mut self) {
        let card = nic::read(&self.uplink).ok();
        if card == self.card {
            return;
        }
        if settings(card.as_ref()) != settings(self.card.as_ref()) {
            self.choice = first_choice(&self.uplink, &self.config);
        }
        self.card = card;
        self.test_now();
    }

    /// Must follow each attempt to change the mode.
    pub fn on_attached(&mut self, datapath: &mut Datapath) {
        if let Some(message) = datapath.take_refusal() {
            self.on_refused(message);
        }
        // Drivers change their queues and offloads for XDP. That must not count as a reason to choose anew.
        self.card = nic::read(&self.uplink).ok();
        self.record(datapath);
        self.test_now();
    }

    pub fn on_refused(&mut self, message: String) {
        self.choice.verdict = Some(Verdict::Refused(message));
    }

    /// Judges the last round of probes, and sends the next. The peers come from the kernel's maps, so no server is needed.
    pub fn probe(&mut self, address: IpAddr, image: &MapImage, datapath: &Datapath) {
        if Instant::now() < self.next_test || !self.choice.needs_probes() {
            return;
        }
        if let Some(answers) = self.socket.as_ref().map(ProbeSocket::read_round) {
            let before = self.choice.verdict.clone();
            let has_ended = self.choice.on_round(answers);
            if self.choice.verdict != before {
                self.log_verdict();
                self.record(datapath);
            }
            if answers.contains(&Answers::Incomplete) || has_ended && !self.choice.is_undecided() {
                self.peer += 1;
            }
            if has_ended {
                let pause = if self.choice.verdict.is_some() { PAUSE_AFTER_VERDICT } else { PAUSE_WITHOUT_VERDICT };
                self.next_test = Instant::now() + pause;
                self.socket = None;
                return;
            }
        }

        // Without a peer, a test is needed only to end the native XDP of an unknown driver.
        let mut nodes = image.nodes.range(self.peer..).chain(&image.nodes);
        let peer = nodes.find(|(_, node)| node.dmac != [0; 6]);
        let is_tentative = self.choice.is_undecided() && datapath.uplink_mode() == UplinkMode::Native;
        if self.socket.is_none() && (peer.is_some() || is_tentative) {
            let opened = ProbeSocket::open(address).map(|socket| self.socket = Some(socket));
            self.socket_problem.record(opened, "failed to open a socket, so native XDP is not tested");
        }
        if let (Some(socket), Some((index, node))) = (&self.socket, peer) {
            self.peer = *index;
            socket.send_round(IpAddr::V4(node.addr.into()), node.mtu(&image.uplink).max(bpf_loader::MTU_MIN).into());
        }
    }

    fn test_now(&mut self) {
        self.socket = None;
        self.next_test = Instant::now();
    }

    fn log_verdict(&self) {
        match &self.choice.verdict {
            Some(Verdict::Failed(fault)) => tracing::warn!(uplink = self.uplink, "native XDP failed its test: {fault}"),
            _ => tracing::info!(uplink = self.uplink, "native XDP passed its test"),
        }
    }

    /// A refusal is not recorded, because asking the driver again does no harm.
    fn record(&self, datapath: &Datapath) {
        let text = match &self.choice.verdict {
            Some(Verdict::Proven) if self.choice.is_driver_unknown() => Some(PROVEN),
            Some(Verdict::Failed(fault)) => Some(fault.as_str()),
            _ => None,
        };
        if let Err(error) = datapath.record_verdict(&settings(self.card.as_ref()), text) {
            tracing::warn!(
                error = one_line(&error),
                "failed to record the test of native XDP; the next agent repeats it"
            );
        }
    }
}

fn first_choice(uplink: &str, config: &DataPathConfig) -> ModeChoice {
    let is_native = nic::xdp_mode(uplink).is_ok_and(|mode| mode == Some(XdpMode::Native));
    let current = if is_native { UplinkMode::Native } else { UplinkMode::Tc };
    ModeChoice::new(config.uplink_mode, safety_of(uplink, config), current)
}

/// What a verdict depends on, as one word. It has nothing that the agent itself changes with the mode.
fn settings(card: Option<&Nic>) -> String {
    const FEATURES: [&str; 3] = ["rx-lro", "rx-gro-hw", "tx-checksum-ip-generic"];
    let Some(Nic { ifindex, driver_version, mtu, queues, features, .. }) = card else { return "unknown".to_owned() };
    let enabled = FEATURES.map(|name| features.iter().any(|feature| feature == name));
    format!("{ifindex},{driver_version},{mtu},{queues:?},{enabled:?}").replace(' ', "")
}
