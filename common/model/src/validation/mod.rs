//! Validation of single values in a job. Job files and JSON are read by different code with different ways to
//! report a position. Both use these functions, whose errors are the sentences that users read.

use crate::csi::{CsiService, VolumeSpec};
use crate::job::driver::{ExecConfig, Plugin, PluginConfig, TaskDriver};
use crate::job::environment::has_references;
use crate::job::files::{MountOptions, VolumeKind, VolumeRequest};
use crate::job::placement::{Operator, Spread};
use crate::job::policy::{HealthCheck, MigratePolicy, ReschedulePolicy, RestartPolicy, UpdateOrder, UpdatePolicy};
use crate::job::scaling::Scaling;
use crate::job::version;
use crate::job::workload::{SecretProvider, TaskSecret, WorkloadIdentity};
use crate::job::{CniNetwork, Job, JobKind, Network, NetworkMode, Resources, Task, TaskGroup};
use crate::namespace;
use crate::service::connect;
use crate::service::node_service::{NodeCheck, NodeService};
use crate::service::steering::{self, Steering};
use crate::service::{AddressMode, Check, EVERY_PORT, Service, TaggedAddress};
use regex::{Regex, RegexBuilder};
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::Duration;

pub const NAME_BYTES_MAX: usize = 128;
/// Room for a few references, from which a service's address is made.
const ADDRESS_BYTES_MAX: usize = 256;
pub const ALLOCS_PER_JOB_MAX: u32 = 50_000;
pub const PRIORITY_MAX: u8 = 100;
pub const CPU_MHZ_MIN: u64 = 1;
pub const MEMORY_MB_MIN: u64 = 10;
pub const DEFAULT_DISK_MB: u64 = 300;
pub const DEFAULT_PRIORITY: u8 = 50;
pub const DEFAULT_KILL_TIMEOUT: Duration = Duration::from_secs(5);
pub const CHECK_TIME_MIN: Duration = Duration::from_secs(1);
/// Default weight of affinities and spreads.
pub const DEFAULT_WEIGHT: u8 = 50;
pub const WEIGHT_MAX: u16 = 1000;
pub const DEFAULT_PERMS: &str = "0644";
pub const DEFAULT_SPLAY: Duration = Duration::from_secs(5);
pub const DEFAULT_CHANGE_SCRIPT_TIMEOUT: Duration = Duration::from_secs(5);
pub const PAYLOAD_BYTES_MAX: usize = 16 << 10;
pub const SCALING_POLICY_BYTES_MAX: usize = 64 << 10;
pub const DEFAULT_CSI_MOUNT_DIR: &str = "/csi";
pub const DEFAULT_CSI_BASE_DIR: &str = "/local/csi";
pub const DEFAULT_CSI_HEALTH_TIMEOUT: Duration = Duration::from_secs(30);
/// Maximum size of all maps and lists in a volume's description.
const VOLUME_BYTES_MAX: usize = 64 << 10;
const RESCHEDULE_DELAY_MIN: Duration = Duration::from_secs(5);
const RESCHEDULE_INTERVAL_MIN: Duration = Duration::from_secs(15);
const RESTART_INTERVAL_MIN: Duration = Duration::from_secs(5);

pub const SIGNALS: [&str; 17] = [
    "SIGABRT", "SIGALRM", "SIGBUS", "SIGCHLD", "SIGCONT", "SIGHUP", "SIGILL", "SIGINT", "SIGKILL", "SIGPIPE",
    "SIGQUIT", "SIGSTOP", "SIGTERM", "SIGTRAP", "SIGUSR1", "SIGUSR2", "SIGWINCH",
];

type Rule = Result<(), String>;

/// Validates job ids and job names.
pub fn name(text: &str) -> Rule {
    if text.contains(char::is_whitespace) {
        return Err("must not contain spaces or control characters".to_owned());
    }
    group_name(text)
}

/// Validates group names, which may contain spaces.
pub fn group_name(text: &str) -> Rule {
    if text.is_empty() {
        return Err("must not be empty".to_owned());
    }
    if text.len() > NAME_BYTES_MAX {
        return Err(format!("is longer than {NAME_BYTES_MAX} bytes"));
    }
    if text.trim() != text || text.contains(char::is_control) {
        return Err("must not contain control characters, or spaces at its ends".to_owned());
    }
    Ok(())
}

/// Validates a task's name, which is also a directory in the allocation.
pub fn task_name(text: &str) -> Rule {
    group_name(text)?;
    if text.contains(['/', '\\']) || text.starts_with('.') || text == "alloc" {
        return Err("is used as a directory: no slashes, no `.` at the beginning, and not `alloc`".to_owned());
    }
    Ok(())
}

/// Validates a service's name, which must be a DNS label.
pub fn service_name(text: &str) -> Rule {
    if text.contains("${") {
        let reason = "may refer only to the job, the group, the task and their meta: all allocations have it in common";
        return Err(reason.to_owned());
    }
    let label = !text.is_empty()
        && text.len() <= 63
        && text.chars().all(|c| c.is_ascii_alphanumeric() || c == '-')
        && !text.starts_with('-')
        && !text.ends_with('-');
    if label { Ok(()) } else { Err("must be 1 to 63 letters, digits and inner dashes: it is a DNS name".to_owned()) }
}

