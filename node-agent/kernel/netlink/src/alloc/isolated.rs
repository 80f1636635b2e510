//! Isolated network namespaces for allocations, with only a loopback interface.

use crate::error::Error;
use crate::{Network, alloc::netns, link_alias, open_handle};
use model::AllocId;
use std::path::PathBuf;

impl Network {
    /// Creates the namespace, or completes an existing one. [`Network::detach`] removes it.
    pub async fn create_isolated_netns(&self, alloc_id: AllocId) -> Result<PathBuf, Error> {
        let name = self.link_name(alloc_id);
        if let Some(link) = self.find_link(&name).await? {
            let owner = link_alias(&link).unwrap_or("unknown").to_owned();
            return Err(Error::NameConflict { link: name, owner });
        }
        let netns = self.netns_path(alloc_id);
        netns::create(&netns)?;
        let path = netns.clone();
        let set_up = async {
            crate::node::set_loopback_up(&open_handle()?).await?;
            crate::node::set_namespace_sysctls();
            Ok(())
        };
        crate::alloc::veth::blocking(move || netns::run_in(&path, move |runtime| runtime.block_on(set_up))?).await?;
        Ok(netns)
    }
}
