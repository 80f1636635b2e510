//! Newer kernel features that the data path uses if available, and what happens without them.
//!
//! | feature | since | without it |
//! |---|---|---|
//! | tcx links | 6.6 | filters of a clsact qdisc are used, which are also persistent and can be replaced atomically |
//! | multi-buffer XDP frames | 5.18 | with an MTU above about 3,500 bytes, the uplink's program runs in generic mode |
//! | `bpf_set_retval` | 5.18 | connecting to a service without instances: "not permitted" instead of "refused" |

use aya::{
    programs::{ProgramType, SchedClassifier, TcAttachType},
    sys::{BpfHelper, is_helper_supported},
};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Features {
    pub tcx: bool,
    pub multi_buffer: bool,
    pub set_retval: bool,
}

impl Features {
    /// Detects the kernel's features. If a probe fails, the feature counts as present, because attaching will then
    /// report the problem.
    pub fn probe() -> Self {
        Self {
            tcx: SchedClassifier::query_tcx("lo", TcAttachType::Ingress).is_ok(),
            multi_buffer: is_helper_supported(ProgramType::Xdp, BpfHelper::BPF_FUNC_xdp_get_buff_len).unwrap_or(true),
            set_retval: is_helper_supported(ProgramType::CgroupSockAddr, BpfHelper::BPF_FUNC_set_retval)
                .unwrap_or(true),
        }
    }

    /// Describes missing features and their effects.
    pub fn missing(self) -> Vec<&'static str> {
        let parts = [
            (self.tcx, "no tcx (kernel 6.6): using clsact filters instead"),
            (self.multi_buffer, "no multi-buffer XDP (kernel 5.18): large MTUs need generic XDP"),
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
