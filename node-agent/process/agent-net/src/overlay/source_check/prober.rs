//! Decides when to probe each path, and what the answers mean. Pure: the time is an argument.

use ordered::{CollectMap, SharedSort};
use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;
use std::time::{Duration, Instant};

/// How long an answer may take.
const TIMEOUT: Duration = Duration::from_millis(500);
/// Time between probes of a path that has a verdict.
const INTERVAL: Duration = Duration::from_secs(2);
/// Probes in a row that must be lost, while their controls are answered, for a path to count as blocked.
const LOSSES_MAX: u8 = 3;
/// Most probes that are sent at once, so that their answers fit into the sockets' buffers.
pub const BURST_MAX: usize = 64;

/// Packets that are handed to the next hop towards `node`, with `destination` in their header.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Path {
    pub node: Ipv4Addr,
    pub destination: Ipv4Addr,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum ProbeVerdict {
    #[default]
    Unknown,
    Open,
    Blocked,
}

#[derive(Debug, Default)]
pub struct Prober {
    paths: BTreeMap<Path, State>,
    /// Probes that have not timed out, by nonce.
    pending: BTreeMap<u64, Probe>,
    last_nonce: u64,
}

#[derive(Debug, Default)]
struct State {
    verdict: ProbeVerdict,
    losses: u8,
    /// `None`: at once.
    due: Option<Instant>,
}

#[derive(Debug)]
struct Probe {
    path: Path,
    sent: Instant,
    has_control: bool,
}

impl Prober {
    /// Continues the nonces after `seed`. It must be random, so that nobody can answer a probe without having seen one.
    pub fn reseed(&mut self, seed: u64) {
        self.last_nonce = seed;
    }

    /// Probes exactly these paths from now on. Those that were probed before keep their verdicts.
    pub fn set_paths(&mut self, paths: BTreeSet<Path>) {
        self.paths = paths.into_iter().map(|path| (path, self.paths.remove(&path).unwrap_or_default())).collect_map();
    }

    pub fn verdict(&self, path: &Path) -> ProbeVerdict {
        self.paths.get(path).map_or(ProbeVerdict::Unknown, |state| state.verdict)
    }

    /// Handles the answer to a control probe.
    pub fn on_control(&mut self, nonce: u64) {
        if let Some(probe) = self.pending.get_mut(&nonce) {
            probe.has_control = true;
        }
    }

    /// Handles the answer to a probe. Returns whether a verdict has changed.
    pub fn on_answer(&mut self, nonce: u64) -> bool {
        let Some(probe) = self.pending.remove(&nonce) else { return false };
        let Some(state) = self.paths.get_mut(&probe.path) else { return false };
        let open = State { verdict: ProbeVerdict::Open, losses: 0, due: Some(probe.sent + INTERVAL) };
        std::mem::replace(state, open).verdict != ProbeVerdict::Open
    }

    /// Counts the probes that have timed out. Returns whether a verdict has changed.
    pub fn expire(&mut self, now: Instant) -> bool {
        let mut has_changed = false;
        for (_, probe) in self.pending.extract_if(.., |_, probe| now >= probe.sent + TIMEOUT) {
            let Some(state) = self.paths.get_mut(&probe.path) else { continue };
            // A node that answers nothing says nothing about source addresses.
            state.losses = if probe.has_control { state.losses.saturating_add(1) } else { 0 };
            if state.losses >= LOSSES_MAX {
                has_changed |= std::mem::replace(&mut state.verdict, ProbeVerdict::Blocked) != ProbeVerdict::Blocked;
            }
            if state.verdict == ProbeVerdict::Blocked {
                state.due = Some(probe.sent + INTERVAL);
            }
        }
        has_changed
    }

    /// The probes to send now, with their nonces; the longest overdue first.
    pub fn take_due(&mut self, now: Instant) -> Vec<(Path, u64)> {
        let mut due: Vec<_> = self.paths.iter_mut().filter(|(_, state)| state.due <= Some(now)).collect();
        due.shared_sort_by_key(|(_, state)| state.due);
        let start = |(path, state): (&Path, &mut State)| {
            state.due = Some(now + TIMEOUT);
            self.last_nonce = self.last_nonce.wrapping_add(1);
            self.pending.insert(self.last_nonce, Probe { path: *path, sent: now, has_control: false });
            (*path, self.last_nonce)
        };
        due.into_iter().take(BURST_MAX).map(start).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TICK: Duration = Duration::from_millis(250);

    #[derive(Clone, Copy, PartialEq)]
    enum Network {
        Passes,
        ChecksSources,
        Down,
    }

    fn path(number: u32) -> Path {
        Path { node: number.into(), destination: number.into() }
    }

    /// The verdicts that one path has had, each with the tick at which it was reached.
    fn verdicts(phases: &[(Network, usize)]) -> Vec<(u32, ProbeVerdict)> {
        let mut prober = Prober::default();
        let start = Instant::now();
        let mut reached = Vec::new();
        prober.set_paths([path(1)].into());
        for (tick, network) in (0..).zip(phases.iter().flat_map(|(network, ticks)| vec![*network; *ticks])) {
            let now = start + TICK * tick;
            let mut has_changed = prober.expire(now);
            for (_, nonce) in prober.take_due(now).into_iter().filter(|_| network != Network::Down) {
                prober.on_control(nonce);
                has_changed |= network == Network::Passes && prober.on_answer(nonce);
            }
            reached.extend(has_changed.then(|| (tick, prober.verdict(&path(1)))));
        }
        reached
    }

    #[test]
    fn a_source_check_is_detected_and_so_is_its_removal() {
        let phases = [(Network::Passes, 1), (Network::ChecksSources, 39), (Network::Passes, 20)];
        assert_eq!(verdicts(&phases), [(0, ProbeVerdict::Open), (14, ProbeVerdict::Blocked), (44, ProbeVerdict::Open)]);
    }

    #[test]
    fn neither_a_silent_node_nor_two_lost_probes_are_a_check() {
        assert_eq!(verdicts(&[(Network::Down, 100)]), []);
        assert_eq!(verdicts(&[(Network::Passes, 1), (Network::Down, 100)]), [(0, ProbeVerdict::Open)]);
        let lossy = [(Network::Passes, 1), (Network::ChecksSources, 11), (Network::Passes, 20)];
        assert_eq!(verdicts(&lossy), [(0, ProbeVerdict::Open)]);
    }

    #[test]
    fn many_paths_take_turns_and_keep_their_verdicts() {
        let mut prober = Prober::default();
        let now = Instant::now();
        prober.set_paths((0..100).map(path).collect());
        let first = prober.take_due(now);
        assert_eq!((first.len(), prober.take_due(now + TIMEOUT)[0].0), (BURST_MAX, path(64)));
        assert!(!prober.on_answer(u64::MAX), "no such probe was sent");
        assert!(prober.on_answer(first[0].1));
        prober.set_paths([path(0), path(200)].into());
        assert_eq!([0, 200].map(|number| prober.verdict(&path(number))), [ProbeVerdict::Open, ProbeVerdict::Unknown]);
    }
}
