//! What common drivers require for native XDP, the changes that make a card meet it, and where it is safe. Pure.
//!
//! Each entry of the table names the function in the driver's source that checks it. Kernel versions are those of
//! mainline Linux. A kernel with a lower number may have a backport, which only an attempt shows.

use agent_core::util::system::parse_kernel_version;
use bpf_loader::netdev::nic::{Nic, Queues};

/// What a page that holds a frame loses to XDP's headroom and to `struct skb_shared_info`.
const PAGE_OVERHEAD: u32 = 256 + 320;
/// Offloads that merge segments in the card.
const MERGING: &[&str] = &["rx-lro", "rx-gro-hw"];

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Limits {
    pub mtu: MtuLimit,
    /// The driver needs a transmit queue of its own for XDP beside each ordinary one.
    pub half_of_queues: bool,
    pub features_off: &'static [&'static str],
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MtuLimit {
    None,
    Fixed(u32),
    /// It depends on how the driver was built, which only an attempt shows.
    IfRefused(u32),
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Support {
    Limited(Limits),
    /// No setting helps, for this reason.
    Impossible(&'static str),
    /// The driver is not in the table.
    Unknown,
}

/// Whether native XDP may be used without having been tested.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Safety {
    Safe,
    /// Only a test with a peer can tell.
    Unknown,
    /// It is absent or would do harm, for this reason.
    Unsafe(String),
}

/// A change of one of the card's settings.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Adjustment {
    Mtu(u32),
    Queues(Queues),
    FeatureOff(&'static str),
}

/// The table.
pub fn support(card: &Nic) -> Support {
    let kernel = parse_kernel_version(&card.kernel_release).unwrap_or_default();
    // A driver that comes with the kernel has the kernel's version.
    let own_version = parse_kernel_version(&card.driver_version).filter(|version| *version != kernel);
    let one_page = |headers: u32| card.page_size.saturating_sub(PAGE_OVERHEAD + headers);
    let before = |multi_buffer_driver, mtu| match (card.multi_buffer, kernel < multi_buffer_driver) {
        (false, _) => MtuLimit::Fixed(mtu),
        (true, true) => MtuLimit::IfRefused(mtu),
        (true, false) => MtuLimit::None,
    };
    // Buffers of 3 KiB, or of 2 KiB with larger pages, less Ethernet's header, two VLAN tags and the checksum.
    let intel = if card.page_size < 8192 { 3046 } else { 2022 };
    let (mtu, half_of_queues, features_off): (_, _, &[&str]) = match (card.driver.as_str(), own_version) {
        // Amazon's driver, `ena_xdp_set`. Multi-buffer XDP is left out of some builds that advertise it, such as 2.17.2
        // for Linux 6.18.
        ("ena", Some(version)) if version >= (2, 14) && card.multi_buffer => {
            (MtuLimit::IfRefused(one_page(22)), version < (2, 17), &[])
        }
        // `ena_xdp_allowed`
        ("ena", version) => (MtuLimit::Fixed(one_page(22)), version.is_none_or(|version| version < (2, 17)), &[]),
        // `virtnet_xdp_set`. Older kernels accept a larger MTU, but drop frames that do not fit.
        ("virtio_net", _) => (before((6, 3), one_page(14)), false, &[]),
        // `GVE_RX_PAD` is all the headroom that its GQI queues have.
        ("gve", _) => return Support::Impossible("it leaves no room for the tunnel's headers"),
        // `mlx5e_xdp_allowed`. From Linux 6.4 on it accepts more, but then leaves the buffer empty in which XDP looks for
        // the headers (`mlx5e_skb_from_cqe_mpwrq_nonlinear`).
        ("mlx5_core", _) => (MtuLimit::Fixed(one_page(22)), false, MERGING),
        // `ixgbe_xdp_setup`, `ixgbe_change_mtu`
        ("ixgbe", _) => (MtuLimit::Fixed(intel), false, &["rx-lro"]),
        // `i40e_xdp_setup`
        ("i40e", _) => (before((6, 4), intel), false, &[]),
        // `ice_xdp_setup_prog`
        ("ice", _) => (before((6, 3), 3046), false, &[]),
        _ => return Support::Unknown,
    };
    let limits = Limits { mtu, half_of_queues, features_off };
    if half_of_queues && limits.queues_max(card) == 0 {
        return Support::Impossible("it needs a card with at least two queues");
    }
    Support::Limited(limits)
}

/// Judges a card with its present settings. Drivers accept more than they can do.
pub fn safety(card: &Nic) -> Safety {
    let driver = card.driver.as_str();
    let has_jumbo_frames = card.mtu > card.page_size.saturating_sub(PAGE_OVERHEAD + 14);
    match (driver, support(card)) {
        ("bridge" | "802.1Q VLAN Support" | "macvlan" | "ipvlan" | "team" | "openvswitch", _) => {
            Safety::Unsafe(format!("the {driver} driver has no native XDP"))
        }
        // What matters is the peer's offload, which cannot be read from here. Both ends usually have the same.
        ("veth", _) if card.features.iter().any(|feature| feature == "tx-checksum-ip-generic") => {
            Safety::Unsafe("a veth with checksum offload gives XDP unfinished checksums".to_owned())
        }
        ("veth", _) => Safety::Safe,
        // The receive ring keeps its buffers without headroom, and `mergeable_xdp_get_buf` drops the large frames that
        // arrive in them. TCP backs off for as long as it takes to use them up.
        ("virtio_net", _) if has_jumbo_frames && card.multi_buffer => {
            Safety::Unsafe("virtio_net loses the machine's jumbo frames after XDP is attached".to_owned())
        }
        (_, Support::Limited(Limits { mtu: MtuLimit::Fixed(max), .. })) if card.mtu > max => {
            Safety::Unsafe(format!("MTU {} is above {max}, the limit of {driver} for native XDP", card.mtu))
        }
        (_, Support::Limited(_)) => Safety::Safe,
        (_, Support::Impossible(reason)) => Safety::Unsafe(format!("{driver} cannot run native XDP: {reason}")),
        (_, Support::Unknown) => Safety::Unknown,
    }
}

impl Limits {
    /// The changes without which the driver refuses.
    pub fn required(&self, card: &Nic) -> Vec<Adjustment> {
        let mtu = match self.mtu {
            MtuLimit::Fixed(max) if card.mtu > max => Some(Adjustment::Mtu(max)),
            _ => None,
        };
        let Queues { rx, tx, combined } = card.queues;
        let fitting = queues(card, rx.min(tx).max(combined).min(self.queues_max(card)));
        let queues = (self.half_of_queues && fitting != card.queues).then_some(Adjustment::Queues(fitting));
        let enabled = self.features_off.iter().filter(|feature| card.features.iter().any(|on| on == *feature));
        mtu.into_iter().chain(queues).chain(enabled.map(|feature| Adjustment::FeatureOff(feature))).collect()
    }

    /// The change that helps if the driver refuses even with the required ones.
    pub fn if_refused(&self, card: &Nic) -> Option<Adjustment> {
        match self.mtu {
            MtuLimit::IfRefused(max) if card.mtu > max => Some(Adjustment::Mtu(max)),
            _ => None,
        }
    }

    /// The most queues in each direction that allow native XDP.
    pub fn queues_max(&self, card: &Nic) -> u32 {
        let Queues { tx, combined, .. } = card.queues_max;
        if self.half_of_queues { tx.max(combined) / 2 } else { tx.max(combined) }
    }
}

/// `count` queues in each direction, of the kind that the card has.
pub fn queues(card: &Nic, count: u32) -> Queues {
    if card.queues_max.combined > 0 {
        Queues { combined: count, ..card.queues }
    } else {
        Queues { rx: count, tx: count, combined: 0 }
    }
}

impl Adjustment {
    /// The shell command that makes the change.
    pub fn command(self, interface: &str) -> String {
        match self {
            Self::Mtu(mtu) => format!("ip link set dev {interface} mtu {mtu}"),
            Self::Queues(Queues { rx, tx, combined: 0 }) => format!("ethtool -L {interface} rx {rx} tx {tx}"),
            Self::Queues(Queues { combined, .. }) => format!("ethtool -L {interface} combined {combined}"),
            Self::FeatureOff(feature) => format!("ethtool -K {interface} {feature} off"),
        }
    }

    /// What the driver objects to.
    pub fn reason(self, card: &Nic) -> String {
        match self {
            Self::Mtu(max) => format!("MTU {} is above {max}", card.mtu),
            Self::Queues(Queues { combined: 0, .. }) => {
                format!("it needs as many rx as tx queues, and at most half of {}", card.queues_max.tx)
            }
            Self::Queues(_) => format!("more than half of {} queues are in use", card.queues_max.combined),
            Self::FeatureOff(feature) => format!("{feature} is on"),
        }
    }
}

/// A card as EC2 sets it up, MTU 9001 and all of eight queues, with a driver that comes with the kernel. It is
/// the example in the tests of this module and of `meshctl doctor`.
pub fn jumbo_card(driver: &str, kernel: &str) -> Nic {
    let queues = Queues { combined: 8, ..Queues::default() };
    Nic {
        ifindex: 2,
        driver: driver.to_owned(),
        driver_version: kernel.to_owned(),
        kernel_release: kernel.to_owned(),
        multi_buffer: parse_kernel_version(kernel) >= Some((6, 3)),
        page_size: 4096,
        mtu: 9001,
        queues,
        queues_max: queues,
        features: vec!["rx-gro".to_owned()],
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MTU_3498: &str = "ip link set dev eth0 mtu 3498";
    const HALF: &str = "ethtool -L eth0 combined 4";

    /// Compares the commands. The one for a refusal comes last, after `or `.
    #[track_caller]
    fn check(card: Nic, expected: &[&str]) {
        let Support::Limited(limits) = support(&card) else { panic!("{:?}", support(&card)) };
        let required = limits.required(&card).into_iter().map(|change| change.command("eth0"));
        let if_refused = limits.if_refused(&card).map(|change| format!("or {}", change.command("eth0")));
        assert_eq!(required.chain(if_refused).collect::<Vec<_>>(), expected);
    }

    fn with(feature: &str, card: Nic) -> Nic {
        Nic { features: vec![feature.to_owned()], ..card }
    }

    #[test]
    fn linux_ena_needs_a_lower_mtu_and_half_of_the_queues() {
        let card = || jumbo_card("ena", "6.12.48+deb13-cloud-amd64");
        let used = |combined| Queues { combined, ..Queues::default() };
        check(card(), &[MTU_3498, HALF]);
        check(Nic { mtu: 3499, queues: used(4), ..card() }, &[MTU_3498]);
        check(Nic { mtu: 3498, queues: used(5), ..card() }, &[HALF]);
        check(Nic { mtu: 1500, queues: used(2), ..card() }, &[]);
        check(Nic { page_size: 65_536, ..card() }, &[HALF]);
        check(Nic { mtu: 1500, queues: used(3), queues_max: used(3), ..card() }, &["ethtool -L eth0 combined 1"]);
        assert!(matches!(support(&Nic { queues: used(1), queues_max: used(1), ..card() }), Support::Impossible(_)));
    }

    #[test]
    fn amazon_ena_depends_on_its_own_version() {
        let card = |version: &str, kernel| Nic { driver_version: version.to_owned(), ..jumbo_card("ena", kernel) };
        let if_refused = format!("or {MTU_3498}");
        check(card("2.13.3g", "6.1.131-143.221.amzn2023.x86_64"), &[MTU_3498, HALF]);
        check(card("2.14.0g", "6.1.140"), &[MTU_3498, HALF]);
        check(card("2.14.0g", "6.12.0"), &[HALF, &if_refused]);
        check(card("2.17.2g", "6.18.38"), &[&if_refused]);
        check(card("2.17.2g", "5.15.0"), &[MTU_3498]);
        check(Nic { mtu: 1500, ..card("2.17.0g", "6.12.0") }, &[]);
    }

    #[test]
    fn virtio_net_takes_jumbo_frames_from_linux_6_3() {
        check(jumbo_card("virtio_net", "6.1.0"), &["ip link set dev eth0 mtu 3506"]);
        check(Nic { driver_version: "1.0.0".to_owned(), ..jumbo_card("virtio_net", "6.3.0") }, &[]);
    }

    #[test]
    fn drivers_that_accept_more_than_they_can_do_are_unsafe() {
        let of = |driver, kernel, mtu| safety(&Nic { mtu, ..jumbo_card(driver, kernel) });
        for (driver, kernel, mtu) in [
            ("gve", "6.8.0", 1460),
            ("mlx5_core", "6.12.0", 9000),
            ("virtio_net", "6.1.0", 9000),
            ("virtio_net", "6.12.0", 9000),
        ] {
            assert!(matches!(of(driver, kernel, mtu), Safety::Unsafe(_)), "{driver} on {kernel}");
        }
        assert_eq!([of("mlx5_core", "6.12.0", 1500), of("virtio_net", "6.1.0", 1500)], [Safety::Safe, Safety::Safe]);
        assert_eq!(of("bnxt_en", "6.12.0", 1500), Safety::Unknown);
    }

    #[test]
    fn mlx5_needs_merging_off_and_never_takes_jumbo_frames() {
        check(jumbo_card("mlx5_core", "6.1.0"), &[MTU_3498]);
        check(with("rx-gro-hw", jumbo_card("mlx5_core", "6.4.0")), &[MTU_3498, "ethtool -K eth0 rx-gro-hw off"]);
    }

    #[test]
    fn intel_drivers_are_limited_by_their_buffers() {
        let lower = "ip link set dev eth0 mtu 3046";
        check(with("rx-lro", jumbo_card("ixgbe", "6.12.0")), &[lower, "ethtool -K eth0 rx-lro off"]);
        check(Nic { page_size: 65_536, ..jumbo_card("ixgbe", "6.12.0") }, &["ip link set dev eth0 mtu 2022"]);
        check(jumbo_card("i40e", "6.1.0"), &[lower]);
        check(jumbo_card("i40e", "6.4.0"), &[]);
        check(jumbo_card("ice", "6.2.0"), &[lower]);
        check(jumbo_card("ice", "6.3.0"), &[]);
    }

    #[test]
    fn a_kernel_with_backports_is_asked_whatever_its_number() {
        let card = Nic { multi_buffer: true, ..jumbo_card("i40e", "5.14.0-570.el9.x86_64") };
        check(card, &["or ip link set dev eth0 mtu 3046"]);
    }

    #[test]
    fn other_drivers_are_unknown() {
        assert_eq!(support(&jumbo_card("bonding", "6.12.0")), Support::Unknown);
    }
}