/// Validates a port label. It becomes part of environment variables, with `_` for characters that shells do
/// not allow.
pub fn port_label(text: &str) -> Rule {
    let usable = |c: char| c.is_ascii_alphanumeric() || matches!(c, '_' | '-' | '.');
    let fits = (1..=64).contains(&text.len()) && text.chars().all(usable);
    if fits { Ok(()) } else { Err("must be 1 to 64 letters, digits, `_`, `-` and `.`".to_owned()) }
}

/// Validates the name of a host network. The nodes' configurations define which there are.
pub fn host_network(name: &str) -> Rule {
    match name.contains("${") {
        true => Err("must be a name; references are not filled in there yet".to_owned()),
        false => Ok(()),
    }
}

/// Parses a signal name, with or without `SIG`. Returns the full name.
pub fn signal(text: &str) -> Result<&'static str, String> {
    let upper = text.to_ascii_uppercase();
    let known = SIGNALS.iter().find(|name| **name == upper || name.strip_prefix("SIG") == Some(upper.as_str()));
    known.copied().ok_or_else(|| "is not a signal's name; use for example \"SIGTERM\"".to_owned())
}

pub fn restart(policy: &RestartPolicy) -> Rule {
    if policy.attempts == 0 {
        return Ok(());
    }
    if policy.interval < RESTART_INTERVAL_MIN {
        return Err(format!("interval must be at least {}s", RESTART_INTERVAL_MIN.as_secs()));
    }
    let spent = policy.delay.saturating_mul(policy.attempts);
    if spent > policy.interval {
        let (attempts, delay, interval) = (policy.attempts, policy.delay, policy.interval);
        return Err(format!(
            "{attempts} attempts with a delay of {delay:?} do not fit into an interval of {interval:?}"
        ));
    }
    Ok(())
}

/// Validates an `update` block for a job of this kind.
pub fn update(policy: &UpdatePolicy, kind: JobKind) -> Rule {
    let ordered = policy.min_healthy_time < policy.healthy_deadline;
    let progress_later = policy.progress_deadline.is_zero() || policy.healthy_deadline < policy.progress_deadline;
    let checks = [
        (!kind.is_batch(), "a batch job is not updated in steps; leave `update` out"),
        (
            kind != JobKind::System || policy.canary <= 100,
            "canary is the percentage of its nodes for a system job: at most 100",
        ),
        (
            kind != JobKind::System || policy.order == UpdateOrder::StopFirst,
            "order \"start-first\" is for service jobs: a node runs one allocation of a system job",
        ),
        (ordered, "min_healthy_time must be less than healthy_deadline"),
        (progress_later, "healthy_deadline must be less than progress_deadline, unless that is 0"),
        (!policy.auto_promote || policy.canary > 0, "auto_promote needs canary to be more than 0"),
        (policy.max_parallel > 0 || policy.canary == 0, "canaries need max_parallel to be more than 0"),
        (
            policy.max_parallel > 0 || policy.order == UpdateOrder::StopFirst,
            "order \"start-first\" needs max_parallel to be more than 0",
        ),
    ];
    checks.into_iter().find(|(holds, _)| !holds).map_or(Ok(()), |(_, reason)| Err(reason.to_owned()))
}

pub fn migrate(policy: &MigratePolicy) -> Rule {
    let checks = [
        (policy.health_check != HealthCheck::Manual, "health_check is \"checks\" or \"task_states\""),
        (policy.min_healthy_time < policy.healthy_deadline, "min_healthy_time must be less than healthy_deadline"),
    ];
    checks.into_iter().find(|(holds, _)| !holds).map_or(Ok(()), |(_, reason)| Err(reason.to_owned()))
}

/// Validates `scaling` together with `count`.
pub fn scaling(scaling: &Scaling, count: u32) -> Rule {
    let Scaling { min, max, policy, .. } = scaling;
    if min > max {
        return Err(format!("max is {max}, less than min, which is {min}"));
    }
    if !(min..=max).contains(&&count) {
        return Err(format!("the group's count is {count}, which is not within {min} to {max}"));
    }
    if policy.len() > SCALING_POLICY_BYTES_MAX {
        return Err(format!("policy has {} bytes; {SCALING_POLICY_BYTES_MAX} is the most", policy.len()));
    }
    Ok(())
}

/// Validates a `reschedule` block for a job of this kind.
pub fn reschedule(policy: &ReschedulePolicy, kind: JobKind) -> Rule {
    if *policy == ReschedulePolicy::default_of(kind) {
        return Ok(());
    }
    let acts = policy.unlimited || policy.attempts > 0;
    let constant = policy.delay_function == crate::job::policy::DelayFunction::Constant;
    let checks = [
        (!kind.is_system(), "a job that runs on every node is not rescheduled; leave `reschedule` out"),
        (!(policy.unlimited && policy.attempts > 0), "attempts and unlimited exclude each other"),
        (!acts || policy.delay >= RESCHEDULE_DELAY_MIN, "delay must be at least 5s"),
        (
            policy.unlimited || !acts || policy.interval >= RESCHEDULE_INTERVAL_MIN,
            "interval must be at least 15s unless unlimited",
        ),
        (!acts || constant || policy.max_delay >= policy.delay, "max_delay must not be less than delay"),
    ];
    checks.into_iter().find(|(holds, _)| !holds).map_or(Ok(()), |(_, reason)| Err(reason.to_owned()))
}

