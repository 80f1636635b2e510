//! Collects a running task's [`Findings`]: where the allocation listens and whether it accepts
//! connections there, whether the task is throttled or loses processes, what the egress policy has denied, and
//! whether a volume's disk is full.
//!
//! Most of that shows soon after a start, so the pause between two looks begins short and doubles.

use super::keep_alive::{self, KeepAliveProbes};
use super::network::published_ports;
use super::volumes::report_image_data;
use super::{NetworkState, Runner, task_of, tasks_of};
use crate::state_machine::{Event, Observation};
use crate::usage::Usage;
use agent_core::datapath::{DataPath, NetError};
use drivers::{ImageData, TaskHandle};
use model::alloc::findings::missing_undeclared_port;
use model::job::driver::builtin::NO_PORT;
use model::{AddressMode, Allocation, Findings, Task};
use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, sleep, timeout};
use usertext::one_line;
use volume_files::DiskSpace;

const DISK_TIMEOUT: Duration = Duration::from_secs(2);
const PAUSE_MIN: Duration = Duration::from_millis(100);
/// A task may have been seen between binding one address family and the other.
const PAUSE_AFTER_CHANGE: Duration = Duration::from_secs(2);
/// While the allocation's health waits for a listener.
const PAUSE_WHILE_SILENT: Duration = Duration::from_secs(1);
const PAUSE_MAX: Duration = Duration::from_secs(30);
/// Shorter bursts, as at a start, are what a limit is for.
const THROTTLING_WINDOW_MIN: Duration = Duration::from_secs(5);
/// A task counts as throttled from the first share of its time on, and until it falls below the second.
const THROTTLED_SHARES: (f64, f64) = (0.2, 0.05);
/// A port is stalled once connections have queued there for this long, and the queue has never become shorter.
const STALLED_AFTER: Duration = Duration::from_secs(8);

/// The ports of an allocation's services, by the attached container that has them. `None` is the group's network.
pub type ServicePorts = BTreeMap<Option<String>, NetworkPorts>;

#[derive(Clone, Default)]
pub struct NetworkPorts {
    all: BTreeSet<u16>,
    /// Those of [`Allocation::unchecked_services`].
    unchecked: BTreeSet<u16>,
    /// Each port with the IP protocols that tags route to it.
    routed: BTreeSet<(u16, u8)>,
    /// See [`Allocation::ports_to_inherit`].
    inherited: BTreeSet<u16>,
    /// The ports with HTTP routes, each with the request that probes it.
    http: BTreeMap<u16, String>,
}

impl NetworkPorts {
    /// Whether a socket of this IP protocol serves the port. If no check and no route tells, either one does.
    fn is_served_by(&self, port: u16, protocol: u8) -> bool {
        !self.unchecked.contains(&port)
            || self.routed.contains(&(port, protocol))
            || self.routed.iter().all(|(routed, _)| *routed != port)
    }
}

/// The ports at which a task has been seen to listen. An update in place may give a service another one.
#[derive(Default)]
struct OpenedPorts(BTreeSet<u16>);

/// The ports at which connections wait to be accepted: since when, and how many at the last look.
#[derive(Default)]
struct StallMeter(BTreeMap<u16, (Instant, u32)>);

#[derive(Default)]
struct ThrottlingMeter {
    /// The start of the window, and for how long the task had been throttled by then.
    window: Option<(Instant, Duration)>,
    is_throttled: bool,
}

