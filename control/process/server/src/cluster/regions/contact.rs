//! What this server has seen of each linked region: whether it responds, how fast, and what is wrong with it.

use super::transport::{Path, Paths};
use super::{Regions, printable};
use cluster_state::RegionLink;
use gossip::{Flaps, Violation};
use model::{LinkId, Timestamp};
use parking_lot::{Mutex, MutexGuard};
use server_core::clock;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

/// Maximum number of changes, and of introductions, that one region causes at a server within [`BUDGET_WINDOW`]. Each
/// one is a write to the replicated log. Replacing an authority takes a few.
const BUDGET: u32 = 100;
const BUDGET_WINDOW: Duration = Duration::from_secs(60);
/// The round-trip time is the median of this many calls.
const ROUND_TRIPS_KEPT: usize = 5;
const VIOLATION_SHOWN_FOR: Duration = Duration::from_secs(5 * 60);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RegionHealth {
    /// Whether this server's calls get through. True until one has failed.
    pub is_reachable: bool,
    /// Whether it is reachable, or other regions say that they hear from it.
    pub is_alive: bool,
    pub unreachable_for: Option<Duration>,
    pub round_trip: Option<Duration>,
}

/// A link's state, for operators.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct LinkStatus {
    pub has_responded: bool,
    /// Since when none of its servers responds, and why.
    pub unreachable: Option<(Timestamp, String)>,
    /// Whether calls go over a connection that the other region has opened.
    pub is_reverse: bool,
    /// Of the region's calls to this server, and of the responses.
    pub bytes_received: u64,
    pub bytes_sent: u64,
}

#[derive(Default)]
pub(crate) struct ByteCounters {
    pub received: AtomicU64,
    pub sent: AtomicU64,
}

#[derive(Default)]
pub(super) struct Contacts {
    by_link: Mutex<BTreeMap<LinkId, Contact>>,
}

#[derive(Default)]
pub(super) struct Contact {
    pub paths: Paths,
    /// The region's datacenters, from its last hello.
    pub datacenters: BTreeSet<String>,
    pub changes: Budget,
    pub introductions: Budget,
    outage: Option<Outage>,
    /// Whether other regions hear from it.
    has_witness: bool,
    round_trips: VecDeque<Duration>,
    flaps: Flaps,
    violation: Option<(Instant, Violation)>,
    /// By the part of the server that has reported them.
    problems: BTreeMap<&'static str, String>,
    bytes: Arc<ByteCounters>,
}

struct Outage {
    began: Instant,
    since: Timestamp,
    reason: String,
}

/// Limits the writes that a region causes.
#[derive(Default)]
pub(super) struct Budget {
    since: Option<Instant>,
    spent: u32,
}

impl Budget {
    /// Counts a write. Returns whether it is within the limit.
    pub fn spend(&mut self) -> bool {
        if self.since.is_none_or(|since| since.elapsed() >= BUDGET_WINDOW) {
            *self = Self { since: Some(Instant::now()), spent: 0 };
        }
        self.spent = self.spent.saturating_add(1);
        self.spent <= BUDGET
    }
}

impl Contact {
    pub fn health(&self) -> RegionHealth {
        let mut round_trips = Vec::from_iter(self.round_trips.iter().copied());
        round_trips.sort_unstable();
        RegionHealth {
            is_reachable: self.outage.is_none(),
            is_alive: self.outage.is_none() || self.has_witness,
            unreachable_for: self.outage.as_ref().map(|outage| outage.began.elapsed()),
            round_trip: round_trips.get(round_trips.len() / 2).copied(),
        }
    }
}

impl Contacts {
    pub fn lock(&self) -> MutexGuard<'_, BTreeMap<LinkId, Contact>> {
        self.by_link.lock()
    }

    /// Reads or changes a link's contact, which is created on first use.
    pub fn with<T>(&self, id: LinkId, work: impl FnOnce(&mut Contact) -> T) -> T {
        let mut contacts = self.lock();
        work(contacts.entry(id).or_default())
    }
}

impl Regions {
    pub fn health(&self, id: LinkId) -> RegionHealth {
        self.contacts.with(id, |contact| contact.health())
    }

