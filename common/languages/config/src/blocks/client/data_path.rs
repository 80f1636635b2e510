//! The keys of `client {}` that configure the node's data path.

use super::node::{port_list, reserved_ports};
use crate::address::is_interface_name;
use document::{Reader, Section};
use ipnet::{IpNet, Ipv4Net};
use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DataPathConfig {
    /// Whether allocations reach nodes on the uplink's own link without a tunnel. Those nodes need the same setting.
    pub plain_routes: bool,
    /// Whether tunnels to other nodes are encrypted with WireGuard.
    pub wireguard: bool,
    /// Whether the agent changes the uplink's MTU, queues and offloads to what its driver needs for native XDP.
    pub tune_uplink: bool,
    pub uplink_mode: UplinkModeSetting,
    /// Interfaces besides the uplink at whose addresses kernel ports are open.
    pub kernel_port_interfaces: BTreeSet<String>,
    /// Kernel ports and host ports to which the node's own firewall does not apply.
    pub firewall_exempt_ports: BTreeSet<u16>,
    /// Whether the kernel looks at sockets' packets, to count HTTP requests and the bytes of open connections.
    pub inspect_traffic: bool,
    pub masquerade: MasqueradeMode,
    /// Clients that may reach virtual addresses through this node, besides the overlay and its nodes.
    pub vip_clients: Vec<IpNet>,
    /// Number of concurrent connections that newly created BPF maps can hold. `None` derives it from the machine's size.
    pub flows: Option<u32>,
    /// The lowest source port for connections to external service instances. All ports above it may be used.
    pub snat_port_min: u16,
    /// Host networks in which jobs can reserve ports, by name.
    pub host_networks: BTreeMap<String, NetworkRule>,
    /// A directory on bpffs. The node's maps and links are pinned in a subdirectory of their own.
    pub pin_root: PathBuf,
}

/// The hook at which the data path handles packets that arrive at the uplink.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum UplinkModeSetting {
    /// Native XDP where it is known or shown to work, and TC elsewhere.
    #[default]
    Auto,
    Native,
    Tc,
}

/// What translates the traffic that allocations send out of the uplink.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum MasqueradeMode {
    /// eBPF, unless the machine needs connection tracking anyway.
    #[default]
    Auto,
    Ebpf,
    Nftables,
}

impl DataPathConfig {
    pub const PIN_ROOT_DEFAULT: &str = "/sys/fs/bpf/meshctl";
    pub const SNAT_PORT_MIN_DEFAULT: u16 = 61_000;
}

impl Default for DataPathConfig {
    fn default() -> Self {
        Self {
            plain_routes: false,
            wireguard: false,
            tune_uplink: false,
            uplink_mode: UplinkModeSetting::Auto,
            kernel_port_interfaces: BTreeSet::new(),
            firewall_exempt_ports: BTreeSet::new(),
            inspect_traffic: true,
            masquerade: MasqueradeMode::Auto,
            vip_clients: Vec::new(),
            flows: None,
            snat_port_min: Self::SNAT_PORT_MIN_DEFAULT,
            host_networks: BTreeMap::new(),
            pin_root: Self::PIN_ROOT_DEFAULT.into(),
        }
    }
}

/// A named network on which jobs can request ports. At least one of `cidr` and `interface` is set.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct NetworkRule {
    /// The CIDR block that contains the node's address.
    pub cidr: Option<Ipv4Net>,
    /// The interface that has the address.
    pub interface: Option<String>,
    pub reserved_ports: BTreeSet<u16>,
}

pub(super) fn data_path(
    client: &mut Section,
    reader: &mut Reader<'_>,
    uplink: Option<&str>,
    last_dynamic_port: u16,
) -> DataPathConfig {
    for entry in client.take("container_subnet") {
        reader.warn(entry.at, "`container_subnet` has no effect, because containers have overlay addresses; remove it");
    }
    let default = DataPathConfig::default();
    let uplink_mode = uplink_mode(client, reader).unwrap_or(default.uplink_mode);
    DataPathConfig {
        plain_routes: reader.flag(client, "plain_routes").unwrap_or(default.plain_routes),
        wireguard: reader.flag(client, "wireguard").unwrap_or(default.wireguard),
        tune_uplink: reader.flag(client, "tune_uplink").unwrap_or(default.tune_uplink),
        uplink_mode,
        kernel_port_interfaces: kernel_port_interfaces(client, reader, uplink, uplink_mode),
        firewall_exempt_ports: port_list(client, reader, "firewall_exempt_ports"),
        inspect_traffic: reader.flag(client, "inspect_traffic").unwrap_or(default.inspect_traffic),
        masquerade: masquerade(client, reader).unwrap_or(default.masquerade),
        vip_clients: reader.cidrs(client, "vip_clients").unwrap_or(default.vip_clients),
        flows: reader.number(client, "flows", 1_000, 100_000_000),
        snat_port_min: snat_port_min(client, reader, last_dynamic_port).unwrap_or(default.snat_port_min),
        host_networks: host_networks(client, reader),
        pin_root: reader.path(client, "pin_root").unwrap_or(default.pin_root),
    }
}