impl Runner {
    pub(super) fn observe_task(&mut self, task: &str, handle: TaskHandle) {
        // For an adopted task this is called again after the setup.
        if self.network_state != NetworkState::Ready {
            return;
        }
        let alloc = self.machine.alloc();
        let limits_cpu = task_of(alloc, task).is_some_and(|task| task.driver.limits_cpu());

        // An attached container looks at its own network, and one of the other tasks at the group's.
        let container_netns = self.container_netns(task);
        let container = container_netns.is_some().then(|| task.to_owned());
        let observes_group = observer_of_group(alloc).is_some_and(|one| one.name == task);
        let looks_at_network = container.is_some() || observes_group;
        let egress = self.egress_source(task).filter(|_| looks_at_network);
        let published =
            if container.is_some() { Vec::new() } else { published_ports(alloc, self.context.node().address) };
        let netns = container_netns.or_else(|| self.network.netns.clone());

        self.observe_now();
        let mut service_ports = self.service_ports.subscribe();
        let data_path = Arc::clone(&self.context.data_path);
        let volumes = self.written_volumes(task);
        let image_volumes = self.inheritable_image_volumes(task);
        let balancer_idle_timeout = slots::announced_idle_timeout(&self.context.node().meta);
        let name = task.to_owned();
        let outbox = self.outbox.clone();
        let work = self.spawn(async move {
            let mut pause = PAUSE_MIN;
            let mut meter = ThrottlingMeter::default();
            let mut stalls = StallMeter::default();
            let mut opened = OpenedPorts::default();
            let mut probes = KeepAliveProbes::default();
            let mut state = None;
            let mut image_data = ImageData::NoVolume;
            let mut reported: Option<Observation> = None;
            loop {
                tokio::select! {
                    () = sleep(pause) => pause = (pause * 2).min(PAUSE_MAX),
                    Ok(()) = service_ports.changed() => pause = PAUSE_MIN,
                    () = probes.changed() => {}
                }
                if let Some(volumes) = image_volumes.as_ref().filter(|_| image_data < ImageData::Written) {
                    image_data = report_image_data(volumes, &name, image_data, &outbox).await;
                }
                let ports = service_ports.borrow_and_update().get(&container).filter(|_| looks_at_network).cloned();
                let ports = ports.unwrap_or_default();
                // The state names the task's cgroup, which stays the same.
                if state.is_none() {
                    state = handle.status().await.ok();
                }
                if let Some(state) = state.as_ref().filter(|_| limits_cpu) {
                    meter.sample(Instant::now(), Usage::of_task(state).throttled);
                }
                let stalled_port = stalls.sample(Instant::now(), accept_queues(netns.clone(), ports.all.clone()).await);
                let killed_processes = state.as_ref().map_or(0, |state| state.cgroup.oom_kills());
                let listeners = listeners(netns.clone(), ports.clone(), &published).await;
                let mut silent_port = opened.first_silent(&ports, listeners.as_deref(), netns.is_some());
                // In a group of containers, no other task looks at the ports that none of them publishes.
                if observes_group && container.is_some() && silent_port.is_none() {
                    let on_node = service_ports.borrow().get(&None).cloned().unwrap_or_default();
                    let on_node = NetworkPorts { all: on_node.unchecked.clone(), ..on_node };
                    let found = self::listeners(None, on_node.clone(), &[]).await;
                    silent_port = opened.first_silent(&on_node, found.as_deref(), false);
                }
                if let Some((listeners, timeout)) = listeners.as_deref().zip(balancer_idle_timeout) {
                    probes.start(&ports.http, listeners, netns.as_ref(), timeout);
                }
                let observation = Observation {
                    keep_alive_ports: probes.passed(),
                    silent_port,
                    listeners: listeners.unwrap_or_default(),
                    udp_ports: udp_ports(netns.clone(), ports.all).await,
                    is_throttled: meter.is_throttled,
                    denied_egress: denied_egress(&*data_path, egress).await,
                    stalled_port,
                    full_volume: first_full(volumes.clone()).await.unwrap_or_default(),
                    killed_processes: u32::try_from(killed_processes).unwrap_or(u32::MAX),
                };
                let has_new_listeners = reported.as_ref().is_some_and(|last| last.listeners != observation.listeners);
                if has_new_listeners || !stalls.0.is_empty() {
                    pause = pause.min(PAUSE_AFTER_CHANGE);
                }
                if observation.silent_port.is_some() {
                    pause = pause.min(PAUSE_WHILE_SILENT);
                }
                if reported.as_ref() != Some(&observation) {
                    reported = Some(observation.clone());
                    outbox.send_event(Event::Observed { task: name.clone(), observation }).await;
                }
            }
        });
        self.abort_when_task_ends(task, work);
    }

