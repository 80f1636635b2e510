//! The values of `${…}` references in job files: Nomad's environment variables, derived from an allocation
//! and its node, and the node's own values. Catalog and agents share this code, so that both see the same
//! services.

use crate::{AllocatedPort, Allocation, HostNetwork, Node, Task, TaskGroup, Upstream};
use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};

pub type Values = BTreeMap<String, String>;

/// The longest argument or variable that the kernel accepts for a program (`MAX_ARG_STRLEN`). A reference
/// that would exceed it is left as written; otherwise a short text could expand to gigabytes.
const INTERPOLATED_BYTES_MAX: usize = 128 << 10;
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

/// Whether the text may contain references.
pub fn has_references(text: &str) -> bool {
    text.contains("${")
}

/// Adds the task's own `env`, whose references are resolved with the variables in `env`.
pub fn with_task_env(mut env: Values, task: Option<&Task>, node: &Values) -> Values {
    let written = task.into_iter().flat_map(|task| &task.env);
    let mut budget = ENV_BYTES_MAX;
    let own: Values = written
        .map(|(key, text)| (variable_name(key), within_budget(&mut budget, text, interpolate(text, &env, node))))
        .collect();
    env.extend(own);
    env
}

/// Returns `interpolated` if it fits into the remaining `budget`, else the text as written.
pub fn within_budget(budget: &mut usize, written: &str, interpolated: String) -> String {
    match budget.checked_sub(interpolated.len()) {
        Some(left) => {
            *budget = left;
            interpolated
        }
        None => written.to_owned(),
    }
}

/// Resolves `${NAME}` and `${env["NAME"]}` from the environment, and `${attr.…}`, `${node.…}` and `${meta.…}`
/// from the node's values. Unknown references are left as written, as in Nomad, so that shell syntax
/// survives.
pub fn interpolate(text: &str, env: &Values, node: &Values) -> String {
    let mut out = String::with_capacity(text.len());
    let mut rest = text;
    while let Some(start) = rest.find("${") {
        let (before, from) = rest.split_at(start);
        out.push_str(before);
        let Some(end) = from.find('}') else {
            rest = from;
            break;
        };
        let (reference, after) = from.split_at(end + 1);
        let value =
            lookup(&reference[2..end], env, node).filter(|value| out.len() + value.len() <= INTERPOLATED_BYTES_MAX);
        out.push_str(value.map_or(reference, String::as_str));
        rest = after;
    }
    out.push_str(rest);
    out
}

/// The node's values for [`interpolate`], with the keys that job files use. `region` is the cluster's.
pub fn node_values(node: &Node, region: &str) -> Values {
    let attributes = node.attributes.iter().map(|(key, value)| (format!("attr.{key}"), value.clone()));
    let meta = node.meta.iter().map(|(key, value)| (format!("meta.{key}"), value.clone()));
    let own = [
        ("node.unique.id", node.id.to_string()),
        ("node.unique.name", node.name.clone()),
        ("node.datacenter", node.datacenter.clone()),
        ("node.class", node.class.clone()),
        ("node.pool", node.pool.clone()),
        ("node.region", region.to_owned()),
    ];
    attributes.chain(meta).chain(own.map(|(key, value)| (key.to_owned(), value))).collect()
}

/// Resolves the references to the node's datacenter.
pub fn with_datacenter(text: &str, datacenter: &str) -> String {
    let one = |name: &str| Values::from([(name.to_owned(), datacenter.to_owned())]);
    interpolate(text, &one("NOMAD_DC"), &one("node.datacenter"))
}

impl Node {
    /// The host network that a port names, possibly by references to the node's own values.
    pub fn host_network(&self, written: &str) -> Option<&HostNetwork> {
        if has_references(written) {
            self.inventory.networks.get(&interpolate(written, &Values::new(), &node_values(self, "")))
        } else {
            self.inventory.networks.get(written)
        }
    }
}

