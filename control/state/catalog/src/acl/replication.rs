//! Copies of an authoritative region's namespaces, policies, roles and global tokens.
//!
//! Copies are stored in the same tables as local objects, so nothing that reads them differs. A set of keys marks them.
//! Local commands cannot change a copy, and a copy never replaces a local object that differs from it.

use super::{Acl, POLICIES_MAX, TOKENS_MAX};
use crate::namespaces::NAMESPACES_MAX;
use crate::refusals::invalid;
use crate::watch::changes::diff_rows;
use crate::{ApplyContext, Catalog, Namespaces};
use cluster_state::acl::AclChange;
use cluster_state::acl::consul::{ConsulAclChange, ConsulToken};
use cluster_state::acl::replication::{
    ReplicatedEdit, ReplicatedKey as Key, ReplicatedObject as Object, ReplicationChange, ReplicationRecords,
};
use cluster_state::{Refusal, Table};
use imbl::{OrdMap, OrdSet};
use std::collections::BTreeMap;
use std::mem::take;
use std::sync::Arc;

/// Marks which objects are copies, and of which region.
#[derive(Clone, Debug, Default)]
pub(super) struct Copies {
    region: Option<String>,
    keys: OrdSet<Key>,
}

/// How to make a region's copies equal to the authoritative region's objects.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct ReplicationPlan {
    /// In the order in which they must be applied.
    pub edits: Vec<ReplicatedEdit>,
    /// What cannot be copied or removed, with the reason and the next step.
    pub conflicts: BTreeMap<Key, String>,
}

impl Acl {
    /// The region from which this one has copies.
    pub fn authoritative_region(&self) -> Option<&str> {
        self.copies.region.as_deref()
    }

    pub fn is_replicated(&self, key: &Key) -> bool {
        self.copies.keys.contains(key)
    }

    /// Refuses a local change of a copy.
    pub(super) fn check_local_change(&self, change: &AclChange) -> Result<(), Refusal> {
        for key in changed_keys(change) {
            self.check_not_replicated(&key)?;
        }
        Ok(())
    }

    pub(crate) fn check_not_replicated(&self, key: &Key) -> Result<(), Refusal> {
        let Some(region) = self.authoritative_region().filter(|_| self.is_replicated(key)) else { return Ok(()) };
        let name = match key {
            Key::Namespace(name) | Key::Policy(name) => name.clone(),
            Key::ConsulPolicy(id) => id.to_string(),
            Key::Role(id) | Key::ConsulRole(id) => id.to_string(),
            Key::Token(id) | Key::ConsulToken(id) => id.to_string(),
        };
        let is_consul = matches!(key, Key::ConsulPolicy(_) | Key::ConsulRole(_) | Key::ConsulToken(_));
        let how =
            if is_consul { "in a datacenter of that region".to_owned() } else { format!("with -region {region}") };
        Err(invalid(&name, &format!("is a copy from the authoritative region {region:?}; change it there, {how}")))
    }