/// Validates the combination of a job's blocks.
pub fn job(job: &Job) -> Rule {
    let service_like = !job.kind.is_batch();
    let checks = [
        (job.periodic.is_none() || !service_like, "only batch and sysbatch jobs can be periodic"),
        (job.parameterized.is_none() || !service_like, "only batch and sysbatch jobs can be parameterized"),
        (job.periodic.is_none() || job.parameterized.is_none(), "a job is periodic or parameterized, not both"),
        (job.depends_on.iter().all(|other| other.job != job.id.name()), "a job cannot depend on itself"),
    ];
    checks.into_iter().find(|(holds, _)| !holds).map_or(Ok(()), |(_, reason)| Err(reason.to_owned()))
}

pub fn max_run_duration(kind: JobKind) -> Rule {
    if kind.is_batch() { Ok(()) } else { Err("is for batch and sysbatch jobs".to_owned()) }
}

/// Parses file mode bits in octal, such as `0644`.
pub fn perms(text: &str) -> Result<u32, String> {
    let bits = u32::from_str_radix(text, 8).ok().filter(|bits| *bits <= 0o777);
    bits.ok_or_else(|| format!("`{text}` are not permissions; write for example \"0644\""))
}

/// Validates a path below the task's directory, which may start with a `${NOMAD_…}` reference to one of its
/// directories.
pub fn task_path(path: &str) -> Rule {
    if path.is_empty() {
        return Err("must name a path in the task's directory".to_owned());
    }
    if path.split('/').any(|part| part == "..") {
        return Err(format!("`{path}` leads out of the task's directory"));
    }
    Ok(())
}

/// As [`task_path`], but also allows the directory that the group's tasks share, which is outside the task's
/// own.
pub fn task_or_alloc_path(path: &str) -> Rule {
    let shared = path.strip_prefix("../").filter(|path| *path == "alloc" || path.starts_with("alloc/"));
    task_path(shared.unwrap_or(path))
}

/// Validates an absolute path in the task's view.
pub fn absolute_path(path: &str) -> Rule {
    let plain = path.starts_with('/') && !path.split('/').any(|part| part == "..");
    if plain { Ok(()) } else { Err(format!("`{path}` must be an absolute path without `..`")) }
}

/// Validates the path at which a task sees a volume. It may begin with a reference, such as to one of the task's
/// directories; nodes look at what comes of it.
pub fn mount_point(path: &str) -> Rule {
    let is_below_reference = path.starts_with("${") && !path.split('/').any(|part| part == "..");
    if is_below_reference { Ok(()) } else { absolute_path(path) }
}

/// Validates names of CSI volumes and plugins, which are also directories on nodes.
pub fn storage_name(text: &str) -> Rule {
    let usable = |c: char| c.is_ascii_alphanumeric() || matches!(c, '-' | '_' | '.' | '[' | ']');
    let fits = (1..=NAME_BYTES_MAX).contains(&text.len()) && !text.starts_with('.') && text.chars().all(usable);
    let reason = || format!("`{text}` must be 1 to {NAME_BYTES_MAX} letters, digits, `-`, `_` and inner `.`");
    if fits { Ok(()) } else { Err(reason()) }
}

pub fn volume(request: &VolumeRequest) -> Rule {
    match request.kind {
        VolumeKind::Host if request.mount != MountOptions::default() => {
            Err("mount_options are for CSI volumes: a host volume is a directory already".to_owned())
        }
        VolumeKind::Host => Ok(()),
        VolumeKind::Csi if request.sticky => {
            Err("sticky is for host volumes: a CSI volume comes along to other nodes".to_owned())
        }
        VolumeKind::Csi => storage_name(&request.source),
    }
}

/// Validates the settings of a task that is a CSI plugin.
pub fn csi_service(service: &CsiService, driver: &TaskDriver) -> Rule {
    storage_name(&service.plugin)?;
    absolute_path(&service.mount_dir)?;
    absolute_path(&service.stage_publish_base_dir)?;
    let isolated = matches!(driver.name(), "exec" | "java");
    if isolated && service.role.mounts() {
        return Err(format!(
            "a plugin of type \"{}\" mounts filesystems, which {} does not let it do; use docker with privileged = true, or \
             raw_exec",
            service.role.as_str(),
            driver.name()
        ));
    }
    Ok(())
}

/// Validates a volume's registration.
pub fn volume_spec(spec: &VolumeSpec) -> Rule {
    let volume = &spec.volume;
    storage_name(&volume.id)?;
    storage_name(&volume.plugin).map_err(|reason| format!("plugin_id: {reason}"))?;
    if volume.access.is_empty() {
        return Err("at least one `capability` block has to say how it may be used".to_owned());
    }
    let maps = [&spec.secrets, &volume.parameters, &volume.context];
    let places = volume.topologies.iter().chain(&spec.preferred);
    let pairs = maps.into_iter().chain(places).flatten().map(|(key, value)| key.len() + value.len());
    let bytes = pairs.sum::<usize>() + volume.mount.flags.iter().map(String::len).sum::<usize>();
    if bytes + volume.name.len() + volume.external_id.len() > VOLUME_BYTES_MAX {
        return Err(format!("it says more than the {VOLUME_BYTES_MAX} bytes that are kept of a volume"));
    }
    if spec.capacity_max > 0 && spec.capacity_min > spec.capacity_max {
        return Err("capacity_min is more than capacity_max".to_owned());
    }
    Ok(())
}

