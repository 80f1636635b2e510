//! Deduplication of forwarded commands. A server whose connection broke sends its command again, although the first
//! copy may still be on its way into the log. It must not get there twice.

use model::Timestamp;
use parking_lot::{Mutex, MutexGuard};
use std::collections::HashMap;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::time::{Duration, Instant};

/// How long a command is remembered whose outcome nobody waited for. No server repeats one for that long.
const RETENTION: Duration = Duration::from_secs(900);

/// By the time of its proposal and a hash of its bytes.
type Key = (Timestamp, u64);

#[derive(Default)]
pub(crate) struct ProposalDedup(Mutex<HashMap<Key, Instant>>);

/// A command that is being proposed. If this is dropped before [`InFlight::finish`], its outcome is unknown.
pub(crate) struct InFlight<'t> {
    dedup: &'t ProposalDedup,
    key: Key,
    is_finished: bool,
}

impl ProposalDedup {
    /// `None` if the command was received before and its outcome is not known.
    pub fn begin(&self, proposed_at: Timestamp, bytes: &[u8]) -> Option<InFlight<'_>> {
        let mut hasher = DefaultHasher::new();
        bytes.hash(&mut hasher);
        let key = (proposed_at, hasher.finish());
        let is_new = self.lock().insert(key, Instant::now()).is_none();
        is_new.then_some(InFlight { dedup: self, key, is_finished: false })
    }

    fn lock(&self) -> MutexGuard<'_, HashMap<Key, Instant>> {
        self.0.lock()
    }
}

impl InFlight<'_> {
    pub fn finish(mut self) {
        self.is_finished = true;
    }
}

impl Drop for InFlight<'_> {
    fn drop(&mut self) {
        let mut keys = self.dedup.lock();
        if self.is_finished {
            keys.remove(&self.key);
        } else {
            keys.retain(|_, since| since.elapsed() < RETENTION);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_duplicate_is_accepted_only_once_the_outcome_is_known() {
        let dedup = ProposalDedup::default();
        let at = Timestamp(5);
        let first = dedup.begin(at, b"a").expect("it is new");
        assert!(dedup.begin(at, b"a").is_none() && dedup.begin(at, b"b").is_some());
        first.finish();
        drop(dedup.begin(at, b"a").expect("the first one has ended"));
        assert!(dedup.begin(at, b"a").is_none(), "nobody waited for the end");
    }
}