    fn check_conflicts(
        &self,
        namespaces: &Namespaces,
        object: &Object,
        existing: Option<&Object>,
    ) -> Result<(), Refusal> {
        let is_local = |key: Key| !self.is_replicated(&key);
        let is_built_in =
            |one: &Object| matches!(one, Object::ConsulToken(token) if **token == ConsulToken::anonymous());
        // An upgrade writes the callers of namespaces in each region, so those are no reason to refuse a copy.
        let differs = |local: &Object| !is_built_in(local) && without_callers(local) != without_callers(object);

        // Names are compared with local ones only: two copies may swap theirs, one after the other.
        let is_name_taken = match object {
            Object::Role(role) => {
                self.roles().any(|one| one.name == role.name && one.id != role.id && is_local(Key::Role(one.id)))
            }
            Object::ConsulRole(role) => self
                .consul_role_named(&role.name)
                .is_some_and(|one| one.id != role.id && is_local(Key::ConsulRole(one.id))),
            Object::ConsulPolicy(policy) => self
                .consul_policy_named(&policy.name)
                .is_some_and(|one| one.id != policy.id && is_local(Key::ConsulPolicy(one.id))),
            Object::Namespace(_) | Object::Policy(_) | Object::Token(_) | Object::ConsulToken(_) => false,
        };
        let same_secret = match object {
            Object::Token(token) => self.other_holder(&token.digest, &object.key()),
            Object::ConsulToken(token) => self.other_holder(&token.digest, &object.key()),
            _ => None,
        };

        let reason = if !object.is_global() {
            "it is local to its region".to_owned()
        } else if is_local(object.key()) && existing.is_some_and(differs) {
            "a local one differs from it; make the two equal, or delete the local one".to_owned()
        } else if is_name_taken {
            "a local one has its name; rename or delete that".to_owned()
        } else if let Some(other) = same_secret {
            format!("{} has the same secret; delete that", other.label())
        } else if existing.is_none() && !self.has_room_for(namespaces, object) {
            "too many exist here; delete some".to_owned()
        } else {
            return Ok(());
        };
        Err(invalid("", &reason))
    }

    /// Another token with this secret, which the copy would replace or, on Consul's API, hide.
    fn other_holder(&self, digest: &[u8; 32], copy: &Key) -> Option<Object> {
        let nomad = self.token_by_digest(digest).cloned().map(Object::Token);
        let consul = self.consul_token_by_digest(digest).cloned().map(Object::ConsulToken);
        // A copy may share its secret with another copy of the other API, but with no other token.
        let is_same_kind = |other: &Key| std::mem::discriminant(other) == std::mem::discriminant(copy);
        let clashes = |other: Key| other != *copy && (is_same_kind(&other) || !self.is_replicated(&other));
        nomad.into_iter().chain(consul).find(|other| clashes(other.key()))
    }

    /// Whether the object's table has room for another copy. Copies leave a sixteenth of each table free, so that the
    /// region can always create objects of its own.
    fn has_room_for(&self, namespaces: &Namespaces, object: &Object) -> bool {
        let (count, max) = match object {
            Object::Namespace(_) => (namespaces.table().len(), NAMESPACES_MAX),
            Object::Policy(_) => (self.policies.len(), POLICIES_MAX),
            // Without the built-in read-only policy, which older servers do not have.
            Object::ConsulPolicy(_) => (self.consul.policies.len() - 1, POLICIES_MAX),
            Object::Role(_) => (self.roles.len(), POLICIES_MAX),
            Object::ConsulRole(_) => (self.consul.roles.len(), POLICIES_MAX),
            Object::Token(_) => (self.tokens.len(), TOKENS_MAX),
            Object::ConsulToken(_) => (self.consul.tokens.len(), TOKENS_MAX),
        };
        count < max - max / 16
    }

    fn replicable(&self, namespaces: &Namespaces, key: &Key) -> Option<Object> {
        match key {
            Key::Namespace(name) => namespaces.table().get(name).cloned().map(Object::Namespace),
            Key::Policy(name) => self.policy(name).cloned().map(Object::Policy),
            Key::ConsulPolicy(id) => self.consul_policy(*id).cloned().map(Object::ConsulPolicy),
            Key::Role(id) => self.role(*id).cloned().map(Object::Role),
            Key::ConsulRole(id) => self.consul_role(*id).cloned().map(Object::ConsulRole),
            Key::Token(id) => self.token(*id).cloned().map(Object::Token),
            Key::ConsulToken(id) => self.consul_token(*id).cloned().map(Object::ConsulToken),
        }
    }
}

/// The object in its portable form, and a namespace without its list of callers.
fn without_callers(object: &Object) -> Object {
    match object.portable() {
        Object::Namespace(namespace) => Object::Namespace(Arc::new(cluster_state::Namespace {
            allow_from: None,
            ..Arc::unwrap_or_clone(namespace)
        })),
        other => other,
    }
}

