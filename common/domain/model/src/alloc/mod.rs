//! Allocations: one placed instance of a task group each, with its desired state and the state that its node
//! reports.

pub mod assignments;
pub mod containers;
pub mod environment;
pub mod findings;
pub mod preparation;
pub mod reload;
pub mod resources;
pub mod restart;
pub mod score;
mod services;
mod sleeping;
mod volumes;

use crate::alloc::findings::Findings;
use crate::alloc::reload::Reload;
use crate::alloc::resources::HostPort;
use crate::alloc::restart::PendingRestart;
use crate::alloc::score::PlacementMetrics;
use crate::by_name::ByName;
use crate::ids::{AllocId, DeploymentId, EvalId, Index, JobId, NodeId};
use crate::job::{Job, JobKind, Task, TaskGroup};
use crate::node::Drain;
use crate::node::inventory::Grants;
use crate::service::Service;
use crate::service::check::{Check, Health, OnUpdate};
use crate::time::Timestamp;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

/// The client description of allocations stopped by `stop_on_client_after`. Servers compare it, so it must not change.
pub const STOPPED_AFTER_DISCONNECT: &str = "the node reached no server for stop_on_client_after";
/// The desired description of allocations whose slot no longer exists. Servers compare it, too.
pub const SCALED_DOWN: &str = "not needed after scaling down";
/// The stop reason of an allocation whose volume moves. It is compared, so it must never change.
pub const VOLUME_MOVING: &str = "its volume moves to another node";

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Allocation {
    pub id: AllocId,
    pub eval_id: EvalId,
    pub node_id: NodeId,
    pub node_name: String,
    /// The job as it was when the allocation was placed.
    pub job: Arc<Job>,
    pub group: String,
    /// The slot within the group, 0 to count - 1. Two live allocations share one only while a newer version runs
    /// beside the older one.
    pub slot: u32,
    pub ports: Vec<AllocatedPort>,
    /// Cores and devices that belong to this allocation alone. `None` for the many that have none.
    pub grants: Option<Box<Grants>>,
    /// The allocation that this one replaces.
    pub previous: Option<AllocId>,
    /// How often the slot was rescheduled after a failure.
    pub reschedules: u32,
    pub desired: DesiredStatus,
    pub desired_description: String,
    /// The node stops the allocation without waiting for any `shutdown_delay`.
    pub no_shutdown_delay: bool,
    /// The last permission to restart; see [`restart`].
    pub restart_permit: Option<u32>,
    /// An update in place may affect what the allocation serves, and its node has not reported it yet; see [`reload`].
    pub has_unconfirmed_update: bool,
    /// How far a node has prepared this allocation's replacement.
    pub preparation: Option<Box<preparation::Preparation>>,
    /// Whether [`Self::serves`] has held since its last update that could break it.
    pub has_served: bool,
    pub client: ClientStatus,
    pub client_description: String,
    pub task_states: ByName<TaskState>,
    /// The allocation's own overlay address (network mode bridge), once the node has chosen it.
    pub address: Option<IpAddr>,
    /// Results of health checks, by check id: `<service>/<check name>`.
    pub checks: ByName<CheckState>,
    /// The deployment that the allocation is part of.
    pub deployment: Option<AllocDeployment>,
    /// Why the scheduler chose this node. Shared by all allocations of the group that one plan placed, and not sent to
    /// nodes.
    pub metrics: Option<Arc<PlacementMetrics>>,
    pub created_at: Timestamp,
    pub modified_at: Timestamp,
    pub created_at_index: Index,
    pub modified_at_index: Index,
}

