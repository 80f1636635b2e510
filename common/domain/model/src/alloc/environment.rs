//! Nomad's environment variables, derived from an allocation and its node. They are also the values of `${…}`
//! references in the allocation's job.

use crate::alloc::Allocation;
use crate::interpolation::{Values, interpolate, meta_variables, sanitize, variable_name, within_budget};
use crate::job::{Task, TaskGroup};
use crate::node::{Node, node_values};
use crate::service::connect::Upstream;
use ordered::CollectMap;
use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};

/// The kernel's limit for all arguments and variables of a program together.
const ENV_BYTES_MAX: usize = 2 << 20;

/// The allocation, task and node that a text's references are resolved for.
#[derive(Clone, Copy, Debug)]
pub struct Scope<'a> {
    pub node: &'a Node,
    pub alloc: &'a Allocation,
    /// `None` for texts that belong to the whole group.
    pub task: Option<&'a Task>,
    /// The allocation's own address, in network mode bridge.
    pub address: Option<IpAddr>,
}

/// All values that can be derived without access to the machine. Enough for services and their checks.
#[derive(Clone, Debug)]
pub struct References {
    env: Values,
    node: Values,
}

impl References {
    pub fn of(scope: &Scope<'_>) -> Self {
        let node = node_values(scope.node, &scope.alloc.job.region);
        Self { env: with_task_env(scope.variables(), scope.task, &node), node }
    }

    pub fn interpolate(&self, text: &str) -> String {
        interpolate(text, &self.env, &self.node)
    }
}

/// Adds the task's own `env`, whose references are resolved with the variables in `env`.
pub fn with_task_env(mut env: Values, task: Option<&Task>, node: &Values) -> Values {
    let written = task.into_iter().flat_map(|task| &task.env);
    let mut budget = ENV_BYTES_MAX;
    let own: Values = written
        .map(|(key, text)| (variable_name(key), within_budget(&mut budget, text, interpolate(text, &env, node))))
        .collect_map();
    env.extend(own);
    env
}

impl Scope<'_> {
    /// The variables that do not depend on where the allocation's files are.
    pub fn variables(&self) -> Values {
        let mut env = self.identity();
        env.extend(self.ports());
        env.extend(self.upstreams());
        env.extend(self.meta(&env));
        env
    }

    fn identity(&self) -> Values {
        let node = self.node;
        let alloc = self.alloc;
        let job = &self.alloc.job;
        let optional = [
            ("NOMAD_TASK_NAME", self.task.map(|task| task.name.clone())),
            ("NOMAD_JOB_PARENT_ID", job.parent.as_ref().map(|parent| parent.name().to_owned())),
        ];
        [
            ("NOMAD_ALLOC_ID", alloc.id.to_string()),
            ("NOMAD_SHORT_ALLOC_ID", alloc.id.short()),
            ("NOMAD_ALLOC_NAME", alloc.name()),
            ("NOMAD_ALLOC_INDEX", alloc.slot.to_string()),
            ("NOMAD_GROUP_NAME", alloc.group.clone()),
            ("NOMAD_JOB_ID", job.id.name().to_owned()),
            ("NOMAD_JOB_NAME", job.name.clone()),
            ("NOMAD_DC", node.datacenter.clone()),
            ("NOMAD_REGION", job.region.clone()),
            ("NOMAD_NAMESPACE", job.id.namespace().to_owned()),
        ]
        .into_iter()
        .chain(optional.into_iter().filter_map(|(key, value)| Some((key, value?))))
        .map(|(key, value)| (key.to_owned(), value))
        .collect_map()
    }

    /// `meta` of job, group and task; the more specific one wins. It may refer to the node and to `env`.
    fn meta(&self, env: &Values) -> Values {
        let job = &self.alloc.job;
        let group = self.alloc.task_group().map(|group| &group.meta);
        let layers = [Some(&job.meta), group, self.task.map(|task| &task.meta)];
        let merged: BTreeMap<_, _> = layers.into_iter().flatten().flatten().collect_map();
        if !job.interpolates_fully {
            return merged.into_iter().flat_map(meta_variables).collect_map();
        }
        let node = node_values(self.node, &job.region);
        let mut budget = ENV_BYTES_MAX;
        let mut resolve = |text: &String| within_budget(&mut budget, text, interpolate(text, env, &node));
        merged.into_iter().flat_map(|(key, value)| meta_variables((&resolve(key), &resolve(value)))).collect_map()
    }

    /// Where the allocation reaches its upstreams in the service mesh.
    fn upstreams(&self) -> Values {
        let connected = self.alloc.task_group().into_iter().flat_map(TaskGroup::connect_services);
        let upstreams = connected.flat_map(|(_, connect, _)| &connect.upstreams);
        let of_upstream = |upstream: &Upstream| {
            let name = sanitize(&upstream.destination);
            let at = upstream.local_bind_addr();
            [("IP", at.ip().to_string()), ("PORT", at.port().to_string()), ("ADDR", at.to_string())]
                .map(|(what, value)| (format!("NOMAD_UPSTREAM_{what}_{name}"), value))
        };
        upstreams.flat_map(of_upstream).collect_map()
    }

    /// `PORT` is the port that the task listens on. `IP`, `ADDR` and `HOST_…` are where others reach it on the
    /// node, and `ALLOC_…` is its overlay address.
    fn ports(&self) -> Values {
        let mut env = self.ports_by_task();
        for port in &self.alloc.ports {
            let label = sanitize(&port.label);
            let host = port.socket_addr(self.node.address);
            let mut put = |name: &str, value: String| env.insert(format!("NOMAD_{name}_{label}"), value);
            put("IP", host.ip().to_string());
            put("PORT", port.to.to_string());
            put("ADDR", host.to_string());
            put("HOST_IP", host.ip().to_string());
            put("HOST_PORT", port.host_port.to_string());
            put("HOST_ADDR", host.to_string());
            put("ALLOC_PORT", port.to.to_string());
            if let Some(own) = self.address {
                put("ALLOC_IP", own.to_string());
                put("ALLOC_ADDR", SocketAddr::new(own, port.to).to_string());
            }
        }
        env
    }

    /// Ports under the names of the group's other tasks. Legacy job files with task-level networks expect those.
    fn ports_by_task(&self) -> Values {
        let mut env = Values::new();
        let Some(group) = self.alloc.task_group() else { return env };
        for task in &group.tasks {
            if self.task.is_some_and(|own| own.name == task.name) {
                continue;
            }
            for port in &self.alloc.ports {
                let host = port.socket_addr(self.node.address);
                let name = format!("{}_{}", sanitize(&task.name), sanitize(&port.label));
                env.insert(format!("NOMAD_IP_{name}"), host.ip().to_string());
                env.insert(format!("NOMAD_PORT_{name}"), port.to.to_string());
                env.insert(format!("NOMAD_ADDR_{name}"), host.to_string());
            }
        }
        env
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::job::driver::TaskDriver;

    fn values(pairs: &[(&str, &str)]) -> Values {
        pairs.iter().map(|(key, value)| ((*key).to_owned(), (*value).to_owned())).collect()
    }

    #[test]
    fn env_names_are_kept_as_written() {
        let env = values(&[("discovery.type", "single-node"), ("NOMAD_META_my-key", "x")]);
        let task = Task { env, ..Task::named("search", TaskDriver::Exec(Default::default())) };
        let names: Vec<String> = with_task_env(Values::new(), Some(&task), &Values::new()).into_keys().collect();
        assert_eq!(names, ["NOMAD_META_my_key", "discovery.type"]);
    }
}