    /// Makes the observers look again, at the ports that the allocation's services have now.
    pub(super) fn observe_now(&self) {
        let alloc = self.machine.alloc();
        let services = alloc.task_group().into_iter().flat_map(|group| group.all_services());
        let mut by_network = ServicePorts::new();
        for service in services {
            let Some(port) = service.port_label.as_ref().and_then(|label| alloc.service_port(label)) else { continue };
            let owner = alloc.task_group().and_then(|group| group.container_at_port(&port.label));
            let container =
                owner.map(|task| task.name.clone()).filter(|task| self.machine.container_address(task).is_some());
            let is_mapped = container.is_some() || self.network.netns.is_some();
            let number = if is_mapped { port.to } else { port.host_port };
            let ports = by_network.entry(container).or_default();
            ports.all.insert(number);
            ports.http.extend(keep_alive::request_for(alloc, service).map(|request| (number, request)));
            ports.inherited.extend(alloc.grants.iter().flat_map(|grants| &grants.listened_ports));
            let protocols = alloc.tags_of(service).iter().filter_map(|tag| route_tags::edge::backend_proto(tag));
            ports.routed.extend(protocols.map(|proto| (number, proto.number())));
            // Such a service is at a container's own address, also if nothing is published.
            let is_elsewhere = !is_mapped && service.address_mode == AddressMode::Driver;
            if number != 0 && !is_elsewhere && alloc.unchecked_services().any(|unchecked| unchecked == service) {
                ports.unchecked.insert(number);
            }
        }
        self.service_ports.send_replace(by_network);
    }

    /// A task that is denied a connection, or cannot write, often exits before its observer looks.
    pub(super) async fn observe_failed_task(&mut self, task: &str) {
        if let Some(volume) = first_full(self.written_volumes(task)).await {
            self.apply(Event::VolumeFull { task: task.to_owned(), volume }).await;
        }
        if let Some(to) = denied_egress(&*self.context.data_path, self.egress_source(task)).await {
            self.apply(Event::EgressDenied { task: task.to_owned(), to }).await;
        }
    }

    /// The names and directories of the host volumes that the task writes to.
    fn written_volumes(&self, task: &str) -> Vec<(String, PathBuf)> {
        let alloc = self.machine.alloc();
        let node = self.context.node();
        let names = task_of(alloc, task).into_iter().flat_map(|task| alloc.host_volumes_written_by(task));
        names.filter_map(|name| Some((name.clone(), PathBuf::from(node.inventory.volume_path(&name)?)))).collect()
    }

    /// The task's address, if it has an egress policy.
    fn egress_source(&self, task: &str) -> Option<IpAddr> {
        let address = self.machine.container_address(task).map(IpAddr::V4).or(self.network.address);
        address.filter(|_| self.machine.alloc().task_group().is_some_and(|group| group.has_egress_policy()))
    }
}

/// The group's first main task, preferably one that shares the group's network.
fn observer_of_group(alloc: &Allocation) -> Option<&Task> {
    let group = alloc.task_group()?;
    let main_tasks = tasks_of(alloc).iter().filter(|task| task.lifecycle.is_none());
    main_tasks.min_by_key(|task| group.default_containers().any(|container| container.name == task.name))
}

