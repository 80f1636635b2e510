//! Intentions: which services may connect to which through the service mesh.

use crate::store::invalid;
use crate::{ApplyContext, Catalog};
use model::{Index, Intention, IntentionChange, Refusal, Table};
use std::sync::Arc;

/// Agents get all of them in one answer.
const INTENTIONS_MAX: usize = 1 << 12;

impl Catalog {
    /// Ordered by source and destination.
    pub fn intentions(&self) -> impl Iterator<Item = &Arc<Intention>> {
        self.intentions.values()
    }

    pub fn intention(&self, source: &str, destination: &str) -> Option<&Arc<Intention>> {
        self.intentions.get(&(source.to_owned(), destination.to_owned()))
    }

    pub(crate) fn change_intention(&mut self, at: ApplyContext, change: &IntentionChange) -> Result<(), Refusal> {
        match change {
            IntentionChange::Set(intention) => {
                let key = intention_key(intention);
                let named = format!("{} => {}", key.0, key.1);
                intention.check().map_err(|reason| invalid(&named, reason.as_str()))?;
                let existing = self.intentions.get(&key).map(|existing| existing.created_at_index);
                if existing.is_none() && self.intentions.len() >= INTENTIONS_MAX {
                    let reason = format!("reached the limit of {INTENTIONS_MAX} intentions; delete some first");
                    return Err(invalid(&named, &reason));
                }
                let created_at_index: Index = existing.unwrap_or(at.index);
                let intention = Intention { created_at_index, modified_at_index: at.index, ..intention.clone() };
                self.intentions.insert(key, Arc::new(intention));
            }
            IntentionChange::Delete { source, destination } => {
                let removed = self.intentions.remove(&(source.clone(), destination.clone()));
                let named = format!("{source} => {destination}");
                removed.ok_or_else(|| invalid(&named, "intention not found; see `meshctl intention list`"))?;
            }
        }
        self.touch(Table::Cluster, at);
        Ok(())
    }
}

pub(crate) fn intention_key(intention: &Intention) -> (String, String) {
    (intention.source.clone(), intention.destination.clone())
}
