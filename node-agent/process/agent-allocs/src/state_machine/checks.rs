//! Decides which health checks of an allocation run, what they probe, and which tasks their failure restarts.

use super::lifecycle::Role;
use super::task_run::{RestartCause, TaskRun};
use super::{Action, AllocStateMachine, Stage};
use agent_core::checks::{CheckPlan, CheckProtocol, CheckTracker};
use model::{AddressMode, Allocation, Balancing, Check, CheckKind, Families, Health, Service, Timestamp};
use std::collections::BTreeMap;
use std::net::SocketAddr;

/// A check, with the place where the job declares it.
struct DeclaredCheck<'a> {
    owner: ServiceOwner<'a>,
    service: &'a Service,
    check: &'a Check,
}

/// The block of the job that contains a service.
#[derive(Clone, Copy)]
enum ServiceOwner<'a> {
    Group,
    Task(&'a str),
}

impl DeclaredCheck<'_> {
    fn id(&self) -> String {
        self.check.id(&self.service.name)
    }

    /// The task that the check names, or else the one that declares its service.
    fn task(&self) -> Option<&str> {
        match (&self.check.task, self.owner) {
            (Some(task), _) => Some(task),
            (None, ServiceOwner::Task(task)) => Some(task),
            (None, ServiceOwner::Group) => None,
        }
    }
}

impl AllocStateMachine {
    pub fn is_check_critical(&self, id: &str) -> bool {
        self.checks.get(id).is_some_and(|tracker| tracker.state.health == Health::Critical)
    }

    /// The checks that should run now: those whose tasks run, and none once the allocation is stopping.
    pub fn desired_checks(&self) -> Vec<CheckPlan> {
        if self.stage != Stage::Running {
            return Vec::new();
        }
        declared_checks(&self.alloc)
            .iter()
            .filter(|declared| self.are_tasks_up(declared.owner))
            .filter_map(|declared| self.plan(declared))
            .collect()
    }

    /// The current health of a check. An unknown check is critical.
    pub fn health(&self, id: &str) -> Health {
        self.checks.get(id).map_or(Health::Critical, |tracker| tracker.state.health)
    }

    /// Records the result of a probe, and restarts tasks if the check's `check_restart` block says so.
    pub(super) fn on_checked(&mut self, now: Timestamp, id: &str, health: Health, output: String) -> Vec<Action> {
        // A late result must not make a task that has ended look healthy.
        if !self.desired_checks().iter().any(|plan| plan.id == id) {
            return Vec::new();
        }
        self.note_probe(id, health);
        let declared = declared_checks(&self.alloc).into_iter().find(|declared| declared.id() == id);
        let Some(declared) = declared else { return Vec::new() };
        let check = declared.check;

        // The check restarts its own task, or all main tasks if it has none. Its grace period begins with the latest
        // start among them.
        let tasks = match declared.task() {
            Some(task) => vec![task.to_owned()],
            None => self.task_names(|run| run.role == Role::Main),
        };
        let runs = tasks.iter().filter_map(|task| self.tasks.get(task));
        let latest_start = runs.map(|run| run.state.started_at).max().unwrap_or_default();

        let Some(tracker) = self.checks.get_mut(id) else { return Vec::new() };
        tracker.update_output(now, health, &output);
        tracker.on_result(check, now, health, output);
        let Some(failed_for) = tracker.restart_due(check, now, latest_start) else { return Vec::new() };

        let reason = format!("check `{}` unhealthy for {:.0}s", check.name, failed_for.as_secs_f64());
        let mut actions = Vec::new();
        for task in tasks {
            actions.extend(self.restart_task(now, &task, RestartCause::Unhealthy, &reason));
        }
        actions
    }

