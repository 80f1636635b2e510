//! Child jobs: of periodic jobs at their launch times, and of parameterized jobs when they are dispatched.

use catalog::Catalog;
use cluster_state::{Command, EvalTrigger};
use cron_schedule::{CronSchedule, counts_from};
use futures::future::BoxFuture;
use model::{Job, JobId, Parameterized, PayloadRule, Timestamp, validation};
use ordered::CollectMap;
use server_core::clock;
use server_core::raft::Replica;
use server_core::state::evals;
use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;
use std::time::Duration;

/// Maximum delay of a launch.
const TICK: Duration = Duration::from_millis(500);

/// Launches periodic jobs. Runs while this server leads.
pub fn launch_periodic(replica: Arc<Replica>) -> BoxFuture<'static, ()> {
    Box::pin(async move {
        let mut schedules = Schedules::default();
        let mut ticks = tokio::time::interval(TICK);
        ticks.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        loop {
            ticks.tick().await;
            let catalog = replica.snapshot();
            if schedules.known.is_empty() && catalog.jobs().periodic().next().is_none() {
                continue;
            }
            // Searching many schedules takes too long for a thread that serves requests.
            let searched = tokio::task::spawn_blocking(move || (schedules.launches(&catalog, clock::now()), schedules));
            let launches;
            (launches, schedules) = searched.await.unwrap_or_default();
            for command in launches {
                if let Err(error) = replica.propose(command).await {
                    tracing::warn!(%error, "failed to launch a periodic job");
                }
            }
        }
    })
}

/// Schedules of periodic jobs, parsed once per version, with the next launch time of each.
#[derive(Default)]
struct Schedules {
    known: HashMap<JobId, CachedSchedule>,
}

struct CachedSchedule {
    job: Arc<Job>,
    schedule: Option<CronSchedule>,
    counted_from: Timestamp,
    next: Option<Timestamp>,
}

impl Schedules {
    fn launches(&mut self, catalog: &Catalog, now: Timestamp) -> Vec<Command> {
        let jobs: Vec<(&Arc<Job>, Timestamp)> = catalog.jobs().periodic().collect();
        let ids: BTreeSet<&JobId> = jobs.iter().map(|(job, _)| &job.id).collect();
        self.known.retain(|id, _| ids.contains(id));
        jobs.into_iter().filter_map(|(job, launched_for)| self.launch(catalog, job, launched_for, now)).collect()
    }

    fn launch(
        &mut self,
        catalog: &Catalog,
        job: &Arc<Job>,
        launched_for: Timestamp,
        now: Timestamp,
    ) -> Option<Command> {
        let periodic = job.schedule().filter(|periodic| periodic.enabled)?;
        let counted_from = counts_from(job, launched_for, now);
        let is_cached = self
            .known
            .get(&job.id)
            .is_some_and(|known| Arc::ptr_eq(&known.job, job) && known.counted_from == counted_from);
        if !is_cached {
            // An earlier release may have accepted what this one refuses.
            let schedule = CronSchedule::parse(periodic)
                .inspect_err(
                    |error| tracing::error!(job = %job.id, %error, "a periodic job is not launched; correct it"),
                )
                .ok();
            let next = schedule.as_ref().and_then(|schedule| schedule.next(counted_from));
            self.known.insert(job.id.clone(), CachedSchedule { job: Arc::clone(job), schedule, counted_from, next });
        }

        let known = self.known.get(&job.id)?;
        if known.next? > now {
            return None;
        }
        let launch = known.schedule.as_ref()?.due(counted_from, now)?;
        let overlaps = periodic.prohibit_overlap && may_have_running_child(catalog, job);
        Some(periodic_launch(job, launch, overlaps))
    }
}

/// The command for a launch. If the previous run has not ended and overlaps are prohibited, the
/// launch is only recorded.
fn periodic_launch(job: &Job, launch: Timestamp, overlaps: bool) -> Command {
    let child = periodic_child(job, launch);
    let eval = evals::for_job(&child, EvalTrigger::PeriodicJob);
    Command::LaunchPeriodic { parent: job.id.clone(), launch, child: (!overlaps).then(|| Box::new(child)), eval }
}

fn may_have_running_child(catalog: &Catalog, job: &Job) -> bool {
    // A node of a lost cluster may have a run that the snapshot lacks.
    catalog.nodes().awaiting_rejoin().next().is_some()
        || catalog.jobs().children(&job.id).any(|child| !catalog.is_job_finished(child))
}

/// A launch right now, regardless of the schedule.
pub fn forced_launch(job: &Job) -> Command {
    periodic_launch(job, clock::now(), false)
}