fn lookup<'a>(name: &str, env: &'a Values, node: &'a Values) -> Option<&'a String> {
    let name = name.trim();
    let quoted = name.strip_prefix("env[\"").and_then(|name| name.strip_suffix("\"]"));
    let name = quoted.unwrap_or(name);
    // Job files name ports by their labels, which may have dashes: `${NOMAD_PORT_my-port}`.
    env.get(name).or_else(|| node.get(name)).or_else(|| env.get(&variable_name(name)))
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
        let (node, alloc, job) = (self.node, self.alloc, &self.alloc.job);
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
        .collect()
    }

    /// `meta` of job, group and task; the more specific one wins. It may refer to the node and to `env`.
    fn meta(&self, env: &Values) -> Values {
        let job = &self.alloc.job;
        let group = self.alloc.task_group().map(|group| &group.meta);
        let layers = [Some(&job.meta), group, self.task.map(|task| &task.meta)];
        let merged: BTreeMap<_, _> = layers.into_iter().flatten().flatten().collect();
        if !job.interpolates_fully {
            return merged.into_iter().flat_map(meta_variables).collect();
        }
        let (node, mut budget) = (node_values(self.node, &job.region), ENV_BYTES_MAX);
        let mut resolve = |text: &String| within_budget(&mut budget, text, interpolate(text, env, &node));
        merged.into_iter().flat_map(|(key, value)| meta_variables((&resolve(key), &resolve(value)))).collect()
    }

    /// Where the allocation reaches its upstreams in the service mesh.
    fn upstreams(&self) -> Values {
        let connected = self.alloc.task_group().into_iter().flat_map(TaskGroup::connect_services);
        let upstreams = connected.flat_map(|(_, connect, _)| &connect.upstreams);
        let of_upstream = |upstream: &Upstream| {
            let (name, at) = (sanitize(&upstream.destination), upstream.local_bind_addr());
            [("IP", at.ip().to_string()), ("PORT", at.port().to_string()), ("ADDR", at.to_string())]
                .map(|(what, value)| (format!("NOMAD_UPSTREAM_{what}_{name}"), value))
        };
        upstreams.flat_map(of_upstream).collect()
    }

    /// `PORT` is the port that the task listens on. `IP`, `ADDR` and `HOST_…` are where others reach it on the
    /// node, and `ALLOC_…` is its overlay address.
    fn ports(&self) -> Values {
        let mut env = self.ports_by_task();
        for port in &self.alloc.ports {
            let (label, host) = (sanitize(&port.label), port.socket_addr(self.node.address));
            let mut put = |name: &str, value: String| drop(env.insert(format!("NOMAD_{name}_{label}"), value));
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
        let tasks = self.alloc.task_group().into_iter().flat_map(|group| &group.tasks);
        let others = tasks.filter(|task| self.task.is_none_or(|own| own.name != task.name));
        let names = others.flat_map(|task| self.alloc.ports.iter().map(move |port| (port, &task.name)));
        let of_port = |(port, task): (&AllocatedPort, &String)| {
            let (host, name) =
                (port.socket_addr(self.node.address), format!("{}_{}", sanitize(task), sanitize(&port.label)));
            [
                (format!("NOMAD_IP_{name}"), host.ip().to_string()),
                (format!("NOMAD_PORT_{name}"), port.to.to_string()),
                (format!("NOMAD_ADDR_{name}"), host.to_string()),
            ]
        };
        names.flat_map(of_port).collect()
    }
}

/// Each key both in upper case and as written.
pub(crate) fn meta_variables((key, value): (&String, &String)) -> [(String, String); 2] {
    let key = sanitize(key);
    [key.to_uppercase(), key].map(|key| (format!("NOMAD_META_{key}"), value.clone()))
}

/// A variable's name as its task sees it. Programs ask for names such as `discovery.type`, so they stay as they are
/// written. Only Nomad's own, which contain labels, become names that shells allow.
pub fn variable_name(name: &str) -> String {
    if name.starts_with("NOMAD_") { sanitize(name) } else { name.to_owned() }
}

/// Turns a name into a valid shell variable: every other character becomes an underscore.
fn sanitize(name: &str) -> String {
    name.chars().map(|c| if c.is_ascii_alphanumeric() || c == '_' { c } else { '_' }).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn values(pairs: &[(&str, &str)]) -> Values {
        pairs.iter().map(|(key, value)| ((*key).to_owned(), (*value).to_owned())).collect()
    }

    fn check(text: &str, expect: &str) {
        let env = values(&[("NOMAD_PORT_http", "8080"), ("NOMAD_PORT_my_db", "5432"), ("A", "x")]);
        let node = values(&[("attr.kernel.name", "linux"), ("node.unique.name", "n1"), ("meta.rack", "r7")]);
        assert_eq!(interpolate(text, &env, &node), expect, "{text}");
    }

    #[test]
    fn known_references_are_replaced() {
        check("-p ${NOMAD_PORT_http}${A}", "-p 8080x");
        check("${env[\"NOMAD_PORT_http\"]}", "8080");
        check("${NOMAD_PORT_my-db}", "5432");
        check("${attr.kernel.name}/${node.unique.name}/${meta.rack}", "linux/n1/r7");
    }

    #[test]
    fn everything_else_stays_as_written() {
        for text in ["", "$", "${", "${}", "a ${NOPE} b", "$A", "${attr.nope", "}${"] {
            check(text, text);
        }
        check("${NOMAD_PORT_http-80}", "${NOMAD_PORT_http-80}");
        check("${NOPE ${A}", "${NOPE ${A}");
        check("${é}${A}", "${é}x");
    }

    #[test]
    fn env_names_are_kept_as_written() {
        let env = values(&[("discovery.type", "single-node"), ("NOMAD_META_my-key", "x")]);
        let task = Task { env, ..Task::named("search", crate::TaskDriver::Exec(Default::default())) };
        let names: Vec<String> = with_task_env(Values::new(), Some(&task), &Values::new()).into_keys().collect();
        assert_eq!(names, ["NOMAD_META_my_key", "discovery.type"]);
    }

    #[test]
    fn expansion_is_bounded() {
        let env = values(&[("A", &"x".repeat(100 << 10))]);
        assert_eq!(interpolate("${A}${A}${A}", &env, &Values::new()).len(), (100 << 10) + 8);
        let mut budget = 5;
        assert_eq!(
            ["1234", "56"].map(|interpolated| within_budget(&mut budget, "${A}", interpolated.to_owned())),
            ["1234", "${A}"]
        );
    }

    #[test]
    fn replaced_text_is_not_read_again() {
        let env = values(&[("A", "${B}"), ("B", "no")]);
        assert_eq!(interpolate("${A}", &env, &Values::new()), "${B}");
    }
}
