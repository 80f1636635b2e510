//! The list of failing instances, and the one place where it changes the routing.

use crate::message::as_text;
use dataplane::Failing;
use dataplane::sites::is_serving;
use model::{AllocId, Health, Instance, InstanceNetwork, NodeId, RoutedService, RoutingSnapshot};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::sync::Arc;

/// Names an instance by its allocation, because addresses are reused.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct InstanceKey {
    pub service: String,
    #[serde(with = "as_text")]
    pub alloc: AllocId,
    pub port: u16,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Cause {
    Stopped,
    /// It is about to restart, or one of its several tasks does.
    Restarting,
    CheckFailed,
    Refused,
    Unanswered,
    NodeSilent,
    /// Another cause has ended.
    Probation,
}

/// The instances that the routing lists as active, and that this node finds failing.
pub type Verdicts = BTreeMap<InstanceKey, Cause>;

impl InstanceKey {
    pub fn of(instance: &Instance) -> Self {
        Self { service: instance.service.clone(), alloc: instance.alloc_id, port: instance.port }
    }

    /// The key under which this routing has the instance. One at a host port stands for its predecessors and successors there.
    pub(crate) fn as_known_on(&self, node: NodeId, routing: &RoutingSnapshot) -> Self {
        let instances = routing.services.get(&self.service).into_iter().flat_map(|service| &service.instances);
        let at_port = instances.filter(|one| one.node_id == node && one.port == self.port && one.port != 0);
        let found =
            at_port.filter(|one| one.network == InstanceNetwork::Host).max_by_key(|one| one.alloc_id == self.alloc);
        found.map_or_else(|| self.clone(), |instance| Self::of(instance))
    }

    /// The instance, if the routing sends it new connections.
    pub fn find_active<'a>(&self, routing: &'a RoutingSnapshot) -> Option<&'a Arc<Instance>> {
        let instances = &routing.services.get(&self.service)?.instances;
        let at = instances.binary_search_by_key(&(self.alloc, self.port), |one| (one.alloc_id, one.port)).ok()?;
        Some(&instances[at]).filter(|instance| instance.is_active())
    }
}

impl Cause {
    fn failing(self) -> Failing {
        match self {
            Self::Restarting | Self::Probation => Failing::Leaving,
            Self::CheckFailed => Failing::Check,
            Self::Stopped | Self::Refused | Self::Unanswered => Failing::Gone,
            Self::NodeSilent => Failing::CutOff,
        }
    }
}

impl fmt::Display for Cause {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Stopped => "its agent reports that it has stopped",
            Self::Restarting => "its agent reports that it is restarting",
            Self::CheckFailed => "its agent reports a failing check",
            Self::Refused => "it refuses connections",
            Self::Unanswered => "its address does not answer",
            Self::NodeSilent => "its node does not answer",
            Self::Probation => "it has yet to accept a probe",
        })
    }
}

/// The routing in which failing instances get no new connections, unless their service has no better one.
pub fn apply(routing: &RoutingSnapshot, verdicts: &Verdicts) -> RoutingSnapshot {
    let mut applied = routing.clone();
    let names: BTreeSet<&String> = verdicts.keys().map(|key| &key.service).collect();
    for service in names.into_iter().filter_map(|name| routing.services.get(name)) {
        applied.services.insert(service.name.clone(), Arc::new(without_failing(service, verdicts)));
    }
    applied
}

/// The routing in which these instances pass their checks.
pub(crate) fn with_recovered(routing: &RoutingSnapshot, recovered: &BTreeSet<InstanceKey>) -> RoutingSnapshot {
    let mut applied = routing.clone();
    for key in recovered {
        let Some(service) = applied.services.get_mut(&key.service) else { continue };
        let instances = &mut Arc::make_mut(service).instances;
        if let Some(instance) = instances.iter_mut().find(|instance| InstanceKey::of(instance) == *key) {
            Arc::make_mut(instance).health = Health::Passing;
        }
    }
    applied
}

fn without_failing(service: &RoutedService, verdicts: &Verdicts) -> RoutedService {
    let failing_of = |instance: &Instance| verdicts.get(&InstanceKey::of(instance)).map(|cause| cause.failing());
    let serving = service.instances.iter().filter(|instance| is_serving(instance));
    let best = serving.map(|instance| rank(failing_of(instance))).min().unwrap_or(u8::MAX);

    let mut applied = service.clone();
    for instance in applied.instances.iter_mut().filter(|instance| instance.is_active()) {
        let Some(failing) = failing_of(instance) else { continue };
        let instance = Arc::make_mut(instance);
        failing.mark(instance);
        // UDP flows stay with a draining instance, and leave a critical one.
        match failing {
            _ if rank(Some(failing)) <= best => {}
            Failing::Leaving => instance.draining = true,
            Failing::Check | Failing::Gone | Failing::CutOff => instance.health = Health::Critical,
        }
    }
    applied
}

/// The lower, the likelier an instance is to serve.
fn rank(failing: Option<Failing>) -> u8 {
    match failing {
        None => 0,
        Some(Failing::Leaving) => 1,
        Some(Failing::Check) => 2,
        Some(Failing::Gone | Failing::CutOff) => 3,
    }
}
