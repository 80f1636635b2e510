//! Containers behind NAT, as in their engine's own network, whose sockets reach services like those of allocations.
//!
//! No program sees their packets on the way out; they enter the overlay with the node's overlay address.

use crate::stack::OWN_NETNS;
use agent_core::datapath::NetError;
use bpf_loader::Datapath;
use std::collections::BTreeMap;
use std::net::IpAddr;
use std::path::{Path, PathBuf};

/// The containers' network namespaces, with their cookies.
#[derive(Debug, Default)]
pub struct ContainerNamespaces(BTreeMap<PathBuf, u64>);

impl ContainerNamespaces {
    pub fn add(
        &mut self,
        datapath: &mut Datapath,
        netns: PathBuf,
        overlay_address: Option<IpAddr>,
    ) -> Result<(), NetError> {
        let cookie = bpf_loader::netns_cookie(&netns)?;
        let own = bpf_loader::netns_cookie(Path::new(OWN_NETNS))?;
        if cookie != own {
            datapath.allow_netns(cookie, overlay_address.ok_or(NetError::NoAddressBlock)?)?;
            self.0.insert(netns, cookie);
        }
        Ok(())
    }

    /// Removes containers whose namespace no longer exists, because engines do not report that.
    pub fn remove_deleted(&mut self, datapath: &mut Datapath) -> Result<(), NetError> {
        let mut deleted = self.0.extract_if(.., |netns, _| !netns.exists());
        deleted.try_for_each(|(_, cookie)| Ok(datapath.forbid_netns(cookie)?))
    }

    pub fn namespaces(&self) -> impl Iterator<Item = &Path> {
        self.0.keys().map(PathBuf::as_path)
    }
}
