//! The routing on its way from the servers' catalogs to the agents, through elections, restarts and lost sessions.

use catalog::{Catalog, Routing};
use model::{RoutingJournal, RoutingSnapshot};
use wire::digest::RoutingDigester;

use crate::Violation;

/// What one server has recorded. It follows the catalog at its own times, so no two servers have the same steps.
#[derive(Default)]
pub(super) struct Feed {
    routing: Routing,
    journal: RoutingJournal,
}

/// What one agent has received.
#[derive(Default)]
pub(super) struct Received {
    state: Option<RoutingSnapshot>,
    /// Whether the current session has sent or confirmed it.
    is_confirmed: bool,
}

impl Feed {
    pub fn follow(&mut self, catalog: &Catalog) {
        if catalog.routing_generation() != self.routing.state().generation {
            self.journal.record(self.routing.update(catalog), self.routing.state());
        }
    }

    /// Brings an agent up to date as a session does. Checks the result if that is a new session.
    pub fn send(&mut self, catalog: &Catalog, agent: &mut Received) -> Result<(), Violation> {
        self.follow(catalog);
        let newest = self.journal.state();
        let held = agent.state.as_ref().map(|state| state.generation);
        if held > Some(newest.generation) || (held == Some(newest.generation) && agent.is_confirmed) {
            return Ok(());
        }
        let digest = |state: &RoutingSnapshot| RoutingDigester::default().digest(state);
        let updated = agent.state.take().and_then(|mut state| {
            state.apply(self.journal.since(state.generation)?);
            (agent.is_confirmed || digest(&state) == digest(newest)).then_some(state)
        });
        agent.state = Some(updated.unwrap_or_else(|| newest.clone()));
        if std::mem::replace(&mut agent.is_confirmed, true) { Ok(()) } else { agent.check(catalog) }
    }
}

impl Received {
    pub fn state(&self) -> Option<&RoutingSnapshot> {
        self.state.as_ref()
    }

    pub fn on_session_opened(&mut self) {
        self.is_confirmed = false;
    }

    pub fn check(&self, catalog: &Catalog) -> Result<(), Violation> {
        let right = catalog.routing();
        if self.state.as_ref() == Some(&right) {
            return Ok(());
        }
        let what = format!("it has {:?} instead of {right:?}", self.state);
        Err(Violation { invariant: "an agent has exactly the catalog's routing", what })
    }
}