/// Validates the combination of `network`, `lifecycle`, `leader`, volumes, disk and `update` of a group and
/// its tasks.
pub fn tasks(group: &TaskGroup) -> Rule {
    group.network.as_ref().map_or(Ok(()), |network| self::network(network, &group.tasks))?;
    let starts_first = group.update.is_some_and(|update| update.order == UpdateOrder::StartFirst);
    if starts_first && (group.disk_sticky || group.disk_migrate) {
        let reason = "order \"start-first\" and an ephemeral_disk that is sticky or migrates exclude each other: the old allocation still \
                      writes to its disk when the new one starts; leave one of them out";
        return Err(reason.to_owned());
    }
    if steering::socket_lb_disabled(&group.meta)? && group.network_mode() != NetworkMode::Bridge {
        let reason = "meta mesh.sockets = \"off\" needs network mode \"bridge\": what a node's own sockets send is led nowhere else";
        return Err(reason.to_owned());
    }
    if let Some(service) = group.all_services().find(|service| service.is_guarded()) {
        let refuse = |reason: &str| Err(format!("service `{}`: mesh.intentions = \"enforce\" {reason}", service.name));
        if group.network_mode() != NetworkMode::Bridge {
            return refuse("needs network mode \"bridge\": a node's own network does not tell who connects");
        }
        if group.all_services().any(|service| service.is_guarded() && service.port_label.is_none()) {
            return refuse("needs the service's `port`");
        }
    }
    let has_every_port = |service: &Service| {
        [&service.meta, &service.canary_meta].iter().any(|meta| requested_vip_port(meta) == Ok(Some(EVERY_PORT)))
    };
    if let Some(service) = group.all_services().find(|service| has_every_port(service))
        && group.network_mode() != NetworkMode::Bridge
    {
        let name = &service.name;
        return Err(format!(
            "service `{name}`: vip_port = \"any\" needs network mode \"bridge\": all ports of a node are not the service's"
        ));
    }
    let has_own = |mode: AddressMode| mode != AddressMode::Alloc || group.network_mode().has_address();
    let has_address = |service: &&Service| {
        has_own(service.address_mode) && service.checks.iter().all(|check| has_own(check.address_mode))
    };
    if let Some(service) = group.all_services().find(|service| !has_address(service)) {
        let name = &service.name;
        return Err(format!(
            "service `{name}`: address_mode = \"alloc\" needs network mode \"bridge\": without it an allocation has no address of its own; use \"host\""
        ));
    }
    connect::check(group)?;
    group.tasks.iter().try_for_each(missing_token)?;
    group.tasks.iter().try_for_each(identities)?;
    group.tasks.iter().try_for_each(actions)?;
    group.tasks.iter().try_for_each(secrets)?;
    group.tasks.iter().try_for_each(destinations)?;
    let labels = group.ports().iter().map(|port| port.label.as_str()).collect();
    group.tasks.iter().try_for_each(|task| limits_and_ports(&labels, task))?;
    let leaders = group.tasks.iter().filter(|task| task.leader).count();
    if leaders > 1 {
        return Err("only one task of a group can be its leader".to_owned());
    }
    if !group.tasks.is_empty() && group.tasks.iter().all(|task| task.lifecycle.is_some()) {
        return Err("a group needs a task without `lifecycle`".to_owned());
    }
    let volumes: BTreeSet<&String> = group.volumes.iter().map(|volume| &volume.name).collect();
    let mut mounts = group.tasks.iter().flat_map(|task| &task.volume_mounts);
    if let Some(mount) = mounts.find(|mount| !volumes.contains(&mount.volume)) {
        return Err(format!("`{}` is not a volume of the group", mount.volume));
    }
    if let Some(source) = duplicate(group.csi_volumes().map(|volume| volume.source.as_str())) {
        return Err(format!("two of its volumes are the CSI volume `{source}`; mount one of them twice instead"));
    }
    let plain = |task: &&Task| matches!(task.driver, TaskDriver::RawExec(_)) && !task.volume_mounts.is_empty();
    if let Some(task) = group.tasks.iter().find(plain) {
        return Err(format!("task `{}` mounts a volume, but raw_exec sees the node's own files; use exec", task.name));
    }
    Ok(())
}

/// Directories that `exec` and `java` tasks see as the node or the kernel has them.
const HOST_MOUNTED_DIRS: [&str; 11] =
    ["bin", "dev", "etc", "lib", "lib32", "lib64", "proc", "run", "sbin", "sys", "usr"];

/// Refuses files where the task would not see them.
fn destinations(task: &Task) -> Rule {
    let is_isolated = match &task.driver {
        TaskDriver::Exec(_) => true,
        TaskDriver::RawExec(_) => false,
        TaskDriver::Plugin(config) => !config.driver.is_engine(),
    };
    let templates = task.templates.iter().map(|template| &template.destination);
    let mut paths = templates.chain(task.artifacts.iter().map(|artifact| &artifact.destination));
    let top = |path: &str| path.split('/').find(|part| !matches!(*part, "" | ".")).map(str::to_owned);
    let is_hidden = |path: &&String| top(path).is_some_and(|top| HOST_MOUNTED_DIRS.contains(&top.as_str()));
    match paths.find(is_hidden).filter(|_| is_isolated) {
        Some(path) => Err(format!(
            "task `{}`: `{path}` is in a directory that the task sees as the node has it; write to local/ instead, and tell the program so",
            task.name
        )),
        None => Ok(()),
    }
}

fn identities(task: &Task) -> Rule {
    match duplicate(task.identities.iter().map(|identity| identity.name.as_str())) {
        Some(name) => Err(format!("task `{}` has two identities named `{name}`", task.name)),
        None => Ok(()),
    }
}

fn actions(task: &Task) -> Rule {
    match duplicate(task.actions.iter().map(|action| action.name.as_str())) {
        Some(name) => Err(format!("task `{}` has two actions named `{name}`", task.name)),
        None => Ok(()),
    }
}

