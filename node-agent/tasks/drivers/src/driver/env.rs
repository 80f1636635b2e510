//! Builds a task's environment with Nomad's variable names.

use crate::driver::resources::core_list;
use daemon::API_SOCKET;
use model::alloc::environment::{Scope, with_task_env};
use model::interpolation::{Values, variable_name};
use model::node::node_values;
use model::{Allocation, Node, Task};
use ordered::CollectMap;
use std::net::IpAddr;
use std::path::Path;

/// Input for the variables. Directories are given as the task sees them.
#[derive(Clone, Copy, Debug)]
pub struct EnvInputs<'a> {
    pub node: &'a Node,
    pub alloc: &'a Allocation,
    pub task: &'a Task,
    pub alloc_dir: &'a Path,
    pub task_dir: &'a Path,
    pub secrets_dir: &'a Path,
    /// The allocation's own address in bridge mode.
    pub address: Option<IpAddr>,
}

/// Nomad's variables, overridden by the task's own `env` with variables replaced.
pub fn task_env(inputs: &EnvInputs<'_>) -> Values {
    full_task_env(inputs, &Values::new(), &node_values(inputs.node, &inputs.alloc.job.region))
}

/// As [`task_env`], with the variables that the agent has `prepared`. The task's own may refer to them, but they are
/// not interpolated themselves.
pub(crate) fn full_task_env(inputs: &EnvInputs<'_>, prepared: &Values, values: &Values) -> Values {
    let EnvInputs { node, alloc, task, address, .. } = *inputs;
    let prepared: Values = prepared.iter().map(|(name, value)| (variable_name(name), value.clone())).collect_map();
    let mut env = Scope { node, alloc, task: Some(task), address }.variables();
    env.extend(resource_env(inputs));
    env.extend(prepared.clone());
    let mut env = with_task_env(env, Some(task), values);
    env.extend(prepared);
    env
}

/// Variables for the task's directories and resources.
fn resource_env(inputs: &EnvInputs<'_>) -> Values {
    let EnvInputs { node, alloc, task, .. } = inputs;
    let cores = alloc.grants.as_ref().and_then(|grants| grants.cores_of(&task.name));
    let memory_max_mb = Some(task.resources.memory_max_signed()).filter(|limit| *limit != 0);
    let socket = format!("unix://{}", inputs.secrets_dir.join(API_SOCKET).display());
    // Outside the node's network, the task of a native service cannot reach Consul's API at its default address.
    let needs_socket = alloc.task_group().is_some_and(|group| {
        group.network_mode() != model::NetworkMode::Host && group.native_services_of(task).next().is_some()
    });
    let optional = [
        ("CONSUL_HTTP_ADDR", needs_socket.then(|| socket.clone())),
        ("NOMAD_CPU_CORES", cores.map(core_list)),
        ("NOMAD_MEMORY_MAX_LIMIT", memory_max_mb.map(|limit| limit.to_string())),
    ];
    [
        ("NOMAD_ALLOC_DIR", inputs.alloc_dir.display().to_string()),
        ("NOMAD_TASK_DIR", inputs.task_dir.display().to_string()),
        ("NOMAD_SECRETS_DIR", inputs.secrets_dir.display().to_string()),
        ("NOMAD_UNIX_ADDR", socket),
        ("NOMAD_CPU_LIMIT", alloc.cpu_mhz_of(task).to_string()),
        ("NOMAD_MEMORY_LIMIT", task.resources.memory_mb.to_string()),
        ("NOMAD_PARENT_CGROUP", cgroups::of_node(&node.id.short())),
    ]
    .into_iter()
    .chain(optional.into_iter().filter_map(|(key, value)| Some((key, value?))))
    .map(|(key, value)| (key.to_owned(), value))
    .collect_map()
}
