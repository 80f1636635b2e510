//! What the mesh proxy has refused: as observations for the servers, and with its details for this node's API.

use super::observation::Observation;
use model::RoutingSnapshot;
use ordered::SharedSort;
use std::collections::BTreeMap;
use std::time::{Duration, Instant};
use traffic::{Caller, FlowKey, MeshRefusal, NO_SERVICE, RefusalEntry, Source};

const RETENTION: Duration = Duration::from_secs(3600);
/// Beyond that, the entry that has been quiet for longest is forgotten.
const ENTRIES_MAX: usize = 256;

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RecentRefusal {
    /// Its count goes back to the first refusal after a quiet hour.
    pub entry: RefusalEntry,
    /// The time since the latest one.
    pub age: Duration,
}

#[derive(Debug, Default)]
pub struct Refusals {
    recent: BTreeMap<(String, String, MeshRefusal), (RefusalEntry, Instant)>,
    counts: BTreeMap<MeshRefusal, u64>,
}

/// A peer without a valid certificate can claim any name, and must not make series with it.
pub fn observation(entry: &RefusalEntry, routing: &RoutingSnapshot) -> Observation {
    let is_known = |name: &str| routing.services.contains_key(name);
    let caller = match Caller::of_identity(&entry.source) {
        Caller::Service(name) if is_known(&name) => Caller::Service(name),
        _ if entry.reason == MeshRefusal::UntrustedCertificate => Caller::Other,
        caller => caller,
    };
    let service = if is_known(&entry.destination) { &entry.destination } else { NO_SERVICE };
    Observation::new(FlowKey::new(Source::Mesh, caller, service), entry.reason.counters(entry.count))
}

impl Refusals {
    pub fn add(&mut self, entries: Vec<RefusalEntry>, now: Instant) {
        self.recent.retain(|_, (_, at)| now - *at < RETENTION);
        for mut entry in entries {
            *self.counts.entry(entry.reason).or_default() += entry.count;
            let key = (entry.source.clone(), entry.destination.clone(), entry.reason);
            match self.recent.remove(&key) {
                Some((earlier, _)) => entry.count += earlier.count,
                None if self.recent.len() < ENTRIES_MAX => log(&entry),
                None => self.forget_quietest(),
            }
            self.recent.insert(key, (entry, now));
        }
    }

    pub fn counts(&self) -> &BTreeMap<MeshRefusal, u64> {
        &self.counts
    }

    /// The latest first. A request's path is left out: the log has it, and it takes `read-logs` to see one in a tap.
    pub fn recent(&self, now: Instant) -> Vec<RecentRefusal> {
        let convert = |(entry, at): &(RefusalEntry, Instant)| {
            let mut entry = entry.clone();
            if matches!(entry.reason, MeshRefusal::Denied | MeshRefusal::WouldDeny) {
                entry.detail.clear();
            }
            RecentRefusal { entry, age: now.saturating_duration_since(*at) }
        };
        let mut recent: Vec<_> = self.recent.values().map(convert).filter(|one| one.age < RETENTION).collect();
        recent.shared_sort_by_key(|one| one.age);
        recent
    }

    fn forget_quietest(&mut self) {
        if let Some(key) = self.recent.iter().min_by_key(|(_, (_, at))| *at).map(|(key, _)| key.clone()) {
            self.recent.remove(&key);
        }
    }
}

fn log(RefusalEntry { source, destination, reason, peer, detail, .. }: &RefusalEntry) {
    let explanation = reason.explanation();
    let reason = reason.as_str();
    tracing::warn!(source, destination, reason, ?peer, detail, "service mesh: {explanation}");
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fixtures::routing;

    fn entry(source: &str, destination: &str, reason: MeshRefusal) -> RefusalEntry {
        let source = source.to_owned();
        let destination = destination.to_owned();
        RefusalEntry { source, destination, reason, count: 2, peer: None, detail: "detail".to_owned() }
    }

    #[test]
    fn refusals_add_up_expire_and_keep_paths_to_themselves() {
        let mut refusals = Refusals::default();
        let now = Instant::now();
        refusals
            .add(vec![entry("web", "db", MeshRefusal::Denied), entry("web", "db", MeshRefusal::WrongIdentity)], now);
        refusals.add(vec![entry("web", "db", MeshRefusal::WrongIdentity)], now + RETENTION / 2);
        let seen = |at| refusals.recent(at).into_iter().map(|one| (one.entry.count, one.entry.detail));
        assert!(seen(now + RETENTION / 2).eq([(4, "detail".to_owned()), (2, String::new())]));
        assert_eq!(seen(now + RETENTION).count(), 1);
        assert_eq!(refusals.counts(), &[(MeshRefusal::Denied, 2), (MeshRefusal::WrongIdentity, 4)].into());
    }

    #[test]
    fn claimed_names_fill_neither_the_list_nor_the_servers() {
        let mut refusals = Refusals::default();
        let forged = |number: usize| entry(&number.to_string(), &number.to_string(), MeshRefusal::UntrustedCertificate);
        refusals.add((0..2 * ENTRIES_MAX).map(forged).collect(), Instant::now());
        assert_eq!(refusals.recent.len(), ENTRIES_MAX);
        assert_eq!(observation(&forged(1), &routing()).key, FlowKey::new(Source::Mesh, Caller::Other, NO_SERVICE));
        let audited = observation(&entry("_job.report", "db", MeshRefusal::WouldDeny), &routing());
        assert_eq!(audited.key.caller, Caller::Job(model::JobId::in_default("report")));
    }
}
