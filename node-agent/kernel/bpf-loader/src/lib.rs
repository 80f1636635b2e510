//! The user-space side of the eBPF data path: loads, pins and attaches the programs, writes their maps and reads their
//! counters. Also manages the interface settings that the data path depends on.
//!
//! ```text
//! <pin_root>/<node id>/maps/<map>-<layout>      the programs' data
//! <pin_root>/<node id>/links/<link>             attachments to interfaces and cgroups
//! <pin_root>/<node id>/interfaces/<link>        those of TC mode, and at other interfaces than the uplink
//! ```
//!
//! Everything is pinned, so that packets are forwarded while the agent is down. The next [`Datapath::attach`] adopts
//! the maps and atomically replaces each program by its own version. If the layout of a map has changed, only that map
//! is recreated: the old programs continue with the old one until the first [`Datapath::publish`] has filled it. Flow
//! tables are migrated.
//!
//! Invariant: `unsafe` code is confined to `maps::mmap`; raw system calls are in the crate `syscalls`.

use std::io::Read;
use syscalls as sys;

mod datapath;
mod egress;
mod error;
mod http_hooks;
mod loading;
mod maps;
mod masquerade;
mod mesh_sockets;
pub mod netdev;
mod sock_diag;
mod syn_filter;
mod trace;

pub use abi::http::Listener as HttpListener;
pub use abi::traffic::Counting;
pub use abi::{
    BackendCounters, Flow, FlowEvent, FlowKey, Kind as ReasonKind, LAYER_3_MAC, Latency, MTU_MIN, MTU_MIN_IPV6,
    PROOF_NONCE, Reason, TrafficCounters, TrafficKey,
};
pub use datapath::config::{Config, DnsListener, PreflightError, Sizes, check_permission};
pub use datapath::features::{Features, missing_requirements};
pub use datapath::interfaces::{Interfaces, UplinkMode, pinned_mode};
pub use datapath::pin_keeper::PinKeeper;
pub use datapath::pins::{detach_all, process_using_maps, program_of, recorded_verdict};
pub use datapath::strict_ingress::HOST_NETNS;
pub use datapath::wireguard::WireguardInterfaces;
pub use datapath::{Datapath, Trace, TraceAction};
pub use egress::{EgressFilters, EgressGrants, FilteredAlloc};
pub use error::KernelError;
pub use http_hooks::{HookError, HookedInterface, HttpConnection, HttpHooks, remove_http_filters};
pub use loading::{load_failures, trial};
pub use maps::attempts::AttemptTable;
pub use maps::dns::DnsTable;
pub use maps::events::EventSelector;
pub use maps::flows::{FlowPhase, FlowPressure};
pub use maps::traffic::{KernelCaller, OriginalDst, TrafficEnds, TrafficEntry, TrafficTable};
pub use masquerade::{MasqueradePrograms, MasqueradeSource};
pub use mesh_sockets::{MeshSockets, Redirected, mesh_pins};
pub use netdev::iptables_legacy::{legacy_chain_needing_rule, legacy_tables};
pub use netdev::mtu::interface_mtu;
pub use netdev::{
    InterfaceError, enable_tx_offloads, enabled_features, in_netns, netns_cookie, rss_hashes_udp_ports, set_feature,
    set_gro, set_tx_checksum_offload,
};
pub use packet::http::Phase as HttpPhase;
pub use sock_diag::accepted::{AcceptedSocket, accepted_sockets, reset_sockets};
pub use sock_diag::closed::ClosedSockets;
pub use sock_diag::ipv6_clients::{Ipv6Client, Ipv6Clients};
pub use sock_diag::listeners::{
    accept_queues, alloc_listeners, alloc_listeners_where, lists_udp_sockets, tcp_listeners, udp_ports,
};
pub use sock_diag::socket_lb::{SocketLbConnection, SocketLbConnections};
pub use sock_diag::udp_reconnect::{Reconnected, StaleUdpPeers, reconnect_udp};
pub use sock_diag::{SocketTerminator, close_outgoing};
pub use syn_filter::{Syn, SynFilter, SynQueue, SynResponder};
pub use trace::query::TraceQuery;
pub use trace::{Simulation, Tunnel};

/// The default for the lowest SNAT port.
pub const SNAT_PORT_MIN: u16 = *abi::SNAT_PORTS.start();

/// The eBPF object file, for tests and benchmarks that load it without [`Datapath`].
pub fn object() -> Vec<u8> {
    const COMPRESSED: &[u8] = include_bytes!(concat!(env!("OUT_DIR"), "/datapath.deflate"));
    // `malloc` aligns it for the ELF structures. It is not cached, because it is loaded rarely and has 5 MB.
    let mut object = Vec::new();
    flate2::bufread::DeflateDecoder::new(COMPRESSED).read_to_end(&mut object).expect("the build has compressed it");
    object
}

/// Prepares an object file for a kernel with these features. Without multi-buffer XDP, the sections whose name
/// requests it are renamed, so that drivers refuse native mode with a large MTU.
fn adapted_to(features: Features, mut object: Vec<u8>) -> Vec<u8> {
    const FRAGS_SECTION: &[u8] = b"xdp.frags\0";
    if !features.multi_buffer {
        let offsets = object.windows(FRAGS_SECTION.len()).enumerate().filter(|(_, name)| *name == FRAGS_SECTION);
        for at in offsets.map(|(at, _)| at).collect::<Vec<_>>() {
            object[at + b"xdp".len()] = 0;
        }
    }
    object
}

/// ELF structures are read in place and need their natural alignment.
#[repr(align(8))]
struct Aligned<T: ?Sized>(T);