fn periodic_child(job: &Job, launch: Timestamp) -> Job {
    let id = format!("{}/periodic-{}", job.id.name(), launch.0 / 1_000_000_000);
    // The idempotency token belongs to the dispatch, if that is what made the job.
    Job { periodic: None, dispatch_token: String::new(), ..child(job, id) }
}

fn child(job: &Job, id: String) -> Job {
    Job {
        name: id.clone(),
        id: job.id.sibling(id),
        parent: Some(job.id.clone()),
        // Each region launches its own.
        multiregion: None,
        version: 0,
        stable: false,
        submitted_at: clock::now(),
        ..job.clone()
    }
}

/// The arguments of a dispatch.
pub struct Dispatch {
    pub payload: Vec<u8>,
    pub meta: BTreeMap<String, String>,
    pub id_prefix: String,
    pub token: String,
}

/// Why a dispatch is rejected. The messages are Nomad's.
#[derive(Debug, thiserror::Error)]
pub enum DispatchError {
    #[error("Specified job \"{0}\" is not a parameterized job")]
    NotParameterized(String),
    #[error("Specified job \"{0}\" is stopped")]
    Stopped(String),
    #[error("Payload is not provided but required by parameterized job")]
    PayloadRequired,
    #[error("Payload provided but forbidden by parameterized job")]
    PayloadForbidden,
    #[error("Payload exceeds maximum size; {bytes} > {limit}")]
    PayloadTooLarge { bytes: usize, limit: usize },
    #[error("id prefix: {0}")]
    IdPrefix(model::ValidationError),
    #[error("Dispatch did not provide required meta keys: [{}]", listed(.0))]
    MissingMeta(Vec<String>),
    #[error("Dispatch request included unpermitted metadata keys: [{}]", listed(.0))]
    UnknownMeta(Vec<String>),
}

/// As Go prints a list.
fn listed(keys: &[String]) -> String {
    keys.iter().map(|key| key.escape_debug().to_string()).collect::<Vec<_>>().join(" ")
}

/// The job that a dispatch creates, or why it is refused.
pub fn dispatched(job: &Job, dispatch: Dispatch) -> Result<Job, DispatchError> {
    let Some(rule) = &job.parameterized else {
        return Err(DispatchError::NotParameterized(job.id.name().to_owned()));
    };
    if job.stopped {
        return Err(DispatchError::Stopped(job.id.name().to_owned()));
    }
    check(rule, &dispatch)?;
    let suffix = format!("{:08x}", clock::random_bits() as u32);
    let prefix = if dispatch.id_prefix.is_empty() { String::new() } else { format!("{}-", dispatch.id_prefix) };
    let id = format!("{}/dispatch-{prefix}{}-{suffix}", job.id.name(), clock::now().0 / 1_000_000_000);
    // Set optional keys that were not given to the empty string; otherwise programs would see the
    // literal text `${NOMAD_META_…}`.
    let mut meta: BTreeMap<_, _> = rule.meta_optional.iter().map(|key| (key.clone(), String::new())).collect_map();
    meta.extend(job.meta.clone());
    meta.extend(dispatch.meta);
    let payload = dispatch.payload;
    let dispatch_token = dispatch.token;
    Ok(Job { parameterized: None, meta, payload, dispatch_token, ..child(job, id) })
}

fn check(rule: &Parameterized, dispatch: &Dispatch) -> Result<(), DispatchError> {
    match rule.payload {
        PayloadRule::Required if dispatch.payload.is_empty() => {
            return Err(DispatchError::PayloadRequired);
        }
        PayloadRule::Forbidden if !dispatch.payload.is_empty() => {
            return Err(DispatchError::PayloadForbidden);
        }
        _ => {}
    }
    if dispatch.payload.len() > job_validation::PAYLOAD_BYTES_MAX {
        let bytes = dispatch.payload.len();
        let limit = job_validation::PAYLOAD_BYTES_MAX;
        return Err(DispatchError::PayloadTooLarge { bytes, limit });
    }
    if !dispatch.id_prefix.is_empty() {
        validation::name(&dispatch.id_prefix).map_err(DispatchError::IdPrefix)?;
    }
    let missing: Vec<String> =
        rule.meta_required.iter().filter(|key| !dispatch.meta.contains_key(*key)).cloned().collect();
    if !missing.is_empty() {
        return Err(DispatchError::MissingMeta(missing));
    }
    let allowed = |key: &&String| rule.meta_required.contains(*key) || rule.meta_optional.contains(*key);
    let unknown: Vec<String> = dispatch.meta.keys().filter(|key| !allowed(key)).cloned().collect();
    if unknown.is_empty() { Ok(()) } else { Err(DispatchError::UnknownMeta(unknown)) }
}

