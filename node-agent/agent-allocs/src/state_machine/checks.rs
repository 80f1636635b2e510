//! Which checks of an allocation run, what they probe, and what their failure restarts.

use super::{Action, AllocStateMachine, RestartCause, Stage, TaskRun};
use crate::state_machine::lifecycle::Role;
use agent_core::checks::{CheckPlan, CheckProtocol, CheckTracker};
use model::{AddressMode, Check, CheckKind, Families, Health, Service, Steering, TaskGroup, Timestamp};
use std::collections::BTreeMap;
use std::net::SocketAddr;

impl AllocStateMachine {
    /// The checks that should run now: those whose tasks run, and none once the allocation is stopping.
    pub fn desired_checks(&self) -> Vec<CheckPlan> {
        if self.stage != Stage::Running {
            return Vec::new();
        }
        let running = self.scoped_checks().into_iter().filter(|scoped| self.is_scope_running(scoped.task));
        running.filter_map(|scoped| self.plan(&scoped)).collect()
    }

    /// Current health of a check; critical if it is unknown.
    pub fn health(&self, check: &str) -> Health {
        self.checks.get(check).map_or(Health::Critical, |run| run.state.health)
    }

    pub(super) fn on_checked(&mut self, now: Timestamp, id: &str, health: Health, output: String) -> Vec<Action> {
        if !self.desired_checks().iter().any(|plan| plan.id == id) {
            return Vec::new();
        }
        let Some((check, tasks)) = self.scope_of(id) else { return Vec::new() };
        let started = tasks.iter().filter_map(|task| self.tasks.get(task)).map(|run| run.state.started_at).max();
        let Some(run) = self.checks.get_mut(id) else { return Vec::new() };
        run.update_output(now, health, &output);
        run.on_result(&check, now, health, output);
        let Some(failed_for) = run.restart_due(&check, now, started.unwrap_or_default()) else { return Vec::new() };
        let reason = format!("check `{}` unhealthy for {:.0}s", check.name, failed_for.as_secs_f64());
        tasks.iter().flat_map(|task| self.restart_running(now, task, RestartCause::Unhealthy, &reason)).collect()
    }

    /// A check, and the tasks that its failure restarts: the check's own task, its service's, or all main
    /// tasks of the group.
    fn scope_of(&self, id: &str) -> Option<(Check, Vec<String>)> {
        let scoped = self.scoped_checks().into_iter().find(|scoped| scoped.id() == id)?;
        let tasks = match scoped.check.task.as_deref().or(scoped.task) {
            Some(task) => vec![task.to_owned()],
            None => self.tasks.iter().filter(|(_, run)| run.role == Role::Main).map(|(name, _)| name.clone()).collect(),
        };
        Some((scoped.check.clone(), tasks))
    }

    pub(super) fn refresh_checks(&mut self, now: Timestamp) {
        let scoped = self.scoped_checks();
        let desired: BTreeMap<String, (Check, bool)> = scoped
            .iter()
            .map(|scoped| (scoped.id(), (scoped.check.clone(), self.is_scope_running(scoped.task))))
            .collect();
        self.checks.retain(|id, _| desired.contains_key(id));
        for (id, (check, runs)) in desired {
            let run = self.checks.entry(id).or_insert_with(|| CheckTracker::new(&check, runs, now));
            run.refresh(&check, runs, now);
        }
    }

    fn scoped_checks(&self) -> Vec<ScopedCheck<'_>> {
        self.alloc.task_group().map(scoped_checks).unwrap_or_default()
    }

    /// Whether the tasks behind a service run: for a group's service all main tasks and prestart sidecars,
    /// else the service's own task.
    fn is_scope_running(&self, task: Option<&str>) -> bool {
        let serves = |run: &TaskRun| matches!(run.role, Role::Main | Role::PrestartSidecar);
        let mut runs = self.tasks.iter().filter(|(name, run)| match task {
            Some(task) => task == name.as_str(),
            None => serves(run),
        });
        runs.all(|(_, run)| run.is_up())
    }

    fn plan(&self, scoped: &ScopedCheck<'_>) -> Option<CheckPlan> {
        let (id, check) = (scoped.id(), scoped.check.clone());
        let task = check.task.clone().or_else(|| scoped.task.map(str::to_owned));
        let target = match check.kind {
            CheckKind::Script { .. } | CheckKind::Ttl => None,
            _ => Some(self.target(scoped)?),
        };
        let steering = Steering::parse(&scoped.service.meta).unwrap_or_default();
        let ipv6 = steering.families == Families::Ipv6;
        let protocol = CheckProtocol::FromKind;
        Some(CheckPlan { id, check, protocol, target, ipv6, host: None, disable_redirects: false, task })
    }

    fn target(&self, scoped: &ScopedCheck<'_>) -> Option<SocketAddr> {
        if scoped.check.expose {
            return Some(SocketAddr::new(self.address?, self.alloc.exposed_port(scoped.service, scoped.check)?));
        }
        let label = scoped.check.port_label.as_ref().or(scoped.service.port_label.as_ref())?;
        let port = self.alloc.service_port(label)?;
        let bridged = self.alloc.task_group().is_some_and(|group| group.network_mode().has_address());
        let bridged = bridged && scoped.check.address_mode != AddressMode::Host;
        match (bridged, self.address) {
            (true, Some(address)) => Some(SocketAddr::new(address, port.to)),
            (true, None) => None,
            (false, _) => Some(port.socket_addr(self.node_address)),
        }
    }
}

struct ScopedCheck<'a> {
    /// `None` for a service of the group.
    task: Option<&'a str>,
    service: &'a Service,
    check: &'a Check,
}

impl ScopedCheck<'_> {
    fn id(&self) -> String {
        self.check.id(&self.service.name)
    }
}

fn scoped_checks(group: &TaskGroup) -> Vec<ScopedCheck<'_>> {
    let of_group = group.services.iter().map(|service| (None, service));
    let of_tasks =
        group.tasks.iter().flat_map(|task| task.services.iter().map(|service| (Some(task.name.as_str()), service)));
    let checks = |(task, service): (Option<_>, _)| {
        let service: &Service = service;
        service.checks.iter().map(move |check| ScopedCheck { task, service, check })
    };
    of_group.chain(of_tasks).flat_map(checks).collect()
}
