//! How many allocations this region runs in place of others.
//!
//! A lost region's share is the `count` of its block in this region's own copy of the job, so nothing that another
//! region reports can make it larger. The remaining regions divide it evenly. A part shrinks only as far as others
//! report that they have taken it.

use crate::peers::Peers;
use cluster_state::JobRecord;
use model::{JobRegion, Multiregion, TakeoverPolicy};
use ordered::CollectMap;
use std::collections::BTreeMap;
use std::time::Duration;

struct Situation<'a> {
    stored: &'a JobRecord,
    block: &'a Multiregion,
    policy: TakeoverPolicy,
    peers: &'a Peers,
    now: Duration,
}

pub(crate) fn shares(stored: &JobRecord, peers: &Peers, now: Duration) -> BTreeMap<String, u32> {
    let job = stored.newest();
    let block = job.multiregion.as_deref().filter(|_| !job.stopped);
    let Some((block, policy)) = block.and_then(|block| Some((block, block.takeover?))) else { return BTreeMap::new() };
    let situation = Situation { stored, block, policy, peers, now };
    let others = block.regions.iter().filter(|region| region.name != job.region);
    others.map(|region| (region.name.clone(), situation.part_of(region))).filter(|(_, part)| *part > 0).collect_map()
}

impl Situation<'_> {
    fn part_of(&self, region: &JobRegion) -> u32 {
        let held = self.held(&region.name);
        if self.is_lost(&region.name) {
            return self.part(region, region.count);
        }
        match self.missing_after_return(&region.name).filter(|_| held > 0) {
            Some(missing) => self.part(region, missing.min(region.count)).min(held),
            None => held,
        }
    }

    /// This region's part of `needed` allocations.
    fn part(&self, of: &JobRegion, needed: u32) -> u32 {
        let job = self.stored.newest();
        let others = self.block.regions.iter().map(|region| region.name.as_str()).filter(|name| *name != of.name);
        let helpers: Vec<&str> = others.filter(|name| *name == job.region || self.helps(name)).collect();
        let Some(position) = helpers.iter().position(|name| *name == job.region) else { return 0 };
        // The remainder goes to the regions after the lost one, so that several losses do not all burden the first.
        let first = self.block.regions.iter().take_while(|region| region.name != of.name);
        let first = first.filter(|region| helpers.contains(&region.name.as_str())).count();
        let rank = (position + helpers.len() - first) % helpers.len();
        let even = needed as usize / helpers.len() + usize::from(rank < needed as usize % helpers.len());
        let reports = helpers.iter().filter_map(|name| self.peers.report(name, &job.id, self.now));
        let elsewhere =
            reports.filter_map(|report| report.taken_over.get(&of.name).copied()).fold(0, u32::saturating_add);
        let uncovered = needed.saturating_sub(elsewhere).min(self.held(&of.name));
        u32::try_from(even).unwrap_or(needed).max(uncovered)
    }

    /// Whether another region can be expected to take its part. One that is silent is, until it is lost itself.
    fn helps(&self, region: &str) -> bool {
        match self.peers.report(region, &self.stored.newest().id, self.now) {
            Some(report) => report.takes_over,
            None => !self.is_lost(region) && self.held(region) == 0,
        }
    }

    fn is_lost(&self, region: &str) -> bool {
        self.peers.silent_for(region, self.block, self.now).is_some_and(|silence| silence >= self.policy.after)
    }

    /// How many allocations the region lacks, once it has been back for long enough. `None` also if it has lost the job.
    fn missing_after_return(&self, region: &str) -> Option<u32> {
        self.peers.answering_for(region, self.now).filter(|time| *time >= self.policy.return_after)?;
        self.peers.report(region, &self.stored.newest().id, self.now)?.missing
    }

    fn held(&self, region: &str) -> u32 {
        self.stored.regional.taken_over.get(region).copied().unwrap_or(0)
    }
}
