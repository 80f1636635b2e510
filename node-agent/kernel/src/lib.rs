//! The eBPF data path from the side of user space: loads, pins and attaches the programs, writes their
//! maps and reads their counters. Also manages the interface settings that the data path depends on.
//!
//! ```text
//! <pin_root>/<node id>/maps/<map>-<layout>      the programs' data
//! <pin_root>/<node id>/links/<link>             attachments to interfaces and cgroups
//! ```
//!
//! Everything is pinned, so that packets are forwarded while the agent is down. The next
//! [`Datapath::attach`] adopts the maps and atomically replaces each program by its own version. If the
//! layout of a map has changed, only that map is created anew: the old programs continue with the old one
//! until the first [`Datapath::publish`] has filled it. Flow tables are copied.
//!
//! Invariant: this is the only user-space crate with `unsafe` code, in `mapped` and `sys`.

use std::borrow::Cow;

mod accepted;
mod affinities;
pub mod card;
mod carry;
mod clients;
mod config;
mod datapath;
mod devices;
mod driver;
mod error;
mod features;
mod filters;
mod flows;
mod http_hooks;
mod interface;
mod led;
mod legacy_filter;
mod listen;
mod mapped;
mod maps;
mod mtu;
mod names;
mod netlink;
mod pins;
mod question;
mod rehearse;
mod sockets;
mod sys;
mod udp_sockets;
mod vips;
mod vlans;

pub use abi::http::Listener as HttpListener;
pub use abi::{BackendCounters, Flow, FlowEvent, FlowKey, Kind as ReasonKind, Reason};
pub use accepted::{AcceptedSocket, accepted_sockets, reset_sockets};
pub use clients::{SeenClient, SeenClients};
pub use config::{Config, OLDEST_KERNEL, PreflightError, Sizes};
pub use datapath::{Datapath, Trace, TraceAction, UplinkMode};
pub use devices::{DeviceRule, allow_devices};
pub use error::{KernelError, one_line};
pub use features::Features;
pub use flows::{FlowPhase, FlowPressure};
pub use http_hooks::{HookError, HookedInterface, HttpHooks, HttpPhase, remove_stale_http_filters};
pub use interface::{
    InterfaceError, features_on, netns_cookie, set_feature, set_gro, set_tx_checksum_offload, spreads_udp_by_port,
};
pub use led::{LedSocket, LedSockets};
pub use legacy_filter::legacy_filter_lacks;
pub use listen::Wanted;
pub use mtu::interface_mtu;
pub use names::Names;
pub use pins::{detach_all, is_behind_driver, program_of, user_of};
pub use question::Question;
pub use rehearse::{Rehearsal, Tunnel};
pub use sockets::SocketEnder;
pub use sys::{clock_error, heed_signals, release_memory};
pub use udp_sockets::{Reconnected, StaleUdpPeers, reconnect_udp};

/// The first port for flows to instances outside the mesh, unless the configuration names another one.
pub const OUTSIDE_FROM: u16 = *abi::OUTSIDE_PORTS.start();

/// The eBPF object file, for tests and benchmarks that load it without [`Datapath`].
pub fn object() -> &'static [u8] {
    &OBJECT.0
}

/// The object file for a kernel with these features. A kernel without multi-buffer XDP refuses programs
/// that ask for it by their section's name, so the sections are renamed.
fn object_for(features: Features) -> Cow<'static, [u8]> {
    const ASKING: &[u8] = b"xdp.frags\0";
    let mut object = Cow::Borrowed(object());
    if !features.fragments {
        let places = object.windows(ASKING.len()).enumerate().filter(|(_, name)| *name == ASKING);
        for at in places.map(|(at, _)| at).collect::<Vec<_>>() {
            object.to_mut()[at + b"xdp".len()] = 0;
        }
    }
    object
}

/// ELF structures are read in place and need their natural alignment.
#[repr(align(8))]
struct Aligned<T: ?Sized>(T);

// `cargo xtask ebpf` builds the objects. That of arm64 has memory barriers.
#[cfg(target_arch = "x86_64")]
static OBJECT: &Aligned<[u8]> = &Aligned(*include_bytes!("../objects/x86_64.bpf.o"));
#[cfg(target_arch = "aarch64")]
static OBJECT: &Aligned<[u8]> = &Aligned(*include_bytes!("../objects/aarch64.bpf.o"));
#[cfg(not(any(target_arch = "x86_64", target_arch = "aarch64")))]
compile_error!("meshctl supports amd64 and arm64 only");
