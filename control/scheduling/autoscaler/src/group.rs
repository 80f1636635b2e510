//! One autoscaled group: what the catalog says about it, its decisions and its recent history.

use crate::Now;
use crate::constraints::Constraints;
use crate::reason::{Limit, Reason};
use crate::reports::Totals;
use crate::scaler::{Bounds, Recommendation, Sample, Scaler};
use catalog::Catalog;
use cluster_state::{Command, Evaluation, QuotaUsage, ScalingEvent};
use jiff::tz::TimeZone;
use model::{
    AllocId, Allocation, Autoscaling, DesiredStatus, Index, Job, JobId, NodeId, ScalingMetric, TaskGroup, Timestamp,
    namespace,
};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeSet, VecDeque};
use std::sync::Arc;

/// The chart has a point for each step, and covers an hour.
const HISTORY_STEP_SECONDS: u32 = 10;
const HISTORY_POINTS: usize = 360;

/// The meta of a dry run's event. A new leader continues from that count.
#[derive(Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
struct DryRunMeta {
    dry_run_count: u32,
}

pub(crate) struct Group {
    job: Arc<Job>,
    position: usize,
    /// In a dry run, the count that the group would have.
    count: u32,
    /// Each service with this group's share of its instances. Other groups may provide it, too.
    services: Vec<(Arc<str>, f64)>,
    ready: Vec<ReadyAlloc>,
    /// The node that has the disk of a group at zero, if a drain has to move that.
    disk_node: Option<NodeId>,
    constraints: Constraints,
    /// One for each schedule.
    time_zones: Vec<TimeZone>,
    state: State,
}

/// What outlasts changes of the catalog.
struct State {
    scaler: Scaler,
    is_woken: bool,
    /// Clients have spoken HTTP/1 to the instances without a proxy. In other protocols, a client that has spoken last may
    /// be waiting for nothing.
    has_direct_http: bool,
    reason: Reason,
    limit: Option<Limit>,
    history: VecDeque<Point>,
}

struct ReadyAlloc {
    id: AllocId,
    node: NodeId,
    /// What it has reserved.
    cpu_mhz: u64,
    memory_bytes: u64,
}

/// A decision to change a group's count.
#[derive(Clone, Debug)]
pub struct Change {
    pub job: Arc<Job>,
    pub group: String,
    pub from: u32,
    pub to: u32,
    pub is_dry_run: bool,
    /// Such as "3 to 7: 1,340 requests/s, target 200".
    pub message: String,
}

#[derive(Clone, Debug)]
pub struct Status {
    pub group: String,
    /// Why the count is what it is.
    pub message: String,
    /// Oldest first.
    pub history: Vec<Point>,
}

#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Point {
    /// In seconds since the epoch.
    pub time: u32,
    /// The highest load during the step, as a multiple of one instance's target.
    pub load: f32,
    pub count: u32,
}

