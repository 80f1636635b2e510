//! Decides when a CA is asked for which host, and when a certificate is forgotten. Times are in Unix time.
//!
//! A host keeps its place until its certificate has expired, also without a route. So however jobs change their tags,
//! the CA gets no more orders than the limit allows in one lifetime of a certificate.

use super::error::Retry;
use super::store::Record;
use ordered::SharedSort;
use pki::external::leaf::Leaf;
use std::collections::{BTreeMap, BTreeSet};

/// How long a host without a route and without a valid certificate keeps its place after it was last due.
const HOLD_SECS: u64 = 3600;
/// The shortest and the longest pause after the CA was unavailable.
const UNAVAILABLE_SECS: (u64, u64) = (2, 15 * 60);
/// The same after a refusal. Let's Encrypt allows five failed validations of a host in an hour.
const REFUSED_SECS: (u64, u64) = (2 * 60, 6 * 3600);
/// The longest pause that a CA can ask for.
const RETRY_AFTER_SECS_MAX: u64 = 7 * 24 * 3600;

#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Plan {
    /// Hosts to ask the CA for now, the most urgent first.
    pub order: Vec<String>,
    pub remove: Vec<String>,
    /// Hosts for which there is no place.
    pub over_limit: Vec<String>,
    /// Hosts whose order may still be in progress at the CA.
    pub pending: BTreeSet<String>,
    /// When the next host is due.
    pub next_at: Option<u64>,
}

pub(super) fn plan(
    wanted: &[String],
    records: &BTreeMap<String, Record>,
    issuer: &str,
    limit: usize,
    now: u64,
) -> Plan {
    let is_wanted: BTreeSet<&String> = wanted.iter().collect();
    let mut kept: Vec<&Record> = Vec::new();
    let mut remove = Vec::new();
    for record in records.values() {
        if is_wanted.contains(&record.name) {
            kept.push(record);
        } else if now >= record.expires_at.max(record.due_at.saturating_add(HOLD_SECS)) {
            remove.push(record.name.clone());
        }
    }

    let mut new: Vec<String> = wanted.iter().filter(|host| !records.contains_key(*host)).cloned().collect();
    let room = limit.saturating_sub(records.len() - remove.len());
    let over_limit = new.split_off(room.min(new.len()));

    // Hosts that are served come before those that have never got a certificate, and may never get one.
    kept.shared_sort_by_key(|record| (record.cert.is_empty(), record.due_at));
    let mut order = Vec::new();
    let mut pending = BTreeSet::new();
    let mut due_later = Vec::new();
    for record in kept {
        if record.is_pending {
            pending.insert(record.name.clone());
        }
        if record.due_at <= now || record.issuer != issuer {
            order.push(record.name.clone());
        } else {
            due_later.push(record.due_at);
        }
    }
    order.extend(new);
    Plan { order, remove, over_limit, pending, next_at: due_later.into_iter().min() }
}

impl Record {
    /// Before the CA is asked. If the outcome cannot be stored, this still spaces the attempts.
    pub fn attempted(self, issuer: &str, now: u64) -> Self {
        let retry_delay = if self.issuer == issuer { self.retry_delay } else { 0 };
        Self { issuer: issuer.to_owned(), due_at: now + UNAVAILABLE_SECS.0, is_pending: true, retry_delay, ..self }
    }

    /// A certificate is renewed after two thirds of the time that it had left when it arrived.
    pub fn issued(self, cert: String, key: String, leaf: &Leaf, now: u64) -> Self {
        let expires_at = leaf.expires_at();
        let due_at = now + (expires_at.saturating_sub(now) / 3 * 2).max(UNAVAILABLE_SECS.0);
        Self { cert, key, expires_at, due_at, is_pending: false, retry_delay: 0, problem: None, ..self }
    }

    /// Keeps the certificate, and doubles the pause. After a refusal, the order is given up.
    pub fn failed(self, problem: String, retry: Retry, now: u64) -> Self {
        let ((shortest, longest), requested) = match retry {
            Retry::Unavailable => (UNAVAILABLE_SECS, 0),
            Retry::Refused => (REFUSED_SECS, 0),
            Retry::After(seconds) => (UNAVAILABLE_SECS, seconds.min(RETRY_AFTER_SECS_MAX)),
        };
        let retry_delay = self.retry_delay.saturating_mul(2).clamp(shortest, longest);
        let due_at = now + retry_delay.max(requested);
        let next = i64::try_from(due_at).ok().and_then(|due_at| jiff::Timestamp::from_second(due_at).ok());
        let problem = Some(format!("{problem}; next attempt at {}", next.unwrap_or_default()));
        Self { due_at, retry_delay, problem, is_pending: retry != Retry::Refused, ..self }
    }
}
