//! HTTP between services, with the ingress's engine, and the listeners of gateways.
//!
//! ```text
//! program ─> outbound: chain (route, split, subset) ─> engine ══ tunnel ══> inbound: intentions ─> engine ─> instance
//! client ──> listeners: hosts ─┘                                                                     └─> external
//! ```
//!
//! The engine reads and forwards requests, retries and counts. This module supplies its routers and dialers.

mod affinity;
mod chain;
mod departure;
mod external;
mod hosts;
mod inbound;
mod listeners;
mod outbound;
pub mod protocol;
mod relay;
mod request;
mod table;
#[cfg(test)]
mod tests;

pub use inbound::FirstConnection;
pub use listeners::{Listener, identities, listeners, serve_listener};
pub use relay::relay;
pub use table::Table;

use crate::outbound::Dialer;
use crate::protocol::TrafficEntry;
use external::Connector;
use ingress::embed::{Engine, Engines, Requests};
use outbound::Pools;
use protocol::HttpEvents;
use std::cell::{Cell, OnceCell};
use std::rc::Rc;
use std::sync::Arc;
use traffic::Transport;

/// What the workers' engines share. Clones are handles.
#[derive(Clone, Default)]
pub struct HttpState(Arc<Engines>);

/// A worker's engine, which starts with the first connection that needs it.
pub struct HttpEngine {
    state: HttpState,
    dialer: Rc<Dialer>,
    engine: OnceCell<Rc<Engine>>,
    is_draining: Cell<bool>,
    pools: Pools,
    external: Rc<Connector>,
}

impl HttpState {
    pub fn events(&self) -> HttpEvents {
        HttpEvents(self.0.events().collect())
    }

    /// Takes the requests that were counted since the last call.
    pub fn take_traffic(&self) -> Vec<TrafficEntry> {
        self.0.take_requests().into_iter().map(traffic_entry).collect()
    }
}

fn traffic_entry(Requests { caller, service, instance, is_layered, stats }: Requests) -> TrafficEntry {
    let transport = match is_layered {
        Some(true) => Transport::Mtls,
        Some(false) => Transport::Plain,
        None => Transport::Unknown,
    };
    TrafficEntry { source: caller, destination: service, instance, transport, http: stats, ..Default::default() }
}

impl HttpEngine {
    pub fn new(state: HttpState, dialer: Rc<Dialer>) -> Self {
        Self {
            state,
            dialer,
            engine: OnceCell::new(),
            is_draining: Cell::new(false),
            pools: Pools::default(),
            external: Rc::default(),
        }
    }

    /// From now on, connections close between two requests.
    pub fn drain(&self) {
        self.is_draining.set(true);
        if let Some(engine) = self.engine.get() {
            engine.drain();
        }
    }

    /// Closes the pooled connections that are not needed any more.
    pub fn on_second(&self) {
        if let Some(engine) = self.engine.get() {
            self.pools.on_second(engine, &self.dialer.shared.tables());
        }
    }

    fn engine(&self) -> &Engine {
        self.engine.get_or_init(|| {
            let engine = self.state.0.start();
            if self.is_draining.get() {
                engine.drain();
            }
            engine
        })
    }
}
