//! The outcomes of commands that this server has proposed. Every server applies every command, so this one sees the
//! outcome itself if the leader's response is lost.

use model::Timestamp;
use parking_lot::{Mutex, MutexGuard};
use std::collections::BTreeMap;
use std::sync::Arc;
use wire::outcome::ApplyOutcome;

/// The commands whose responses are awaited, by the time of their proposal, which no two of them share.
#[derive(Default)]
pub(crate) struct PendingProposals(Mutex<BTreeMap<Timestamp, Entry>>);

#[derive(Default)]
struct Entry {
    /// As it is in the log. Another server may have sent another one at the same time.
    bytes: Arc<Vec<u8>>,
    status: ProposalStatus,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) enum ProposalStatus {
    /// It is not among the commands that this server has applied.
    #[default]
    NotApplied,
    /// If it was applied twice, this is the outcome of the first time.
    Applied(ApplyOutcome),
    /// A snapshot replaced log entries, perhaps including this one.
    Unknown,
}

/// A command that is tracked until this is dropped.
pub(crate) struct PendingProposal {
    proposals: Arc<PendingProposals>,
    pub proposed_at: Timestamp,
}

impl PendingProposals {
    /// Registers a command with the first unused proposal time from `now` on.
    pub fn register(self: &Arc<Self>, now: Timestamp) -> PendingProposal {
        let mut commands = self.lock();
        let mut proposed_at = now;
        while commands.contains_key(&proposed_at) {
            proposed_at.0 += 1;
        }
        commands.insert(proposed_at, Entry::default());
        PendingProposal { proposals: Arc::clone(self), proposed_at }
    }

    pub fn on_applied(&self, proposed_at: Timestamp, bytes: &[u8], outcome: &ApplyOutcome) {
        let mut commands = self.lock();
        let command = commands.get_mut(&proposed_at).filter(|command| *command.bytes == bytes);
        if let Some(command) = command.filter(|command| command.status == ProposalStatus::NotApplied) {
            command.status = ProposalStatus::Applied(outcome.clone());
        }
    }

    /// A snapshot has replaced the state.
    pub fn on_restored(&self) {
        for command in self.lock().values_mut().filter(|command| command.status == ProposalStatus::NotApplied) {
            command.status = ProposalStatus::Unknown;
        }
    }

    fn lock(&self) -> MutexGuard<'_, BTreeMap<Timestamp, Entry>> {
        self.0.lock()
    }
}

impl PendingProposal {
    /// Sets the command's bytes as they will be in the log. Must be called before it is sent.
    pub fn set_encoding(&self, bytes: &Arc<Vec<u8>>) {
        self.proposals
            .lock()
            .insert(self.proposed_at, Entry { bytes: Arc::clone(bytes), status: ProposalStatus::NotApplied });
    }

    pub fn status(&self) -> ProposalStatus {
        self.proposals.lock().get(&self.proposed_at).map(|command| command.status.clone()).unwrap_or_default()
    }
}

impl Drop for PendingProposal {
    fn drop(&mut self) {
        self.proposals.lock().remove(&self.proposed_at);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use cluster_state::{Applied, Refusal};

    #[test]
    fn each_proposal_gets_its_own_first_outcome() {
        let proposals = Arc::<PendingProposals>::default();
        let now = Timestamp(5);
        let [one, other, third] = [1, 2, 3].map(|byte| {
            let pending = proposals.register(now);
            pending.set_encoding(&Arc::new(vec![byte]));
            pending
        });
        assert_eq!([one.proposed_at, other.proposed_at, third.proposed_at], [5, 6, 7].map(Timestamp));
        let applied = Ok(Applied::default());
        let refused = Err(Refusal::TokenSpent);
        proposals.on_applied(now, &[9], &applied);
        assert_eq!(one.status(), ProposalStatus::NotApplied, "another server sent that one at the same time");
        proposals.on_applied(now, &[1], &applied);
        proposals.on_applied(now, &[1], &refused);
        proposals.on_applied(other.proposed_at, &[2], &refused);
        proposals.on_restored();
        assert_eq!(
            [&one, &other, &third].map(PendingProposal::status),
            [ProposalStatus::Applied(applied), ProposalStatus::Applied(refused), ProposalStatus::Unknown]
        );
        drop((one, other, third));
        assert!(proposals.lock().is_empty());
    }
}
