//! Attaches TC programs at a position among those of an interface, for as long as their interface exists.

use std::{mem::ManuallyDrop, path::Path};

use aya::{
    Ebpf,
    programs::{
        LinkOrder, SchedClassifier, TcAttachType,
        tc::{NlOptions, SchedClassifierLink, TcAttach, TcHandle, qdisc_add_clsact},
    },
};
use nix::net::if_::if_indextoname;

use super::{clsact, interfaces, pins};
use crate::{Config, KernelError, error, loading};

/// Where a program runs at an interface. One with a lower priority than the data path's comes first, and others last.
/// Only the program that stands in for XDP stays ahead of it.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Position {
    pub direction: TcAttachType,
    pub priority: u16,
}

/// Ahead of the data path's filter, which redirects packets.
pub(super) const FIRST_AT_INGRESS: Position =
    Position { direction: TcAttachType::Ingress, priority: clsact::PRIORITY - 2 };

/// The handle of the node's clsact filters. `None` on kernels with tcx.
pub(crate) fn filter_handle(config: &Config) -> Option<TcHandle> {
    (!config.features.tcx).then(|| clsact::handle(&config.node_id))
}

/// Loads the program and makes it the first at an interface's ingress. A link is pinned in `directory`.
pub(crate) fn attach_first(
    object: &mut Ebpf,
    name: &'static str,
    ifindex: u32,
    directory: &Path,
    filter_handle: Option<TcHandle>,
) -> Result<(), KernelError> {
    let program: &mut SchedClassifier = loading::program(object, name)?;
    attach(program, name, ifindex, FIRST_AT_INGRESS, &directory.join(name), filter_handle)
}

/// Attaches a loaded program, or replaces an earlier agent's without a gap. A link is pinned at `pin`.
pub(crate) fn attach(
    program: &mut SchedClassifier,
    name: &'static str,
    ifindex: u32,
    Position { direction, priority }: Position,
    pin: &Path,
    filter_handle: Option<TcHandle>,
) -> Result<(), KernelError> {
    let interface = if_indextoname(ifindex).map_err(|_| KernelError::NoInterface(ifindex))?;
    let interface = &*interface.to_string_lossy();
    let failed = |source| error::attach(name, interface, source);
    let Some(handle) = filter_handle else {
        if pins::replace_at(pin, ifindex, program.fd().map_err(failed)?)? {
            return Ok(());
        }
        let leader = interfaces::ingress_program(ifindex).filter(|_| direction == TcAttachType::Ingress);
        let order = match &leader {
            _ if priority >= clsact::PRIORITY => LinkOrder::last(),
            Some(leader) => LinkOrder::after_program(leader).map_err(failed)?,
            None => LinkOrder::first(),
        };
        let link = program.attach(ifindex, TcAttach::Tcx { attach_type: direction, order }).map_err(failed)?;
        let link = program.take_link(link).map_err(failed)?;
        return pins::pin(link.try_into().map_err(|_| KernelError::NoLink(name))?, pin);
    };
    // An existing qdisc is fine; if it cannot be created, attaching the filter reports the error.
    let _ = qdisc_add_clsact(ifindex);
    let parent = TcHandle::from(direction);
    let existing = SchedClassifierLink::attached(ifindex, parent, priority, handle, None);
    let link = program.attach_to_link(existing.map_err(|source| failed(source.into()))?).or_else(|_| {
        let options = NlOptions { priority, handle, classid: None };
        program.attach(ifindex, TcAttach::Netlink { parent, options })
    });
    // Dropping the link would remove the filter, which ends with its interface.
    let _ = ManuallyDrop::new(link.and_then(|link| program.take_link(link)).map_err(failed)?);
    Ok(())
}
