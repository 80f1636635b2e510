//! Prepared queries, which every node gets to answer them by DNS, and user events.

use crate::store::invalid;
use crate::{ApplyContext, Catalog};
use model::service::prepared_query::QUERIES_MAX;
use model::store::user_event::EVENTS_MAX;
use model::{LockSessionId, PreparedQuery, QueryChange, QueryId, Refusal, Table, UserEvent};
use std::sync::Arc;

impl Catalog {
    /// Ordered by id.
    pub fn queries(&self) -> impl Iterator<Item = &Arc<PreparedQuery>> + Clone {
        self.queries.iter().map(|(_, query)| query)
    }

    pub fn query(&self, id: QueryId) -> Option<&Arc<PreparedQuery>> {
        self.queries.get(&id)
    }

    /// The last user events, oldest first.
    pub fn user_events(&self) -> impl DoubleEndedIterator<Item = &Arc<UserEvent>> {
        self.user_events.values()
    }

    pub(crate) fn fire_event(&mut self, at: ApplyContext, event: &UserEvent) -> Result<(), Refusal> {
        event.check().map_err(|reason| invalid(&event.name, reason.as_str()))?;
        self.user_events.insert(at.index, Arc::new(UserEvent { fired_at_index: at.index, ..event.clone() }));
        if self.user_events.len() > EVENTS_MAX {
            self.user_events = self.user_events.without_min().1;
        }
        self.touch(Table::Cluster, at);
        Ok(())
    }

    pub(crate) fn change_query(&mut self, at: ApplyContext, change: &QueryChange) -> Result<(), Refusal> {
        match change {
            QueryChange::Set(query) => self.set_query(at, query)?,
            QueryChange::Delete { id } => {
                let removed = self.queries.remove(id);
                removed.ok_or_else(|| invalid(&id.to_string(), "prepared query not found"))?;
            }
        }
        self.on_queries_changed(at);
        Ok(())
    }

    fn set_query(&mut self, at: ApplyContext, query: &PreparedQuery) -> Result<(), Refusal> {
        let refuse = |reason: &str| Err(invalid(&query.name, reason));
        query.check().map_err(|reason| invalid(&query.name, reason.as_str()))?;
        let existing = self.queries.get(&query.id);
        if existing.is_none() && self.queries.len() >= QUERIES_MAX {
            return refuse("reached the limit of 512 prepared queries; delete some first");
        }
        let has_same_name = |other: &&Arc<PreparedQuery>| {
            let same_kind = other.template.is_some() == query.template.is_some();
            other.id != query.id && same_kind && other.name.eq_ignore_ascii_case(&query.name)
        };
        let is_named = query.template.is_some() || !query.name.is_empty();
        if is_named && self.queries().any(|other| has_same_name(&other)) {
            return refuse(&format!("name '{}' aliases an existing query name; choose another", query.name));
        }
        if let Some(id) = query.session.filter(|id| self.lock_session(*id).is_none()) {
            return Err(Refusal::SessionUnknown { id });
        }
        let created_at_index = existing.map_or(at.index, |existing| existing.created_at_index);
        let query = PreparedQuery { created_at_index, modified_at_index: at.index, ..query.clone() };
        self.queries.insert(query.id, Arc::new(query));
        Ok(())
    }

    /// Deletes the queries that were to last as long as the session.
    pub(crate) fn delete_session_queries(&mut self, at: ApplyContext, session: LockSessionId) {
        let expired = self.queries().filter(|query| query.session == Some(session));
        let expired: Vec<QueryId> = expired.map(|query| query.id).collect();
        if !expired.is_empty() {
            expired.iter().for_each(|id| drop(self.queries.remove(id)));
            self.on_queries_changed(at);
        }
    }

    fn on_queries_changed(&mut self, at: ApplyContext) {
        self.routing_modified = at.index;
        self.touch(Table::Cluster, at);
    }
}
