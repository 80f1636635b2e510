//! Checks that the operations of clients on each key are linearizable: they could have come from a single
//! copy.
//!
//! Every write has a unique value, so the test of Gibbons and Korach ("Testing shared memories", 1997)
//! applies. A write and the reads that return its value form a cluster. If one of its operations ends before
//! another begins, the value must be the current one from the first end to the last beginning. These zones
//! must not overlap for two values, and a value whose operations all overlap one another needs a moment
//! outside of other values' zones.

use std::collections::BTreeMap;

use crate::Violation;

#[derive(Debug, Default)]
pub struct History {
    clock: u64,
    keys: BTreeMap<u64, BTreeMap<u64, Cluster>>,
}

/// A write and the reads that returned it.
#[derive(Clone, Copy, Debug)]
struct Cluster {
    written_from: u64,
    first_end: u64,
    last_begin: u64,
    is_seen: bool,
}

impl History {
    /// A new, unique moment for each call.
    pub fn now(&mut self) -> u64 {
        self.clock += 1;
        self.clock
    }

    pub fn write_begins(&mut self, key: u64, value: u64) {
        let begin = self.now();
        let cluster = Cluster { written_from: begin, first_end: u64::MAX, last_begin: begin, is_seen: false };
        self.keys.entry(key).or_default().insert(value, cluster);
    }

    /// Records an acknowledged write. Without this call, the write may have taken effect at any time or never.
    pub fn write_ends(&mut self, key: u64, value: u64) {
        let end = self.now();
        if let Some(cluster) = self.keys.entry(key).or_default().get_mut(&value) {
            (cluster.first_end, cluster.is_seen) = (cluster.first_end.min(end), true);
        }
    }

    /// Records a refused write, which must never be read.
    pub fn write_refused(&mut self, key: u64, value: u64) {
        self.keys.entry(key).or_default().remove(&value);
    }

    pub fn read(&mut self, key: u64, value: u64, begin: u64) -> Result<(), Violation> {
        let end = self.now();
        let clusters = self.keys.entry(key).or_default();
        let unwritten = Cluster { written_from: 0, first_end: 0, last_begin: 0, is_seen: true };
        let cluster = match value {
            0 => Some(clusters.entry(0).or_insert(unwritten)),
            value => clusters.get_mut(&value),
        };
        let Some(cluster) = cluster else {
            return Err(violation(format!("key {key} was read as {value}, which nobody wrote")));
        };
        cluster.first_end = cluster.first_end.min(end);
        cluster.last_begin = cluster.last_begin.max(begin);
        cluster.is_seen = true;
        Ok(())
    }

    pub fn check(&self) -> Result<(), Violation> {
        self.keys.iter().try_for_each(|(key, clusters)| check_key(*key, clusters))
    }
}

fn check_key(key: u64, clusters: &BTreeMap<u64, Cluster>) -> Result<(), Violation> {
    let seen = || clusters.iter().filter(|(_, cluster)| cluster.is_seen);
    if let Some((value, _)) = seen().find(|(_, cluster)| cluster.first_end < cluster.written_from) {
        return Err(violation(format!("key {key} was read as {value} before that was written")));
    }
    let (mut must, may): (Vec<_>, Vec<_>) = seen().partition(|(_, cluster)| cluster.first_end < cluster.last_begin);
    must.sort_by_key(|(_, cluster)| cluster.first_end);
    if let Some(pair) = must.windows(2).find(|pair| pair[1].1.first_end < pair[0].1.last_begin) {
        return Err(violation(format!("key {key} was {} and {} at one time", pair[0].0, pair[1].0)));
    }
    for (value, cluster) in may {
        // The last zone that begins before all of this value's operations have.
        let before = must.partition_point(|(_, zone)| zone.first_end < cluster.last_begin);
        if let Some((current, _)) =
            before.checked_sub(1).map(|at| must[at]).filter(|(_, zone)| cluster.first_end < zone.last_begin)
        {
            return Err(violation(format!("key {key} was {value} while it was {current}")));
        }
    }
    Ok(())
}

fn violation(what: String) -> Violation {
    Violation { invariant: "linearizable keys", what }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Runs a script in which a lower-case letter begins an operation and the upper-case one ends it: `a` writes
    /// 1, `b` writes 2, and `x` and `y` read the given values.
    fn check(script: &str, x: u64, y: u64) -> bool {
        let mut history = History::default();
        let mut begun = BTreeMap::new();
        for letter in script.chars() {
            let read = |history: &mut History, value, begin| history.read(0, value, begin).is_ok();
            let fine = match letter {
                'a' | 'b' => {
                    history.write_begins(0, 1 + u64::from(letter == 'b'));
                    true
                }
                'A' | 'B' => {
                    history.write_ends(0, 1 + u64::from(letter == 'B'));
                    true
                }
                'X' => read(&mut history, x, begun[&'x']),
                'Y' => read(&mut history, y, begun[&'y']),
                letter => {
                    begun.insert(letter, history.now());
                    true
                }
            };
            if !fine {
                return false;
            }
        }
        history.check().is_ok()
    }

    #[test]
    fn what_one_copy_could_have_shown_passes_and_nothing_else() {
        assert!(check("aAxXbByY", 1, 2));
        assert!(!check("aAbBxX", 1, 0), "an old value");
        assert!(check("aAbxXB", 1, 0) && check("aAbxXB", 2, 0), "either while the write is under way");
        assert!(!check("aAbxXyYB", 2, 1), "new, then old");
        assert!(check("aAbxyXYB", 2, 1), "both at one time");
        assert!(!check("xXaA", 1, 0), "a value from the future");
        assert!(!check("aAxX", 0, 0), "the beginning, after a write");
        assert!(check("aAbxXyY", 1, 2), "a write without an answer took effect late");
        assert!(!check("aAbxXyY", 2, 1), "and then stays");
        assert!(!check("aAxX", 7, 0), "what nobody wrote");
    }
}
