//! Serves `route trace`. A simulation loads programs, which takes the verifier seconds, so it runs on another thread.

use super::super::Reply;
use super::super::report::{mesh_trace, trace};
use super::{Stack, send_reply};
use agent_core::datapath::NetError;
use bpf_loader::{KernelError, Simulation};
use nomad_api::routes::{TraceQuery, TraceReport};
use parking_lot::Mutex;
use std::sync::Arc;
use tokio::task::{JoinError, JoinSet};

/// How many traces may run or wait.
const TRACES_MAX: usize = 32;

#[derive(Default)]
pub(super) struct Traces {
    pub running: JoinSet<Simulated>,
    /// Held during a simulation. One at a time bounds the memory and the CPU time that traces take from the node.
    turn: Arc<Mutex<()>>,
}

pub(super) struct Simulated {
    query: TraceQuery,
    packet: bpf_loader::TraceQuery,
    outcome: Result<Simulation, KernelError>,
    reply: Reply<TraceReport>,
}

impl Stack {
    pub(super) fn start_trace(&mut self, query: TraceQuery, reply: Reply<TraceReport>) {
        if self.traces.running.len() >= TRACES_MAX {
            return send_reply(reply, Err(NetError::TooManyTraces));
        }
        let packet = match trace::test_packet(&query) {
            Ok(packet) => packet,
            Err(error) => return send_reply(reply, Err(error)),
        };
        self.publish_changes();
        let simulate = self.datapath.simulator();
        let turn = Arc::clone(&self.traces.turn);
        self.traces.running.spawn_blocking(move || {
            let _turn = turn.lock();
            Simulated { outcome: simulate(&packet), query, packet, reply }
        });
    }

    pub(super) fn finish_trace(&self, simulated: Result<Simulated, JoinError>) {
        match simulated {
            Ok(Simulated { query, packet, outcome, reply }) => {
                send_reply(reply, outcome.map(|run| self.trace_report(&query, &packet, &run)).map_err(NetError::from));
            }
            Err(error) => tracing::error!(%error, "failed to simulate a packet"),
        }
    }

    fn trace_report(&self, query: &TraceQuery, packet: &bpf_loader::TraceQuery, run: &Simulation) -> TraceReport {
        let image = self.publisher.image();
        let mut report = trace::report(&self.config.node_name, query, packet, run, image, self.publisher.compilation());
        if let Some((routing, target)) = self.routing.as_ref().zip(trace::target(query, packet, run, image)) {
            let rules = self.config.intentions.borrow().clone();
            let tables = mesh_trace::Tables { node: self.config.node_id, routing, rules: rules.as_deref() };
            mesh_trace::add(&mut report, query, target, &tables);
        }
        self.trace_egress(query, report)
    }
}
