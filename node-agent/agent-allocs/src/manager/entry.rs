//! One allocation in the manager's table.

use super::reconcile::Existing;
use crate::AllocSnapshot;
use crate::runner::RunnerCommand;
use model::{AllocUpdate, Allocation};
use std::sync::Arc;
use tokio::sync::mpsc;

pub struct Entry {
    /// The allocation as the servers last sent it.
    pub alloc: Allocation,
    /// Its tasks have ended and will not start again.
    pub ended: bool,
    pub report: Arc<AllocUpdate>,
    /// `None` if the allocation has had no runner under this run of the agent.
    pub runner: Option<mpsc::UnboundedSender<RunnerCommand>>,
    /// The servers do not know the allocation, so its end need not be reported.
    pub unlisted: bool,
}

impl Entry {
    pub fn running(alloc: Allocation, report: AllocUpdate, runner: mpsc::UnboundedSender<RunnerCommand>) -> Self {
        Self { alloc, ended: false, report: Arc::new(report), runner: Some(runner), unlisted: false }
    }

    pub fn ended(alloc: Allocation, report: AllocUpdate) -> Self {
        Self { alloc, ended: true, report: Arc::new(report), runner: None, unlisted: false }
    }

    /// Sends a command to the allocation's runner. If there is none, or it has ended, the command is dropped.
    pub fn send(&self, command: RunnerCommand) {
        if let Some(runner) = &self.runner {
            let _ = runner.send(command);
        }
    }

    /// Whether the allocation still occupies the node. After its end it does so until its runner has torn it down.
    pub fn is_live(&self) -> bool {
        !self.ended || self.runner.as_ref().is_some_and(|runner| !runner.is_closed())
    }

    pub fn as_existing(&self) -> Existing<'_> {
        Existing { alloc: &self.alloc, ended: self.ended }
    }

    pub fn snapshot(&self) -> AllocSnapshot {
        AllocSnapshot { alloc: self.alloc.clone(), report: Arc::clone(&self.report) }
    }
}