/// A host port is forwarded for TCP and UDP, unless its label has one of these endings.
pub const TCP_ONLY: &str = "_tcp_only";
pub const UDP_ONLY: &str = "_udp_only";

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AllocatedPort {
    pub label: String,
    /// The port on the node.
    pub host_port: u16,
    /// The port that the task listens on. Equal to `host_port` unless something maps one to the other, see
    /// [`TaskGroup::maps_port`].
    pub to: u16,
    /// The address of the host network that the port belongs to, unless that is the node's own address.
    pub address: Option<IpAddr>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DesiredStatus {
    Run,
    Stop,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ClientStatus {
    Pending,
    Running,
    Complete,
    Failed,
    /// Its node is down.
    Lost,
}

#[derive(Clone, Debug, PartialEq, Eq, Default)]
pub struct TaskState {
    pub phase: TaskPhase,
    pub failed: bool,
    pub restarts: u32,
    /// How often the kernel's out-of-memory killer ended the task.
    pub oom_kills: u32,
    pub last_restart: Timestamp,
    pub started_at: Timestamp,
    pub finished_at: Timestamp,
    /// The task is about to restart. Existing connections go on until then; new ones go elsewhere.
    pub leaving: bool,
    /// The overlay address of a container with a network of its own; see [`containers`].
    pub address: Option<Ipv4Addr>,
    /// A restart that waits for the servers' permission.
    pub pending_restart: Option<Box<PendingRestart>>,
    pub reload: Option<Box<Reload>>,
    pub findings: Option<Box<Findings>>,
    /// The newest events, oldest first; at most [`TaskState::EVENTS_MAX`].
    pub events: Vec<TaskEvent>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Default)]
pub enum TaskPhase {
    #[default]
    Pending,
    Running,
    Dead,
}

/// `kind` is one of Nomad's event types: `Received`, `Started`, `Terminated`, `Restarting`, `Killing`, `Killed`, …
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TaskEvent {
    pub at: Timestamp,
    pub kind: String,
    pub message: String,
    /// Set for `Terminated`.
    pub exit: Option<TaskExit>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TaskExit {
    /// The exit code; 128 plus the signal's number if a signal ended the task, -1 if unknown.
    pub code: i32,
    /// The signal that ended the task; 0 for none.
    pub signal: i32,
    pub out_of_memory: bool,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CheckState {
    pub health: Health,
    /// At most 4 KiB.
    pub output: String,
    pub changed_at: Timestamp,
}

/// A node's report about one of its allocations. It always contains the whole state, so that repeated or
/// merged reports are harmless.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AllocUpdate {
    pub alloc_id: AllocId,
    pub client: ClientStatus,
    pub client_description: String,
    pub task_states: ByName<TaskState>,
    pub address: Option<IpAddr>,
    pub checks: ByName<CheckState>,
}

/// An allocation's part in a deployment.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AllocDeployment {
    pub id: DeploymentId,
    /// `None` until health is decided.
    pub healthy: Option<bool>,
    /// When the allocation joined the deployment, or when its health was decided.
    pub changed_at: Timestamp,
    pub canary: bool,
}

/// A smaller clock skew cannot be distinguished from network delay.
const CLOCK_SKEW_TOLERANCE: Duration = Duration::from_secs(1);
/// How much two conversions of one timestamp may differ because of varying network delay.
const SAME_EVENT_TOLERANCE: Duration = Duration::from_secs(5);

impl AllocUpdate {
    /// Converts timestamps from the node's clock to the receiving server's, which measures health and delays. The
    /// clocks showed `sent_at` and `now`; a `sent_at` of `NEVER` is unknown. A `stored` timestamp of the same event is
    /// kept, because two conversions never agree exactly. No result is later than `now`.
    pub fn adjust_for_clock_skew(&mut self, stored: Option<&Allocation>, sent_at: Timestamp, now: Timestamp) {
        for (name, state) in self.task_states.iter_mut() {
            let before = stored.and_then(|stored| stored.task_states.get(name));
            let before = before.filter(|before| (before.restarts, before.phase) == (state.restarts, state.phase));
            state.started_at = to_server_clock(state.started_at, before.map(|old| old.started_at), sent_at, now);
            state.finished_at = to_server_clock(state.finished_at, before.map(|old| old.finished_at), sent_at, now);
            if let Some(findings) = &mut state.findings {
                let stored = before.and_then(|before| before.findings.as_deref()).map(|old| old.listening_since);
                findings.listening_since = to_server_clock(findings.listening_since, stored, sent_at, now);
            }
            if let Some(reload) = &mut state.reload {
                let before = before.and_then(|before| before.reload.as_deref());
                let before = before.filter(|old| (old.count, old.job_version) == (reload.count, reload.job_version));
                reload.verified_at =
                    to_server_clock(reload.verified_at, before.map(|old| old.verified_at), sent_at, now);
            }
        }
        for (name, check) in self.checks.iter_mut() {
            let before = stored.and_then(|stored| stored.checks.get(name));
            let before = before.filter(|before| before.health == check.health);
            check.changed_at = to_server_clock(check.changed_at, before.map(|old| old.changed_at), sent_at, now);
        }
    }
}

/// Converts one timestamp for [`AllocUpdate::adjust_for_clock_skew`].
fn to_server_clock(time: Timestamp, stored: Option<Timestamp>, sent_at: Timestamp, now: Timestamp) -> Timestamp {
    let is_skewed = sent_at != Timestamp::NEVER && time_between(sent_at, now) > CLOCK_SKEW_TOLERANCE;
    if time == Timestamp::NEVER || (!is_skewed && time <= now) {
        return time;
    }
    let converted = if is_skewed { now.minus(sent_at.since(time)) } else { now };
    if let Some(stored) = stored
        && stored != Timestamp::NEVER
        && (!is_skewed || time_between(stored, converted) < SAME_EVENT_TOLERANCE)
    {
        return stored.min(now);
    }
    converted
}

fn time_between(one: Timestamp, other: Timestamp) -> Duration {
    one.since(other).max(other.since(one))
}

impl Allocation {
    /// The reason after `alloc stop`. It is stored and compared, so it must not change.
    pub const STOPPED_BY_USER: &str = "alloc was stopped by user";
    /// The description of one that was given up and replaced, and whose node has come back with it.
    pub const RETURNED: &str = "its node has returned; it runs until its replacement serves";

    /// A placement in slot 0 that its node has yet to start. The catalog sets the node's name and the indices, and
    /// stores the other values as they are here, so changing one needs a new feature level.
    pub fn pending(id: AllocId, eval_id: EvalId, node_id: NodeId, job: Arc<Job>, group: &str, now: Timestamp) -> Self {
        Self {
            id,
            eval_id,
            node_id,
            node_name: String::new(),
            job,
            group: group.to_owned(),
            slot: 0,
            ports: Vec::new(),
            grants: None,
            previous: None,
            reschedules: 0,
            desired: DesiredStatus::Run,
            desired_description: String::new(),
            no_shutdown_delay: false,
            restart_permit: None,
            has_unconfirmed_update: false,
            preparation: None,
            has_served: false,
            client: ClientStatus::Pending,
            client_description: String::new(),
            task_states: ByName::default(),
            address: None,
            checks: ByName::default(),
            deployment: None,
            metrics: None,
            created_at: now,
            modified_at: now,
            created_at_index: Index::default(),
            modified_at_index: Index::default(),
        }
    }

    pub fn job_id(&self) -> &JobId {
        &self.job.id
    }

    /// `<job>.<group>[<slot>]`, as Nomad names allocations.
    pub fn name(&self) -> String {
        format!("{}.{}[{}]", self.job.id.name(), self.group, self.slot)
    }

    /// The specification of its group at the time of placement.
    pub fn task_group(&self) -> Option<&TaskGroup> {
        self.job.group(&self.group)
    }

    /// Whether the allocation uses resources on its node: it has not terminated there.
    pub fn is_live(&self) -> bool {
        !self.client.is_terminal()
    }

    /// Whether a later record of this allocation requires no action from its node. It may differ in the reported state,
    /// and in what the servers derive from that.
    pub fn has_same_desired_state(&self, later: &Allocation) -> bool {
        Arc::ptr_eq(&self.job, &later.job)
            && self.no_shutdown_delay == later.no_shutdown_delay
            && self.restart_permit == later.restart_permit
            && (self.desired, self.is_canary(), self.previous) == (later.desired, later.is_canary(), later.previous)
            && (&self.ports, &self.grants, &self.desired_description)
                == (&later.ports, &later.grants, &later.desired_description)
    }

    /// Whether the allocation terminated without being stopped, either by the servers or by `stop_on_client_after`.
    pub fn ended_by_itself(&self) -> bool {
        self.desired == DesiredStatus::Run
            && matches!(self.client, ClientStatus::Failed | ClientStatus::Complete)
            && self.client_description != STOPPED_AFTER_DISCONNECT
    }

    /// Whether the allocation completed successfully. The catalog depends on this, so changing it needs a new feature
    /// level.
    pub fn has_completed(&self) -> bool {
        self.client == ClientStatus::Complete && self.ended_by_itself()
    }

    /// Whether the allocation is a canary: it is not promoted, and runs beside the one that holds its slot.
    pub fn is_canary(&self) -> bool {
        self.deployment.as_ref().is_some_and(|deployment| deployment.canary)
    }

    pub fn port(&self, label: &str) -> Option<&AllocatedPort> {
        self.ports.iter().find(|port| port.label == label)
    }

    /// A task's processor capacity in MHz: its share, or the capacity of its own cores.
    pub fn cpu_mhz_of(&self, task: &Task) -> u64 {
        let cores = self.grants.as_ref().and_then(|grants| Some((grants, grants.cores_of(&task.name)?.len() as u64)));
        match cores {
            Some((grants, cores)) => grants.cpu_mhz * cores / (grants.all_cores().count() as u64).max(1),
            None => task.resources.cpu_mhz,
        }
    }

    /// Whether the allocation runs, and every check of its services has the result that an update requires.
    pub fn is_healthy(&self) -> bool {
        self.client == ClientStatus::Running
            && self.desired == DesiredStatus::Run
            && self.awaited_port().is_none()
            && self.task_group().is_some_and(|group| {
                let checks =
                    |service: &'_ Service| service.checks.iter().all(|check| self.satisfies_on_update(service, check));
                group.all_services().all(checks)
            })
    }

    pub fn turns_healthy_by(&self, update: &AllocUpdate) -> bool {
        let reported = || Self {
            client: update.client,
            checks: update.checks.clone(),
            task_states: update.task_states.clone(),
            ..self.clone()
        };
        !self.is_healthy() && reported().is_healthy()
    }

    /// See [`Self::RETURNED`].
    pub fn has_returned(&self) -> bool {
        self.desired_description == Self::RETURNED
    }

    fn satisfies_on_update(&self, service: &Service, check: &Check) -> bool {
        let health = self.checks.get(&check.id(&service.name)).map_or(Health::Critical, |state| state.health);
        match check.on_update {
            OnUpdate::RequireHealthy => health == Health::Passing,
            OnUpdate::IgnoreWarnings => health != Health::Critical,
            OnUpdate::Ignore => true,
        }
    }

    /// The worst result of the service's checks. A check that has not reported is critical; without checks the
    /// service is passing.
    pub fn service_health(&self, service: &Service) -> Health {
        let reported =
            |check: &Check| self.checks.get(&check.id(&service.name)).map_or(Health::Critical, |state| state.health);
        service.checks.iter().map(reported).max().unwrap_or(Health::Passing)
    }

    /// What its node has reported last.
    pub fn last_report(&self) -> AllocUpdate {
        AllocUpdate {
            alloc_id: self.id,
            client: self.client,
            client_description: self.client_description.clone(),
            task_states: self.task_states.clone(),
            address: self.address,
            checks: self.checks.clone(),
        }
    }

    /// The allocation's health in the deployment `id`. The outer `None`: it is not part of that deployment.
    pub fn health_in(&self, id: DeploymentId) -> Option<Option<bool>> {
        self.deployment.as_ref().filter(|deployment| deployment.id == id).map(|deployment| deployment.healthy)
    }
}

impl AllocatedPort {
    /// Where the port is on its node, whose own address is `node`.
    pub fn socket_addr(&self, node: IpAddr) -> SocketAddr {
        SocketAddr::new(self.address.unwrap_or(node), self.host_port)
    }

    pub fn as_host_port(&self) -> HostPort {
        (self.address, self.host_port)
    }
}

impl ClientStatus {
    pub fn is_terminal(self) -> bool {
        matches!(self, ClientStatus::Complete | ClientStatus::Failed | ClientStatus::Lost)
    }

    pub fn as_str(self) -> &'static str {
        match self {
            ClientStatus::Pending => "pending",
            ClientStatus::Running => "running",
            ClientStatus::Complete => "complete",
            ClientStatus::Failed => "failed",
            ClientStatus::Lost => "lost",
        }
    }
}