    /// Sets or clears the problem that `part` of this server has with a region. `meshctl region list` shows it.
    pub fn report(&self, id: LinkId, part: &'static str, problem: Option<String>) {
        self.contacts.with(id, |contact| match problem {
            Some(problem) => contact.problems.insert(part, printable(&problem)),
            None => contact.problems.remove(part),
        });
    }

    pub fn status(&self, id: LinkId) -> LinkStatus {
        self.contacts.with(id, |contact| LinkStatus {
            has_responded: contact.paths.last.is_some(),
            unreachable: contact.outage.as_ref().map(|outage| (outage.since, outage.reason.clone())),
            is_reverse: matches!(contact.paths.last, Some(Path::Reverse(_))),
            bytes_received: contact.bytes.received.load(Ordering::Relaxed),
            bytes_sent: contact.bytes.sent.load(Ordering::Relaxed),
        })
    }

    /// The datacenters of all linked regions.
    pub fn datacenters(&self) -> BTreeSet<String> {
        self.contacts.lock().values().flat_map(|contact| contact.datacenters.iter().cloned()).collect()
    }

    /// The datacenters of one linked region.
    pub fn datacenters_of(&self, id: LinkId) -> BTreeSet<String> {
        self.contacts.with(id, |contact| contact.datacenters.clone())
    }

    pub fn has_datacenter(&self, id: LinkId, name: &str) -> bool {
        self.contacts.with(id, |contact| contact.datacenters.contains(name))
    }

    pub(crate) fn byte_counters(&self, id: LinkId) -> Arc<ByteCounters> {
        self.contacts.with(id, |contact| Arc::clone(&contact.bytes))
    }

    pub(super) fn link_problems(&self, id: LinkId) -> Vec<String> {
        self.contacts.with(id, |contact| {
            let mut problems = Vec::new();
            for (part, problem) in &contact.problems {
                problems.push(format!("{part}: {problem}"));
            }
            if let Some((at, violation)) = &contact.violation
                && at.elapsed() < VIOLATION_SHOWN_FOR
            {
                problems.push(format!("gossip: {violation}"));
            }
            if contact.flaps.is_flapping(self.started.elapsed()) {
                let minutes = Flaps::WINDOW.as_secs() / 60;
                problems.push(format!("link: flapping; it has failed several times within {minutes} minutes"));
            }
            problems
        })
    }

    pub(super) fn on_success(&self, link: &RegionLink, path: Path) {
        let had_outage = self.contacts.with(link.id, |contact| {
            contact.paths.last = Some(path);
            contact.outage.take().is_some()
        });
        if had_outage {
            tracing::info!(region = link.region, "region is reachable again");
        }
    }

    pub(super) fn on_failure(&self, link: &RegionLink, reason: &str) {
        self.contacts.with(link.id, |contact| {
            if let Some(outage) = &mut contact.outage {
                reason.clone_into(&mut outage.reason);
                return;
            }

            tracing::warn!(region = link.region, reason, "region is unreachable");
            contact.outage = Some(Outage { began: Instant::now(), since: clock::now(), reason: reason.to_owned() });
            // A link that has never worked does not count as flapping.
            if contact.paths.last.is_some() {
                contact.flaps.on_failure(self.started.elapsed());
            }
        });
    }

    pub(super) fn on_round_trip(&self, id: LinkId, time: Duration) {
        self.contacts.with(id, |contact| {
            contact.round_trips.push_front(time);
            contact.round_trips.truncate(ROUND_TRIPS_KEPT);
        });
    }

    pub(super) fn on_violation(&self, link: &RegionLink, violation: Violation) {
        self.contacts.with(link.id, |contact| {
            if contact.violation.as_ref().is_none_or(|(at, _)| at.elapsed() >= VIOLATION_SHOWN_FOR) {
                tracing::warn!(region = link.region, %violation, "dropped gossip of a linked region");
            }
            contact.violation = Some((Instant::now(), violation));
        });
    }

    pub(super) fn set_witnessed(&self, id: LinkId, has_witness: bool) {
        self.contacts.with(id, |contact| contact.has_witness = has_witness);
    }
}
