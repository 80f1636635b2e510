//! What a group's services ask of the service mesh: sidecars, gateways, native services, enforced intentions and
//! egress policies.

use crate::job::driver::{ExecConfig, TaskDriver};
use crate::job::workload::WorkloadIdentity;
use crate::job::{Resources, Task, TaskGroup};
use crate::service::Service;
use crate::service::check::Check;
use crate::service::connect::{Connect, Gateway, GatewayKind};
use crate::service::egress::{EgressPolicy, EgressRule, KEY};

/// The port in an allocation's network at which the mesh accepts connections to its first service, unless the job
/// names another one. Those of further services follow. Consul's sidecars begin there, too.
const FIRST_SIDECAR_PORT: u16 = 21000;
/// The port in an allocation's network at which the service mesh exposes its first check.
const FIRST_EXPOSED_PORT: u16 = 22000;

/// The port in an allocation's network at which its first terminating gateway accepts connections.
const FIRST_TERMINATING_PORT: u16 = 23000;

impl TaskGroup {
    /// The native services whose certificates a task may have: its own, and those of the group unless they name another
    /// of its tasks.
    pub fn native_services_of<'a>(&'a self, task: &'a Task) -> impl Iterator<Item = &'a Service> {
        let of_group = self.services.iter().filter(move |service| self.is_native_for(service, task));
        of_group.chain(task.services.iter().filter(|service| service.native.is_some()))
    }

    fn is_native_for(&self, service: &Service, task: &Task) -> bool {
        let Some(native) = &service.native else { return false };
        let Some(named) = &native.task else { return true };
        *named == task.name || !self.tasks.iter().any(|other| other.name == *named)
    }

    /// The token with which the task of a native service asks for certificates. Jobs do not declare it.
    pub fn native_identity(&self, task: &Task) -> Option<WorkloadIdentity> {
        self.native_services_of(task).next()?;
        let identity = WorkloadIdentity::named(WorkloadIdentity::NATIVE, &[WorkloadIdentity::DEFAULT_AUDIENCE], None);
        // As in Nomad, a token that the job provides wins.
        let env = !task.env.contains_key(&identity.variable());
        Some(WorkloadIdentity { env, file: Some("secrets/si_token".to_owned()), ..identity })
    }

    /// Whether the group has sidecars or gateways, and so needs its node's mesh proxy in every mTLS mode.
    pub fn has_connect_blocks(&self) -> bool {
        self.services.iter().any(|service| service.connect.is_some() || service.gateway.is_some())
    }

    /// Whether the node's mesh proxy has to do more for the group than relay connections.
    pub fn has_proxy_features(&self) -> bool {
        let in_sidecar = |connect: &Connect| {
            !connect.config.is_empty()
                || !connect.expose.is_empty()
                || connect.transparent.is_some()
                || connect.upstreams.iter().any(|upstream| !upstream.config.is_empty())
        };
        self.services
            .iter()
            .any(|service| service.gateway.is_some() || service.connect.as_ref().is_some_and(in_sidecar))
    }

    /// The group's services that have a sidecar, with the port that each has there unless its job names one.
    pub fn connect_services(&self) -> impl Iterator<Item = (&Service, &Connect, u16)> {
        let connected = self.services.iter().filter_map(|service| Some((service, service.connect.as_ref()?)));
        connected.zip(FIRST_SIDECAR_PORT..).map(|((service, connect), port)| (service, connect, port))
    }

    /// Checks that reach their service through the mesh, with the port that each has there.
    pub fn exposed_checks(&self) -> impl Iterator<Item = (&Service, &Check, u16)> {
        let checks = self.services.iter().flat_map(|service| service.checks.iter().map(move |check| (service, check)));
        let exposed = checks.filter(|(_, check)| check.expose);
        exposed.zip(FIRST_EXPOSED_PORT..).map(|((service, check), port)| (service, check, port))
    }

    pub fn gateways(&self) -> impl Iterator<Item = (&Service, &Gateway)> {
        self.services.iter().filter_map(|service| Some((service, service.gateway.as_deref()?)))
    }

    /// The port at which the service accepts connections of the mesh, if it is a terminating gateway.
    pub fn terminating_port(&self, service: &Service) -> Option<u16> {
        let terminating = self.gateways().filter(|(_, gateway)| gateway.kind == GatewayKind::Terminating);
        terminating.zip(FIRST_TERMINATING_PORT..).find(|((known, _), _)| *known == service).map(|(_, port)| port)
    }

    /// Adds a task that only sleeps to a group that has gateways and no tasks, because an allocation lives only as long
    /// as its tasks. Nomad adds a task for Envoy in the same place.
    pub fn add_gateway_task(&mut self) {
        let Some((service, gateway)) = self.gateways().next().filter(|_| self.tasks.is_empty()) else { return };
        let wait =
            ExecConfig { command: "/bin/sleep".to_owned(), args: vec![i32::MAX.to_string()], ..ExecConfig::default() };
        let name = format!("connect-{}-{}", gateway.kind.as_str(), service.name);
        let resources = Resources { cpu_mhz: 10, memory_mb: 32, ..Resources::default() };
        self.tasks.push(Task { resources, ..Task::named(&name, TaskDriver::Exec(wait)) });
    }

    pub fn has_egress_policy(&self) -> bool {
        self.all_services().any(|service| service.meta.contains_key(KEY))
    }

    /// What the group's services list together, and its upstreams. `namespace` is the job's. `None`: no limits.
    pub fn egress_policy(&self, namespace: &str) -> Option<EgressPolicy> {
        if !self.has_egress_policy() {
            return None;
        }
        let mut policy = EgressPolicy::default();
        for text in self.all_services().filter_map(|service| service.meta.get(KEY)) {
            // A list that this release cannot read allows nothing.
            policy.rules.extend(EgressPolicy::parse(text, namespace).unwrap_or_default().rules);
        }
        for (_, connect, _) in self.connect_services() {
            let upstreams = connect.upstreams.iter();
            policy.rules.extend(upstreams.map(|upstream| EgressRule::Service(upstream.service_key(namespace))));
        }
        Some(policy)
    }

    pub fn is_guarded(&self) -> bool {
        self.all_services().any(Service::is_guarded)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::service::connect::NativeService;

    #[test]
    fn only_the_task_of_a_native_service_gets_a_token() {
        let holders = |named: Option<&str>| {
            let native = Some(NativeService { task: named.map(str::to_owned) });
            let group = TaskGroup {
                services: vec![Service { native, ..Service::named("web", None) }, Service::named("plain", None)],
                tasks: ["app", "logs"].map(|name| Task::named(name, TaskDriver::Exec(ExecConfig::default()))).into(),
                ..TaskGroup::named("g")
            };
            group.tasks.iter().map(|task| group.native_identity(task).map(|token| token.variable())).collect::<Vec<_>>()
        };
        let token = || Some("CONSUL_HTTP_TOKEN".to_owned());
        assert_eq!(holders(Some("app")), [token(), None]);
        assert_eq!(holders(None), [token(), token()]);
    }
}