fn secrets(task: &Task) -> Rule {
    let refuse =
        |secret: &TaskSecret, reason: &str| Err(format!("secret `{}` of task `{}` {reason}", secret.name, task.name));
    for secret in &task.secrets {
        let is_plain = |byte: u8| byte.is_ascii_alphanumeric() || matches!(byte, b'-' | b'_');
        if !(1..=NAME_BYTES_MAX).contains(&secret.name.len()) || !secret.name.bytes().all(is_plain) {
            return refuse(secret, "needs a name of letters, digits, `-` and `_`");
        }
        if secret.path.is_empty() {
            return refuse(secret, "needs `path`");
        }
        if secret.provider == SecretProvider::Vault && task.vault.is_none() {
            return refuse(secret, "is in Vault, which the task has no access to: add a `vault` block");
        }
    }
    match duplicate(task.secrets.iter().map(|secret| secret.name.as_str())) {
        Some(name) => Err(format!("task `{}` has two secrets named `{name}`", task.name)),
        None => Ok(()),
    }
}

pub fn action_name(name: &str) -> Rule {
    let is_plain = |byte: u8| byte.is_ascii_alphanumeric() || byte == b'-';
    match (1..=NAME_BYTES_MAX).contains(&name.len()) && name.bytes().all(is_plain) {
        true => Ok(()),
        false => Err(format!("must have a name of 1 to {NAME_BYTES_MAX} letters, digits and dashes")),
    }
}

pub fn identity(identity: &WorkloadIdentity) -> Rule {
    let is_plain = |byte: u8| byte.is_ascii_alphanumeric() || matches!(byte, b'-' | b'_');
    if !(1..=NAME_BYTES_MAX).contains(&identity.name.len()) || !identity.name.bytes().all(is_plain) {
        return Err(format!("must have a name of 1 to {NAME_BYTES_MAX} letters, digits, `-` and `_`"));
    }
    identity.file.as_ref().map_or(Ok(()), |file| task_or_alloc_path(file))?;
    match identity.ttl {
        Some(_) if identity.name == WorkloadIdentity::DEFAULT => {
            Err("cannot have a `ttl`; give it a name, or leave the `ttl` out".to_owned())
        }
        Some(ttl) if ttl < WorkloadIdentity::TTL_MIN => {
            Err(format!("needs a `ttl` of at least {:?}", WorkloadIdentity::TTL_MIN))
        }
        _ => Ok(()),
    }
}

/// Checks a task's memory limit, and the ports that its container publishes.
fn limits_and_ports(port_labels: &BTreeSet<&str>, task: &Task) -> Rule {
    let (name, Resources { memory_mb, memory_max_mb, .. }) = (&task.name, task.resources);
    if memory_max_mb != 0 && memory_max_mb < memory_mb {
        return Err(format!("task `{name}`: memory_max, {memory_max_mb}, is less than memory, {memory_mb}"));
    }
    let TaskDriver::Plugin(plugin) = &task.driver else { return Ok(()) };
    // Nodes fill in variables.
    match plugin.texts("ports").into_iter().find(|label| !label.contains("${") && !port_labels.contains(label)) {
        Some(label) => Err(format!("task `{name}`: the group's network has no port `{label}`")),
        None => Ok(()),
    }
}

/// Refuses a reference to the task's token if it has none. It would stay unresolved.
fn missing_token(task: &Task) -> Rule {
    let has_token = task.identity(WorkloadIdentity::DEFAULT).is_some_and(|identity| identity.env);
    let is_set =
        has_token || task.env.contains_key("NOMAD_TOKEN") || task.templates.iter().any(|template| template.env);
    match !is_set && format!("{:?} {:?}", task.env.values(), task.driver).contains("${NOMAD_TOKEN}") {
        true => Err(format!(
            "task `{}` refers to NOMAD_TOKEN, which it does not have: give it `identity {{ env = true }}`",
            task.name
        )),
        false => Ok(()),
    }
}

fn network(network: &Network, tasks: &[Task]) -> Rule {
    if network.mode == NetworkMode::None && !network.ports.is_empty() {
        return Err(
            "network mode \"none\" has loopback alone: nothing could reach its ports; leave them out".to_owned()
        );
    }
    network.cni.as_ref().map_or(Ok(()), cni)?;
    let names = network.hostname.is_some() || network.dns.is_some();
    let plain = tasks.iter().find(|task| matches!(task.driver, TaskDriver::RawExec(_)));
    match plain.filter(|_| names) {
        Some(task) => Err(format!(
            "`hostname` and `dns` do not reach task `{}`: raw_exec sees the node's own /etc; use exec, or leave them out",
            task.name
        )),
        None => Ok(()),
    }
}

fn cni(network: &CniNetwork) -> Rule {
    let is_plain = |byte: u8| byte.is_ascii_alphanumeric() || matches!(byte, b'-' | b'_' | b'.');
    if !(1..=NAME_BYTES_MAX).contains(&network.name.len()) || !network.name.bytes().all(is_plain) {
        return Err("network mode \"cni/NAME\" needs the name of a network of the nodes' plugins".to_owned());
    }
    let texts = network.args.iter().flat_map(|(key, value)| [key, value]);
    match texts.into_iter().any(|text| text.contains([';', '=', '\0'])) {
        true => Err("`args` for CNI plugins cannot contain `;` or `=`, which separate them".to_owned()),
        false => Ok(()),
    }
}

