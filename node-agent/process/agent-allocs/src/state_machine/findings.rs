//! Keeps what the node observes about tasks in their states.

use super::{AllocStateMachine, Observation};
use model::{TaskEvent, Timestamp};
use std::net::SocketAddr;

impl AllocStateMachine {
    pub(super) fn on_observed(&mut self, now: Timestamp, task: &str, observation: Observation) {
        let mut tasks = self.alloc().task_group().into_iter().flat_map(|group| &group.tasks);
        let limit = tasks.find(|one| one.name == task).map(|task| task.resources.memory_limit_text());
        // The observation may have crossed the task's end.
        let Some(run) = self.tasks.get_mut(task).filter(|run| run.is_up()) else { return };
        let known = run.state.findings.as_ref().map_or(0, |findings| findings.killed_processes);
        if observation.killed_processes > known {
            let processes = match observation.killed_processes - known {
                1 => "a process".to_owned(),
                count => format!("{count} processes"),
            };
            let message = format!("The kernel killed {processes} of the task; {}", limit.unwrap_or_default());
            run.record_event(now, TaskEvent::OUT_OF_MEMORY, &message);
        }
        run.state.change_findings(|findings| {
            findings.stalled_port = observation.stalled_port;
            findings.set_awaited_port(observation.silent_port, now);
            findings.killed_processes = observation.killed_processes.max(known);
            findings.full_volume = observation.full_volume;
            findings.listeners = observation.listeners;
            findings.udp_ports = observation.udp_ports;
            findings.keep_alive_ports = observation.keep_alive_ports;
            findings.is_throttled = observation.is_throttled;
            findings.denied_egress = observation.denied_egress;
        });
    }

    pub(super) fn on_egress_denied(&mut self, task: &str, to: SocketAddr) {
        if let Some(run) = self.tasks.get_mut(task) {
            run.state.change_findings(|findings| findings.denied_egress = Some(to));
        }
    }

    pub(super) fn on_volume_full(&mut self, task: &str, volume: String) {
        if let Some(run) = self.tasks.get_mut(task) {
            run.state.change_findings(|findings| findings.full_volume = volume);
        }
    }

    pub(super) fn on_image_data(&mut self, task: &str, found: drivers::ImageData) {
        let Some(run) = self.tasks.get_mut(task) else { return };
        run.state.change_findings(|findings| {
            findings.has_image_volumes = true;
            findings.has_written_image_volumes |= found == drivers::ImageData::Written;
        });
    }

    /// Templates say this at each rendering, with an empty message if they miss nothing. Only news is an event.
    pub(super) fn on_missing_keys(&mut self, now: Timestamp, task: &str, message: String) {
        let Some(run) = self.tasks.get_mut(task) else { return };
        let is_known = run.state.findings.as_ref().is_some_and(|findings| findings.missing_keys == message);
        if !is_known && !message.is_empty() {
            run.record_event(now, TaskEvent::MISSING_KEYS, &message);
        }
        run.state.change_findings(|findings| findings.missing_keys = message);
    }
}