impl Group {
    /// `None` if the autoscaler does not decide for the group. `earlier` is the same group as it was read before.
    pub fn read(catalog: &Catalog, job: &Arc<Job>, position: usize, earlier: Option<Self>, now: Now) -> Option<Self> {
        let spec = &job.groups[position];
        let auto = spec.autoscaling()?;
        let count = dry_run_count(catalog, &job.id, spec).filter(|_| auto.dry_run).unwrap_or(spec.count);

        let live = || catalog.allocs().of_job(&job.id).filter(|alloc| alloc.is_live());
        let placed = || live().filter(|alloc| alloc.group == spec.name && alloc.desired == DesiredStatus::Run);
        let is_reachable =
            |alloc: &Allocation| catalog.nodes().get(alloc.node_id).is_some_and(|node| node.status.is_reachable());
        let ready: Vec<_> = placed().filter(|alloc| alloc.is_healthy() && is_reachable(alloc)).collect();
        let ready_slots: BTreeSet<u32> = ready.iter().map(|alloc| alloc.slot).filter(|slot| *slot < count).collect();
        let constraints = Constraints {
            ready_slots: ready_slots.into_iter().collect(),
            placed: placed().count() as u32,
            is_deploying: catalog.deployments().latest(&job.id).is_some_and(|latest| latest.is_active()),
            disruption_budget: job.disruption.map(|budget| budget.max_unavailable),
            is_stopping: live().any(|alloc| alloc.desired == DesiredStatus::Stop && is_reachable(alloc)),
        };

        let names: BTreeSet<_> =
            spec.services_with_port().map(|service| namespace::key(job.id.namespace(), &service.name)).collect();
        let mut asleep =
            catalog.allocs().of_job(&job.id).filter(|alloc| alloc.group == spec.name && alloc.is_asleep_with_data());
        let disk_node = asleep.find(|alloc| catalog.has_disk_to_migrate(alloc)).map(|alloc| alloc.node_id);
        let zone = |name: &str| jiff::tz::TimeZoneDatabase::bundled().get(name).unwrap_or(TimeZone::UTC);
        Some(Self {
            job: Arc::clone(job),
            position,
            count,
            services: names.iter().map(|name| (Arc::from(&**name), share(catalog, name, &job.id, spec))).collect(),
            ready: ready.into_iter().map(|alloc| ReadyAlloc::of(alloc)).collect(),
            disk_node,
            constraints,
            time_zones: auto.schedules.iter().map(|schedule| zone(&schedule.time_zone)).collect(),
            state: earlier.map_or_else(|| State::new(count, now), |earlier| earlier.state),
        })
    }

    pub fn name(&self) -> &str {
        &self.job.groups[self.position].name
    }

    pub fn services(&self) -> impl Iterator<Item = &Arc<str>> {
        self.services.iter().map(|(name, _)| name)
    }

    /// Returns whether the group has the service, and is at zero.
    pub fn on_wake(&mut self, service: &str) -> bool {
        let has_service = self.services().any(|own| **own == *service);
        self.state.is_woken |= has_service;
        has_service && self.count == 0
    }

    pub fn step(&mut self, catalog: &Catalog, totals: &Totals<'_>, now: Now) -> Option<Change> {
        let job = Arc::clone(&self.job);
        let spec = &job.groups[self.position];
        let scaling = spec.scaling.as_ref()?;
        let auto = scaling.enabled_auto()?;
        let bounds = Bounds {
            min: scaling.min,
            max: scaling.max,
            scheduled_min: self.scheduled_min(auto, now.wall),
            stops_when_idle: scaling.min == 0 && !self.services.is_empty(),
        };
        let silent_node = totals.silent_node.as_ref().filter(|_| spec.scales_by_calls());
        let has_direct_http =
            |service: &Arc<str>| totals.services.get(&**service).is_some_and(|total| total.has_direct_http);
        let is_seen_now = self.services().any(has_direct_http);
        self.state.has_direct_http |= is_seen_now;
        let mut sample = self.sample(auto, totals);
        sample.is_incomplete |= silent_node.is_some();
        // Only a new allocation copies a disk.
        let disk_node = self.disk_node.and_then(|id| catalog.nodes().get(id));
        let moves_disk = disk_node.is_some_and(|node| node.drain.is_some() && node.status.is_reachable());
        sample.is_woken |= moves_disk;

        let recommendation = self.state.scaler.recommend(auto, bounds, &sample, now.monotonic);
        let (count, limit) = self.constrain(catalog, spec, auto, &recommendation);
        let silent_node = silent_node.filter(|_| recommendation.reason == Reason::MissingData);
        self.state.reason = if moves_disk && count == 1 { Reason::Drain } else { recommendation.reason };
        self.state.limit = limit.or_else(|| silent_node.cloned().map(Limit::SilentNode));
        self.state.record(recommendation.load as f32, self.count, now.wall);
        // A wake stands until the count has risen, in case the proposal fails.
        self.state.is_woken &= self.count == 0 && count > 0;
        if count == self.count {
            return None;
        }
        let prefix = if auto.dry_run { "dry run: " } else { "" };
        Some(Change {
            group: spec.name.clone(),
            from: self.count,
            to: count,
            is_dry_run: auto.dry_run,
            message: format!("{prefix}{} to {count}: {}", self.count, self.state.message()),
            job: Arc::clone(&job),
        })
    }

