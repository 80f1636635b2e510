//! What a node observes about a task besides its events and checks. It explains failures, and tells which address
//! families a service has.

use crate::alloc::{Allocation, TaskPhase, TaskState};
use crate::job::driver::builtin;
use crate::service::balancing::Families;
use crate::time::Timestamp;
use crate::{Service, Task, TaskDriver};
use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};

/// Container runtimes whose programs use the node's kernel. Others, such as gVisor, have sockets that the node cannot see.
const RUNTIMES_OF_THE_KERNEL: [&str; 6] = ["", builtin::NAME, "runc", "io.containerd.runc.v2", "crun", "nvidia"];

/// From here on the kernel assigns ports at random, so another process will not have the same.
const RANDOM_PORTS_MIN: u16 = 32_768;

/// It describes the task's current process, or its last one until the next start.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Findings {
    /// The sockets at the ports of the allocation's services; if one of those has none, also its other TCP listeners. A
    /// dual-stack socket appears once for each family. An attached container has its own, and the group's first other main task
    /// those of the group's network.
    pub listeners: Vec<SocketAddr>,
    /// The ports of its services at which it receives datagrams from others.
    pub udp_ports: Vec<u16>,
    /// The ports of its services that have kept an idle HTTP connection for longer than the node's load balancer does.
    pub keep_alive_ports: Vec<u16>,
    /// The task spends a considerable part of its time waiting because of its hard CPU limit.
    pub is_throttled: bool,
    /// The last destination that the allocation's egress policy has denied, if that was recently.
    pub denied_egress: Option<SocketAddr>,
    /// A sentence about the keys that the task's templates print and that do not exist; empty if there are none.
    pub missing_keys: String,
    /// A port of a service at which connections queue up, because the task does not take them from the kernel.
    pub stalled_port: Option<u16>,
    /// A port of a service without checks, at which nothing has listened since the task's start.
    pub awaited_port: Option<u16>,
    /// When the last awaited port was seen to listen. The task's minimum healthy time counts from then.
    pub listening_since: Timestamp,
    /// How many processes the kernel has killed for lack of memory while the task went on.
    pub killed_processes: u32,
    /// The name of a host volume that the task writes to, and whose disk is full; empty if there is none.
    pub full_volume: String,
    /// The container's image declares a `VOLUME` at which the task mounts nothing, and which its successor can inherit.
    pub has_image_volumes: bool,
    pub has_written_image_volumes: bool,
}

impl Findings {
    /// An allocation with more listeners reports none, because a part of them could hide an address family.
    pub const LISTENERS_MAX: usize = 32;

    /// Records the port that the task does not listen at yet, or that it has begun to listen at all of them.
    pub fn set_awaited_port(&mut self, port: Option<u16>, now: Timestamp) {
        if self.awaited_port.is_some() && port.is_none() {
            self.listening_since = now;
        }
        self.awaited_port = port;
    }
}

/// The port that a service at [`builtin::NO_PORT`] still waits for. It needs all that it has `inherited`, unless it has
/// `opened` a new one, which may take the place of any.
pub fn missing_undeclared_port(inherited: &BTreeSet<u16>, opened: &BTreeSet<u16>) -> Option<u16> {
    let has_moved = opened.range(..RANDOM_PORTS_MIN).any(|port| !inherited.contains(port));
    let missing = inherited.difference(opened).copied().find(|port| *port != builtin::NO_PORT);
    missing.filter(|_| !has_moved).or(opened.is_empty().then_some(builtin::NO_PORT))
}

impl TaskState {
    /// Most tasks have no findings, and then take no memory for them.
    pub fn change_findings(&mut self, change: impl FnOnce(&mut Findings)) {
        let mut findings = self.findings.take().unwrap_or_default();
        change(&mut findings);
        self.findings = (*findings != Findings::default()).then_some(findings);
    }
}

impl Allocation {
    /// See [`Findings::awaited_port`].
    pub fn awaited_port(&self) -> Option<u16> {
        let mut running = self.task_states.values().filter(|state| state.phase == TaskPhase::Running);
        running.find_map(|state| state.findings.as_ref()?.awaited_port)
    }

