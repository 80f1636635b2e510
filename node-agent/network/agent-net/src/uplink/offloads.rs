//! Disables receive offloads of the uplink and of the devices beneath it that would hide from its XDP program
//! what arrived.
//!
//! Beneath a bridge, bond, team or VLAN, the program runs behind the driver, after the cards have merged received
//! segments. Clients whose packets fit would get ICMP errors saying that they are too large. And cards that remove VLAN
//! tags pass them on beside the packet, where the program cannot see them: its own answers would leave without one. The
//! offloads are enabled again when this is no longer needed.

use crate::problem::Problem;
use agent_core::datapath::NetError;
use bpf_loader::{InterfaceError, UplinkMode};
use netlink::{Network, Offload};
use nix::net::if_::if_nametoindex;
use std::collections::BTreeSet;
use usertext::one_line;

/// Features that merge segments: in the kernel and in the card. The kernel itself disables `rx-lro`
/// when an XDP program is attached.
const MERGING: [&str; 2] = ["rx-gro", "rx-gro-hw"];
/// The feature that removes VLAN tags.
const UNTAGGING: &str = "rx-vlan-hw-parse";

/// An uplink with its program.
#[derive(Clone, Copy, Debug)]
pub struct AttachedUplink<'a> {
    pub name: &'a str,
    pub is_generic_xdp: bool,
    pub has_vlans: bool,
}

impl<'a> AttachedUplink<'a> {
    /// `None` until this agent's program is attached.
    pub fn of(mode: &UplinkMode, name: &'a str, has_vlans: bool) -> Option<Self> {
        let is_generic_xdp = match mode {
            UplinkMode::Native => false,
            UplinkMode::Generic { .. } => true,
            UplinkMode::Absent => return None,
        };
        Some(Self { name, is_generic_xdp, has_vlans })
    }

    /// The features that must be disabled.
    fn incompatible(&self, lower: &BTreeSet<String>) -> BTreeSet<Offload> {
        let merging = if self.is_generic_xdp { &MERGING[..] } else { &[] };
        let untagging = if self.has_vlans { &[UNTAGGING][..] } else { &[] };
        let of = |link: &str, feature: &str| Offload { link: link.to_owned(), feature: feature.to_owned() };
        let merge = lower.iter().flat_map(|link| merging.iter().map(|feature| of(link, feature)));
        let links = || lower.iter().map(String::as_str).chain([self.name]);
        merge.chain(untagging.iter().flat_map(|feature| links().map(|link| of(link, feature)))).collect()
    }
}

#[derive(Debug, Default)]
pub struct Offloads {
    disabled: BTreeSet<Offload>,
    failure: Problem,
}

impl Offloads {
    /// Restores the list of features that an earlier agent disabled, which is kept in the node's firewall
    /// table.
    pub fn adopt(network: &Network) -> Self {
        Self { disabled: network.disabled_offloads().unwrap_or_default(), failure: Problem::default() }
    }

    /// Enables or disables the offloads as needed. Returns whether the list in the firewall table has changed.
    pub async fn sync(&mut self, network: &Network, uplink: Option<AttachedUplink<'_>>) -> bool {
        if self.disabled.is_empty() && uplink.is_none_or(|uplink| !uplink.is_generic_xdp && !uplink.has_vlans) {
            return false;
        }
        let before = self.disabled.clone();
        let failures = self.apply(network, uplink).await.unwrap_or_else(|error| vec![one_line(&error)]);
        self.failure.set((!failures.is_empty()).then(|| {
            let failures = failures.join("; ");
            format!(
                "failed to disable NIC offloads, so uploads may hang ({}) or clients in VLANs get no reply \
                 ({UNTAGGING}): {failures}",
                MERGING.join(", ")
            )
        }));
        self.disabled != before
    }

    pub fn notice(&self) -> Option<String> {
        self.failure.notice()
    }

    /// Returns the errors of single interfaces, none of which keeps the others from being changed.
    async fn apply(&mut self, network: &Network, uplink: Option<AttachedUplink<'_>>) -> Result<Vec<String>, NetError> {
        let incompatible = match uplink {
            Some(uplink) => uplink.incompatible(&network.lower_devices(uplink.name).await?),
            None => BTreeSet::new(),
        };
        let (kept, free): (BTreeSet<_>, BTreeSet<_>) =
            self.disabled.iter().cloned().partition(|offload| incompatible.contains(offload));
        let (found, mut failures) = enabled(&incompatible);
        // The list has every feature that is disabled, also if the agent dies in between.
        restore(&free);
        let disabled = &kept | &found;
        if disabled != self.disabled {
            network.record_disabled_offloads(&disabled)?;
            self.disabled = disabled;
        }
        failures.extend(disable(&found, |Offload { link, feature }| bpf_loader::set_feature(link, feature, false)));
        Ok(failures)
    }
}