#[cfg(test)]
mod tests {
    use super::*;
    use model::Periodic;
    use server_core::state::fixtures::job_record;

    fn parameterized() -> Job {
        let keys = |keys: &[&str]| keys.iter().map(|key| (*key).to_owned()).collect();
        let rule = Parameterized {
            payload: PayloadRule::Required,
            meta_required: keys(&["day"]),
            meta_optional: keys(&["who", "why"]),
        };
        let meta = BTreeMap::from([("who".to_owned(), "nobody".to_owned())]);
        Job { parameterized: Some(rule), meta, ..Job::named("etl") }
    }

    fn dispatch(payload: &str, meta: &[(&str, &str)]) -> Result<Job, DispatchError> {
        let meta = meta.iter().map(|(key, value)| ((*key).to_owned(), (*value).to_owned())).collect();
        let id_prefix = String::new();
        let token = "t".to_owned();
        dispatched(&parameterized(), Dispatch { payload: payload.into(), meta, id_prefix, token })
    }

    #[test]
    fn a_dispatch_is_checked_and_makes_a_job_of_its_own() {
        let child = dispatch("data", &[("day", "monday")]).unwrap();
        assert!(child.id.name().starts_with("etl/dispatch-") && !child.is_template(), "{}", child.id);
        let (_, suffix) = child.id.name().rsplit_once('-').unwrap();
        assert_eq!((suffix.len(), child.parent.unwrap().name()), (8, "etl"));
        assert_eq!((child.meta["day"].as_str(), child.meta["who"].as_str()), ("monday", "nobody"));
        assert_eq!(child.meta["why"], "", "optional and not given");
        assert_eq!((child.payload.as_slice(), child.dispatch_token.as_str()), (&b"data"[..], "t"));
        let refused = |payload, meta| dispatch(payload, meta).unwrap_err().to_string();
        assert!(refused("", &[("day", "x")]).contains("required"));
        assert!(refused("x", &[]).contains("day"));
        assert!(refused("x", &[("day", "x"), ("color", "red")]).contains("color"));
        assert!(refused(&"x".repeat(17_000), &[("day", "x")]).contains("16384"));
        let plain =
            Dispatch { payload: Vec::new(), meta: BTreeMap::new(), id_prefix: String::new(), token: String::new() };
        assert!(dispatched(&Job::named("web"), plain).unwrap_err().to_string().contains("not a parameterized job"));
    }

    #[test]
    fn a_periodic_job_is_launched_for_its_newest_missed_time_unless_it_would_overlap() {
        let crons = vec!["0 * * * *".to_owned()];
        let periodic = |prohibit_overlap| Job {
            periodic: Some(Periodic {
                enabled: true,
                crons: crons.clone(),
                prohibit_overlap,
                time_zone: "UTC".to_owned(),
            }),
            submitted_at: Timestamp::from_secs(3600 * 10),
            ..Job::named("cron")
        };
        let catalog = |job: Job, running: bool| {
            let record = |job: Job| Arc::new(job_record(vec![Arc::new(job)]));
            let child = periodic_child(&job, Timestamp::from_secs(3600 * 9));
            let eval = evals::for_job(&child, EvalTrigger::PeriodicJob);
            let evals = if running { vec![Arc::new(eval)] } else { Vec::new() };
            let jobs = vec![record(job), record(child)];
            Catalog::from_image(cluster_state::CatalogImage { jobs, evals, ..Default::default() })
        };
        let launched = |overlap, running, secs| {
            let commands =
                Schedules::default().launches(&catalog(periodic(overlap), running), Timestamp::from_secs(secs));
            commands
                .into_iter()
                .map(|command| match command {
                    Command::LaunchPeriodic { launch, child, .. } => {
                        (launch.0 / 3_600_000_000_000, child.map(|child| child.id.to_string()))
                    }
                    other => unreachable!("{other:?}"),
                })
                .collect::<Vec<_>>()
        };
        assert_eq!(launched(false, true, 3600 * 10 + 1), []);
        assert_eq!(launched(false, true, 3600 * 13 + 5), [(13, Some("cron/periodic-46800".to_owned()))]);
        assert_eq!(launched(true, true, 3600 * 13 + 5), [(13, None)]);
        assert_eq!(launched(true, false, 3600 * 13 + 5), [(13, Some("cron/periodic-46800".to_owned()))]);
    }
}
