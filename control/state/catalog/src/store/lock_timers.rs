//! Decides which lock sessions and lock delays of keys have expired.
//!
//! The leader measures durations on its own clock, from when it first saw the session or key. After
//! a change of leader all of them start again.

use crate::Catalog;
use cluster_state::store::lock::LockChange;
use model::{Index, LockSessionId};
use std::collections::BTreeMap;
use std::time::Duration;

/// How many TTLs a session lasts after a renewal. Clients of Consul and Nomad rely on this factor,
/// and request half the time they need.
const TTL_GRACE: u32 = 2;
/// Maximum number of keys freed by one command. However long the keys are, this stays far below the
/// size limit of a command.
const EXPIRED_KEYS_MAX: usize = 1_000;

/// Identifies a running timer. With a new index, the timer starts again.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Timer {
    Session(LockSessionId, Index),
    Key(String, Index),
}

/// The time at which each timer was first seen.
#[derive(Debug, Default)]
pub struct LockTimers {
    seen: BTreeMap<Timer, Duration>,
}

impl LockTimers {
    /// Returns the changes for everything that has expired at `now`, a monotonic time.
    pub fn due(&mut self, now: Duration, catalog: &Catalog) -> Vec<LockChange> {
        let sessions = catalog.store.lock_sessions().filter_map(|session| {
            Some((Timer::Session(session.id, session.renewed_at_index), session.ttl? * TTL_GRACE))
        });
        let keys = catalog.store.lock_delays().map(|delay| (Timer::Key(delay.key.clone(), delay.since), delay.delay));

        // The map is built anew, which forgets the timers that have ended or started again.
        let mut seen = BTreeMap::new();
        let mut expired = Vec::new();
        for (timer, duration) in sessions.chain(keys) {
            let since = self.seen.get(&timer).copied().unwrap_or(now);
            if now >= since + duration {
                expired.push(timer.clone());
            }
            seen.insert(timer, since);
        }
        self.seen = seen;
        changes(expired)
    }
}

fn changes(expired: Vec<Timer>) -> Vec<LockChange> {
    let mut changes = Vec::new();
    let mut keys = Vec::new();
    for timer in expired {
        match timer {
            Timer::Session(id, renewed_at) => changes.push(LockChange::Destroy { id, renewed_at: Some(renewed_at) }),
            Timer::Key(key, since) => keys.push((key, since)),
        }
    }
    changes.extend(keys.chunks(EXPIRED_KEYS_MAX).map(|keys| LockChange::ExpireDelays(keys.to_vec())));
    changes
}

#[cfg(test)]
mod tests {
    use super::*;
    use cluster_state::CatalogImage;
    use cluster_state::store::lock::{LockDelay, LockSession, SessionBehavior};
    use std::collections::BTreeSet;

    const SECOND: Duration = Duration::from_secs(1);

    fn session(number: u128, ttl: Option<Duration>, renewed: u64) -> LockSession {
        LockSession {
            id: LockSessionId::from_random(number),
            name: String::new(),
            node_id: None,
            survives_node: false,
            checks: BTreeSet::new(),
            ttl,
            lock_delay: SECOND,
            behavior: SessionBehavior::Release,
            created_at_index: Index(1),
            renewed_at_index: Index(renewed),
            details: Default::default(),
        }
    }

    fn catalog(sessions: Vec<LockSession>, lock_delays: Vec<LockDelay>) -> Catalog {
        Catalog::from_image(CatalogImage { lock_sessions: sessions, lock_delays, ..CatalogImage::default() })
    }

    #[test]
    fn a_session_ends_two_ttls_after_its_last_renewal() {
        let mut timers = LockTimers::default();
        let at = |renewed| catalog(vec![session(1, Some(10 * SECOND), renewed), session(2, None, 1)], vec![]);
        assert_eq!(timers.due(100 * SECOND, &at(5)), []);
        assert_eq!(timers.due(119 * SECOND, &at(5)), []);
        assert_eq!(timers.due(121 * SECOND, &at(6)), [], "it was renewed");
        assert_eq!(timers.due(140 * SECOND, &at(6)), []);
        let ended = LockChange::Destroy { id: LockSessionId::from_random(1), renewed_at: Some(Index(6)) };
        assert_eq!(timers.due(141 * SECOND, &at(6)), [ended]);
    }

    #[test]
    fn lock_delays_expire_in_one_command() {
        let mut timers = LockTimers::default();
        let delay = |key: &str, since| LockDelay { key: key.to_owned(), delay: 15 * SECOND, since: Index(since) };
        let delay = catalog(vec![], vec![delay("a", 7), delay("b", 7)]);
        assert_eq!(timers.due(SECOND, &delay), []);
        let free = LockChange::ExpireDelays(vec![("a".to_owned(), Index(7)), ("b".to_owned(), Index(7))]);
        assert_eq!(timers.due(16 * SECOND, &delay), [free]);
        assert_eq!(timers.due(17 * SECOND, &catalog(vec![], vec![])), []);
        assert!(timers.seen.is_empty());
    }
}