    pub fn status(&self) -> Status {
        let history = self.state.history.iter().copied().collect();
        Status { group: self.name().to_owned(), message: self.state.message(), history }
    }

    fn sample(&self, auto: &Autoscaling, totals: &Totals<'_>) -> Sample {
        let ready = if auto.dry_run { self.count } else { self.constraints.ready_slots.len() as u32 };
        let mut sample = Sample { count: self.count, ready, is_woken: self.state.is_woken, ..Sample::default() };
        for (service, share) in &self.services {
            let Some(total) = totals.services.get(&**service) else { continue };
            sample.has_traffic = true;
            sample.load[ScalingMetric::RequestsPerSecond as usize] += total.calls_per_second * share;
            sample.load[ScalingMetric::RequestsInFlight as usize] += total.in_flight.max(total.open.into()) * share;
        }
        // In a dry run the instances are still there, so no client ever has to wait.
        sample.is_woken |= auto.dry_run && sample.has_traffic;

        // Only healthy instances count, so the CPU time that others need to start does not.
        let needs_usage = auto.has_target(ScalingMetric::Cpu) || auto.has_target(ScalingMetric::Memory);
        let needs_connections = auto.has_target(ScalingMetric::Connections);
        let mut unanswered = 0.0;
        for alloc in &self.ready {
            let load = totals.allocs.get(&(alloc.node, alloc.id));
            unanswered += load.map_or(0.0, |load| load.unanswered.into());
            sample.has_traffic |= load.is_some_and(|load| load.is_active);
            match load.and_then(|load| load.connections) {
                Some(connections) => sample.load[ScalingMetric::Connections as usize] += f64::from(connections),
                None => sample.is_incomplete |= needs_connections,
            }
            match load.and_then(|load| load.usage) {
                Some(usage) => {
                    sample.load[ScalingMetric::Cpu as usize] += percent(usage.cpu_mhz, alloc.cpu_mhz);
                    sample.load[ScalingMetric::Memory as usize] += percent(usage.memory_bytes, alloc.memory_bytes);
                }
                None => sample.is_incomplete |= needs_usage,
            }
        }
        // The instances also see the requests that the proxies have counted.
        if self.state.has_direct_http {
            let in_flight = &mut sample.load[ScalingMetric::RequestsInFlight as usize];
            *in_flight = in_flight.max(unanswered);
        }
        // Without a healthy instance, nothing tells how much these would have to do.
        sample.is_incomplete |= (needs_usage || needs_connections) && self.ready.is_empty() && self.count > 1;
        sample
    }

    fn scheduled_min(&self, auto: &Autoscaling, now: Timestamp) -> u32 {
        let Ok(now) = jiff::Timestamp::from_second(seconds(now).into()) else { return 0 };
        let applying = auto.schedules.iter().zip(&self.time_zones).filter(|(schedule, zone)| {
            let local = zone.to_datetime(now);
            let minute = local.hour() as u16 * 60 + local.minute() as u16;
            schedule.includes(local.weekday().to_monday_zero_offset() as u8, minute)
        });
        applying.map(|(schedule, _)| schedule.min).max().unwrap_or(0)
    }

