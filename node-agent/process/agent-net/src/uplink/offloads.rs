//! Disables the stripping of VLAN tags at the uplink and the devices beneath it, while XDP needs to see them.
//!
//! A card that removes a tag passes it on beside the packet, where XDP cannot see it: the program's answers would leave
//! without one. TC needs no offload disabled. Those that are no longer in the way are enabled again.

use crate::problem::Problem;
use agent_core::datapath::NetError;
use bpf_loader::{InterfaceError, UplinkMode};
use netlink::{Network, Offload};
use nix::net::if_::if_nametoindex;
use std::collections::BTreeSet;
use usertext::one_line;

/// The feature that removes VLAN tags.
const UNTAGGING: &str = "rx-vlan-hw-parse";

/// An uplink with its program.
#[derive(Clone, Copy, Debug)]
pub struct AttachedUplink<'a> {
    pub name: &'a str,
    pub needs_tags: bool,
}

impl<'a> AttachedUplink<'a> {
    /// `None` until this agent's program is attached.
    pub fn of(mode: UplinkMode, name: &'a str, has_vlans: bool) -> Option<Self> {
        (mode != UplinkMode::Absent).then_some(Self { name, needs_tags: has_vlans && mode == UplinkMode::Native })
    }

    /// The features that must be disabled.
    fn incompatible(&self, lower: &BTreeSet<String>) -> BTreeSet<Offload> {
        let links = lower.iter().map(String::as_str).chain([self.name]).filter(|_| self.needs_tags);
        links.map(|link| Offload { link: link.to_owned(), feature: UNTAGGING.to_owned() }).collect()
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
        if self.disabled.is_empty() && uplink.is_none_or(|uplink| !uplink.needs_tags) {
            return false;
        }
        let before = self.disabled.clone();
        let failures = self.apply(network, uplink).await.unwrap_or_else(|error| vec![one_line(&error)]);
        self.failure.set((!failures.is_empty()).then(|| {
            format!("failed to disable {UNTAGGING}, so clients in VLANs get no reply: {}", failures.join("; "))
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
        let offloads = ["gone0", "lo"].map(|link| Offload { link: link.to_owned(), feature: "rx-gro".to_owned() });
        let (found, failures) = enabled(&offloads.into());
        assert!(found.iter().all(|offload| offload.link == "lo") && !found.is_empty(), "{found:?}");
        assert!(failures.len() == 1 && failures[0].contains("gone0"), "{failures:?}");
    }

    #[test]
    fn tags_stay_on_packets_only_for_xdp_at_an_uplink_with_vlans() {
        let disabled = |mode, has_vlans| {
            AttachedUplink::of(mode, "bond0", has_vlans)
                .map(|uplink| uplink.incompatible(&["eth0".to_owned()].into()).len())
        };
        assert_eq!(disabled(UplinkMode::Absent, true), None);
        assert_eq!(disabled(UplinkMode::Native, false), Some(0));
        assert_eq!(disabled(UplinkMode::Native, true), Some(2));
        assert_eq!(disabled(UplinkMode::Tc, true), Some(0));
    }
}
