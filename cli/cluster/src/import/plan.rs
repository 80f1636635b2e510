//! Decides what happens to each object, from the two inventories.

use super::object::{Id, Inventory, Kind, Object, Obstacle, Subject};
use std::collections::BTreeSet;

pub const SAME_SECRET: &str = "this cluster has a token with the same secret";

pub struct Rules {
    pub overwrite: bool,
    pub start_jobs: bool,
    /// The token with which the import writes.
    pub own_secret: Option<String>,
}

pub struct Step {
    pub id: Id,
    /// For a job, `is_active` is whether it runs afterwards.
    pub object: Object,
    pub action: Action,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Action {
    Create,
    /// Replaces the object that has this id and this index in the cluster.
    Replace {
        cluster_id: String,
        index: u64,
    },
    /// The cluster has it already.
    Keep,
    Skip(String),
    Fail(String),
}

impl Step {
    pub fn is_write(&self) -> bool {
        matches!(self.action, Action::Create | Action::Replace { .. })
    }

    pub fn is_failure(&self) -> bool {
        matches!(self.action, Action::Fail(_))
    }

    /// Fails the step if it needs one of these objects.
    pub fn fail_without(&mut self, unavailable: &BTreeSet<Id>) {
        if let Some(needed) = self.object.requires.iter().find(|id| self.is_write() && unavailable.contains(id)) {
            self.action = Action::Fail(format!("it needs {needed}, which is not the same in this cluster"));
        }
    }
}

/// The steps in the order of writing.
pub fn steps(wanted: Inventory, existing: &Inventory, rules: &Rules) -> Vec<Step> {
    // A token must not get the rights of another policy that only has the same name.
    let is_foreign = |id: &&Id| id.kind.subject() == Subject::Acl && !wanted.objects.contains_key(id);
    let mut unavailable: BTreeSet<Id> = existing.objects.keys().filter(is_foreign).cloned().collect();
    let mut steps = Vec::with_capacity(wanted.objects.len());
    for (id, mut object) in wanted.objects {
        let present = existing.objects.get(&id);
        let runs_here = present.is_some_and(|present| present.is_active);
        object.is_active = runs_here || (object.is_active && rules.start_jobs);
        if let (Kind::Namespace, Some(present)) = (id.kind, present) {
            object.attachment = present.attachment.clone();
        }
        let action = action(&object, present, existing.disabled.contains(&id.kind), rules);
        let mut step = Step { id, object, action };
        step.fail_without(&unavailable);
        if step.is_failure() && (present.is_none() || step.id.kind.subject() == Subject::Acl) {
            unavailable.insert(step.id.clone());
        }
        steps.push(step);
    }
    steps
}

fn action(object: &Object, present: Option<&Object>, is_disabled: bool, rules: &Rules) -> Action {
    let replace = |present: &Object| Action::Replace { cluster_id: present.cluster_id.clone(), index: present.index };
    let is_own_token = rules.own_secret.as_ref().is_some_and(|secret| object.attachment == **secret);
    match (&object.obstacle, present) {
        (Some(Obstacle::Unneeded(reason)), _) => Action::Skip(reason.clone()),
        (Some(Obstacle::Invalid(reason)), _) => Action::Fail(reason.clone()),
        _ if is_disabled => {
            Action::Fail("this cluster has ACLs turned off for its API; turn them on, or use -only".to_owned())
        }
        (None, None) if is_own_token => Action::Skip(SAME_SECRET.to_owned()),
        (None, None) => Action::Create,
        (None, Some(present)) if present.body != object.body && !rules.overwrite => {
            Action::Fail("it differs in this cluster; -overwrite replaces it".to_owned())
        }
        (None, Some(present)) if present.body != object.body || present.is_active != object.is_active => {
            replace(present)
        }
        (None, Some(_)) => Action::Keep,
    }
}