    /// Brings the reported checks in line with the job and the tasks. A check whose tasks are down becomes critical
    /// here, so that its instance leaves the load balancers without waiting for a probe.
    pub(super) fn refresh_checks(&mut self, now: Timestamp) {
        let mut by_id = BTreeMap::new();
        for declared in declared_checks(&self.alloc) {
            by_id.insert(declared.id(), declared);
        }

        self.checks.retain(|id, _| by_id.contains_key(id));
        for (id, DeclaredCheck { owner, check, .. }) in by_id {
            let are_tasks_up = self.are_tasks_up(owner);
            let tracker = self.checks.entry(id).or_insert_with(|| CheckTracker::new(check, are_tasks_up, now));
            tracker.refresh(check, are_tasks_up, now);
        }
    }

    /// Whether all tasks behind a service are running.
    fn are_tasks_up(&self, owner: ServiceOwner<'_>) -> bool {
        match owner {
            ServiceOwner::Task(task) => self.tasks.get(task).is_none_or(TaskRun::is_up),
            ServiceOwner::Group => {
                self.tasks.values().filter(|run| run.role.backs_group_services()).all(TaskRun::is_up)
            }
        }
    }

    /// How to run a check. Returns `None` if it needs an address or a port that the allocation does not have.
    fn plan(&self, declared: &DeclaredCheck<'_>) -> Option<CheckPlan> {
        let target = match declared.check.kind {
            _ if declared.check.kind.is_healthcheck() => self.probe_address(declared),
            CheckKind::Script { .. } | CheckKind::Ttl => None,
            _ => Some(self.probe_address(declared)?),
        };
        let families = Balancing::parse(&declared.service.meta).unwrap_or_default().families;
        Some(CheckPlan {
            id: declared.id(),
            check: self.with_host_header(declared),
            protocol: CheckProtocol::FromKind,
            target,
            ipv6: families == Families::Ipv6,
            host: None,
            disable_redirects: false,
            task: declared.task().map(str::to_owned),
        })
    }

    fn probe_address(&self, declared: &DeclaredCheck<'_>) -> Option<SocketAddr> {
        let DeclaredCheck { service, check, .. } = declared;
        if check.expose {
            let port = self.alloc.exposed_port(service, check)?;
            return Some(SocketAddr::new(self.address?, port));
        }

        let label = check.port_label.as_ref().or(service.port_label.as_ref())?;
        let port = self.alloc.service_port(label)?;
        let has_own_address = self.alloc.task_group().is_some_and(|group| group.network_mode().has_address());
        if has_own_address && check.address_mode != AddressMode::Host {
            // Inside its own network the task listens at the port that the job maps to.
            Some(SocketAddr::new(self.address?, port.to))
        } else if let Some(container) = self.address_behind_port(label) {
            // A kernel port with the host port's number would lead to any instance, and `mesh.allow` may exclude the node.
            Some((container, port.to).into())
        } else {
            Some(port.socket_addr(self.node_address))
        }
    }

    /// The check as a container sees it in Nomad: an HTTP request names the node's address and the host port.
    fn with_host_header(&self, declared: &DeclaredCheck<'_>) -> Check {
        let mut check = declared.check.clone();
        let label = declared.check.port_label.as_ref().or(declared.service.port_label.as_ref());
        if let CheckKind::Http { headers, .. } = &mut check.kind
            && !headers.keys().any(|name| name.eq_ignore_ascii_case("host"))
            && let Some(port) = label.filter(|label| self.address_behind_port(label).is_some())
            && let Some(port) = self.alloc.port(port)
        {
            headers.insert("Host".to_owned(), vec![port.socket_addr(self.node_address).to_string()]);
        }
        check
    }
}

/// The checks of the group's services, followed by those of its tasks' services.
fn declared_checks(alloc: &Allocation) -> Vec<DeclaredCheck<'_>> {
    let mut declared = Vec::new();
    let Some(group) = alloc.task_group() else { return declared };
    push_checks(&mut declared, ServiceOwner::Group, &group.services);
    for task in &group.tasks {
        push_checks(&mut declared, ServiceOwner::Task(&task.name), &task.services);
    }
    declared
}

fn push_checks<'a>(declared: &mut Vec<DeclaredCheck<'a>>, owner: ServiceOwner<'a>, services: &'a [Service]) {
    for service in services {
        for check in &service.checks {
            declared.push(DeclaredCheck { owner, service, check });
        }
    }
}
