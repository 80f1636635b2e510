//! Prepared queries. Every node gets them with the routing data, so that it can answer them by DNS.

use super::Services;
use crate::refusals::invalid;
use crate::watch::modify_indexes::ModifyIndexes;
use crate::{ApplyContext, Store};
use cluster_state::{QueryChange, Refusal, Table};
use imbl::OrdMap;
use model::discovery::prepared_query::QUERIES_MAX;
use model::{LockSessionId, PreparedQuery, QueryId};
use std::sync::Arc;

impl Services {
    /// All prepared queries, ordered by id.
    pub fn prepared_queries(&self) -> impl Iterator<Item = &Arc<PreparedQuery>> + Clone {
        self.prepared_queries.iter().map(|(_, query)| query)
    }

    pub fn prepared_query(&self, id: QueryId) -> Option<&Arc<PreparedQuery>> {
        self.prepared_queries.get(&id)
    }

    pub(crate) fn prepared_query_table(&self) -> &OrdMap<QueryId, Arc<PreparedQuery>> {
        &self.prepared_queries
    }

    pub(crate) fn change_query(
        &mut self,
        at: ApplyContext,
        indexes: &mut ModifyIndexes,
        store: &Store,
        change: &QueryChange,
    ) -> Result<(), Refusal> {
        match change {
            QueryChange::Set(query) => self.set_query(at, store, query)?,
            QueryChange::Delete { id } => {
                let removed = self.prepared_queries.remove(id);
                removed.ok_or_else(|| invalid(&id.to_string(), "prepared query not found"))?;
            }
        }
        indexes.touch_routed(Table::Cluster, at);
        Ok(())
    }

    fn set_query(&mut self, at: ApplyContext, store: &Store, query: &PreparedQuery) -> Result<(), Refusal> {
        let refuse = |reason: &str| Err(invalid(&query.name, reason));
        query.check().map_err(|reason| invalid(&query.name, reason.as_str()))?;
        let existing = self.prepared_queries.get(&query.id);
        if existing.is_none() && self.prepared_queries.len() >= QUERIES_MAX {
            return refuse("reached the limit of 512 prepared queries; delete some first");
        }

        // A template's name counts even if it is empty. Templates and plain queries do not clash with each other.
        let has_same_name = |other: &&Arc<PreparedQuery>| {
            let same_kind = other.template.is_some() == query.template.is_some();
            other.id != query.id && same_kind && other.name.eq_ignore_ascii_case(&query.name)
        };
        let is_named = query.template.is_some() || !query.name.is_empty();
        if is_named && self.prepared_queries().any(|other| has_same_name(&other)) {
            return refuse(&format!("name '{}' aliases an existing query name; choose another", query.name));
        }
        if let Some(id) = query.session.filter(|id| store.lock_session(*id).is_none()) {
            return Err(Refusal::SessionUnknown { id });
        }

        let created_at_index = existing.map_or(at.index, |existing| existing.created_at_index);
        let query = PreparedQuery { created_at_index, modified_at_index: at.index, ..query.clone() };
        self.prepared_queries.insert(query.id, Arc::new(query));
        Ok(())
    }

    /// Deletes the queries that were to last as long as the session.
    pub(crate) fn delete_session_queries(
        &mut self,
        at: ApplyContext,
        indexes: &mut ModifyIndexes,
        session: LockSessionId,
    ) {
        let expired = self.prepared_queries().filter(|query| query.session == Some(session));
        let expired: Vec<QueryId> = expired.map(|query| query.id).collect();
        if expired.is_empty() {
            return;
        }
        for id in &expired {
            self.prepared_queries.remove(id);
        }
        indexes.touch_routed(Table::Cluster, at);
    }
}