    /// The services that count as serving once a socket that the node can see listens at their port: those without a check,
    /// and those at one of [`Self::ports_to_inherit`].
    pub fn unchecked_services(&self) -> impl Iterator<Item = &Service> {
        let is_visible = |task: &Task| {
            let is_sandboxed = matches!(&task.driver, TaskDriver::Plugin(config)
                if config.text("runtime").is_some_and(|runtime| !RUNTIMES_OF_THE_KERNEL.contains(&runtime)));
            !is_sandboxed && matches!(task.network_mode(), None | Some("" | "default" | "bridge" | "host"))
        };
        let group = self.task_group().filter(|group| !self.job.kind.is_batch() && group.tasks.iter().all(is_visible));
        let services = group.into_iter().flat_map(|group| {
            let staying = group.tasks.iter().filter(|task| task.is_long_running());
            group.services.iter().chain(staying.flat_map(|task| &task.services))
        });
        // A service with `connect` may only call others, and one with an `address` may be anywhere.
        let services = services.filter(|service| service.connect.is_none() && service.address.is_none());
        services.filter(|service| match self.port_under_healthcheck(service) {
            Some(port) => self.grants.as_ref().is_some_and(|grants| grants.listened_ports.contains(&port)),
            None => service.checks.is_empty(),
        })
    }

    /// A `HEALTHCHECK` may pass while nothing listens, because Compose files often publish a port that the program does not
    /// use. These are the ports at which that is no excuse, because `predecessor` has listened there, or had to. With
    /// [`builtin::NO_PORT`] come all others at which it did.
    pub fn ports_to_inherit(&self, predecessor: &Self) -> BTreeSet<u16> {
        let listeners = predecessor.task_states.values().flat_map(|state| &state.findings);
        let reachable = listeners.flat_map(|found| &found.listeners).filter(|at| !at.ip().is_loopback());
        let mut used: BTreeSet<u16> = reachable.map(SocketAddr::port).collect();
        let owed = predecessor.grants.iter().flat_map(|grants| &grants.listened_ports);

        let services = self.task_group().into_iter().flat_map(|group| group.all_services());
        let declared: BTreeSet<u16> = services.filter_map(|service| self.port_under_healthcheck(service)).collect();
        // A predecessor that has served without one of its undeclared ports has moved it.
        let has_moved = predecessor.has_served && !used.is_empty();
        used.extend(owed.filter(|port| !has_moved || declared.contains(port)));
        if declared.contains(&builtin::NO_PORT) && !used.is_empty() {
            return used.range(..RANDOM_PORTS_MIN).copied().chain([builtin::NO_PORT]).collect();
        }
        &used & &declared
    }

    /// A `HEALTHCHECK` speaks for the whole container, and so also for its services without a check.
    fn port_under_healthcheck(&self, service: &Service) -> Option<u16> {
        let mut checks = self.task_group()?.all_services().flat_map(|service| &service.checks);
        let has_no_other = checks.any(|check| check.kind.is_healthcheck())
            && service.checks.iter().all(|check| check.kind.is_healthcheck());
        Some(self.service_port(service.port_label.as_ref().filter(|_| has_no_other)?)?.to)
    }

    /// Where the network with this address listens, as far as the node has reported that. An address that is no
    /// container's stands for the group's network.
    pub fn listeners_at(&self, address: IpAddr) -> impl Iterator<Item = SocketAddr> {
        self.findings_at(address).flat_map(|findings| findings.listeners.iter().copied())
    }

    /// See [`Findings::udp_ports`].
    pub fn has_udp_socket(&self, at: SocketAddr) -> bool {
        self.findings_at(at.ip()).any(|findings| findings.udp_ports.contains(&at.port()))
    }

    /// See [`Findings::keep_alive_ports`].
    pub fn keeps_idle_connections(&self, at: SocketAddr) -> bool {
        self.findings_at(at.ip()).any(|findings| findings.keep_alive_ports.contains(&at.port()))
    }

    fn findings_at(&self, address: IpAddr) -> impl Iterator<Item = &Findings> {
        let container = self.task_states.values().find_map(|state| state.address.filter(|own| *own == address));
        let running = self.task_states.values().filter(|state| state.phase == TaskPhase::Running);
        let in_network = running.filter(move |state| state.address == container);
        in_network.filter_map(|state| state.findings.as_deref())
    }

