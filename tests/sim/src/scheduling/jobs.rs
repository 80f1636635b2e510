//! Jobs whose requirements conflict with each other in many ways.

use model::{
    DeviceRequest, ExecConfig, Job, JobId, JobKind, Network, NetworkMode, PortRequest, ReschedulePolicy, Service, Task,
    TaskDriver, TaskGroup, UpdateOrder, UpdatePolicy, VolumeAccess, VolumeRequest,
};
use std::time::Duration;

pub(super) const JOBS: [&str; 9] = ["web", "db", "cards", "site", "nightly", "agent", "plain", "plain", "lone"];
/// Jobs with the same names, in a namespace with a quota.
const TENANTS: [&str; 2] = ["web", "nightly"];
pub(super) const TEAM: &str = "team";
/// Number of job variants that work; each is rolled out in another way.
pub(super) const VARIANTS: u32 = 3;
/// The variant whose tasks never start or, in a plain job, never listen. Only for jobs with rollouts.
pub(super) const BROKEN: u32 = VARIANTS;

pub(super) fn id_of(job: &str) -> JobId {
    JobId::new(if TENANTS.contains(&job) { TEAM } else { "default" }, job)
}

/// A job with a special requirement: a port, exclusive write access, devices and cores, completion, or every
/// node.
pub(super) fn job(name: &str, count: u32, variant: u32) -> Job {
    let config =
        ExecConfig { command: "/bin/true".to_owned(), args: vec![variant.to_string()], ..ExecConfig::default() };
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
        "plain" | "lone" => {
            task.resources.cpu_mhz = 1;
            let port = PortRequest { label: "http".to_owned(), static_port: None, to: None, host_network: None };
            group.network = Some(Network::of(NetworkMode::Host, vec![port]));
            group.services.push(Service::named(name, Some("http")));
            group.update = UpdatePolicy::default_of(kind);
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
    if variant == BROKEN {
        job.meta.insert("broken".to_owned(), String::new());
    }
    job
}

/// Whether clients call it.
pub(super) fn is_plain(job: &Job) -> bool {
    !job.groups[0].services.is_empty()
}

pub(super) fn is_broken(job: &Job) -> bool {
    job.meta.contains_key("broken") && !is_plain(job)
}

pub(super) fn never_listens(job: &Job) -> bool {
    job.meta.contains_key("broken") && is_plain(job)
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
