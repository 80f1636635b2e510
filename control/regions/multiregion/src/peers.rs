//! What one server has heard from other regions. It is kept only in memory. A server that has just started knows
//! nothing, and so changes nothing.

use crate::report::Report;
use model::{JobId, Multiregion};
use std::collections::BTreeMap;
use std::time::Duration;

/// How long an answer counts while the next one is outstanding.
const ANSWER_LIFETIME: Duration = Duration::from_secs(6);

#[derive(Debug, Default)]
pub struct Peers {
    regions: BTreeMap<String, Peer>,
}

#[derive(Debug)]
struct Peer {
    /// When it last answered; before that, when the first question failed.
    heard_at: Duration,
    /// Since when it has answered every question. `None`: the last one failed.
    answering_since: Option<Duration>,
    reports: BTreeMap<JobId, Report>,
    /// When it last said that another region answers it.
    reached: BTreeMap<String, Duration>,
}

impl Peers {
    pub fn on_reports(&mut self, region: &str, reports: BTreeMap<JobId, Report>, now: Duration) {
        let since = now.saturating_sub(self.answering_for(region, now).unwrap_or_default());
        let mut reached = self.regions.remove(region).map(|peer| peer.reached).unwrap_or_default();
        reached.extend(reports.values().flat_map(|report| &report.reaches).map(|other| (other.clone(), now)));
        reached.retain(|other, _| self.regions.contains_key(other));
        self.regions.insert(region.to_owned(), Peer { heard_at: now, answering_since: Some(since), reports, reached });
    }

    pub fn on_failure(&mut self, region: &str, now: Duration) {
        let unknown =
            || Peer { heard_at: now, answering_since: None, reports: BTreeMap::new(), reached: BTreeMap::new() };
        self.regions.entry(region.to_owned()).or_insert_with(unknown).answering_since = None;
    }

    /// Forgets the regions that are no longer asked. The time without questions must not count as silence later.
    pub fn retain(&mut self, is_asked: impl Fn(&str) -> bool) {
        self.regions.retain(|region, _| is_asked(region));
    }

    /// For how long the region has answered without interruption, if it does now.
    pub(crate) fn answering_for(&self, region: &str, now: Duration) -> Option<Duration> {
        let peer = self.regions.get(region).filter(|peer| now.saturating_sub(peer.heard_at) <= ANSWER_LIFETIME)?;
        Some(now.saturating_sub(peer.answering_since?))
    }

    /// The region's current report.
    pub(crate) fn report(&self, region: &str, job: &JobId, now: Duration) -> Option<&Report> {
        self.answering_for(region, now)?;
        self.regions.get(region)?.reports.get(job)
    }

    /// For how long neither this server nor another of the job's regions has heard from the region. `None` unless the
    /// last question failed: a server that was suspended has not heard from anybody.
    pub(crate) fn silent_for(&self, region: &str, job: &Multiregion, now: Duration) -> Option<Duration> {
        let peer = self.regions.get(region).filter(|peer| peer.answering_since.is_none())?;
        let witnesses = job.regions.iter().filter_map(|other| self.regions.get(&other.name));
        let witnessed = witnesses.filter_map(|witness| witness.reached.get(region).copied());
        Some(now.saturating_sub(witnessed.fold(peer.heard_at, Duration::max)))
    }
}
