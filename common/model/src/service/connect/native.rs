//! Services whose programs speak the mesh's TLS themselves (`native = true`).

use crate::job::workload::WorkloadIdentity;
use crate::job::{Task, TaskGroup};
use crate::service::Service;

#[derive(Clone, Debug, PartialEq, Eq, Default)]
pub struct NativeService {
    /// The service's `task`.
    pub task: Option<String>,
}

impl TaskGroup {
    /// The native services whose certificates a task may have: its own, and those of the group unless they name another
    /// of its tasks.
    pub fn native_services_of<'a>(&'a self, task: &'a Task) -> impl Iterator<Item = &'a Service> {
        let is_other = move |name: &String| *name != task.name && self.tasks.iter().any(|other| other.name == *name);
        let of_group = self.services.iter().filter(move |service| {
            service.native.as_ref().is_some_and(|native| !native.task.as_ref().is_some_and(is_other))
        });
        of_group.chain(task.services.iter().filter(|service| service.native.is_some()))
    }

    /// The token with which the task of a native service asks for certificates. Jobs do not declare it.
    pub fn native_identity(&self, task: &Task) -> Option<WorkloadIdentity> {
        self.native_services_of(task).next()?;
        let identity = WorkloadIdentity::named(WorkloadIdentity::NATIVE, &[WorkloadIdentity::DEFAULT_AUDIENCE], None);
        // As in Nomad, a token that the job provides wins.
        let env = !task.env.contains_key(&identity.variable());
        Some(WorkloadIdentity { env, file: Some("secrets/si_token".to_owned()), ..identity })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::job::driver::{ExecConfig, TaskDriver};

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