/// Those of the features that are enabled now, and the errors of interfaces that cannot be queried.
fn enabled(incompatible: &BTreeSet<Offload>) -> (BTreeSet<Offload>, Vec<String>) {
    let mut found = BTreeSet::new();
    let mut failures = Vec::new();
    for link in incompatible.iter().map(|offload| &offload.link).collect::<BTreeSet<_>>() {
        match bpf_loader::enabled_features(link) {
            Ok(on) => {
                let on = on.into_iter().map(|feature| Offload { link: link.clone(), feature });
                found.extend(on.filter(|offload| incompatible.contains(offload)));
            }
            Err(error) => failures.push(one_line(&error)),
        }
    }
    (found, failures)
}

/// Disables all of the features that can be disabled, and returns the errors of the others.
fn disable(found: &BTreeSet<Offload>, set: impl Fn(&Offload) -> Result<(), InterfaceError>) -> Vec<String> {
    let mut failures = Vec::new();
    for offload in found {
        let Offload { link, feature } = offload;
        match set(offload) {
            Ok(()) => {
                tracing::info!(link, feature, "disabled an offload, because the XDP program needs unmodified packets");
            }
            Err(error) => failures.push(one_line(&error)),
        }
    }
    failures
}

/// Enables the features again; interfaces that no longer exist are skipped.
pub fn restore(disabled: &BTreeSet<Offload>) {
    for Offload { link, feature } in disabled.iter().filter(|disabled| if_nametoindex(disabled.link.as_str()).is_ok()) {
        if let Err(error) = bpf_loader::set_feature(link, feature, true) {
            tracing::warn!(link, feature, error = one_line(&error), "failed to re-enable an offload");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::cell::RefCell;

    #[test]
    fn a_failing_nic_does_not_block_the_others() {
        let offload = |link: &str| Offload { link: link.to_owned(), feature: "rx-gro-hw".to_owned() };
        let nics = BTreeSet::from(["eth0", "eth1", "eth2"].map(offload));
        let attempted = RefCell::new(Vec::new());
        let failures = disable(&nics, |Offload { link, feature }| {
            attempted.borrow_mut().push(link.clone());
            match link.as_str() {
                "eth1" => Err(InterfaceError::FixedFeature { interface: link.clone(), feature: feature.clone() }),
                _ => Ok(()),
            }
        });
        assert_eq!(attempted.into_inner(), ["eth0", "eth1", "eth2"]);
        assert!(failures.len() == 1 && failures[0].contains("eth1"), "{failures:?}");
    }

    #[test]
    fn a_removed_nic_does_not_hide_the_others() {
        let lower = ["gone0", "lo"].map(str::to_owned).into();
        let bridge = AttachedUplink { name: "lo", is_generic_xdp: true, has_vlans: false };
        let (found, failures) = enabled(&bridge.incompatible(&lower));
        assert!(found.iter().all(|offload| offload.link == "lo") && !found.is_empty(), "{found:?}");
        assert!(failures.len() == 1 && failures[0].contains("gone0"), "{failures:?}");
    }

    #[test]
    fn the_mode_is_unknown_until_this_agent_has_attached() {
        let is_generic_xdp = |mode| AttachedUplink::of(&mode, "bond0", false).map(|served| served.is_generic_xdp);
        assert_eq!(is_generic_xdp(UplinkMode::Absent), None);
        assert_eq!(is_generic_xdp(UplinkMode::Native), Some(false));
        assert_eq!(is_generic_xdp(UplinkMode::Generic { reason: String::new() }), Some(true));
    }

    #[test]
    fn tags_stay_on_packets_only_where_the_uplink_has_vlans() {
        let incompatible = |is_generic_xdp, has_vlans| {
            let uplink = AttachedUplink { name: "bond0", is_generic_xdp, has_vlans };
            let incompatible = uplink.incompatible(&["eth0".to_owned()].into());
            incompatible.iter().map(|offload| format!("{} {}", offload.link, offload.feature)).collect::<Vec<_>>()
        };
        assert_eq!(incompatible(false, false), [""; 0]);
        assert_eq!(incompatible(false, true), ["bond0 rx-vlan-hw-parse", "eth0 rx-vlan-hw-parse"]);
        assert_eq!(incompatible(true, false), ["eth0 rx-gro", "eth0 rx-gro-hw"]);
        assert_eq!(incompatible(true, true).len(), 4);
    }
}