impl DesiredStatus {
    pub fn as_str(self) -> &'static str {
        match self {
            DesiredStatus::Run => "run",
            DesiredStatus::Stop => "stop",
        }
    }
}

impl TaskPhase {
    pub fn as_str(self) -> &'static str {
        match self {
            TaskPhase::Pending => "pending",
            TaskPhase::Running => "running",
            TaskPhase::Dead => "dead",
        }
    }
}

/// Outputs that are not the result of a probe. Agents store them and servers read them, so they must not change.
impl CheckState {
    /// In the output of a check that was refused, this precedes the addresses at which the task listens instead.
    pub const LISTENERS: &str = "; the task listens on ";
    pub const NO_RESULT_YET: &str = "no result yet";
    pub const NOT_RUNNING: &str = "not all tasks of the service are running";
    /// Follows [`CheckState::NOT_RUNNING`], and precedes the output of a check that was failing when its task ended.
    pub const LAST_RESULT: &str = "; last result: ";
}

impl TaskEvent {
    /// The type of the event that says which other allocation has to end before the task starts. Agents store it and
    /// servers read it, so it must not change.
    pub const BLOCKED: &str = "Blocked";
    /// The type of the event about keys that templates print and that do not exist.
    pub const MISSING_KEYS: &str = "Template Warning";
    /// The type of the event about a process that was killed for lack of memory while its task went on.
    pub const OUT_OF_MEMORY: &str = "Out Of Memory";
}

