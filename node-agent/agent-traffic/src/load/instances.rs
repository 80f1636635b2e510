//! Measures this node's autoscaled allocations: their CPU and memory, and the connections that they have accepted.

use crate::usage::UsageMeter;
use crate::workloads::{RunningTask, Workloads};
use agent_core::util::clock::now;
use bpf_loader::{AcceptedSocket, accepted_sockets};
use drivers::Phase;
use model::{AllocId, Allocation, Autoscaling, Node, ScalingMetric, TaskGroup};
use std::collections::{BTreeMap, BTreeSet};
use std::net::{Ipv4Addr, SocketAddrV4};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};
use traffic::AllocLoad;
use usertext::one_line;

/// How often connections are listed only to see whether they are in use. Each listing takes a millisecond or more.
const ACTIVITY_INTERVAL_MAX: Duration = Duration::from_secs(10);

#[derive(Default)]
pub struct InstanceMeter {
    usage: UsageMeter,
    /// When each allocation's sockets were last listed, and their cookies.
    sockets: BTreeMap<AllocId, (Instant, BTreeSet<u64>)>,
}

impl InstanceMeter {
    /// Reads files and lists sockets, and so blocks.
    pub fn sample(&mut self, node: &Node, workloads: &Workloads) -> Vec<AllocLoad> {
        let settings = workloads.autoscaled.iter().filter_map(|alloc| {
            let group = alloc.task_group()?;
            Some((alloc, group, group.autoscaling()?))
        });
        let needs_usage = |auto: &Autoscaling| auto.targets.keys().any(|metric| !metric.is_traffic());
        let measured: BTreeSet<AllocId> =
            settings.clone().filter(|(.., auto)| needs_usage(auto)).map(|(alloc, ..)| alloc.id).collect();
        let tasks: Vec<_> = workloads.tasks.iter().filter(|task| measured.contains(&task.id.0)).cloned().collect();
        let usage: BTreeMap<_, _> = self.usage.sample_tasks(node, &tasks, now()).into_iter().collect();

        let mut earlier = std::mem::take(&mut self.sockets);
        let mut loads = Vec::new();
        for (alloc, group, auto) in settings {
            let usage = usage.get(&alloc.id).copied();
            let mut load = AllocLoad { id: alloc.id, usage, connections: None, is_active: false };
            let counts_connections = auto.has_target(ScalingMetric::Connections);
            let interval = ACTIVITY_INTERVAL_MAX.min(auto.idle_timeout / 3);
            let mut listed = earlier.remove(&alloc.id);
            let is_due = group.stops_when_idle() && listed.as_ref().is_none_or(|(at, _)| at.elapsed() >= interval);
            if (counts_connections || is_due)
                && let Some(sockets) = list_sockets(alloc, group, &workloads.tasks)
            {
                // A health check's connection is never in two listings. Proxies count a download only when it ends.
                load.is_active = listed.is_some_and(|(at, cookies)| {
                    sockets.iter().any(|socket| cookies.contains(&socket.cookie) && socket.idle() < at.elapsed())
                });
                let open = sockets.iter().filter(|socket| socket.is_established).count() as u32;
                load.connections = counts_connections.then_some(open);
                listed = Some((Instant::now(), sockets.iter().map(|socket| socket.cookie).collect()));
            }
            self.sockets.extend(listed.map(|listed| (alloc.id, listed)));
            if load.usage.is_some() || load.connections.is_some() || load.is_active {
                loads.push(load);
            }
        }
        loads
    }
}

/// The connections to the ports of the allocation's services. `None` if they cannot be listed.
fn list_sockets(alloc: &Allocation, group: &TaskGroup, tasks: &[Arc<RunningTask>]) -> Option<Vec<AcceptedSocket>> {
    // Containers in their engine's network each have a namespace, and other tasks share one.
    let mut namespaces = BTreeMap::new();
    for task in tasks.iter().filter(|task| task.id.0 == alloc.id) {
        let Phase::Running { pid, .. } = task.state.phase else { continue };
        let path = PathBuf::from(format!("/proc/{pid}/ns/net"));
        namespaces.extend(inode(&path).map(|inode| (inode, path)));
    }
    if namespaces.is_empty() {
        return None;
    }
    let of_host = inode(Path::new("/proc/self/ns/net"));
    let mut sockets = Vec::new();
    for (namespace, path) in namespaces {
        let port_of = |label: &String| match alloc.port(label) {
            Some(port) if Some(namespace) == of_host => Some(port.host_port),
            Some(port) => Some(port.to),
            None => group.unreserved_port(label),
        };
        let labels = group.all_services().filter_map(|service| service.port_label.as_ref());
        for port in labels.filter_map(port_of).collect::<BTreeSet<u16>>() {
            match accepted_sockets(&path, SocketAddrV4::new(Ipv4Addr::UNSPECIFIED, port)) {
                Ok(found) => sockets.extend(found),
                Err(error) => {
                    tracing::debug!(alloc = %alloc.id, error = one_line(&error), "failed to list connections");
                    return None;
                }
            }
        }
    }
    Some(sockets)
}

fn inode(namespace: &Path) -> Option<u64> {
    namespace.metadata().ok().map(|metadata| metadata.ino())
}
