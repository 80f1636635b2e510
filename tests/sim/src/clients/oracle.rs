//! Records the answers that clients got, and checks that they stay true.

use std::collections::{BTreeMap, BTreeSet};

use crate::Violation;
use crate::clients::history::History;
use crate::state_machine::{KEYS, SimStateMachine, key_of};

/// The fate of writes: acknowledged ones must stay, unanswered ones may have taken effect once, refused ones
/// must not have.
#[derive(Debug, Default)]
pub struct Oracle {
    next: u64,
    numbered: u64,
    acked: BTreeMap<u64, Acked>,
    refused: BTreeSet<u64>,
    reads: BTreeMap<u64, Read>,
    pub reads_answered: u64,
    history: History,
}

/// An acknowledged write, which must stay at its index.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Acked {
    pub command: u64,
    /// The write was committed in this term at the latest.
    pub term: u64,
}

#[derive(Clone, Copy, Debug)]
struct Read {
    must_see: u64,
    key: u64,
    begun: u64,
}

impl Oracle {
    /// A number that was never written before.
    pub fn new_command(&mut self) -> u64 {
        self.next += 1;
        if let Some(key) = key_of(self.next) {
            self.history.write_begins(key, self.next);
        }
        self.next
    }

    /// A number for a command that writes no key that clients read.
    pub fn new_number(&mut self) -> u64 {
        self.numbered += 1;
        (1 << 32) + 7 + 8 * self.numbered
    }

    /// Records an acknowledgement by a server whose current term was `term`.
    pub fn acknowledged(&mut self, command: u64, index: u64, term: u64) {
        self.acked.insert(index, Acked { command, term });
        if let Some(key) = key_of(command) {
            self.history.write_ends(key, command);
        }
    }

    pub fn refused(&mut self, command: u64) {
        self.refused.insert(command);
        if let Some(key) = key_of(command) {
            self.history.write_refused(key, command);
        }
    }

    pub fn acked(&self) -> &BTreeMap<u64, Acked> {
        &self.acked
    }

    /// Records the start of a read, which must see everything acknowledged before.
    pub fn read_begins(&mut self) -> u64 {
        self.next += 1;
        let must_see = self.acked.last_key_value().map_or(0, |(index, _)| *index);
        self.reads.insert(self.next, Read { must_see, key: self.next % KEYS, begun: self.history.now() });
        self.next
    }

    /// Checks the answer to a read, given from this state machine.
    pub fn read_answered(&mut self, read: u64, machine: &SimStateMachine) -> Result<(), Violation> {
        self.reads_answered += 1;
        let (applied, Some(Read { must_see, key, begun })) = (machine.index, self.reads.remove(&read)) else {
            return Ok(());
        };
        if applied < must_see {
            let what = format!("a read begun after index {must_see} was acknowledged saw only {applied}");
            return Err(Violation { invariant: "linearizable reads", what });
        }
        match machine.read(key) {
            Some(value) => self.history.read(key, value, begun),
            None => Ok(()),
        }
    }

    /// At the end of a run: each acknowledged write must be there exactly once, and no refused one.
    pub fn check_final(&self, commands: &[u64]) -> Result<(), Violation> {
        let present: BTreeSet<u64> = commands.iter().copied().collect();
        let lost: Vec<_> = self.acked.values().filter(|acked| !present.contains(&acked.command)).collect();
        let wrong: Vec<_> = self.refused.intersection(&present).collect();
        let what = if !lost.is_empty() {
            format!("acknowledged and lost: {lost:?}")
        } else if !wrong.is_empty() {
            format!("refused and yet applied: {wrong:?}")
        } else if present.len() != commands.len() {
            "a command was applied twice".to_owned()
        } else {
            return Ok(());
        };
        Err(Violation { invariant: "acknowledged writes stay", what })
    }

    /// Checks all operations on each key for linearizability.
    pub fn check_history(&self) -> Result<(), Violation> {
        self.history.check()
    }
}
