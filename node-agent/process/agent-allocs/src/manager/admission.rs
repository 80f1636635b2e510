//! Lets allocations begin their setup, each only after all that it conflicts with have ended on this node.

use super::Manager;
use super::entry::{Admission, Entry};
use crate::exclusion;
use crate::runner::RunnerCommand;
use model::{AllocId, Allocation, DesiredStatus, Index};

impl Manager {
    /// Admits the allocations that can start, the oldest first, and tells the others what they wait for.
    pub(super) fn admit_waiting(&mut self) {
        let mut waiting: Vec<(Index, AllocId)> = Vec::new();
        for (id, entry) in &self.entries {
            if entry.admission != Admission::Admitted && !entry.ended && entry.alloc.desired == DesiredStatus::Run {
                waiting.push((entry.alloc.created_at_index, *id));
            }
        }
        waiting.sort_unstable();

        for (_, id) in waiting {
            let blocker = self.entries.get(&id).and_then(|entry| self.blocker_of(&entry.alloc));
            let Some(entry) = self.entries.get_mut(&id) else { continue };
            match blocker {
                None => {
                    entry.admission = Admission::Admitted;
                    entry.send(RunnerCommand::Admit);
                }
                Some((blocker, message)) if entry.admission != Admission::BlockedBy(blocker) => {
                    tracing::info!(alloc = %id, reason = message, "delaying the start of an allocation");
                    entry.admission = Admission::BlockedBy(blocker);
                    entry.send(RunnerCommand::Blocked { message });
                }
                Some(_) => {}
            }
        }
    }

    /// An allocation that has to end before this one starts, with the explanation for users.
    fn blocker_of(&self, alloc: &Allocation) -> Option<(AllocId, String)> {
        let may_run = |entry: &&Entry| entry.admission == Admission::Admitted && !entry.ended;
        self.entries.values().filter(may_run).find_map(|entry| {
            let conflict = exclusion::conflict(&entry.alloc, alloc)?;
            Some((entry.alloc.id, format!("Waiting for allocation {} to end: {conflict}", entry.alloc.id.short())))
        })
    }
}