/// Validates a driver's `config` as a whole.
pub fn plugin(config: &PluginConfig) -> Rule {
    let has = |key: &str| config.text(key).is_some_and(|text| !text.is_empty());
    match config.driver {
        Plugin::Java if has("jar_path") == has("class") => {
            Err("the java driver needs `jar_path` or `class`, and not both".to_owned())
        }
        Plugin::Java => {
            config.map("ulimit").into_iter().try_for_each(|(name, text)| ulimit(name, text).map(drop))?;
            if config.integer("pids_limit").is_some_and(|most| most < 0) {
                return Err("`pids_limit` must not be negative".to_owned());
            }
            let modes = ["pid_mode", "ipc_mode"].into_iter();
            modes
                .map(|key| (key, config.text(key).unwrap_or_default()))
                .try_for_each(|(key, mode)| private_namespace(key, mode))
        }
        _ => Ok(()),
    }
}

/// Names of resource limits as in getrlimit(2), without `RLIMIT_`.
pub const ULIMITS: [&str; 15] = [
    "as",
    "core",
    "cpu",
    "data",
    "fsize",
    "locks",
    "memlock",
    "msgqueue",
    "nice",
    "nofile",
    "nproc",
    "rss",
    "rttime",
    "sigpending",
    "stack",
];

/// Parses `soft:hard`, or one number for both; -1 is no limit.
pub fn ulimit(name: &str, text: &str) -> Result<(u64, u64), String> {
    if name == "rtprio" {
        return Err("`ulimit` \"rtprio\": what runs in real time heeds no task's share of the processor; leave it out"
            .to_owned());
    }
    if !ULIMITS.contains(&name) {
        return Err(format!("`ulimit` {name:?} is not known; there are {}", ULIMITS.join(", ")));
    }
    let number = |text: &str| if text.trim() == "-1" { Some(u64::MAX) } else { text.trim().parse().ok() };
    let (soft, hard) = text.split_once(':').unwrap_or((text, text));
    let limits = number(soft).zip(number(hard)).filter(|(soft, hard)| soft <= hard);
    limits.ok_or_else(|| format!("`ulimit` {name} = {text:?}: write a number, or soft:hard with soft the lower one"))
}

/// Refuses other namespaces than the task's own: tasks of `exec` and `java` always have separate PID and IPC
/// namespaces.
pub fn private_namespace(key: &str, mode: &str) -> Rule {
    match mode {
        "" | "private" => Ok(()),
        _ => Err(format!("`{key}` is always \"private\" for this driver; `raw_exec` runs in the node's own")),
    }
}

/// Validates the `config` of `exec` and `raw_exec` as a whole.
pub fn exec(config: &ExecConfig) -> Rule {
    config.ulimits.iter().try_for_each(|(name, text)| ulimit(name, text).map(drop))
}

pub fn affinity_weight(weight: i64) -> Result<i8, String> {
    let known = i8::try_from(weight).ok().filter(|weight| (-100..=100).contains(weight) && *weight != 0);
    known.ok_or_else(|| format!("weight {weight} is not within -100 to 100, or is 0"))
}

pub fn spread(spread: &Spread) -> Rule {
    let total: u32 = spread.targets.values().map(|percent| u32::from(*percent)).sum();
    if spread.attribute.is_empty() {
        return Err("a spread needs an attribute".to_owned());
    }
    if !(1..=100).contains(&spread.weight) {
        return Err(format!("weight {} is not within 1 to 100", spread.weight));
    }
    if total > 100 {
        return Err(format!("the targets add up to {total} percent; 100 is the most"));
    }
    Ok(())
}

/// What a service's own `address` means beside its `address_mode`: another mode, or an address to advertise.
pub fn service_address(text: &str, mode: AddressMode) -> Result<(AddressMode, Option<String>), String> {
    match text {
        // Servers of every release know this one.
        "${attr.unique.network.ip-address}" => Ok((AddressMode::Host, None)),
        _ if mode != AddressMode::Auto => {
            Err(format!("`address` needs address_mode = \"auto\", not \"{}\"; leave one of the two out", mode.as_str()))
        }
        _ if has_references(text) && text.len() <= ADDRESS_BYTES_MAX || text.parse::<IpAddr>().is_ok() => {
            Ok((mode, Some(text.to_owned())))
        }
        _ => Err(format!(
            "`{text}` is not an IP address; write one, or a reference such as `${{attr.unique.platform.aws.public-ipv4}}`"
        )),
    }
}

/// Refuses a warning threshold above the critical one, as a check warns only on its way to critical.
pub fn thresholds(check: &Check) -> Rule {
    let (warning, critical) = (check.failures_before_warning, check.failures_before_critical);
    match warning > critical {
        true => Err(format!("failures_before_warning = {warning} is more than failures_before_critical = {critical}")),
        false => Ok(()),
    }
}

pub fn unbuilt_in_job(_: &Job) -> Vec<&'static str> {
    Vec::new()
}

pub fn unbuilt_in_group(_: &TaskGroup) -> Vec<&'static str> {
    Vec::new()
}

pub fn unbuilt_in_task(_: &Task) -> Vec<&'static str> {
    Vec::new()
}

pub fn unbuilt_in_service(_: &Service) -> Vec<&'static str> {
    Vec::new()
}

pub fn unbuilt_in_check(_: &Check) -> Vec<&'static str> {
    Vec::new()
}

/// Limits the size of a compiled pattern, as users provide them. Matching takes linear time for any pattern.
const REGEX_SIZE_MAX: usize = 1 << 20;

