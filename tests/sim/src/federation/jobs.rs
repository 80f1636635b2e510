//! Multiregion jobs, with a real catalog and scheduler in each region. Users submit good and broken versions and scale
//! jobs while regions and links fail.
//!
//! At all times, at most `max_parallel` regions deploy, a version does not run before its turn, and a takeover leaves a
//! region's own allocations alone. Once the faults are over, every region runs its own share and no other.

mod region;
#[cfg(test)]
mod tests;

use cluster_state::JobRecord;
use model::{
    ExecConfig, Job, JobId, JobRegion, Multiregion, OnFailure, RegionalRollout, RolloutId, RolloutPhase,
    TakeoverPolicy, Task, TaskDriver, TaskGroup, UpdatePolicy,
};
use rand::{RngExt, SeedableRng};
use rand_xoshiro::Xoshiro256PlusPlus;
use region::{BROKEN, Region};
use std::collections::BTreeMap;
use std::time::Duration;

/// How many regions each job has. Together they cover twenty, and overlap.
const JOB_SIZES: [usize; 5] = [2, 3, 5, 6, 8];
const TAKEOVER: TakeoverPolicy = TakeoverPolicy { after: Duration::from_secs(8), return_after: Duration::from_secs(4) };

pub(super) struct Jobs {
    regions: Vec<Region>,
    jobs: Vec<Submitted>,
    random: Xoshiro256PlusPlus,
    submissions: u64,
    is_calm: bool,
}

struct Submitted {
    /// As the user writes it.
    job: Job,
    /// The positions of its regions.
    members: Vec<usize>,
    /// The last submission was a good version, for all regions, and nobody has interfered since.
    is_clean: bool,
}

impl Jobs {
    pub(super) fn new(names: &[String], seed: u64) -> Self {
        let mut random = Xoshiro256PlusPlus::seed_from_u64(seed);
        let mut first = 0;
        let mut jobs = Vec::new();
        for (number, size) in JOB_SIZES.into_iter().enumerate().filter(|(_, size)| *size <= names.len()) {
            let members: Vec<usize> = (first..first + size).map(|at| at % names.len()).collect();
            first += size - 1;
            let block = Multiregion {
                max_parallel: random.random_range(1..=2) + size as u32 / 4,
                on_failure: OnFailure::ALL[random.random_range(0..3)],
                ..block(members.iter().map(|at| (names[*at].as_str(), random.random_range(1..=3))))
            };
            jobs.push(Submitted { job: job(&format!("job-{number}"), block), members, is_clean: false });
        }
        Self {
            regions: names.iter().map(|name| Region::new(name)).collect(),
            jobs,
            random,
            submissions: 0,
            is_calm: false,
        }
    }

    /// One second of every region that is up.
    pub(super) fn step(
        &mut self,
        now: Duration,
        is_up: &dyn Fn(usize) -> bool,
        reaches: &dyn Fn(usize, usize) -> bool,
    ) -> Result<(), String> {
        let answers = |from: usize, to: usize| is_up(from) && is_up(to) && (from == to || reaches(from, to));
        for number in 0..self.jobs.len() {
            self.act_as_user(number, &answers)?;
        }
        self.advance(now, &answers)
    }

    /// The faults are over. Users submit one more good version of each job, and nothing else.
    pub(super) fn calm(&mut self) {
        if !std::mem::replace(&mut self.is_calm, true) {
            self.jobs.iter_mut().for_each(|submitted| submitted.is_clean = false);
        }
    }

    pub(super) fn check_healed(&self) -> Result<(), String> {
        for Submitted { job, members, .. } in &self.jobs {
            let newest = self.records(&job.id, members).map(|stored| stored.newest().version).max();
            for region in members.iter().map(|at| &self.regions[*at]) {
                let state = region.record(&job.id).map(|stored| &stored.regional);
                let phase = state.and_then(|state| state.rollout.as_ref()).map(|rollout| rollout.phase);
                let count = job.for_region(&region.name).map_or(0, |own| own.groups[0].count as usize);
                let versions = region.versions(&job.id);
                let runs_own_share = versions.len() == count && versions.iter().all(|one| Some(*one) == newest);
                if phase != Some(RolloutPhase::Successful) || !runs_own_share {
                    let id = &job.id;
                    let name = &region.name;
                    return Err(format!(
                        "{id} in {name}: expected {count} of {newest:?}, found {versions:?} and {state:?}"
                    ));
                }
            }
        }
        Ok(())
    }

    fn act_as_user(&mut self, number: usize, answers: &dyn Fn(usize, usize) -> bool) -> Result<(), String> {
        let Submitted { job, members, is_clean } = &self.jobs[number];
        let at = members[self.random.random_range(0..members.len())];
        let reached: Vec<usize> = members.iter().copied().filter(|to| answers(at, *to)).collect();
        let is_new = self.records(&job.id, members).next().is_none();
        match self.random.random_range(0..60) {
            _ if (self.is_calm || is_new) && !is_clean && reached == *members => self.submit(number, &reached, None),
            _ if self.is_calm || reached.is_empty() => Ok(()),
            0 => self.submit(number, &reached, None),
            1 => self.submit(number, &reached, Some(at)),
            2 | 3 => self.regions[at].scale(&job.id, self.random.random_range(0..=4)),
            _ => Ok(()),
        }
    }

