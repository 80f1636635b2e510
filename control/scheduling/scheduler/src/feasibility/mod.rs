//! Which nodes a group may run on, regardless of their free capacity: datacenter, pool, drivers, host
//! networks and constraints.
//!
//! Constraints that refer to nothing unique to a node are evaluated once per class of nodes.

pub(crate) mod constraint;
pub(crate) mod inventory;

use crate::cluster::state::{ClassId, NodeState};
use crate::feasibility::constraint::{Checker, JobCounts, NO_JOBS};
use crate::feasibility::inventory::InventoryDemand;
use model::job::driver::builtin;
use model::node::cni_attribute;
use model::{
    Constraint, Job, NetworkMode, Node, NodeStatus, Operator, Plugin, PluginConfig, PortRequest, Task, TaskDriver,
    TaskGroup,
};
use scalar::matches_glob;
use std::collections::BTreeSet;

/// All requirements of a group that a node either meets or not.
pub(crate) struct Feasibility<'a> {
    job: &'a Job,
    class_constraints: Vec<Checker<'a>>,
    /// Constraints on attributes that are unique to a node.
    node_constraints: Vec<Checker<'a>>,
    /// Constraints on other jobs on the node. They apply when something is placed, and not to
    /// allocations that already run.
    job_constraints: Vec<Checker<'a>>,
    drivers: BTreeSet<&'static str>,
    /// The configurations of the containers that the built-in runtime of some nodes cannot run.
    demanding_containers: Vec<&'a PluginConfig>,
    /// Ports of host networks, with the networks' names.
    networks: Vec<(&'a PortRequest, &'a str)>,
    needs_vault: bool,
    needs_identities: bool,
    /// Whether allocations of the group have a network namespace of their own.
    is_bridged: bool,
    /// Whether they need any namespace, which only the data path creates.
    needs_data_path: bool,
    /// The network of CNI plugins that the group is in, with the attribute of nodes that have it.
    cni_network: Option<(&'a str, String)>,
    pub(crate) inventory: InventoryDemand<'a>,
}

/// Results per class of nodes.
#[derive(Default)]
pub(crate) struct ClassCache {
    by_class: Vec<Option<bool>>,
}

/// Whether a group may run on a node, regardless of free capacity, of what else runs there, and of
/// whether the node accepts new allocations now.
pub fn may_run(job: &Job, group: &TaskGroup, node: &Node) -> bool {
    Feasibility::new(job, group).allows(node)
}

impl<'a> Feasibility<'a> {
    pub(crate) fn new(job: &'a Job, group: &'a TaskGroup) -> Self {
        // Sort the constraints by what their result depends on: the jobs on a node, the node itself, or only its class.
        let all = constraints(job, group).map(Checker::of).chain(agent_constraints(group));
        let (job_constraints, others): (Vec<_>, Vec<_>) = all.partition(Checker::refers_to_jobs);
        let (node_constraints, class_constraints) = others.into_iter().partition(Checker::is_node_specific);

        let drivers = group.tasks.iter().map(|task| task.driver.name()).collect();
        let networks = group.ports().iter().filter_map(|port| Some((port, port.host_network.as_deref()?))).collect();
        let needs_vault = group.tasks.iter().any(|task| task.vault.is_some());
        let needs_identities = group.tasks.iter().any(|task| !task.identities.is_empty());
        let is_bridged = group.network_mode() == NetworkMode::Bridge;
        let inventory = InventoryDemand::of(job, group);
        let cni = group.network.as_ref().and_then(|network| network.cni.as_ref());
        let cni_network = cni.map(|network| (network.name.as_str(), cni_attribute(&network.name)));
        Self {
            job,
            class_constraints,
            node_constraints,
            job_constraints,
            drivers,
            demanding_containers: group.tasks.iter().filter_map(demanding_container).collect(),
            networks,
            needs_vault,
            needs_identities,
            is_bridged,
            needs_data_path: group.network_mode() != NetworkMode::Host,
            cni_network,
            inventory,
        }
    }

    /// Whether the result is the same for all nodes of a class.
    pub(crate) fn depends_only_on_class(&self) -> bool {
        self.node_constraints.is_empty() && self.job_constraints.is_empty()
    }

    pub(crate) fn allows(&self, node: &Node) -> bool {
        self.class_allows(node) && self.node_constraints.iter().all(|constraint| constraint.holds(node, NO_JOBS))
    }

    /// Whether an allocation that already runs on the node may stay. It needs no driver that is
    /// healthy right now, and its devices and cores have been granted.
    pub(crate) fn allows_existing(&self, node: &Node) -> bool {
        // A driver reports no attributes while its engine does not answer, so constraints on them are skipped then.
        let drivers_healthy = self.drivers.iter().all(|driver| has_driver(node, driver));
        let is_decidable = |constraint: &&Checker<'_>| drivers_healthy || !constraint.refers_to_driver();
        let mut constraints = self.class_constraints.iter().chain(&self.node_constraints).filter(is_decidable);
        self.is_in_datacenter(node)
            && self.is_in_pool(node)
            && constraints.all(|constraint| constraint.holds(node, NO_JOBS))
    }

