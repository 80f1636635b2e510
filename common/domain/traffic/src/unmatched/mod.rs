//! The calls that have matched nothing: names that do not resolve, ports that a virtual address lacks, and URLs without a route.
//!
//! Clients choose these texts, so they stay on their node in a bounded log, and never become the labels of a series.

mod hints;
#[cfg(test)]
mod tests;

pub use hints::Hints;

use crate::Caller;
use crate::api::Peer;
use model::namespace;
use serde::{Deserialize, Serialize};
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::time::Duration;

/// How long an entry stays after its last call.
const RETENTION: Duration = Duration::from_secs(60);
const ENTRIES_MAX: usize = 512;
const ENTRIES_PER_CALLER_MAX: usize = 32;
pub const LISTED_MAX: usize = 20;
const LISTED_PER_CALLER_MAX: usize = 5;

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Wanted {
    Name(String),
    /// A name for which no nameserver has answered.
    UnansweredName(String),
    Port(SocketAddr),
    /// As `host/path`.
    Route(String),
}

#[derive(Clone, Debug, Default)]
pub struct UnmatchedLog(BTreeMap<(Caller, Wanted), Tally>);

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
struct Tally {
    calls: u64,
    last_at: Duration,
}

/// The response of `/v1/mesh/unmatched` and `/v1/mesh/cluster/unmatched`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct UnmatchedCalls {
    pub calls: Vec<UnmatchedCall>,
    /// The ready nodes that were not asked, or have not answered.
    pub nodes_missing: usize,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct UnmatchedCall {
    pub caller: Peer,
    /// `name`, `port` or `route`.
    pub kind: String,
    pub wanted: String,
    pub count: u64,
    /// Why, and the nearest thing that exists.
    pub cause: String,
}

impl UnmatchedLog {
    /// If the caller has used up its share, its rarest entry makes room.
    pub fn record(&mut self, caller: Caller, wanted: Wanted, calls: u64, now: Duration) {
        self.0.retain(|_, tally| now < tally.last_at + RETENTION);
        let key = (caller, wanted);
        let is_over_share = self.0.keys().filter(|(caller, _)| *caller == key.0).count() >= ENTRIES_PER_CALLER_MAX;
        if !self.0.contains_key(&key) && (is_over_share || self.0.len() >= ENTRIES_MAX) {
            let candidates = self.0.iter().filter(|((caller, _), _)| !is_over_share || *caller == key.0);
            if let Some(rarest) = candidates.min_by_key(|(_, tally)| **tally).map(|(key, _)| key.clone()) {
                self.0.remove(&rarest);
            }
        }
        let tally = self.0.entry(key).or_default();
        tally.calls += calls;
        tally.last_at = now;
    }

    /// The most frequent calls that belong to `owners`, or to anybody if that is `None`. Their causes may name all services
    /// of `hints`.
    pub fn list(&self, owners: Option<&BTreeSet<String>>, hints: &Hints<'_>, now: Duration) -> Vec<UnmatchedCall> {
        let owned = Hints { namespaces: owners, ..*hints };
        let mut recent: Vec<_> = self.0.iter().filter(|(_, tally)| now < tally.last_at + RETENTION).collect();
        recent.sort_by_key(|(_, tally)| Reverse(**tally));
        let mut listed: Vec<UnmatchedCall> = Vec::new();
        for ((caller, wanted), tally) in recent {
            let peer = Peer::of_caller(caller);
            let is_full = listed.len() >= LISTED_MAX
                || listed.iter().filter(|call| call.caller == peer).count() >= LISTED_PER_CALLER_MAX;
            if is_full || !is_visible(caller, wanted, &owned) {
                continue;
            }
            let (kind, wanted, cause) = match wanted {
                Wanted::Name(name) => ("name", name.clone(), hints.for_name(name)),
                Wanted::UnansweredName(name) => ("name", name.clone(), hints.for_unanswered_name(name).to_owned()),
                Wanted::Port(address) => ("port", hints.name_of(*address), hints.for_port(*address)),
                Wanted::Route(url) => ("route", url.clone(), hints.for_route(url)),
            };
            listed.push(UnmatchedCall { caller: peer, kind: kind.to_owned(), wanted, count: tally.calls, cause });
        }
        listed
    }
}

impl UnmatchedCalls {
    /// Adds those of another node.
    pub fn add(&mut self, calls: Vec<UnmatchedCall>) {
        for call in calls {
            match self.calls.iter_mut().find(|known| known.caller == call.caller && known.wanted == call.wanted) {
                Some(known) => known.count = known.count.saturating_add(call.count),
                None => self.calls.push(call),
            }
        }
        self.calls.sort_by_key(|call| Reverse(call.count));
    }
}

/// A call belongs to its caller's namespace. That of a node or an outside client belongs to the owner of the address or host.
fn is_visible(caller: &Caller, wanted: &Wanted, hints: &Hints<'_>) -> bool {
    let Some(namespaces) = hints.namespaces else { return true };
    match (caller, wanted) {
        (Caller::Service(key), _) => namespaces.contains(namespace::split(key).0),
        (Caller::Job(id), _) => namespaces.contains(id.namespace()),
        (_, Wanted::Port(address)) => hints.service_at(address.ip()).is_some(),
        (_, Wanted::Route(url)) => hints.has_host_of(url),
        (_, Wanted::Name(_) | Wanted::UnansweredName(_)) => false,
    }
}
