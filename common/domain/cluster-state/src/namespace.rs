//! Namespaces separate the jobs, variables, volumes and services of users who share a cluster. Names and
//! defaults are Nomad's.

use model::interpolation::has_references;
use model::namespace::{DEFAULT, check_name};
use model::validation::invalid;
use model::{Index, Job, Network, Task, TaskDriver, ValidationError};
use scalar::matches_glob;
use std::collections::BTreeMap;

const DESCRIPTION_BYTES_MAX: usize = 256;
/// Maximum size of a namespace's other data.
const SPEC_BYTES_MAX: usize = 16 << 10;
/// Maximum length of [`Namespace::allow_from`]. Every agent gets all these lists.
pub const ALLOW_FROM_MAX: usize = 64;
/// The network mode in which tasks are in their node's own network.
const HOST: &str = "host";

#[derive(Clone, Debug, PartialEq, Eq, Default)]
pub struct Namespace {
    pub name: String,
    pub description: String,
    pub meta: BTreeMap<String, String>,
    /// The quota that limits everything in the namespace, together with other namespaces that use the same one.
    pub quota: Option<String>,
    /// Allowed task drivers.
    pub drivers: AllowDenyList,
    /// Allowed network modes of groups.
    pub network_modes: AllowDenyList,
    /// Allowed node pools, as patterns in which `*` matches any text.
    pub pools: AllowDenyList,
    /// The pool for jobs that name none; empty is `default`. It is always allowed.
    pub default_pool: String,
    /// Keys that templates of its jobs may read, as patterns.
    pub keys: AllowDenyList,
    /// Hosts that its services may have routes for, as patterns. The allowed ones are reserved for it.
    pub hosts: AllowDenyList,
    /// The other namespaces that may call its unpublished services, as patterns. `None` if nobody has set the list.
    pub allow_from: Option<Vec<String>>,
    pub created_at_index: Index,
    pub modified_at_index: Index,
}

/// A filter: the listed values are allowed, or all if none are listed, except for those that are denied.
#[derive(Clone, Debug, PartialEq, Eq, Default)]
pub struct AllowDenyList {
    /// Both keep the order in which they were written, because Terraform would see another order as a change.
    pub allowed: Vec<String>,
    pub denied: Vec<String>,
}

/// A job or a registered service that holds a host or port for its namespace.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct RouteHolder {
    pub namespace: String,
    /// The job's name, or the service's key.
    pub name: String,
    pub is_job: bool,
}

/// A route, port or name that a job has served and still declares, but has no instance for.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct HeldRoute {
    pub job_id: model::JobId,
    /// The service's key.
    pub service: String,
    /// The `urlprefix-` tag as the last instance had it. Empty for the service's name.
    pub tag: String,
    /// That instance's `mesh.allow`.
    pub allow: Vec<ipnet::IpNet>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum NamespaceChange {
    Set(Box<Namespace>),
    /// Refused while the namespace is in use. Terminated objects in it are deleted, too.
    Delete {
        name: String,
    },
}

impl AllowDenyList {
    /// Brings the lists into the form in which servers below feature level 12 stored them.
    pub fn sort(&mut self) {
        for list in [&mut self.allowed, &mut self.denied] {
            list.sort();
            list.dedup();
        }
    }

    fn allows(&self, name: &str) -> bool {
        let matches = |pattern: &String| matches_glob(pattern, name);
        (self.allowed.is_empty() || self.allowed.iter().any(matches)) && !self.denied.iter().any(matches)
    }
}

impl Namespace {
    /// A namespace with default values.
    pub fn named(name: &str) -> Self {
        let description = if name == DEFAULT { "Everything that names no namespace" } else { "" };
        Self { name: name.to_owned(), description: description.to_owned(), ..Self::default() }
    }

    pub fn default_pool(&self) -> &str {
        if self.default_pool.is_empty() { "default" } else { &self.default_pool }
    }

    pub fn allowed_callers(&self) -> &[String] {
        self.allow_from.as_deref().unwrap_or_default()
    }