fn uplink_mode(client: &mut Section, reader: &mut Reader<'_>) -> Option<UplinkModeSetting> {
    reader.parsed(client, "uplink_mode", "\"auto\", \"native\" or \"tc\"", None, |text| match text {
        "auto" => Some(UplinkModeSetting::Auto),
        "native" => Some(UplinkModeSetting::Native),
        "tc" => Some(UplinkModeSetting::Tc),
        _ => None,
    })
}

fn kernel_port_interfaces(
    client: &mut Section,
    reader: &mut Reader<'_>,
    uplink: Option<&str>,
    mode: UplinkModeSetting,
) -> BTreeSet<String> {
    let mut names = BTreeSet::new();
    for (at, name) in reader.texts(client, "kernel_port_interfaces").unwrap_or_default() {
        if !is_interface_name(&name) {
            let text = format!("`kernel_port_interfaces`: {name:?} is not an interface name");
            reader.problem(at, text, Some("`ip link` lists them".to_owned()));
        } else if uplink == Some(&name) {
            let text = format!("`kernel_port_interfaces`: {name} is the uplink, where kernel ports are always open");
            reader.problem(at, text, Some("list only the other interfaces".to_owned()));
        } else if mode == UplinkModeSetting::Native {
            let hint = "remove `uplink_mode`: XDP cannot reliably send replies through another card";
            reader.problem(at, "`kernel_port_interfaces` needs the mode \"tc\"", Some(hint.to_owned()));
        }
        names.insert(name);
    }
    names
}

fn masquerade(client: &mut Section, reader: &mut Reader<'_>) -> Option<MasqueradeMode> {
    reader.parsed(client, "masquerade", "\"auto\", \"ebpf\" or \"nftables\"", None, |text| match text {
        "auto" => Some(MasqueradeMode::Auto),
        "ebpf" => Some(MasqueradeMode::Ebpf),
        "nftables" => Some(MasqueradeMode::Nftables),
        _ => None,
    })
}

fn snat_port_min(client: &mut Section, reader: &mut Reader<'_>, last_dynamic_port: u16) -> Option<u16> {
    let port = reader.number(client, "min_outside_port", 40_000, 64_000)?;
    if port <= last_dynamic_port {
        let text =
            format!("`min_outside_port` must be above the dynamic port range, which ends at {last_dynamic_port}");
        reader.problem(client.at, text, None);
    }
    Some(port)
}

fn host_networks(section: &mut Section, reader: &mut Reader<'_>) -> BTreeMap<String, NetworkRule> {
    let mut networks = BTreeMap::new();
    for (name, mut section) in reader.labelled(section, "host_network") {
        let at = section.at;
        let hint = Some("use an IPv4 block such as \"192.0.2.0/24\"".to_owned());
        let is_limited = section.has("cidr") || section.has("interface");
        let network = NetworkRule {
            cidr: reader.parsed(&mut section, "cidr", "a CIDR block", hint, |text| text.parse().ok()),
            interface: interface(&mut section, reader),
            reserved_ports: reserved_ports(&mut section, reader),
        };
        reader.finish(section, &[]);
        if name == "default" {
            let hint = "it is the network of the node's advertised address: see `network_interface` and `advertise`";
            reader.problem(at, "host_network \"default\" cannot be changed", Some(hint.to_owned()));
        } else if !is_limited {
            reader.problem(at, format!("host_network \"{name}\" requires `cidr`, `interface` or both"), None);
        }
        networks.insert(name, network);
    }
    networks
}

fn interface(section: &mut Section, reader: &mut Reader<'_>) -> Option<String> {
    let hint = Some("`ip link` lists them".to_owned());
    let name = |text: &str| (!text.is_empty()).then(|| text.to_owned());
    reader.parsed(section, "interface", "an interface name", hint, name)
}
