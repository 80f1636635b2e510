//! The network of a single container, which replaces the default network of an engine. It has a veth like an
//! allocation's, but its address is not in the overlay: everything that it sends is masqueraded.

use super::veth::{Attached, Attachment};
use crate::error::Error;
use crate::{CONTAINER_MARK, Network};
use model::AllocId;

/// What the names of a container's namespace, veth and firewall table end with.
pub fn container_key(alloc_id: AllocId, task: &str) -> String {
    // The checksum is the same in every release. A collision is detected by the veth's alias.
    format!("{CONTAINER_MARK}{:08x}", crc32fast::hash(format!("{alloc_id}/{task}").as_bytes()))
}

impl Network {
    /// Creates a container's network, or completes an existing one. [`Network::remove_existing`] removes it.
    pub async fn attach_container(&self, key: &str, attachment: &Attachment) -> Result<Attached, Error> {
        self.attach_as(key, attachment).await
    }
}