impl TaskState {
    pub const EVENTS_MAX: usize = 10;

    /// Adds an event, and drops the oldest beyond [`TaskState::EVENTS_MAX`].
    pub fn push_event(&mut self, event: TaskEvent) {
        self.events.push(event);
        if self.events.len() > Self::EVENTS_MAX {
            self.events.remove(0);
        }
    }
}

impl Drain {
    /// Whether the drain removes this allocation from the node.
    pub fn moves(&self, alloc: &Allocation) -> bool {
        !(self.ignore_system && alloc.job.kind == JobKind::System)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reported_times_are_converted_to_the_server_clock() {
        let job = Arc::new(Job::named("web"));
        let id = AllocId::from_random(1);
        let eval = EvalId::from_random(1);
        let node = NodeId::from_random(1);
        let mut stored = Allocation::pending(id, eval, node, job, "g", Timestamp::NEVER);
        let mut report = |(sent_at, now), restarts, health, since| {
            let started_at = Timestamp::from_secs(since);
            let state = TaskState { phase: TaskPhase::Running, restarts, started_at, ..TaskState::default() };
            let check = CheckState { health, output: String::new(), changed_at: started_at };
            let mut update = AllocUpdate {
                alloc_id: id,
                client: ClientStatus::Running,
                client_description: String::new(),
                task_states: [("t".to_owned(), state)].into(),
                address: None,
                checks: [("c".to_owned(), check)].into(),
            };
            update.adjust_for_clock_skew(Some(&stored), Timestamp::from_secs(sent_at), Timestamp::from_secs(now));
            (stored.task_states, stored.checks) = (update.task_states, update.checks);
            let state = &stored.task_states["t"];
            assert_eq!(state.finished_at, Timestamp::NEVER);
            [state.started_at, stored.checks["c"].changed_at].map(|time| time.0 / 1_000_000_000)
        };
        // A clock that is 600 s behind, then one that is 600 s ahead.
        assert_eq!(report((400, 1000), 0, Health::Critical, 390), [990, 990]);
        assert_eq!(report((410, 1012), 0, Health::Critical, 390), [990, 990]);
        assert_eq!(report((410, 1012), 0, Health::Passing, 390), [990, 992]);
        assert_eq!(report((430, 1030), 0, Health::Passing, 425), [1025, 1025]);
        assert_eq!(report((1700, 1100), 1, Health::Passing, 1690), [1090, 1090]);
        // A correct clock, then an unknown one.
        assert_eq!(report((1200, 1200), 2, Health::Critical, 1190), [1190, 1190]);
        assert_eq!(report((0, 1300), 3, Health::Critical, 9000), [1300, 1190]);
        assert_eq!(report((0, 1400), 4, Health::Critical, 1350), [1350, 1350]);
    }
}