impl OpenedPorts {
    /// The first of the ports at which nothing has listened yet. Without `listeners`, nothing is known against any.
    fn first_silent(
        &mut self,
        ports: &NetworkPorts,
        listeners: Option<&[SocketAddr]>,
        is_own_network: bool,
    ) -> Option<u16> {
        // In a network of the allocation's own, no client reaches a socket on loopback.
        let reachable = listeners?.iter().filter(|at| !(is_own_network && at.ip().is_loopback()));
        self.0.extend(reachable.map(SocketAddr::port));
        let silent = ports.unchecked.difference(&self.0).find_map(|&port| match port {
            NO_PORT => missing_undeclared_port(&ports.inherited, &self.0),
            _ => Some(port),
        });
        // A service may have only a UDP socket.
        silent.filter(|_| bpf_loader::lists_udp_sockets())
    }
}

/// `None` if they cannot be read, which leaves the services with both address families. A `published` port counts as a
/// listener, because it may be forwarded without any socket.
async fn listeners(netns: Option<PathBuf>, ports: NetworkPorts, published: &[SocketAddr]) -> Option<Vec<SocketAddr>> {
    if ports.all.is_empty() {
        return None;
    }
    let mut published: Vec<_> = published.iter().copied().filter(|at| ports.all.contains(&at.port())).collect();
    let list = move || {
        let counts = |port, protocol| ports.is_served_by(port, protocol);
        bpf_loader::alloc_listeners_where(netns.as_deref(), &ports.all, counts).map(|sockets| {
            published.retain(|at| !sockets.contains(at));
            [sockets, published].concat()
        })
    };
    match tokio::task::spawn_blocking(list).await {
        Ok(Ok(listeners)) if listeners.len() <= Findings::LISTENERS_MAX => return Some(listeners),
        Ok(Ok(_)) => tracing::debug!("the allocation has too many listeners to report them"),
        Ok(Err(error)) => tracing::debug!(error = one_line(&error), "failed to list the allocation's listeners"),
        Err(error) => tracing::debug!(%error, "failed to list the allocation's listeners"),
    }
    None
}

/// Empty if they cannot be read.
async fn udp_ports(netns: Option<PathBuf>, ports: BTreeSet<u16>) -> Vec<u16> {
    if ports.is_empty() {
        return Vec::new();
    }
    match tokio::task::spawn_blocking(move || bpf_loader::udp_ports(netns.as_deref(), &ports)).await {
        Ok(Ok(found)) => return found.into_iter().collect(),
        Ok(Err(error)) => tracing::debug!(error = one_line(&error), "failed to list the allocation's UDP sockets"),
        Err(error) => tracing::debug!(%error, "failed to list the allocation's UDP sockets"),
    }
    Vec::new()
}

/// Empty if they cannot be read.
async fn accept_queues(netns: Option<PathBuf>, ports: BTreeSet<u16>) -> BTreeMap<u16, u32> {
    if ports.is_empty() {
        return BTreeMap::new();
    }
    let queues = tokio::task::spawn_blocking(move || bpf_loader::accept_queues(netns.as_deref(), &ports)).await;
    let log = |error: &bpf_loader::InterfaceError| {
        tracing::debug!(error = one_line(error), "failed to count the waiting connections")
    };
    queues.ok().and_then(|queues| queues.inspect_err(log).ok()).unwrap_or_default()
}

/// The first of the volumes whose disk is full. A file server that does not answer is not waited for.
async fn first_full(volumes: Vec<(String, PathBuf)>) -> Option<String> {
    if volumes.is_empty() {
        return None;
    }
    let is_full = |(_, path): &(String, PathBuf)| DiskSpace::of(path).is_ok_and(|disk| disk.is_full());
    let found = tokio::task::spawn_blocking(move || volumes.into_iter().find(is_full));
    timeout(DISK_TIMEOUT, found).await.ok()?.ok()?.map(|(name, _)| name)
}

async fn denied_egress(data_path: &dyn DataPath, source: Option<IpAddr>) -> Option<SocketAddr> {
    let log = |error: &NetError| tracing::debug!(error = one_line(error), "failed to read the last egress denial");
    data_path.denied_egress(source?).await.inspect_err(log).ok()?
}

