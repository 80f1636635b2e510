//! The networks behind NAT in which release 0.5.0 has started containers. None is created: one that exists stays until its
//! container ends.

use super::veth::ExistingNetwork;
use crate::{CONTAINER_MARK, Network};
use model::AllocId;

/// What the names of such a container's namespace, veth and firewall table end with.
pub fn nat_container_key(alloc_id: AllocId, task: &str) -> String {
    format!("{CONTAINER_MARK}{:08x}", crc32fast::hash(format!("{alloc_id}/{task}").as_bytes()))
}

impl ExistingNetwork {
    pub fn is_behind_nat(&self) -> bool {
        self.short_id.starts_with(CONTAINER_MARK)
    }
}

impl Network {
    pub(crate) fn has_nat_containers(&self) -> bool {
        let prefix = format!("{}{CONTAINER_MARK}", self.link_prefix());
        self.own_links().iter().any(|link| link.starts_with(&prefix))
    }
}