    /// The address families in which others can reach a port. `None` if no such listener is known.
    pub fn families_of_port(&self, at: SocketAddr) -> Option<Families> {
        let at_port = self.listeners_at(at.ip()).filter(|listener| listener.port() == at.port());
        let reachable = at_port.filter(|listener| !listener.ip().is_loopback());
        reachable.map(|listener| Families::of_address(listener.ip())).reduce(Families::merge)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        AllocId, AllocatedPort, Check, CheckKind, ConfigValue, EvalId, Job, NodeId, Plugin, PluginConfig, TaskGroup,
    };
    use std::sync::Arc;
    use std::time::Duration;

    /// As Compose writes it: the first port has the check, and the second has none.
    fn container(runtime: &str, first_port: u16) -> Allocation {
        let config = [("runtime".to_owned(), ConfigValue::Text(runtime.to_owned()))].into();
        let task = Task::named("web", TaskDriver::Plugin(PluginConfig { driver: Plugin::Docker, config }));
        let kind = CheckKind::Script { command: builtin::HEALTHCHECK.to_owned(), args: Vec::new() };
        let checks = vec![Check::named("healthcheck", kind, Duration::from_secs(30), Duration::from_secs(30))];
        let services = vec![
            Service { checks, ..Service::named("web", Some(&first_port.to_string())) },
            Service::named("more", Some("81")),
        ];
        let group = TaskGroup { services, tasks: vec![task], ..TaskGroup::named("web") };
        let job = Arc::new(Job { groups: vec![group], ..Job::named("web") });
        let ports = [first_port, 81].map(|to| AllocatedPort {
            label: to.to_string(),
            host_port: 20_000 + to,
            to,
            address: None,
        });
        let id = AllocId::from_random(1);
        let pending =
            Allocation::pending(id, EvalId::from_random(1), NodeId::from_random(1), job, "web", Timestamp::NEVER);
        Allocation { ports: ports.into(), ..pending }
    }

    fn awaited_after(runtime: &str, first_port: u16, listeners: &[&str]) -> Vec<String> {
        let mut state = TaskState::default();
        state.change_findings(|findings| findings.listeners = listeners.iter().map(|at| at.parse().unwrap()).collect());
        let predecessor =
            Allocation { task_states: [("web".to_owned(), state)].into(), ..container(runtime, first_port) };
        let mut successor = container(runtime, first_port);
        successor.grants.get_or_insert_default().listened_ports = successor.ports_to_inherit(&predecessor);
        successor.unchecked_services().map(|service| service.name.clone()).collect()
    }

    #[test]
    fn a_container_waits_for_the_ports_that_its_predecessor_used() {
        assert_eq!(awaited_after(builtin::NAME, 80, &["0.0.0.0:80"]), ["web"]);
        assert_eq!(awaited_after("runc", 80, &["0.0.0.0:80", "[::]:81"]), ["web", "more"]);
        assert!(awaited_after(builtin::NAME, 80, &[]).is_empty(), "a file may publish ports that nobody uses");
        assert!(awaited_after("runsc", 80, &["0.0.0.0:80"]).is_empty(), "the node cannot see its sockets");
        assert_eq!(awaited_after(builtin::NAME, builtin::NO_PORT, &["0.0.0.0:8080"]), ["web"]);
        assert!(awaited_after(builtin::NAME, builtin::NO_PORT, &["127.0.0.1:8080"]).is_empty());
    }

    #[test]
    fn a_container_without_ports_waits_for_all_of_its_predecessors_unless_one_has_moved() {
        let mut state = TaskState::default();
        let listeners = ["0.0.0.0:8080", "[::]:9100", "0.0.0.0:41234", "127.0.0.1:6060"].map(|at| at.parse().unwrap());
        state.change_findings(|findings| findings.listeners = listeners.into());
        let successor = container(builtin::NAME, builtin::NO_PORT);
        let predecessor = Allocation { task_states: [("web".to_owned(), state)].into(), ..successor.clone() };
        let inherited = successor.ports_to_inherit(&predecessor);
        let missing = |opened: &[u16]| missing_undeclared_port(&inherited, &opened.iter().copied().collect());
        assert_eq!(missing(&[]), Some(8080));
        assert_eq!(missing(&[9100, 45_000]), Some(8080));
        assert_eq!(missing(&[8080, 9100]), None);
        assert_eq!(missing(&[8081, 9100]), None);
    }
}