pub fn regex(pattern: &str) -> Result<Regex, String> {
    let built = RegexBuilder::new(pattern).size_limit(REGEX_SIZE_MAX).dfa_size_limit(REGEX_SIZE_MAX).build();
    built.map_err(|error| {
        // The error draws the pattern over several lines; only the last one says what is wrong.
        let text = error.to_string();
        let reason = text.lines().last().unwrap_or_default().trim_start_matches("error: ").to_owned();
        format!("`{pattern}` is not a regular expression: {reason}")
    })
}

/// Validates the value of a constraint, unless it has references that only the node can resolve.
pub fn constraint(operator: Operator, value: &str) -> Rule {
    let version = |rules, example: &str| match version::is_constraint(value, rules) {
        true => Ok(()),
        false => Err(format!("`{value}` is not a version constraint; write for example \"{example}\"")),
    };
    match operator {
        _ if value.contains("${") => Ok(()),
        Operator::Regexp => regex(value).map(drop),
        Operator::Version => version(version::Rules::Lenient, ">= 1.2, < 2"),
        Operator::Semver => version(version::Rules::Semver, ">= 1.2.0, < 2.0.0"),
        Operator::DistinctProperty if !value.is_empty() && !matches!(value.parse::<u32>(), Ok(1..)) => {
            Err(format!("`{value}` is not how many may share a value; write a number from 1"))
        }
        _ => Ok(()),
    }
}

/// Validates the meta keys of a service that have a meaning: `service_meta`, and those for the data path.
pub fn service_meta(meta: &BTreeMap<String, String>) -> Rule {
    Steering::parse(meta)?;
    requested_vip_port(meta).map(drop)
}

/// Limits the size of a service's tags and meta, including those for canaries, as every instance stores them, and
/// validates its tagged addresses.
pub fn service_tags_and_meta(service: &Service) -> Rule {
    let is_address = |text: &str| has_references(text) || TaggedAddress::parse(text, 0).is_some();
    if let Some((name, text)) = service.tagged_addresses.iter().find(|(_, text)| !is_address(text)) {
        return Err(format!(
            "tagged_addresses: `{text}` of `{name}` is not an address; write an IP address or a reference, with or without a port"
        ));
    }
    let pairs = [&service.meta, &service.canary_meta, &service.tagged_addresses].into_iter().flatten();
    let meta = pairs.flat_map(|(key, value)| [key, value]);
    let bytes: usize =
        service.tags.iter().chain(service.canary_tags.iter().flatten()).chain(meta).map(String::len).sum();
    match bytes {
        ..=SERVICE_BYTES_MAX => Ok(()),
        _ => Err(format!("tags and meta take {bytes} bytes; {SERVICE_BYTES_MAX} are the most")),
    }
}

/// The port of the virtual address that a service's meta asks for, if any.
pub fn requested_vip_port(meta: &BTreeMap<String, String>) -> Result<Option<u16>, String> {
    match meta.get("vip_port").map(|text| (text.as_str(), text.parse::<u16>())) {
        None => Ok(None),
        Some(("any", _)) => Ok(Some(EVERY_PORT)),
        Some((_, Ok(port @ 1..))) => Ok(Some(port)),
        Some((text, _)) => {
            Err(format!("vip_port: `{text}` is not a port; write a number from 1 to 65535, or \"any\" for all of them"))
        }
    }
}

/// Maximum number of services that programs of one node may register.
pub const NODE_SERVICES_MAX: usize = 1000;
/// Maximum number of checks of a node as a whole.
pub const NODE_CHECKS_MAX: usize = 64;
/// Maximum size of what describes a check, and of its output.
pub const CHECK_BYTES_MAX: usize = 4096;
/// Maximum size of a service's tags, meta and checks.
pub const SERVICE_BYTES_MAX: usize = 64 * 1024;

/// Validates a service that a program registers at its agent.
pub fn node_service(service: &NodeService) -> Rule {
    // Consul's service names need not be valid in DNS.
    name(&service.service).map_err(|reason| format!("Name: {reason}"))?;
    if namespace::split(&service.service).1 != service.service {
        return Err("Name: an `@` stands before a namespace only".to_owned());
    }
    if !(1..=256).contains(&service.id.len()) || service.id.chars().any(char::is_control) {
        return Err("ID: write 1 to 256 letters that can be seen".to_owned());
    }
    let tagged = service.tagged_addresses.iter().map(|(name, tagged)| (name, &tagged.address));
    let pairs = service.meta.iter().chain(tagged).flat_map(|(key, value)| [key, value]);
    let of_checks = service.checks.iter().flat_map(|check| [&check.id, &check.name, &check.notes, &check.output]);
    let bytes: usize = service.tags.iter().chain(pairs).chain(of_checks).map(String::len).sum();
    if bytes > SERVICE_BYTES_MAX {
        return Err(format!("tags, meta and checks take {bytes} bytes; {SERVICE_BYTES_MAX} are the most"));
    }
    if steering::enforces_intentions(&service.meta) {
        return Err(
            "Meta: mesh.intentions is for services of jobs; this one's agent does not know its port's owner".to_owned()
        );
    }
    service_meta(&service.meta)
}

/// Validates the checks of a node as a whole.
pub fn node_checks(checks: &[NodeCheck]) -> Rule {
    if checks.len() > NODE_CHECKS_MAX {
        return Err(format!("{} checks are of the node as a whole; {NODE_CHECKS_MAX} are the most", checks.len()));
    }
    checks.iter().try_for_each(node_check)
}