    /// The count to set now, and why it differs from the need.
    fn constrain(
        &self,
        catalog: &Catalog,
        spec: &TaskGroup,
        auto: &Autoscaling,
        recommendation: &Recommendation,
    ) -> (u32, Option<Limit>) {
        let wanted = recommendation.count;
        let (count, limit) = if wanted == self.count || auto.dry_run {
            (wanted, None)
        } else if catalog.cluster().scheduler_settings().rejects_jobs {
            (self.count, Some(Limit::JobsRejected))
        } else if wanted < self.count {
            self.constraints.scale_down(self.count, wanted)
        } else if let Some(quota) = catalog.namespaces().quota_budget(self.job.id.namespace()) {
            self.constraints.scale_up(self.count, wanted, quota, QuotaUsage::of_group(spec))
        } else {
            (wanted, None)
        };
        let is_delayed = recommendation.need < wanted && wanted == self.count;
        let is_capped = recommendation.need > wanted;
        (count, limit.or(is_capped.then_some(Limit::Maximum)).or(is_delayed.then_some(Limit::Delay)))
    }
}

impl State {
    fn new(count: u32, now: Now) -> Self {
        let scaler = Scaler::new(count, now.monotonic);
        Self {
            scaler,
            is_woken: false,
            has_direct_http: false,
            reason: Reason::Inherited,
            limit: None,
            history: VecDeque::new(),
        }
    }

    fn message(&self) -> String {
        match &self.limit {
            Some(limit) => format!("{}; {limit}", self.reason),
            None => self.reason.to_string(),
        }
    }

    fn record(&mut self, load: f32, count: u32, now: Timestamp) {
        let time = seconds(now) / HISTORY_STEP_SECONDS * HISTORY_STEP_SECONDS;
        if let Some(last) = self.history.back_mut().filter(|last| last.time >= time) {
            last.load = last.load.max(load);
            last.count = count;
            return;
        }
        if self.history.len() == HISTORY_POINTS {
            self.history.pop_front();
        }
        self.history.push_back(Point { time, load, count });
    }
}

impl ReadyAlloc {
    fn of(alloc: &Allocation) -> Self {
        let reserved = QuotaUsage::of(alloc);
        Self { id: alloc.id, node: alloc.node_id, cpu_mhz: reserved.cpu_mhz, memory_bytes: reserved.memory_mb << 20 }
    }
}

impl Change {
    /// The command that applies the change, or only records it.
    pub fn into_command(self, eval: Evaluation) -> Command {
        let meta = self.is_dry_run.then_some(DryRunMeta { dry_run_count: self.to });
        let event = ScalingEvent {
            group: self.group,
            count: (!self.is_dry_run).then_some(self.to),
            previous_count: self.from,
            message: self.message,
            is_error: false,
            meta: meta.and_then(|meta| serde_json::to_string(&meta).ok()).unwrap_or_default(),
            eval_id: None,
            at: Timestamp::NEVER,
            index: Index(0),
        };
        let job_id = self.job.id.clone();
        if self.is_dry_run {
            Command::ScaleJob { job_id, event, eval, enforce_index: None }
        } else {
            Command::Autoscale { job_id, version: self.job.version, event, eval }
        }
    }
}

/// The count of the group's newest event, if that is a dry run's.
fn dry_run_count(catalog: &Catalog, job: &JobId, group: &TaskGroup) -> Option<u32> {
    let newest = catalog.jobs().scaling_events(job).iter().find(|event| event.group == group.name)?;
    serde_json::from_str::<DryRunMeta>(&newest.meta).ok().map(|meta| meta.dry_run_count)
}

/// The group's share of the service's active instances; all if there are none.
fn share(catalog: &Catalog, service: &str, job: &JobId, group: &TaskGroup) -> f64 {
    let active = || catalog.services().instances_of(service).filter(|instance| instance.is_active());
    let is_own = |id: AllocId| catalog.allocs().get(id).is_some_and(|alloc| alloc.group == group.name);
    let own = active().filter(|instance| instance.job_id == *job && is_own(instance.alloc_id)).count();
    match active().count() {
        0 => 1.0,
        all => own as f64 / all as f64,
    }
}

fn percent(used: u64, reserved: u64) -> f64 {
    100.0 * used as f64 / reserved.max(1) as f64
}

fn seconds(time: Timestamp) -> u32 {
    (time.0 / 1_000_000_000) as u32
}