impl Catalog {
    /// The edits that bring a region that has copied `older` up to date. If `older` is empty, they copy everything.
    pub fn replicated_edits_since(&self, older: &Catalog) -> Vec<ReplicatedEdit> {
        let old = &older.acl;
        let new = &self.acl;
        let mut edits = Vec::new();
        diff(older.namespaces.table(), self.namespaces.table(), Object::Namespace, &mut edits);
        diff(&old.policies, &new.policies, Object::Policy, &mut edits);
        diff(&old.consul.policies, &new.consul.policies, Object::ConsulPolicy, &mut edits);
        diff(&old.roles, &new.roles, Object::Role, &mut edits);
        diff(&old.consul.roles, &new.consul.roles, Object::ConsulRole, &mut edits);
        diff(&old.tokens, &new.tokens, Object::Token, &mut edits);
        diff(&old.consul.tokens, &new.consul.tokens, Object::ConsulToken, &mut edits);
        edits
    }

    /// Plans the copying of `wanted`, which are all the authoritative region's objects in their portable form.
    pub fn plan_replication(&self, wanted: &BTreeMap<Key, Object>) -> ReplicationPlan {
        let mut trial = self.clone();
        let mut plan = ReplicationPlan::default();
        // Removals come first, because new copies may need their names or secrets. In reverse order of the keys, tokens
        // are removed before their roles and policies.
        for key in self.acl.copies.keys.iter().rev().filter(|key| !wanted.contains_key(key)) {
            plan.try_edit(&mut trial, ReplicatedEdit::Remove(key.clone()));
        }

        // The keys are in the order of dependencies, so an object's policies and roles are tried before it.
        for (key, object) in wanted {
            if let Some(blocker) = plan.blocker_of(object, wanted) {
                plan.conflicts.insert(key.clone(), format!("{} is not copied until {blocker} is", object.label()));
            } else if !self.acl.is_replicated(key)
                || self.acl.replicable(&self.namespaces, key).is_none_or(|copy| !self.is_current_copy(&copy, object))
            {
                plan.try_edit(&mut trial, ReplicatedEdit::Set(object.clone()));
            }
            // An outdated copy might grant what has been revoked.
            if plan.conflicts.contains_key(key) && self.acl.is_replicated(key) && !matches!(key, Key::Namespace(_)) {
                plan.try_edit(&mut trial, ReplicatedEdit::Remove(key.clone()));
            }
        }
        plan
    }

    /// Whether copying the original again would change nothing. A namespace keeps its callers if the original lists none, and
    /// gets none below the level that knows them.
    fn is_current_copy(&self, copy: &Object, original: &Object) -> bool {
        if let Object::Namespace(wanted) = original
            && (wanted.allow_from.is_none() || self.feature_level < crate::features::CLOSED_BY_DEFAULT)
        {
            return without_callers(copy) == without_callers(original);
        }
        copy.portable() == *original
    }

    pub(super) fn change_replication(&mut self, at: ApplyContext, change: &ReplicationChange) -> Result<(), Refusal> {
        match change {
            ReplicationChange::Copy { region, edits } => {
                if let Some(other) = self.acl.authoritative_region().filter(|other| other != region) {
                    return Err(invalid(region, &format!("cannot be copied while there are copies of {other:?}")));
                }
                self.acl.copies.region = Some(region.clone());
                for edit in edits {
                    // An edit that conflicts is skipped. The leader reports the conflict when it plans again.
                    let _ = self.edit_copy(at, edit);
                }
            }
            ReplicationChange::Release { keep_tokens } => {
                let Copies { keys, .. } = take(&mut self.acl.copies);
                if !keep_tokens {
                    for key in keys.iter().filter(|key| key.is_token()) {
                        self.remove_replicable(at, key)?;
                    }
                }
            }
        }
        Ok(())
    }

