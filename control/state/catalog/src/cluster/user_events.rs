//! User events, as fired by `consul event`. Only the most recent ones are kept.

use super::Cluster;
use crate::ApplyContext;
use crate::refusals::invalid;
use crate::watch::modify_indexes::ModifyIndexes;
use cluster_state::store::user_event::EVENTS_MAX;
use cluster_state::{Refusal, Table, UserEvent};
use std::sync::Arc;

impl Cluster {
    /// The last user events, oldest first.
    pub fn user_events(&self) -> impl DoubleEndedIterator<Item = &Arc<UserEvent>> {
        self.user_events.values()
    }

    pub(crate) fn fire_event(
        &mut self,
        at: ApplyContext,
        indexes: &mut ModifyIndexes,
        event: &UserEvent,
    ) -> Result<(), Refusal> {
        event.check().map_err(|reason| invalid(&event.name, reason.as_str()))?;
        self.user_events.insert(at.index, Arc::new(UserEvent { fired_at_index: at.index, ..event.clone() }));
        if self.user_events.len() > EVENTS_MAX {
            self.user_events = self.user_events.without_min().1;
        }
        indexes.touch(Table::Cluster, at);
        Ok(())
    }
}
