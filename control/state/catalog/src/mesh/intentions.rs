//! Intentions: which services may connect to which through the service mesh.

use super::Mesh;
use crate::refusals::invalid;
use crate::{ApplyContext, Catalog};
use cluster_state::mesh::intention::IntentionDetails;
use cluster_state::{Intention, IntentionChange, Refusal, Table};
use imbl::OrdMap;
use std::sync::Arc;

/// Maximum number of intentions. Agents get all of them in one response.
const INTENTIONS_MAX: usize = 1 << 12;

impl Mesh {
    /// All intentions, ordered by source and destination.
    pub fn intentions(&self) -> impl Iterator<Item = &Arc<Intention>> {
        self.intentions.values()
    }

    pub fn intention(&self, source: &str, destination: &str) -> Option<&Arc<Intention>> {
        self.intentions.get(&(source.to_owned(), destination.to_owned()))
    }

    pub(crate) fn intention_table(&self) -> &OrdMap<(String, String), Arc<Intention>> {
        &self.intentions
    }

    /// Stores the intention in place of the one at `old`, if that exists.
    fn put_intention(&mut self, at: ApplyContext, old: &(String, String), new: &Intention) -> Result<(), Refusal> {
        let key = intention_key(new);
        let named = format!("{} => {}", key.0, key.1);
        new.check().map_err(|reason| invalid(&named, reason.as_str()))?;
        if key != *old && self.intentions.contains_key(&key) {
            return Err(invalid(&named, "duplicate intention found; change that one instead"));
        }
        if !self.intentions.contains_key(old) && self.intentions.len() >= INTENTIONS_MAX {
            let reason = format!("reached the limit of {INTENTIONS_MAX} intentions; delete some first");
            return Err(invalid(&named, &reason));
        }

        // An intention that is changed or moved keeps its id and its time of creation.
        let existing = self.intentions.remove(old);
        let created_at_index = existing.as_ref().map_or(at.index, |existing| existing.created_at_index);
        let earlier = existing.as_ref().and_then(|existing| existing.details.as_ref());
        let details = new.details.clone().map(|details| IntentionDetails {
            id: earlier.map_or(details.id, |earlier| earlier.id),
            created_at: earlier.map_or(at.time, |earlier| earlier.created_at),
            updated_at: at.time,
            ..details
        });
        let intention = Intention { details, created_at_index, modified_at_index: at.index, ..new.clone() };
        self.intentions.insert(key, Arc::new(intention));
        Ok(())
    }
}

impl Catalog {
    pub(crate) fn change_intention(&mut self, at: ApplyContext, change: &IntentionChange) -> Result<(), Refusal> {
        match change {
            IntentionChange::Set(intention) => self.mesh.put_intention(at, &intention_key(intention), intention)?,
            IntentionChange::Replace { source, destination, intention } => {
                self.mesh.put_intention(at, &(source.clone(), destination.clone()), intention)?;
            }
            IntentionChange::Delete { source, destination } => {
                let removed = self.mesh.intentions.remove(&(source.clone(), destination.clone()));
                let named = format!("{source} => {destination}");
                removed.ok_or_else(|| invalid(&named, "intention not found; see `meshctl intention list`"))?;
            }
        }
        self.on_config_changed(at);
        self.indexes.touch(Table::Cluster, at);
        Ok(())
    }
}

pub(crate) fn intention_key(intention: &Intention) -> (String, String) {
    (intention.source.clone(), intention.destination.clone())
}
