//! Probes the kernel's features. Its version number says little, because distributions backport them.
//!
//! The data path needs those of [`missing_requirements`]. It uses these if they are available:
//!
//! | feature | since | without it |
//! |---|---|---|
//! | tcx links | 6.6 | filters of a clsact qdisc are used, which are also persistent and can be replaced atomically |
//! | multi-buffer XDP frames that can be redirected | 6.3 | with an MTU above about 3,500 bytes, the uplink is in TC mode |
//! | `bpf_set_retval` | 5.18 | connecting to a service without instances: "not permitted" instead of "refused" |

use std::{io, os::unix::net::UnixDatagram, sync::LazyLock};

use aya::{
    programs::{ProgramType, SchedClassifier, TcAttachType},
    sys::{BpfHelper, is_helper_supported},
};
use netlink_message::{ACK, REQUEST, Socket, attribute, exchange, message};
use nix::libc::{EINVAL, ENOPROTOOPT, ENOSYS};

use crate::sys;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Features {
    pub tcx: bool,
    pub multi_buffer: bool,
    pub set_retval: bool,
}

impl Features {
    /// Detects the kernel's features. If a helper cannot be probed, it counts as present, because attaching will then
    /// report the problem.
    pub fn probe() -> Self {
        Self {
            tcx: SchedClassifier::query_tcx(c"lo", TcAttachType::Ingress).is_ok(),
            multi_buffer: has_multi_buffer(),
            set_retval: has_helper(ProgramType::CgroupSockAddr, BpfHelper::BPF_FUNC_set_retval),
        }
    }

    /// Describes missing features and their effects.
    pub fn missing(self) -> Vec<&'static str> {
        let parts = [
            (self.tcx, "no tcx (kernel 6.6): using clsact filters instead"),
            (self.multi_buffer, "no redirects of multi-buffer XDP frames (kernel 6.3): large MTUs need TC mode"),
            (
                self.set_retval,
                "no bpf_set_retval (kernel 5.18): connecting to a service without backends fails with EPERM instead of ECONNREFUSED",
            ),
        ];
        parts.into_iter().filter(|(there, _)| !there).map(|(_, text)| text).collect()
    }
}

impl Default for Features {
    fn default() -> Self {
        Self::probe()
    }
}

/// Names the features that the data path needs and this kernel lacks. Linux has them all from 5.15 on, or from 6.0 on
/// arm64. A feature that this process may not probe counts as present.
pub fn missing_requirements() -> Vec<&'static str> {
    let netns_cookie = UnixDatagram::unbound().and_then(sys::socket_netns_cookie);
    let requirements = [
        ("atomic compare-and-exchange", is_supported(sys::probes::compare_exchange())),
        ("tail calls beside function calls (needs the BPF JIT)", is_supported(sys::probes::tail_call_with_function())),
        ("sk_lookup programs", aya::sys::is_program_supported(ProgramType::SkLookup).unwrap_or(true)),
        ("bpf_ktime_get_coarse_ns", has_helper(ProgramType::Xdp, BpfHelper::BPF_FUNC_ktime_get_coarse_ns)),
        (
            "bpf_get_netns_cookie in sock_ops programs",
            has_helper(ProgramType::SockOps, BpfHelper::BPF_FUNC_get_netns_cookie),
        ),
        ("SO_NETNS_COOKIE", is_supported(netns_cookie)),
    ];
    requirements.into_iter().filter(|(_, is_present)| !is_present).map(|(name, _)| name).collect()
}

fn has_helper(program: ProgramType, helper: BpfHelper) -> bool {
    is_helper_supported(program, helper).unwrap_or(true)
}

fn is_supported<T>(probe: io::Result<T>) -> bool {
    /// The kernel's own error number, with which a JIT refuses a program.
    const ENOTSUPP: i32 = 524;
    !probe.is_err_and(|error| matches!(error.raw_os_error(), Some(EINVAL | ENOPROTOOPT | ENOTSUPP | ENOSYS)))
}

/// Linux 5.18 to 6.2 run programs on multi-buffer frames, but `xdp_do_redirect` drops these, so they would never reach an
/// allocation. The patch series that ended this also added the generic netlink family `netdev`.
pub(crate) fn has_multi_buffer() -> bool {
    static IS_PRESENT: LazyLock<bool> = LazyLock::new(|| {
        has_netlink_family(b"netdev\0").unwrap_or_else(|error| {
            tracing::warn!(%error, "failed to probe for multi-buffer XDP; not using it");
            false
        })
    });
    *IS_PRESENT
}

fn has_netlink_family(name: &[u8]) -> io::Result<bool> {
    // linux/genetlink.h
    const CONTROLLER: u16 = 0x10;
    const GET_FAMILY: [u8; 4] = [3, 1, 0, 0];
    const FAMILY_NAME: u16 = 2;
    let request = message(CONTROLLER, REQUEST | ACK, &[&GET_FAMILY, &attribute(FAMILY_NAME, name)]);
    match exchange(&Socket::new(nix::libc::NETLINK_GENERIC)?, &request, |_| {}) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(false),
        outcome => outcome.map(|()| true),
    }
}