    /// Whether nodes of this class may run the group, judged only by what the class determines.
    pub(crate) fn allows_class(&self, cache: &mut ClassCache, class: ClassId, node: &Node) -> bool {
        let at = class.0 as usize;
        if cache.by_class.len() <= at {
            cache.by_class.resize(at + 1, None);
        }
        *cache.by_class[at].get_or_insert_with(|| self.class_allows(node))
    }

    pub(crate) fn allows_state(&self, cache: &mut ClassCache, state: &NodeState) -> bool {
        let allows_node = || self.node_constraints.iter().all(|constraint| constraint.holds(&state.node, NO_JOBS));
        self.allows_class(cache, state.class, &state.node) && allows_node()
    }

    /// Checks the constraints that the class does not determine. The result may change while a plan
    /// is made, because `jobs` counts what runs on the node.
    pub(crate) fn allows_node_specific(&self, node: &Node, jobs: JobCounts<'_>) -> bool {
        self.node_constraints.iter().chain(&self.job_constraints).all(|constraint| constraint.holds(node, jobs))
    }

    pub(crate) fn allows_colocated_jobs(&self, node: &Node, jobs: JobCounts<'_>) -> bool {
        self.job_constraints.iter().all(|constraint| constraint.holds(node, jobs))
    }

    /// All reasons why the group may not run on the node, as placement failures count them; empty if it may.
    pub(crate) fn filter_reasons(&self, node: &Node, jobs: JobCounts<'_>) -> Vec<String> {
        let own = self.node_constraints.iter().chain(&self.job_constraints);
        let unmet = own.filter(|constraint| !constraint.holds(node, jobs)).map(Checker::text);
        self.class_filter_reasons(node).into_iter().chain(unmet).collect()
    }

    /// The reasons that apply to all nodes of this class.
    pub(crate) fn class_filter_reasons(&self, node: &Node) -> Vec<String> {
        let mut reasons = self.location_mismatches(node);

        let missing_drivers = self.drivers.iter().filter(|driver| !has_driver(node, driver));
        reasons.extend(missing_drivers.map(|name| format!("driver {name}")));
        reasons.extend(self.missing_engines(node));
        if self.lacks_vault(node) {
            reasons.push("missing Vault: see `vault` in the node's configuration".to_owned());
        }
        if self.lacks_identities(node) {
            reasons.push("missing identities: update the node's agent".to_owned());
        }
        if self.lacks_data_path(node) {
            reasons.push("missing network: the node has only mode \"host\"".to_owned());
        }
        reasons.extend(self.missing_host_networks(node));
        reasons.extend(self.inventory.missing(node));
        if let Some(name) = self.missing_cni_network(node) {
            reasons.push(format!("missing network cni/{name}"));
        }

        let unmet = self.class_constraints.iter().filter(|constraint| !constraint.holds(node, NO_JOBS));
        reasons.extend(unmet.map(Checker::text));
        reasons
    }

    fn class_allows(&self, node: &Node) -> bool {
        self.is_in_datacenter(node)
            && self.is_in_pool(node)
            && self.drivers.iter().all(|driver| has_driver(node, driver))
            && self.missing_engines(node).next().is_none()
            && !self.lacks_vault(node)
            && !self.lacks_identities(node)
            && !self.lacks_data_path(node)
            && self.missing_cni_network(node).is_none()
            && self.missing_host_networks(node).next().is_none()
            && (self.inventory.is_empty() || self.inventory.missing(node).is_empty())
            && self.class_constraints.iter().all(|constraint| constraint.holds(node, NO_JOBS))
    }

    /// The options that need a container engine, if the node has only the built-in runtime.
    fn missing_engines(&self, node: &Node) -> impl Iterator<Item = String> {
        self.demanding_containers.iter().filter_map(|config| {
            let option = builtin::unsupported_option(config, builtin_revision(node, config.driver)?)?;
            Some(format!("missing {} engine: the built-in runtime does not support {option}", config.driver.as_str()))
        })
    }

    fn lacks_data_path(&self, node: &Node) -> bool {
        self.needs_data_path && !node.has_data_path()
    }

    /// Whether the group needs Vault, which this node has not found. Allocations that run there stay.
    fn lacks_vault(&self, node: &Node) -> bool {
        self.needs_vault && !node.attributes.contains_key("vault.version")
    }

    /// Whether the agent would start the tasks without their identities. Support for the service mesh implies support
    /// for identities.
    fn lacks_identities(&self, node: &Node) -> bool {
        let knows = |attribute| node.attributes.contains_key(attribute);
        self.needs_identities && !knows(model::node::IDENTITIES_ATTRIBUTE) && !knows("consul.connect")
    }

    /// The group's network, if this node's CNI plugins do not have it.
    fn missing_cni_network(&self, node: &Node) -> Option<&str> {
        self.cni_network
            .as_ref()
            .filter(|(_, attribute)| !node.attributes.contains_key(attribute))
            .map(|(name, _)| *name)
    }

