//! Clients that compete for a lock, as the instances of a service do that need one leader. They may rely on
//! this: a session that was renewed within its TTL is still there, and nobody else gets its lock.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use catalog::Catalog;
use cluster_state::store::lock::{LockChange, LockSession, LockedWrite, SessionBehavior, TTL_MIN};
use model::{Index, LockSessionId};
use rand::RngExt;

use crate::Violation;

/// How much faster the servers' clocks for sessions run, because the shortest TTL is half as long as a run.
pub const SPEEDUP: u32 = 20;
const TTL_MS: u64 = TTL_MIN.as_millis() as u64 / SPEEDUP as u64;
const LOCK_DELAY: Duration = Duration::from_secs(5);
const KEY: &str = "lock";

#[derive(Debug, Default)]
pub struct LockClients {
    all: [LockClient; 3],
    /// Requests by their number.
    pending: BTreeMap<u64, LockRequest>,
    pub acquired: u64,
}

/// What a client knows.
#[derive(Debug, Default)]
struct LockClient {
    session: Option<LockSessionId>,
    holds: bool,
    /// One TTL after the last successful renewal was requested.
    safe_until: u64,
    /// The index of the newest answer.
    reply_index: u64,
}

#[derive(Debug)]
struct LockRequest {
    locker: usize,
    session: LockSessionId,
    at: u64,
}

impl LockClients {
    /// The next request of some client, under this number. Clients also vanish, or destroy their session; then they begin
    /// again.
    pub fn request(&mut self, number: u64, now: u64, rng: &mut impl RngExt) -> LockChange {
        let at = rng.random_range(0..self.all.len());
        let locker = &mut self.all[at];
        let choice = rng.random_range(0..20);
        let before = if choice < 2 { std::mem::take(locker).session } else { None };
        if let (0, Some(id)) = (choice, before) {
            return LockChange::Destroy { id, renewed_at: None };
        }
        let (id, change) = match locker.session {
            None => {
                let session = session(number);
                (session.id, LockChange::Create(session))
            }
            Some(session) if !locker.holds && choice < 14 => {
                let write = LockedWrite { key: KEY.to_owned(), value: Vec::new(), flags: 0, session };
                (session, LockChange::Acquire(write))
            }
            Some(id) => (id, LockChange::Renew { id }),
        };
        locker.session = Some(id);
        self.pending.insert(number, LockRequest { locker: at, session: id, at: now });
        change
    }

    /// Tells a client the result of its request. `state` is the one right after it.
    pub fn answered(&mut self, number: u64, now: u64, state: &Catalog) -> Result<(), Violation> {
        let Some(request) = self.pending.remove(&number) else { return Ok(()) };
        self.check(now, state)?;
        let locker = &mut self.all[request.locker];
        let index = state.index().0;
        if locker.session != Some(request.session) || index < locker.reply_index {
            return Ok(());
        }
        let Some(session) = state.store().lock_session(request.session) else {
            *locker = LockClient::default();
            return Ok(());
        };
        if session.renewed_at_index.0 == index {
            locker.safe_until = locker.safe_until.max(request.at + TTL_MS);
        }
        let holds = holder(state) == Some(request.session);
        self.acquired += u64::from(holds && !locker.holds);
        (locker.holds, locker.reply_index) = (holds, index);
        Ok(())
    }

    /// Compares what clients rely on with the state of a server, unless that is older than their knowledge.
    pub fn check(&self, now: u64, state: &Catalog) -> Result<(), Violation> {
        let relying = self.all.iter().filter(|locker| now < locker.safe_until && locker.reply_index <= state.index().0);
        for (locker, id) in relying.filter_map(|locker| Some((locker, locker.session?))) {
            let lost = match state.store().lock_session(id) {
                None => "session",
                Some(_) if locker.holds && holder(state) != Some(id) => "lock",
                Some(_) => continue,
            };
            let index = state.index().0;
            let left = locker.safe_until - now;
            let what = format!("the {lost} of {id} was lost by {index}, {left} ms before its TTL was over");
            return Err(Violation { invariant: "who renews in time keeps the lock", what });
        }
        Ok(())
    }
}

fn holder(state: &Catalog) -> Option<LockSessionId> {
    state.store().kv(KEY)?.session
}

fn session(number: u64) -> LockSession {
    LockSession {
        id: LockSessionId::from_random(u128::from(number)),
        name: String::new(),
        node_id: None,
        survives_node: false,
        checks: BTreeSet::new(),
        ttl: Some(TTL_MIN),
        lock_delay: if number % 16 < 8 { LOCK_DELAY } else { Duration::ZERO },
        behavior: if number % 32 < 16 { SessionBehavior::Release } else { SessionBehavior::Delete },
        created_at_index: Index(0),
        renewed_at_index: Index(0),
        details: Default::default(),
    }
}
