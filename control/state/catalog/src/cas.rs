//! Check-and-set for configuration objects: a change applies only if the record's modify index still matches. A
//! read-modify-write would otherwise undo concurrent writes.

use crate::refusals::{check_cas, invalid};
use crate::{Acl, Catalog};
use cluster_state::acl::consul::{ConsulAclChange, ConsulPolicy, ConsulRole};
use cluster_state::acl::{AclChange, AclPolicy, AclRole, AclToken};
use cluster_state::{
    Command, Intention, IntentionChange, LinkChange, NamespaceChange, NodePool, PoolChange, Quota, QuotaChange, Refusal,
};
use model::Index;

impl Catalog {
    /// Checks that the record that the command changes was last changed at `since`. An index of zero requires that the
    /// record does not exist yet.
    pub(crate) fn check_unchanged(&self, since: Index, change: &Command) -> Result<(), Refusal> {
        let (name, modified) =
            self.last_change(change).ok_or_else(|| invalid("cas", "is not supported for this command"))?;
        check_cas(&name, Some(since), modified)
    }

    /// The name of the record that the command changes, and when it was last changed, if it exists. `None` for commands
    /// that do not change such a record.
    fn last_change(&self, change: &Command) -> Option<(String, Option<Index>)> {
        let (name, modified) = match change {
            Command::ChangeNamespace(change) => {
                let name = match change {
                    NamespaceChange::Set(namespace) => &namespace.name,
                    NamespaceChange::Delete { name } => name,
                };
                (name.clone(), self.namespaces.table().get(name).map(|existing| existing.modified_at_index))
            }
            Command::ChangeQuota(QuotaChange::Set(Quota { name, .. }) | QuotaChange::Delete { name }) => {
                (name.clone(), self.namespaces.quota(name).map(|existing| existing.modified_at_index))
            }
            Command::ChangePool(PoolChange::Set(NodePool { name, .. }) | PoolChange::Delete { name }) => {
                (name.clone(), self.cluster.pool_table().get(name).map(|existing| existing.modified_at_index))
            }
            Command::ChangeIntention(
                IntentionChange::Set(Intention { source, destination, .. })
                | IntentionChange::Replace { source, destination, .. }
                | IntentionChange::Delete { source, destination },
            ) => {
                let existing = self.mesh.intention(source, destination);
                (format!("{source} => {destination}"), existing.map(|existing| existing.modified_at_index))
            }
            Command::ChangeLink(LinkChange::Update(link)) => {
                (link.region.clone(), self.regions.link(link.id).map(|existing| existing.modified_at_index))
            }
            Command::ChangeAcl(change) => return self.acl.last_change(change),
            _ => return None,
        };
        Some((name, modified))
    }
}

impl Acl {
    fn last_change(&self, change: &AclChange) -> Option<(String, Option<Index>)> {
        Some(match change {
            AclChange::SetPolicy(AclPolicy { name, .. }) | AclChange::DeletePolicy { name } => {
                (name.clone(), self.policy(name).map(|existing| existing.modified_at_index))
            }
            AclChange::SetRole(AclRole { id, .. }) | AclChange::DeleteRole { id } => {
                (id.to_string(), self.role(*id).map(|existing| existing.modified_at_index))
            }
            AclChange::UpdateToken { accessor, .. } | AclChange::RetypeToken(AclToken { accessor, .. }) => {
                (accessor.to_string(), self.token(*accessor).map(|existing| existing.modified_at_index))
            }
            AclChange::Consul(ConsulAclChange::SetPolicy(ConsulPolicy { id, .. })) => {
                (id.to_string(), self.consul_policy(*id).map(|existing| existing.modified_at_index))
            }
            AclChange::Consul(ConsulAclChange::SetRole(ConsulRole { id, .. })) => {
                (id.to_string(), self.consul_role(*id).map(|existing| existing.modified_at_index))
            }
            AclChange::Bootstrap(_)
            | AclChange::AddToken(_)
            | AclChange::DeleteTokens(_)
            | AclChange::Consul(_)
            | AclChange::Sso(_)
            | AclChange::Login { .. }
            | AclChange::Replicate(_)
            | AclChange::PublishSettings { .. } => return None,
        })
    }
}