    /// Sets or removes one copy. Changes nothing if it fails.
    fn edit_copy(&mut self, at: ApplyContext, edit: &ReplicatedEdit) -> Result<(), Refusal> {
        match edit {
            ReplicatedEdit::Remove(key) if !self.acl.is_replicated(key) => {}
            ReplicatedEdit::Remove(key) => {
                self.remove_replicable(at, key)?;
                self.acl.copies.keys.remove(key);
            }
            ReplicatedEdit::Set(object) => {
                let key = object.key();
                let existing = self.acl.replicable(&self.namespaces, &key);
                self.acl.check_conflicts(&self.namespaces, object, existing.as_ref())?;
                let created = existing.map_or(at.index, |existing| existing.created_at_index());
                self.put_replicable(at, object.with_indexes(created, at.index))?;
                self.acl.copies.keys.insert(key);
            }
        }
        Ok(())
    }

    /// Stores a copy. Its references are not checked, because in the authoritative region, too, a token may outlive its
    /// policies and roles.
    fn put_replicable(&mut self, at: ApplyContext, object: Object) -> Result<(), Refusal> {
        match object {
            Object::Namespace(namespace) => {
                self.set_namespace(at, &namespace)?;
                self.indexes.touch(Table::Cluster, at);
            }
            Object::Policy(policy) => self.acl.set_policy(at, &policy)?,
            Object::ConsulPolicy(policy) => {
                super::consul::check_policy(&policy)?;
                self.acl.consul.policies.insert(policy.id, policy);
            }
            Object::Role(role) => {
                super::nomad::check_role(&role)?;
                self.acl.roles.insert(role.id, role);
            }
            Object::ConsulRole(role) => {
                super::consul::check_sizes(&role.name, &role.description, &role.grants, &[])?;
                self.acl.consul.roles.insert(role.id, role);
            }
            Object::Token(token) => {
                super::nomad::check_token(&token)?;
                // The old token goes first, so that its secret does not stay in the index by digest.
                self.acl.remove_token(token.accessor);
                self.acl.insert_token(Arc::unwrap_or_clone(token));
            }
            Object::ConsulToken(token) => {
                super::consul::check_sizes("token", &token.description, &token.grants, &token.roles)?;
                self.acl.consul.remove_token(token.accessor);
                self.acl.consul.insert_token(Arc::unwrap_or_clone(token));
            }
        }
        Ok(())
    }

    /// Removes a copy. A built-in object returns to its defaults instead.
    fn remove_replicable(&mut self, at: ApplyContext, key: &Key) -> Result<(), Refusal> {
        match key {
            Key::Namespace(name) => {
                if name == model::namespace::DEFAULT {
                    self.namespaces.reset_default();
                    self.review_route_owners(at);
                } else {
                    self.delete_namespace(at, name)?;
                }
                self.indexes.touch(Table::Cluster, at);
            }
            Key::Policy(name) => {
                self.acl.policies.remove(name);
            }
            Key::ConsulPolicy(id) => {
                self.acl.consul.policies.remove(id);
            }
            Key::Role(id) => {
                self.acl.roles.remove(id);
            }
            Key::ConsulRole(id) => {
                self.acl.consul.roles.remove(id);
            }
            Key::Token(id) => self.acl.remove_token(*id),
            Key::ConsulToken(id) => {
                self.acl.consul.remove_token(*id);
                if *id == ConsulToken::ANONYMOUS {
                    self.acl.consul.insert_token(ConsulToken::anonymous());
                }
            }
        }
        Ok(())
    }
}

