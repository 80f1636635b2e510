//! The ACL settings that servers publish from their configuration. The strictest of them apply.

use super::Acl;
use crate::{Catalog, Cluster};
use imbl::OrdMap;
use model::ServerId;
use model::acl::AclSettings;

impl Acl {
    /// The strictest ACL settings that servers have published. Those of a removed server count until another one
    /// publishes a setting for the same API.
    pub fn published_settings(&self) -> AclSettings {
        self.settings.values().copied().fold(AclSettings::default(), AclSettings::strictest)
    }

    /// Carries the published settings over a restore, because they describe the servers and not the snapshot.
    pub(crate) fn keep_settings(&mut self, before: &Self) {
        self.settings = before.settings.clone();
    }

    /// The published settings as they would be after the server has published `settings`.
    pub(super) fn settings_with(
        &self,
        cluster: &Cluster,
        server: ServerId,
        settings: AclSettings,
    ) -> OrdMap<ServerId, AclSettings> {
        let mut all = OrdMap::new();
        for (id, published) in self.settings.iter() {
            if *id == server {
                continue;
            }
            let is_member = cluster.server_table().contains_key(id);
            let kept = if is_member { *published } else { published.without(settings) };
            if kept != AclSettings::default() {
                all.insert(*id, kept);
            }
        }

        // A missing setting never replaces one that the server has published before.
        let own = settings.or(self.settings.get(&server).copied().unwrap_or_default());
        if own != AclSettings::default() {
            all.insert(server, own);
        }
        all
    }
}

impl Catalog {
    /// Whether the server has already published these settings, so that publishing them again would change nothing.
    pub fn has_acl_settings(&self, server: ServerId, settings: AclSettings) -> bool {
        self.acl.settings_with(&self.cluster, server, settings) == self.acl.settings
    }
}
