//! Measures this node's autoscaled allocations: their CPU and memory, and the connections that they have accepted.

use super::connections::{ConnectionWatch, Namespace, namespaces};
use crate::directory::Directory;
use crate::usage::UsageMeter;
use crate::workloads::Workloads;
use agent_core::util::clock::now;
use bpf_loader::InterfaceError;
use model::{AllocId, Autoscaling, Node, RoutingSnapshot, ScalingMetric, TaskGroup};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;
use traffic::AllocLoad;
use usertext::one_line;

/// How often connections are listed only to see whether they are in use. Each listing takes a millisecond or more.
const ACTIVITY_INTERVAL_MAX: Duration = Duration::from_secs(10);

#[derive(Default)]
pub struct InstanceMeter {
    usage: UsageMeter,
    watches: BTreeMap<AllocId, ConnectionWatch>,
}

impl InstanceMeter {
    /// Reads files and lists sockets, and so blocks.
    pub fn sample(&mut self, node: &Node, workloads: &Workloads, routing: &RoutingSnapshot) -> Vec<AllocLoad> {
        let settings = workloads.autoscaled.iter().filter_map(|alloc| {
            let group = alloc.task_group()?;
            Some((alloc, group, group.autoscaling()?))
        });
        let needs_usage = |auto: &Autoscaling| auto.targets.keys().any(|metric| !metric.is_traffic());
        let measured: BTreeSet<AllocId> =
            settings.clone().filter(|(.., auto)| needs_usage(auto)).map(|(alloc, ..)| alloc.id).collect();
        let tasks: Vec<_> = workloads.tasks.iter().filter(|task| measured.contains(&task.id.0)).cloned().collect();
        let usage: BTreeMap<_, _> = self.usage.sample_tasks(node, &tasks, now()).into_iter().collect();

        let directory = Directory::new(routing, []);
        let mut earlier = std::mem::take(&mut self.watches);
        let mut loads = Vec::new();
        for (alloc, group, auto) in settings {
            let usage = usage.get(&alloc.id).copied();
            let mut load = AllocLoad { id: alloc.id, usage, connections: None, unanswered: 0, is_active: false };
            let namespaces = namespaces(alloc, group, &workloads.tasks);
            if !namespaces.is_empty() {
                let watch = self.watches.entry(alloc.id).or_insert(earlier.remove(&alloc.id).unwrap_or_default());
                if let Err(error) = measure_connections(&mut load, watch, &namespaces, group, auto, &directory) {
                    tracing::debug!(alloc = %alloc.id, error = one_line(&error), "failed to list connections");
                }
            }
            if load.usage.is_some() || load.connections.is_some() || load.is_active {
                loads.push(load);
            }
        }
        loads
    }
}

/// Adds what the allocation's sockets show, as far as its group needs that.
fn measure_connections(
    load: &mut AllocLoad,
    watch: &mut ConnectionWatch,
    namespaces: &[Namespace],
    group: &TaskGroup,
    auto: &Autoscaling,
    directory: &Directory<'_>,
) -> Result<(), InterfaceError> {
    let counts_connections = auto.has_target(ScalingMetric::Connections);
    let counts_requests = auto.has_target(ScalingMetric::RequestsInFlight);
    let interval = ACTIVITY_INTERVAL_MAX.min(auto.idle_timeout / 3);
    if counts_connections || counts_requests || (group.stops_when_idle() && watch.is_listing_due(interval)) {
        let listing = watch.list(namespaces, directory)?;
        load.connections = counts_connections.then_some(listing.established);
        load.unanswered = if counts_requests { listing.unanswered } else { 0 };
        load.is_active = listing.has_had_data;
    }
    load.is_active |= watch.has_open_call;
    if group.stops_when_idle() {
        load.is_active |= watch.has_closed_lately(namespaces, interval)?;
    }
    Ok(())
}
