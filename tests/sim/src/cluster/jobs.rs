//! Jobs whose requirements conflict with each other in many ways.

use super::tasks::{CHECK_INTERVAL, Defect, check_ids};
use model::{
    Allocation, Check, CheckKind, DeviceRequest, ExecConfig, Job, JobId, JobKind, Network, NetworkMode, PortRequest,
    ReschedulePolicy, Service, Task, TaskDriver, TaskGroup, UpdateOrder, UpdatePolicy, VolumeAccess, VolumeRequest,
};
use std::collections::BTreeMap;
use std::time::Duration;

pub(super) const JOBS: [&str; 11] =
    ["web", "db", "cards", "site", "nightly", "agent", "plain", "plain", "lone", "checked", "checked"];
/// Jobs with the same names, in a namespace with a quota.
const TENANTS: [&str; 2] = ["web", "nightly"];
pub(super) const TEAM: &str = "team";
/// Number of job variants that work; each is rolled out in another way.
pub(super) const VARIANTS: u32 = 3;
/// The variant whose tasks never start or, in a plain job, never listen or fail a mistyped check. Only for jobs with rollouts.
pub(super) const BROKEN: u32 = VARIANTS;
const MISTYPED_PATH: &str = "/helth";

/// What a test has chosen to be wrong with the groups of one version of a job.
#[derive(Debug, Default)]
pub struct Defects {
    pub version: Option<(JobId, u64)>,
    pub groups: BTreeMap<String, Defect>,
}

impl Defects {
    pub(super) fn of(&self, alloc: &Allocation) -> Option<Defect> {
        let Some((job, version)) = &self.version else { return defect_of(&alloc.job) };
        let defect =
            *self.groups.get(&alloc.group).filter(|_| alloc.job_id() == job && alloc.job.version == *version)?;
        // Nobody can know of a hang after an update in place that no check looks for.
        Some(if check_ids(alloc).next().is_none() { Defect::Crashes } else { defect })
    }
}

pub(super) fn id_of(job: &str) -> JobId {
    JobId::new(if TENANTS.contains(&job) { TEAM } else { "default" }, job)
}

/// A job with a special requirement: a port, exclusive write access, devices and cores, completion, or every
/// node.
pub(super) fn job(name: &str, count: u32, variant: u32) -> Job {
    // A typo in a check changes nothing else, if the first variant runs.
    let is_mistyped = name == "checked" && variant == BROKEN;
    let args = vec![if is_mistyped { 0 } else { variant }.to_string()];
    let config = ExecConfig { command: "/bin/true".to_owned(), args, ..ExecConfig::default() };
    let mut task = Task::named("main", TaskDriver::Exec(config));
    task.resources.cpu_mhz = 700;
    let mut group = TaskGroup { count, disk_mb: 100, ..TaskGroup::named("g") };
    let mut kind = JobKind::Service;
    match name {
        "web" => {
            let ports = [Some(80), None].map(|static_port| PortRequest {
                label: if static_port.is_some() { "http" } else { "admin" }.to_owned(),
                static_port,
                to: None,
                host_network: None,
            });
            group.network = Some(Network::of(NetworkMode::Host, ports.into()));
        }
        "db" => group.volumes.push(VolumeRequest { access: VolumeAccess::SingleWriter, ..fixtures::volume_request() }),
        "cards" => {
            let request =
                DeviceRequest { name: "gpu".to_owned(), count: 1, constraints: Vec::new(), affinities: Vec::new() };
            task.devices.push(request);
            (task.resources.cores, task.resources.cpu_mhz) = (1, 0);
        }
        "site" => {
            task.resources.cpu_mhz = 300;
            group.update = Some(rollout(variant));
        }
        // These set nothing, and always find room.
        "plain" | "lone" | "checked" => {
            task.resources.cpu_mhz = 1;
            let port = PortRequest { label: "http".to_owned(), static_port: None, to: None, host_network: None };
            group.network = Some(Network::of(NetworkMode::Host, vec![port]));
            let mut service = Service::named(name, Some("http"));
            if name == "checked" {
                let kind = CheckKind::http(if is_mistyped { MISTYPED_PATH } else { "/health" });
                service.checks.push(Check::named("ready", kind, CHECK_INTERVAL, Duration::from_secs(1)));
            }
            group.services.push(service);
            group.update = UpdatePolicy::default_of(kind);
            // A canary must not change how the one stable instance moves.
            if name == "lone" && count >= 4 {
                group.update = group.update.map(|policy| UpdatePolicy { canary: 1, auto_promote: true, ..policy });
            }
            group.count = if name == "lone" { 1 } else { count.min(3) };
        }
        "nightly" => kind = JobKind::Batch,
        _ => (kind, group.count) = (JobKind::System, count.min(1)),
    }
    group.reschedule = match variant {
        BROKEN if group.services.is_empty() => ReschedulePolicy::NEVER,
        _ => ReschedulePolicy::default_of(kind),
    };
    group.tasks.push(task);
    // This job preempts others if there is no room.
    let priority = if name == "agent" { 70 } else { 50 };
    let mut job = Job { id: id_of(name), kind, priority, groups: vec![group], ..Job::named(name) };
    if variant == BROKEN && !is_mistyped {
        job.meta.insert("broken".to_owned(), String::new());
    }
    job
}

/// Whether clients call it.
pub(super) fn is_plain(job: &Job) -> bool {
    !job.groups[0].services.is_empty()
}

pub(super) fn defect_of(job: &Job) -> Option<Defect> {
    let mut checks = job.groups[0].services.iter().flat_map(|service| &service.checks);
    if checks.any(|check| check.kind == CheckKind::http(MISTYPED_PATH)) {
        return Some(Defect::Hangs);
    }
    job.meta.contains_key("broken").then(|| if is_plain(job) { Defect::Hangs } else { Defect::NeverStarts })
}

/// A rollout policy by variant: two at a time, start-first, or a canary that is promoted or reverted
/// automatically.
fn rollout(variant: u32) -> UpdatePolicy {
    let times = UpdatePolicy {
        min_healthy_time: Duration::from_secs(2),
        healthy_deadline: Duration::from_secs(30),
        progress_deadline: Duration::from_secs(120),
        ..UpdatePolicy::default()
    };
    match variant {
        0 => UpdatePolicy { max_parallel: 2, ..times },
        1 => UpdatePolicy { order: UpdateOrder::StartFirst, ..times },
        _ => UpdatePolicy { canary: 1, auto_promote: true, auto_revert: true, ..times },
    }
}
