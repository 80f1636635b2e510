//! One allocation in the manager's table.

use crate::AllocSnapshot;
use crate::exclusion;
use crate::runner::RunnerCommand;
use crate::state_machine::AllocStateMachine;
use model::alloc::assignments::Existing;
use model::{AllocId, AllocUpdate, Allocation};
use std::sync::Arc;
use tokio::sync::mpsc;
use tokio::time::Instant;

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
    pub admission: Admission,
    /// When this run of the agent first saw a restart wait for its permit.
    pub restart_pending_since: Option<Instant>,
}

/// Whether an allocation may begin its setup.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Admission {
    /// It has yet to be compared with the other allocations.
    Pending,
    BlockedBy(AllocId),
    Admitted,
}

impl Admission {
    /// An allocation that was set up before may have running tasks, so others have to wait for it.
    pub fn initial(machine: &AllocStateMachine) -> Self {
        if machine.was_set_up() || !exclusion::is_exclusive(machine.alloc()) { Self::Admitted } else { Self::Pending }
    }
}

impl Entry {
    /// The entry of an allocation whose runner is about to be started with this state machine.
    pub fn running(machine: &AllocStateMachine) -> Self {
        Self {
            alloc: machine.alloc().clone(),
            ended: false,
            report: Arc::new(machine.report()),
            runner: None,
            unlisted: false,
            admission: Admission::initial(machine),
            restart_pending_since: None,
        }
    }

    pub fn ended(alloc: Allocation, report: AllocUpdate) -> Self {
        let report = Arc::new(report);
        Self {
            alloc,
            ended: true,
            report,
            runner: None,
            unlisted: false,
            admission: Admission::Admitted,
            restart_pending_since: None,
        }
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
