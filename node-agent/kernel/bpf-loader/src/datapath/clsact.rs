//! Attaches programs to interfaces on kernels without tcx links, as filters of a clsact qdisc. Filters
//! cannot be pinned and remain until they are removed. To find them again, their program is pinned
//! beside the links, with the interface's number in its name.

use std::{fs, mem::ManuallyDrop, path::Path};

use aya::programs::{
    SchedClassifier, TcAttachType,
    tc::{NlOptions, SchedClassifierLink, TcAttach, TcHandle, qdisc_add_clsact},
};
use nix::net::if_::if_indextoname;

use crate::{KernelError, datapath::pins, error};

/// Priority of our filters. Those of others come later: by default they begin at 49152.
pub(crate) const PRIORITY: u16 = 100;

/// Interface and direction of a filter.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Hook {
    pub ifindex: u32,
    pub direction: TcAttachType,
}

impl Hook {
    /// Name of the pin for this filter.
    pub fn pin(&self) -> String {
        let direction_name = if self.direction == TcAttachType::Egress { "out" } else { "in" };
        format!("filter-{direction_name}-{}", self.ifindex)
    }

    pub fn of_pin(path: &Path) -> Option<Self> {
        let (direction_name, ifindex) = path.file_name()?.to_str()?.strip_prefix("filter-")?.split_once('-')?;
        let direction = if direction_name == "out" { TcAttachType::Egress } else { TcAttachType::Ingress };
        Some(Self { ifindex: ifindex.parse().ok()?, direction })
    }

    fn interface(&self) -> Result<String, KernelError> {
        let name = if_indextoname(self.ifindex).map_err(|_| KernelError::NoInterface(self.ifindex))?;
        Ok(name.to_string_lossy().into_owned())
    }

    fn link(&self, handle: TcHandle) -> std::io::Result<SchedClassifierLink> {
        SchedClassifierLink::attached(self.ifindex, self.direction.into(), PRIORITY, handle, None)
    }
}

/// A handle that depends on the node, so that several agents in a network namespace can have their own
/// filters.
pub(crate) fn handle(node_id: &str) -> TcHandle {
    let hash = node_id.bytes().fold(0x811c_9dc5_u32, |hash, byte| (hash ^ u32::from(byte)).wrapping_mul(0x0100_0193));
    TcHandle::new(0, (hash ^ hash >> 16) as u16 | 1)
}

/// Attaches the program, replacing an earlier one.
pub(crate) fn attach(
    program: &mut SchedClassifier,
    name: &'static str,
    hook: Hook,
    node_id: &str,
    pin: &Path,
) -> Result<(), KernelError> {
    let interface = hook.interface()?;
    let handle = handle(node_id);
    // An existing qdisc is fine; if it cannot be created, attaching the filter reports the error.
    let _ = qdisc_add_clsact(hook.ifindex);
    let failed = |e| error::attach(name, &interface, e);
    let existing = hook.link(handle).map_err(|e| failed(e.into()))?;
    let link = program.attach_to_link(existing).or_else(|_| {
        let options = NlOptions { priority: PRIORITY, handle, classid: None };
        program.attach(hook.ifindex, TcAttach::Netlink { parent: hook.direction.into(), options })
    });
    let link = link.and_then(|link| program.take_link(link)).map_err(failed)?;
    // Dropping the link would remove the filter.
    let _ = ManuallyDrop::new(link);
    pins::remove(pin)?;
    program.pin(pin).map_err(|source| KernelError::Pin { path: pin.to_path_buf(), source })
}

/// Removes the filter of a pin. If its interface is gone, so is the filter.
pub(crate) fn detach(pin: &Path, node_id: &str) -> Result<(), KernelError> {
    let Some(hook) = Hook::of_pin(pin).filter(|_| pin.exists()) else { return Ok(()) };
    // Dropping the link removes the filter, if there is one.
    drop(hook.link(handle(node_id)));
    pins::remove(pin)
}

/// All pins in a directory that represent filters.
pub(crate) fn pinned(links: &Path) -> Vec<std::path::PathBuf> {
    let entries = fs::read_dir(links).into_iter().flatten().flatten();
    entries.map(|entry| entry.path()).filter(|path| Hook::of_pin(path).is_some()).collect()
}