    /// Host networks that the node does not have, or from which the group's allocations are unreachable.
    fn missing_host_networks(&self, node: &Node) -> impl Iterator<Item = String> {
        self.networks.iter().filter_map(|(port, name)| {
            let label = &port.label;
            match node.host_network(name) {
                None => Some(format!("missing host network {name:?} for port {label:?}")),
                Some(network) if network.address.is_loopback() && self.is_bridged => {
                    Some(format!("host network {name:?} for port {label:?} is loopback: use network mode \"host\""))
                }
                Some(_) => None,
            }
        })
    }

    fn location_mismatches(&self, node: &Node) -> Vec<String> {
        let mut reasons = Vec::new();
        if !self.is_in_datacenter(node) {
            reasons.push(format!("${{node.datacenter}} in {}", self.job.datacenters.join(", ")));
        }
        if !self.is_in_pool(node) {
            reasons.push(format!("${{node.pool}} = {}", pool(&self.job.node_pool)));
        }
        reasons
    }

    fn is_in_datacenter(&self, node: &Node) -> bool {
        self.job.datacenters.iter().any(|glob| matches_glob(glob, &node.datacenter))
    }

    fn is_in_pool(&self, node: &Node) -> bool {
        pool(&self.job.node_pool) == "all" || pool(&self.job.node_pool) == pool(&node.pool)
    }
}

/// All constraints of a group: those of the job, of the group and of its tasks.
pub(crate) fn constraints<'a>(job: &'a Job, group: &'a TaskGroup) -> impl Iterator<Item = &'a Constraint> {
    job.constraints.iter().chain(group_constraints(group))
}

pub(crate) fn group_constraints(group: &TaskGroup) -> impl Iterator<Item = &Constraint> {
    group.constraints.iter().chain(group.tasks.iter().flat_map(|task| &task.constraints))
}

/// The implicit constraints that keep a group off the nodes whose agent lacks a feature that it uses.
fn agent_constraints(group: &TaskGroup) -> impl Iterator<Item = Checker<'_>> {
    let needs_overlay = |driver: &str| {
        group.needs_attached_containers() && group.default_containers().any(|task| task.driver.name() == driver)
    };
    let features = [
        // An agent without the service mesh would run the group without its upstreams.
        ("${attr.consul.connect}", group.connect_services().next().is_some()),
        // A node without the data path would ignore gateways, exposed paths and the proxy's settings.
        ("${attr.meshctl.proxy_features}", group.has_proxy_features()),
        // An agent that cannot enforce intentions would let every client connect.
        ("${attr.mesh.intentions}", group.is_guarded()),
        // An agent that does not know egress policies would let the tasks reach everything.
        ("${attr.mesh.egress}", group.has_egress_policy()),
        // These settings would not apply to a container in its engine's own network.
        ("${attr.driver.docker.overlay}", needs_overlay("docker")),
        ("${attr.driver.podman.overlay}", needs_overlay("podman")),
    ];
    let used = features.into_iter().filter(|(_, is_used)| *is_used);
    used.map(|(attribute, _)| Checker::new(attribute, Operator::Equal, "true"))
}

/// Why nothing new may be placed on the node now, or `None`.
pub(crate) fn unschedulable_reason(node: &Node) -> Option<String> {
    match node.status {
        NodeStatus::Ready if node.is_schedulable() => None,
        NodeStatus::Ready if node.is_in_service() => {
            Some(format!("node is {}", node.pressure.exhaustion().unwrap_or_default()))
        }
        NodeStatus::Ready => Some("node is ineligible".to_owned()),
        status => Some(format!("node is {}", status.as_str())),
    }
}

/// Whether one of the constraints requires every allocation to be on a different node.
pub(crate) fn distinct_hosts<'a>(mut constraints: impl Iterator<Item = &'a Constraint>) -> bool {
    constraints.any(|constraint| {
        constraint.operator == Operator::DistinctHosts && !matches!(constraint.value.as_str(), "false" | "0")
    })
}

fn demanding_container(task: &Task) -> Option<&PluginConfig> {
    let TaskDriver::Plugin(config) = &task.driver else { return None };
    builtin::unsupported_option(config, 1).map(|_| config)
}

/// `None` if the node does not run the driver's tasks with the built-in runtime.
fn builtin_revision(node: &Node, driver: Plugin) -> Option<u32> {
    node.attributes.get(&builtin::runtime_attribute(driver)).filter(|runtime| *runtime == builtin::NAME)?;
    Some(node.attributes.get(&builtin::revision_attribute(driver)).and_then(|text| text.parse().ok()).unwrap_or(1))
}

fn has_driver(node: &Node, name: &str) -> bool {
    node.drivers.get(name).is_some_and(|driver| driver.detected && driver.healthy)
}

fn pool(name: &str) -> &str {
    if name.is_empty() { "default" } else { name }
}