    /// Validates the namespace's specification.
    pub fn check(&self) -> Result<(), ValidationError> {
        check_name(&self.name)?;
        if self.description.len() > DESCRIPTION_BYTES_MAX || self.description.chars().any(char::is_control) {
            return invalid("description must not exceed 256 bytes or contain control characters");
        }
        let texts = self.meta.iter().flat_map(|(key, value)| [key, value]);
        let choices = [&self.drivers, &self.network_modes, &self.pools, &self.keys, &self.hosts];
        let texts = texts.chain(choices.into_iter().flat_map(|choice| choice.allowed.iter().chain(&choice.denied)));
        if texts.map(String::len).sum::<usize>() > SPEC_BYTES_MAX {
            return invalid("meta and allow and deny lists exceed the limit of 16 KiB");
        }
        let mut hosts = self.hosts.allowed.iter().chain(&self.hosts.denied);
        if let Some(host) = hosts.find(|host| host.contains(['/', ':']) || **host != host.to_lowercase()) {
            return invalid(format!("invalid host pattern {host:?}: write it in lower case, without a port or path"));
        }
        if self.allowed_callers().len() > ALLOW_FROM_MAX {
            return invalid(format!(
                "allow_from has more than {ALLOW_FROM_MAX} entries; use a pattern such as `team-*`"
            ));
        }
        for pattern in self.allowed_callers() {
            if check_name(&pattern.replace('*', "x")).is_err() {
                return invalid(format!(
                    "invalid allow_from {pattern:?}: expected a namespace's name, which may contain `*`"
                ));
            }
        }
        if self.pools.allowed.is_empty() || self.pools.denied.is_empty() {
            Ok(())
        } else {
            invalid("cannot both allow and deny node pools; set only one of the lists")
        }
    }

    /// Whether templates may read the key. Keys belong to the whole cluster, and whoever submits a job can read
    /// in its log what its templates have read.
    pub fn allows_key(&self, key: &str) -> bool {
        self.keys.allows(key)
    }

    pub fn allows_host(&self, host: &str) -> bool {
        self.hosts.allows(host)
    }

    /// Whether the namespace's list names the host. A lone `*` allows every host, and names none.
    pub fn reserves_host(&self, host: &str) -> bool {
        let names_it = |pattern: &String| pattern.contains(char::is_alphanumeric) && matches_glob(pattern, host);
        self.hosts.allowed.iter().any(names_it) && self.allows_host(host)
    }

    /// Why the job is not allowed in this namespace. `None` if it is allowed.
    pub fn refusal_of(&self, job: &Job) -> Option<String> {
        let what = self.first_forbidden_setting(job)?;
        let name = &self.name;
        Some(format!("{what} is not allowed in namespace {name:?}; see `meshctl namespace status {name}`"))
    }

    fn first_forbidden_setting(&self, job: &Job) -> Option<String> {
        if job.node_pool != self.default_pool() && !self.pools.allows(&job.node_pool) {
            return Some(format!("node pool {:?}", job.node_pool));
        }
        for group in &job.groups {
            let mode = group.network.as_ref().map_or_else(|| HOST.to_owned(), Network::mode_name);
            if !self.network_modes.allows(&mode) {
                return Some(format!("network mode {mode:?} of group {:?}", group.name));
            }
        }
        let mut tasks = job.groups.iter().flat_map(|group| &group.tasks);
        if !self.network_modes.allows(HOST) {
            for task in tasks.clone() {
                if let Some(mode) = host_network_mode(task) {
                    return Some(format!("network_mode {mode:?} of task {:?}", task.name));
                }
            }
        }
        let task = tasks.find(|task| !self.drivers.allows(task.driver.name()))?;
        Some(format!("driver {} of task {:?}", task.driver.name(), task.name))
    }
}

/// The network mode of a container that may be in its node's network, whatever its group says. A reference counts too,
/// because only the node resolves it.
fn host_network_mode(task: &Task) -> Option<&str> {
    let TaskDriver::Plugin(config) = &task.driver else { return None };
    config.text("network_mode").filter(|mode| *mode == HOST || has_references(mode))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn deny_takes_precedence_over_allow() {
        let choice = |allowed: &[&str], denied: &[&str]| {
            let set = |names: &[&str]| names.iter().map(|name| (*name).to_owned()).collect();
            AllowDenyList { allowed: set(allowed), denied: set(denied) }
        };
        for (allowed, denied, name, expected) in [
            (&[][..], &[][..], "exec", true),
            (&["docker"], &[], "exec", false),
            (&[], &["raw_exec"], "raw_exec", false),
            (&["prod-*"], &[], "prod-a", true),
            (&["docker"], &["docker"], "docker", false),
        ] {
            assert_eq!(choice(allowed, denied).allows(name), expected, "{allowed:?} {denied:?} {name}");
        }
    }
}