/// Validates a check that is not of an allocation's service.
pub fn node_check(check: &NodeCheck) -> Rule {
    let NodeCheck { id, name, kind, notes, output, health: _ } = check;
    if !(1..=256).contains(&id.len()) || id.chars().any(char::is_control) {
        return Err("CheckID: write 1 to 256 letters that can be seen".to_owned());
    }
    match name.len() + kind.len() + notes.len() > CHECK_BYTES_MAX || output.len() > CHECK_BYTES_MAX {
        true => Err(format!("check `{id}`: name and notes take more than {CHECK_BYTES_MAX} bytes, or its output does")),
        false => Ok(()),
    }
}

/// The first name that appears twice, if any.
pub fn duplicate<'a>(names: impl IntoIterator<Item = &'a str>) -> Option<&'a str> {
    let mut seen = BTreeSet::new();
    names.into_iter().find(|name| !seen.insert(*name))
}

pub fn alloc_total(groups: &[TaskGroup]) -> Rule {
    let total = groups.iter().fold(0u32, |sum, group| sum.saturating_add(group.count));
    if total > ALLOCS_PER_JOB_MAX {
        return Err(format!("the counts add up to {total}; a job may have {ALLOCS_PER_JOB_MAX} allocations"));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unparsable_constraints_are_rejected() {
        let check = |operator, value: &str, reason: Option<&str>| match (constraint(operator, value), reason) {
            (Ok(()), None) => {}
            (Err(found), Some(reason)) => assert!(found.contains(reason) && found.contains(value), "{found}"),
            (found, _) => panic!("{value}: {found:?}"),
        };
        check(Operator::Regexp, "^a+$", None);
        check(Operator::Regexp, "a(", Some("unclosed group"));
        check(Operator::Regexp, "${meta.pattern}(", None);
        check(Operator::Regexp, "(a{1000}){1000}", Some("not a regular expression"));
        check(Operator::Version, ">= 1.2", None);
        check(Operator::Version, "newest", Some("not a version constraint"));
        check(Operator::Semver, ">= 1.2", Some("not a version constraint"));
        check(Operator::Equal, "a(", None);
    }

    #[test]
    fn paths_stay_in_the_task_or_alloc_directory() {
        for path in ["local/a", "../alloc/data/a", "../alloc", "${NOMAD_SECRETS_DIR}/a"] {
            assert_eq!(task_or_alloc_path(path), Ok(()), "{path}");
        }
        for path in ["", "../a", "../allocs/a", "../alloc/../a", "local/../../alloc/a"] {
            assert!(task_or_alloc_path(path).is_err(), "{path}");
        }
        assert!(task_path("../alloc/a").is_err());
    }

    #[test]
    fn task_names_are_safe_directory_names() {
        assert!(["web", "web.1", "control", "web server"].into_iter().all(|name| task_name(name).is_ok()));
        let invalid = ["alloc", "..", ".arriving", "a/b", "", " a", "a\nb", "a\0"];
        assert!(invalid.into_iter().all(|name| task_name(name).is_err()));
        assert!(["web server", "a\0"].into_iter().all(|name| super::name(name).is_err()));
    }

    #[test]
    fn port_labels_may_have_dashes_and_dots() {
        assert!(["http", "my-port", "v1.http_2"].into_iter().all(|label| port_label(label).is_ok()));
        assert!(["", "a b", "ä", &"x".repeat(65)].into_iter().all(|label| port_label(label).is_err()));
    }

    #[test]
    fn disabling_socket_lb_requires_bridge_mode() {
        let meta = BTreeMap::from([("mesh.sockets".to_owned(), "off".to_owned())]);
        let group = TaskGroup { meta, ..TaskGroup::named("g") };
        assert!(tasks(&group).is_err_and(|reason| reason.contains("bridge")));
        let network = Some(Network::of(NetworkMode::Bridge, Vec::new()));
        assert_eq!(tasks(&TaskGroup { network, ..group }), Ok(()));
    }

    #[test]
    fn enforcing_intentions_requires_bridge_mode_and_a_port() {
        let meta = BTreeMap::from([("mesh.intentions".to_owned(), "enforce".to_owned())]);
        let service = |port| Service { meta: meta.clone(), ..Service::named("db", port) };
        let group = |mode, port| TaskGroup {
            network: Some(Network::of(mode, Vec::new())),
            services: vec![service(port)],
            ..TaskGroup::named("g")
        };
        assert_eq!(tasks(&group(NetworkMode::Bridge, Some("db"))), Ok(()));
        assert!(tasks(&group(NetworkMode::Host, Some("db"))).is_err_and(|reason| reason.contains("bridge")));
        assert!(tasks(&group(NetworkMode::Bridge, None)).is_err_and(|reason| reason.contains("`port`")));
    }

    #[test]
    fn vip_port_must_be_a_port_or_any() {
        let meta = |port: &str| BTreeMap::from([("vip_port".to_owned(), port.to_owned())]);
        assert!(service_meta(&BTreeMap::new()).is_ok() && service_meta(&meta("80")).is_ok());
        assert_eq!(requested_vip_port(&meta("any")), Ok(Some(EVERY_PORT)));
        let service = Service { meta: meta("any"), ..Service::named("ftp", Some("control")) };
        let group = TaskGroup { services: vec![service], ..TaskGroup::named("g") };
        assert!(tasks(&group).is_err_and(|reason| reason.contains("bridge")));
        for invalid in ["", "0", "http", "65536", "-1", "8 0"] {
            assert!(service_meta(&meta(invalid)).is_err(), "{invalid}");
        }
    }
}