impl StallMeter {
    /// Returns a port that is stalled, if there is one.
    fn sample(&mut self, now: Instant, queues: BTreeMap<u16, u32>) -> Option<u16> {
        let earlier = std::mem::take(&mut self.0);
        for (port, waiting) in queues {
            let unmoved = earlier.get(&port).filter(|(_, before)| waiting >= *before);
            self.0.insert(port, (unmoved.map_or(now, |(since, _)| *since), waiting));
        }
        self.0.iter().find(|(_, (since, _))| now - *since >= STALLED_AFTER).map(|(port, _)| *port)
    }
}

impl ThrottlingMeter {
    /// `throttled` is the total since the task's start.
    fn sample(&mut self, now: Instant, throttled: Duration) {
        let (since, before) = *self.window.get_or_insert((now, throttled));
        if now - since >= THROTTLING_WINDOW_MIN {
            let share = throttled.saturating_sub(before).div_duration_f64(now - since);
            self.is_throttled = share >= if self.is_throttled { THROTTLED_SHARES.1 } else { THROTTLED_SHARES.0 };
            self.window = Some((now, throttled));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use route_tags::edge::Proto;

    #[test]
    fn a_port_is_awaited_until_it_has_had_a_listener_that_clients_reach() {
        let mut opened = OpenedPorts::default();
        let mut silent = |port: u16, listener: &str| {
            let listeners: Vec<SocketAddr> = listener.parse().into_iter().collect();
            let ports = NetworkPorts { unchecked: [port].into(), ..NetworkPorts::default() };
            opened.first_silent(&ports, Some(&listeners), true)
        };
        let awaited = |port| bpf_loader::lists_udp_sockets().then_some(port);
        assert_eq!(silent(80, "127.0.0.1:80"), awaited(80));
        assert_eq!(silent(80, "0.0.0.0:80"), None);
        assert_eq!(silent(80, ""), None);
        assert_eq!(silent(81, "0.0.0.0:80"), awaited(81));
    }

    #[tokio::test]
    async fn a_socket_counts_only_with_the_protocol_of_the_routes() {
        let socket = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let address = socket.local_addr().unwrap();
        let found = async |protocols: &[Proto]| {
            let routed = protocols.iter().map(|proto| (address.port(), proto.number())).collect();
            let all = BTreeSet::from([address.port()]);
            let ports = NetworkPorts { unchecked: all.clone(), all, routed, ..NetworkPorts::default() };
            listeners(None, ports, &[]).await.unwrap().contains(&address)
        };
        assert!(found(&[]).await && found(&[Proto::Tcp]).await);
        assert_eq!(found(&[Proto::Udp]).await, !bpf_loader::lists_udp_sockets());
    }

    #[test]
    fn a_port_is_stalled_only_while_its_queue_never_shrinks() {
        let stalled = |queues: &[u32]| {
            let start = Instant::now();
            let mut meter = StallMeter::default();
            let look = |(look, waiting): (u32, &u32)| {
                let queues = (*waiting > 0).then_some((80, *waiting)).into_iter().collect();
                if meter.sample(start + PAUSE_AFTER_CHANGE * look, queues).is_some() { 'S' } else { '.' }
            };
            (0..).zip(queues).map(look).collect::<String>()
        };
        assert_eq!(stalled(&[1, 1, 2, 2, 3, 3, 0]), "....SS.");
        assert_eq!(stalled(&[90, 95, 99, 98, 99, 99, 97]), ".......");
    }

    #[test]
    fn throttling_counts_after_a_whole_window_and_ends_well_below_its_threshold() {
        let start = Instant::now();
        let mut meter = ThrottlingMeter::default();
        let samples = [(0, 9_000), (1, 9_900), (10, 10_000), (20, 13_000), (30, 14_000), (40, 14_100)];
        let verdicts = samples.map(|(seconds, throttled_ms)| {
            meter.sample(start + Duration::from_secs(seconds), Duration::from_millis(throttled_ms));
            meter.is_throttled
        });
        assert_eq!(verdicts, [false, false, false, true, true, false]);
    }
}