    /// Registers a new version in the reached regions. Its tasks fail in the region `broken_in`.
    fn submit(&mut self, number: usize, reached: &[usize], broken_in: Option<usize>) -> Result<(), String> {
        self.submissions += 1;
        let Submitted { job, members, .. } = &self.jobs[number];
        let skipped = members.iter().filter(|at| !reached.contains(at));
        let rollout = RegionalRollout {
            id: RolloutId(self.submissions),
            version: self.records(&job.id, reached).map(|stored| stored.newest().version + 1).max().unwrap_or(0),
            skipped: skipped.map(|at| self.regions[*at].name.clone()).collect(),
            phase: RolloutPhase::Pending,
        };
        let mut job = job.clone();
        job.meta.insert("release".to_owned(), self.submissions.to_string());
        job.meta.extend(broken_in.map(|at| (BROKEN.to_owned(), self.regions[at].name.clone())));
        self.jobs[number].is_clean = broken_in.is_none() && rollout.skipped.is_empty();
        job.multiregion.iter_mut().for_each(|block| block.rollout = Some(rollout.clone()));
        reached.iter().try_for_each(|at| self.regions[*at].register(&job))
    }

    fn advance(&mut self, now: Duration, answers: &dyn Fn(usize, usize) -> bool) -> Result<(), String> {
        for at in 0..self.regions.len() {
            if answers(at, at) {
                self.ask(at, now, answers);
                self.regions[at].step(now)?;
            } else {
                self.regions[at].peers = multiregion::Peers::default();
            }
        }
        self.jobs.iter().try_for_each(|submitted| self.check_parallel(submitted))
    }

    fn ask(&mut self, at: usize, now: Duration, answers: &dyn Fn(usize, usize) -> bool) {
        let questions = multiregion::questions(&self.regions[at].catalog);
        self.regions[at].peers.retain(|name| questions.contains_key(name));
        for (name, questions) in &questions {
            let to = self.regions.iter().position(|region| region.name == *name).filter(|to| answers(at, *to));
            let reports = to.map(|to| {
                let Region { catalog, peers, .. } = &self.regions[to];
                let caller = &self.regions[at].name;
                let report = |question| multiregion::report(catalog, peers, caller, question, now);
                questions.iter().map(|question| (question.job_id.clone(), report(question))).collect()
            });
            match reports {
                Some(reports) => self.regions[at].peers.on_reports(name, reports, now),
                None => self.regions[at].peers.on_failure(name, now),
            }
        }
    }

    fn check_parallel(&self, Submitted { job, members, .. }: &Submitted) -> Result<(), String> {
        let limit = job.multiregion.as_ref().map_or(0, |block| block.max_parallel);
        let mut running: BTreeMap<u64, u32> = BTreeMap::new();
        for stored in self.records(&job.id, members) {
            // A region that is scaled deploys again, whatever the others do.
            let rollout = stored.regional.rollout.iter().filter(|rollout| rollout.version == stored.newest().version);
            for rollout in rollout.filter(|rollout| rollout.phase == RolloutPhase::Running) {
                *running.entry(rollout.id.0).or_default() += 1;
            }
        }
        match running.into_values().find(|count| limit > 0 && *count > limit) {
            Some(count) => Err(format!("{} deploys in {count} regions; max_parallel is {limit}", job.id)),
            None => Ok(()),
        }
    }

    fn records<'a>(&'a self, id: &'a JobId, members: &'a [usize]) -> impl Iterator<Item = &'a JobRecord> {
        members.iter().filter_map(|at| self.regions[*at].record(id))
    }
}

fn block<'a>(counts: impl Iterator<Item = (&'a str, u32)>) -> Multiregion {
    let regions = counts.map(|(name, count)| JobRegion { name: name.to_owned(), count, ..JobRegion::default() });
    Multiregion { takeover: Some(TAKEOVER), regions: regions.collect(), ..Multiregion::default() }
}

fn job(name: &str, block: Multiregion) -> Job {
    let update = UpdatePolicy {
        max_parallel: 4,
        min_healthy_time: Duration::ZERO,
        // The first unhealthy allocation fails the deployment.
        progress_deadline: Duration::ZERO,
        auto_revert: true,
        ..UpdatePolicy::default()
    };
    let tasks = vec![Task::named("t", TaskDriver::Exec(ExecConfig::default()))];
    let group = TaskGroup { count: 0, update: Some(update), tasks, ..TaskGroup::named("g") };
    Job { multiregion: Some(Box::new(block)), groups: vec![group], ..Job::named(name) }
}
