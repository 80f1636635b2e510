//! Attaches the program that refuses plain connections at the uplink, while the node's own network has strict ports.
//!
//! Its pin has a directory of its own: among the links, a filter at an ingress stands for an allocation's veth. An older
//! release leaves it attached, and turns it off by [`abi::UPLINK_MESH`].

use std::{fs, path::Path};

use abi::programs as name;
use aya::programs::{SchedClassifier, TcAttachType};
use nix::net::if_::if_nametoindex;

use super::{
    Datapath,
    clsact::{self, Hook},
    pins,
};
use crate::{KernelError, PreflightError, loading};

pub(crate) const DIRECTORY: &str = "strict";
/// Stands for the node's own network namespace among those of allocations, which go by the index of their veth.
pub const HOST_NETNS: u32 = 0;

impl Datapath {
    /// Attaches or replaces the program if socket lookups of the node's own namespace are checked; else detaches it.
    pub(super) fn sync_strict_ingress(&mut self, uplink: &str) -> Result<(), KernelError> {
        let directory = self.pins.directory(DIRECTORY);
        if !self.enforces_intentions(HOST_NETNS) {
            return detach(&directory, &self.config.node_id);
        }
        let ifindex = if_nametoindex(uplink).map_err(|_| PreflightError::NoInterface(uplink.to_owned()))?;
        fs::create_dir_all(&directory).map_err(|source| KernelError::Path { path: directory.clone(), source })?;
        let program: &mut SchedClassifier = loading::program(&mut self.object, name::TC_STRICT)?;
        let hook = Hook { ifindex, direction: TcAttachType::Ingress };
        if self.config.features.tcx {
            self.attach_tcx(name::TC_STRICT, ifindex, hook.direction, &directory.join(name::TC_STRICT))
        } else {
            clsact::attach(program, name::TC_STRICT, hook, &self.config.node_id, &directory.join(hook.pin()))
        }
    }
}

pub(super) fn detach(directory: &Path, node_id: &str) -> Result<(), KernelError> {
    clsact::pinned(directory).iter().try_for_each(|pin| clsact::detach(pin, node_id))?;
    pins::remove(&directory.join(name::TC_STRICT))?;
    // Fails if there is none.
    let _ = fs::remove_dir(directory);
    Ok(())
}
