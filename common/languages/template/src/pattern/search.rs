//! Finds the matches of a compiled expression by following all its paths at once (Pike's algorithm), and charges each
//! visited state to the budget.

use crate::eval::budget::Budget;
use crate::eval::context::EvalError;
use regex_automata::nfa::thompson::{NFA, State};
use regex_automata::util::primitives::StateID;
use std::ops::Range;

const STATES_PER_STEP: usize = 2;

/// A path through the automaton.
#[derive(Clone, Copy)]
struct Thread {
    state: StateID,
    /// Where its match began.
    start: usize,
    /// The index of the last group boundary that it passed.
    boundary: Option<u32>,
}

/// The start or end of a group, in a linked list that threads share.
struct Boundary {
    slot: u32,
    position: u32,
    previous: Option<u32>,
}

pub struct Searcher<'a> {
    nfa: &'a NFA,
    text: &'a str,
    /// Where the next search begins.
    from: usize,
    previous_end: Option<usize>,
    /// Threads that have consumed the text so far, the preferred one first.
    threads: Vec<Thread>,
    /// Threads that have yet to look at the current byte, the preferred one last.
    stack: Vec<Thread>,
    /// For each state, the round in which it was last visited. There is one round for each byte.
    visited: Vec<u64>,
    round: u64,
    boundaries: Vec<Boundary>,
    /// The last boundary of the last match.
    matched: Option<u32>,
    /// Visited states that are not charged yet.
    uncharged: usize,
}

impl<'a> Searcher<'a> {
    pub fn new(nfa: &'a NFA, text: &'a str, budget: &mut Budget) -> Result<Self, EvalError> {
        budget.step(8 + nfa.states().len() / 32)?;
        Ok(Self {
            nfa,
            text,
            from: 0,
            previous_end: None,
            threads: Vec::new(),
            stack: Vec::new(),
            visited: vec![0; nfa.states().len()],
            round: 0,
            boundaries: Vec::new(),
            matched: None,
            uncharged: 0,
        })
    }

    /// The next match. As in Go, an empty one directly after another match does not count.
    pub fn next_match(&mut self, budget: &mut Budget) -> Result<Option<Range<usize>>, EvalError> {
        while let Some(found) = self.search(budget)? {
            budget.step(2)?;
            self.from = found.end + usize::from(found.is_empty());
            if self.previous_end.replace(found.end) != Some(found.end) {
                return Ok(Some(found));
            }
        }
        Ok(None)
    }

    /// The groups of the last match by number; 0 is the match itself.
    pub fn groups(&self, whole: Range<usize>, budget: &mut Budget) -> Result<Vec<Option<Range<usize>>>, EvalError> {
        let mut slots = vec![None; self.nfa.group_info().slot_len()];
        budget.step(3 + slots.len() / 4)?;
        let mut next = self.matched;
        while let Some(index) = next {
            let Boundary { slot, position, previous } = self.boundaries[index as usize];
            slots[slot as usize].get_or_insert(position as usize);
            next = previous;
        }
        let groups = slots.chunks(2).skip(1).map(|ends| Some(ends[0]?..ends[1]?));
        Ok(std::iter::once(Some(whole)).chain(groups).collect())
    }

    /// The leftmost match from `self.from` on.
    fn search(&mut self, budget: &mut Budget) -> Result<Option<Range<usize>>, EvalError> {
        let mut found = None;
        self.threads.clear();
        for at in self.from..=self.text.len() {
            if self.threads.is_empty() {
                if found.is_some() || (at > 0 && self.nfa.is_always_start_anchored()) {
                    break;
                }
                self.boundaries.clear();
            }
            if found.is_none() && self.text.is_char_boundary(at) {
                self.stack.push(Thread { state: self.nfa.start_anchored(), start: at, boundary: None });
            }
            if let Some(thread) = self.advance(at) {
                found = Some(thread.start..at);
                self.matched = thread.boundary;
            }
            budget.step(self.uncharged / STATES_PER_STEP)?;
            self.uncharged %= STATES_PER_STEP;
        }
        Ok(found)
    }

    /// Moves all threads over the byte at `at`. Returns the thread that has matched before it, if any, and drops those
    /// that are less preferred.
    fn advance(&mut self, at: usize) -> Option<Thread> {
        let nfa = self.nfa;
        let text = self.text.as_bytes();
        let byte = text.get(at).copied();
        self.round += 1;
        self.stack.extend(self.threads.drain(..).rev());
        while let Some(thread) = self.stack.pop() {
            self.uncharged += 1;
            if std::mem::replace(&mut self.visited[thread.state.as_usize()], self.round) == self.round {
                continue;
            }
            let to = |state: StateID| Thread { state, ..thread };
            match nfa.state(thread.state) {
                State::ByteRange { trans } if byte.is_some_and(|byte| trans.matches_byte(byte)) => {
                    self.threads.push(to(trans.next));
                }
                State::Sparse(ranges) => {
                    self.uncharged += ranges.transitions.len() / 8;
                    if let Some(next) = byte.and_then(|byte| ranges.matches_byte(byte)) {
                        self.threads.push(to(next));
                    }
                }
                State::Dense(table) => {
                    if let Some(next) = byte.and_then(|byte| table.matches_byte(byte)) {
                        self.threads.push(to(next));
                    }
                }
                State::Look { look, next } if nfa.look_matcher().matches(*look, text, at) => self.stack.push(to(*next)),
                State::Union { alternates } => {
                    self.uncharged += alternates.len() / 4;
                    self.stack.extend(alternates.iter().rev().copied().map(to));
                }
                State::BinaryUnion { alt1, alt2 } => self.stack.extend([to(*alt2), to(*alt1)]),
                State::Capture { next, group_index, .. } if group_index.as_usize() == 0 => self.stack.push(to(*next)),
                State::Capture { next, slot, .. } => {
                    // A whole step each, which bounds the length of the list. Texts are far shorter than 4 GiB.
                    self.uncharged += STATES_PER_STEP;
                    let boundary = Some(self.boundaries.len() as u32);
                    self.boundaries.push(Boundary {
                        slot: slot.as_u32(),
                        position: at as u32,
                        previous: thread.boundary,
                    });
                    self.stack.push(Thread { boundary, ..to(*next) });
                }
                State::Match { .. } => {
                    self.stack.clear();
                    return Some(thread);
                }
                State::ByteRange { .. } | State::Look { .. } | State::Fail => {}
            }
        }
        None
    }
}