impl ReplicationPlan {
    /// Adds the edit if it succeeds on `trial`, and otherwise its conflict.
    fn try_edit(&mut self, trial: &mut Catalog, edit: ReplicatedEdit) {
        let at = trial.dry_run_context();
        let reason = match trial.edit_copy(at, &edit) {
            Ok(()) => {
                self.edits.push(edit);
                return;
            }
            Err(Refusal::StoreInvalid { reason, .. }) => reason,
            Err(other) => other.to_string(),
        };

        let (key, conflict) = match edit {
            ReplicatedEdit::Set(object) => (object.key(), format!("{} is not copied: {reason}", object.label())),
            ReplicatedEdit::Remove(key) => {
                let label = trial.acl.replicable(&trial.namespaces, &key).map(|copy| copy.label()).unwrap_or_default();
                (key, format!("{label} was deleted there, but here it {reason}"))
            }
        };
        self.conflicts.insert(key, conflict);
    }

    /// A policy or role of the object that is not copied. Without it, or with a local one of its name, the object would
    /// have other rights here than in its own region.
    fn blocker_of(&self, object: &Object, wanted: &BTreeMap<Key, Object>) -> Option<String> {
        if self.conflicts.is_empty() {
            return None;
        }
        let blocker = object.references().into_iter().find(|key| self.conflicts.contains_key(key))?;
        wanted.get(&blocker).map(Object::label)
    }
}

impl Copies {
    pub(super) fn records(&self) -> ReplicationRecords {
        ReplicationRecords { region: self.region.clone(), copies: self.keys.iter().cloned().collect() }
    }

    pub(super) fn from_records(records: ReplicationRecords) -> Self {
        Self { region: records.region, keys: records.copies.into_iter().collect() }
    }
}

fn diff<K: Ord, V: Clone + Eq>(
    older: &OrdMap<K, V>,
    newer: &OrdMap<K, V>,
    to_object: fn(V) -> Object,
    edits: &mut Vec<ReplicatedEdit>,
) {
    diff_rows(older, newer, |row| {
        // An object that is not global counts as absent.
        let before = row.before.map(to_object).filter(Object::is_global);
        let after = row.after.map(to_object).filter(Object::is_global);
        if let Some(object) = after {
            edits.push(ReplicatedEdit::Set(object.portable()));
        } else if let Some(object) = before {
            edits.push(ReplicatedEdit::Remove(object.key()));
        }
    });
}

/// The existing objects that a local command would change. Adding a token fails by itself if that exists.
fn changed_keys(change: &AclChange) -> Vec<Key> {
    match change {
        AclChange::UpdateToken { accessor, .. } => vec![Key::Token(*accessor)],
        AclChange::RetypeToken(token) => vec![Key::Token(token.accessor)],
        AclChange::DeleteTokens(accessors) => accessors.iter().copied().map(Key::Token).collect(),
        AclChange::SetPolicy(policy) => vec![Key::Policy(policy.name.clone())],
        AclChange::DeletePolicy { name } => vec![Key::Policy(name.clone())],
        AclChange::SetRole(role) => vec![Key::Role(role.id)],
        AclChange::DeleteRole { id } => vec![Key::Role(*id)],
        AclChange::Consul(change) => match change {
            ConsulAclChange::Bootstrap(_) | ConsulAclChange::AddToken(_) => Vec::new(),
            ConsulAclChange::UpdateToken(token) => vec![Key::ConsulToken(token.accessor)],
            ConsulAclChange::DeleteTokens(accessors) => accessors.iter().copied().map(Key::ConsulToken).collect(),
            ConsulAclChange::SetPolicy(policy) => vec![Key::ConsulPolicy(policy.id)],
            ConsulAclChange::DeletePolicy(id) => vec![Key::ConsulPolicy(*id)],
            ConsulAclChange::SetRole(role) => vec![Key::ConsulRole(role.id)],
            ConsulAclChange::DeleteRole(id) => vec![Key::ConsulRole(*id)],
        },
        AclChange::Bootstrap(_)
        | AclChange::AddToken(_)
        | AclChange::PublishSettings { .. }
        | AclChange::Sso(_)
        | AclChange::Login { .. }
        | AclChange::Replicate(_) => Vec::new(),
    }
}
