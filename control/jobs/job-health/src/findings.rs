//! What a node observes besides events and checks: scarce resources, throttling, denied connections, missing keys and
//! listeners.
//!
//! Except for a stalled port and a full volume, each of these alone is a warning, because the allocation may work well. If the allocation has the kind of failure
//! that it leads to, it becomes the root cause, and is listed first.

use crate::cause::{Cause, CauseKind, Severity};
use catalog::Catalog;
use model::job::driver::builtin;
use model::{Allocation, Findings, NetworkMode, Node, PressureKind, ResourceUser, Service, Task};
use std::net::{IpAddr, Ipv4Addr, SocketAddr};

const LISTENERS_SHOWN_MAX: usize = 4;

/// A warning, and a test for the failures that it explains.
type Suspect = (Cause, fn(&Cause) -> bool);

/// `failures` are the allocation's other causes.
pub(crate) fn finding_causes(catalog: &Catalog, alloc: &Allocation, failures: &[Cause]) -> Vec<Cause> {
    let mut causes = Vec::new();
    for (warning, explains) in suspects(catalog, alloc) {
        let explained = failures.iter().filter(|failure| failure.severity != Severity::Past && explains(failure));
        match explained.map(|failure| failure.severity).min() {
            Some(severity) => causes.push(Cause { severity, is_root: true, ..warning }),
            None if alloc.is_live() => causes.push(warning),
            None => {}
        }
    }
    causes
}

/// What may make the allocation answer with errors.
pub fn why_failing(catalog: &Catalog, alloc: &Allocation) -> Option<String> {
    suspect_for(catalog, alloc, "got 500")
}

/// What may make the allocation slow.
pub fn why_slow(catalog: &Catalog, alloc: &Allocation) -> Option<String> {
    suspect_for(catalog, alloc, "timed out")
}

/// What keeps requests from being answered although the allocation's checks may pass: a stalled port, or a path between
/// nodes that loses packets. Neither shows in the counts of requests until those end.
pub fn why_unanswered(catalog: &Catalog, alloc: &Allocation) -> Option<String> {
    if let Some((stalled, _)) = suspects(catalog, alloc).iter().find(|(cause, _)| cause.is_error()) {
        return Some(format!("on {}, {}", alloc.node_name, stalled.message));
    }
    let node = catalog.nodes().get(alloc.node_id)?;
    Some(node.network_problem()?.to_owned())
}

/// The first finding that would explain a check with this result.
fn suspect_for(catalog: &Catalog, alloc: &Allocation, result: &str) -> Option<String> {
    let failure = Cause::new(CauseKind::Check, Severity::Error, result);
    suspects(catalog, alloc).into_iter().find(|(_, explains)| explains(&failure)).map(|(cause, _)| cause.message)
}

/// Says where the allocation listens, if it does so somewhere but others cannot reach it at this port.
pub fn missing_listener(alloc: &Allocation, at: SocketAddr) -> Option<String> {
    // In the node's network, only the ports of services are looked at, and the engine may forward those.
    let port = at.port();
    let has_own_network = alloc.task_group().is_some_and(|group| group.network_mode() != NetworkMode::Host)
        || alloc.attached_containers().any(|container| container.address == at.ip());
    let listeners = alloc.listeners_at(at.ip()).filter(|listener| has_own_network || listener.port() == port);
    let shown: Vec<String> = listeners.take(LISTENERS_SHOWN_MAX).map(|listener| listener.to_string()).collect();
    if alloc.families_of_port(at).is_some() || shown.is_empty() {
        return None;
    }
    Some(format!("nothing accepts connections at port {port}; the task listens on {}", shown.join(", ")))
}

fn suspects(catalog: &Catalog, alloc: &Allocation) -> Vec<Suspect> {
    let mut suspects = Vec::new();
    let Some(group) = alloc.task_group() else { return suspects };
    for task in &group.tasks {
        if let Some(state) = alloc.task_states.get(&task.name)
            && let Some(findings) = state.findings.as_deref()
        {
            suspects.extend(of_task(catalog, alloc, task, findings));
        }
    }
    suspects.extend(group.all_services().filter_map(|service| of_service(alloc, service)));
    suspects.extend(of_inherited_port(alloc));
    if let Some(node) = catalog.nodes().get(alloc.node_id)
        && node.status.is_reachable()
    {
        for kind in &node.pressure.kinds {
            suspects.push(of_node(catalog, alloc, node, *kind));
        }
        if let Some(problem) = node.network_problem()
            && group.all_services().next().is_some()
        {
            suspects.push((Cause::new(CauseKind::Node, Severity::Waiting, problem), is_timeout));
        }
    }
    suspects
}

fn of_task(catalog: &Catalog, alloc: &Allocation, task: &Task, findings: &Findings) -> Vec<Suspect> {
    let name = &task.name;
    let warning = |kind, message: String, hint: &str| Cause {
        task: name.clone(),
        ..Cause::new(kind, Severity::Waiting, message).with_hint(hint)
    };
    let mut suspects: Vec<Suspect> = Vec::new();
    if let Some(port) = findings.stalled_port {
        let message = format!("task `{name}` accepts connections at port {port}, but answers nothing");
        let hint = "it is frozen or overloaded, which a TCP check cannot see; use an HTTP check with `check_restart`";
        let stalled = Cause { severity: Severity::Error, is_root: true, ..warning(CauseKind::Check, message, hint) };
        suspects.push((stalled, |failure| failure.kind == CauseKind::Check));
    }
    if !findings.full_volume.is_empty() {
        let message = format!("the disk of volume `{}` on node `{}` is full", findings.full_volume, alloc.node_name);
        let hint = "free space there, or use `meshctl volume move`; `meshctl volume status` shows each volume's use";
        let full = Cause { severity: Severity::Error, is_root: true, ..warning(CauseKind::Node, message, hint) };
        suspects.push((full, is_own_doing));
    }
    if !findings.missing_keys.is_empty() {
        let hint = "correct the key or add it; with `error_on_missing_key = true` the task does not start without it";
        let message = format!("task `{name}`: {}", findings.missing_keys);
        suspects.push((warning(CauseKind::Template, message, hint), is_own_doing));
    }
    if let Some(to) = findings.denied_egress {
        let message = format!("the egress policy denies connections to {}", destination_name(catalog, alloc, to));
        let hint = "add it to the service's `mesh.egress` if the task needs it";
        suspects.push((warning(CauseKind::Egress, message, hint), is_own_doing));
    }
    if findings.is_throttled {
        let message = format!("task `{name}` is throttled at its CPU limit of {} MHz", task.resources.cpu_mhz);
        let hint = "raise `resources.cpu`, or remove `cpu_hard_limit`";
        suspects.push((warning(CauseKind::Limit, message, hint), is_timeout));
    }
    suspects
}

/// A check would say this itself, and a sidecar's application is meant to listen on loopback.
fn of_service(alloc: &Allocation, service: &Service) -> Option<Suspect> {
    if !service.checks.is_empty() || alloc.inbound_port(service).is_some() {
        return None;
    }
    let port = alloc.service_port(service.port_label.as_ref()?)?;
    let at = match alloc.container_of(service) {
        Some(container) => (container.address, port.to),
        None if alloc.task_group()?.network_mode() == NetworkMode::Host => {
            (Ipv4Addr::UNSPECIFIED.into(), port.host_port)
        }
        None => (Ipv4Addr::UNSPECIFIED.into(), port.to),
    };
    let awaited = alloc.awaited_port().filter(|port| *port == at.1);
    let silent = awaited.map(|port| format!("nothing listens at port {port} yet, so the allocation is not healthy"));
    let problem = missing_listener(alloc, at.into()).or(silent)?;
    Some((Cause::new(CauseKind::Ports, Severity::Waiting, format!("service `{}`: {problem}", service.name)), |_| false))
}

/// A container that has a `HEALTHCHECK` waits only for the ports of its predecessor.
fn of_inherited_port(alloc: &Allocation) -> Option<Suspect> {
    let inherited = &alloc.grants.as_ref()?.listened_ports;
    let port = alloc.awaited_port().filter(|port| *port != builtin::NO_PORT && inherited.contains(port))?;
    let message = format!("nothing listens at port {port} yet, where the previous version did");
    let hint = "if this version is meant to do without that port, stop the service first".to_owned();
    Some((Cause::new(CauseKind::Ports, Severity::Waiting, message).with_hint(hint), |_| false))
}

fn of_node(catalog: &Catalog, alloc: &Allocation, node: &Node, kind: PressureKind) -> Suspect {
    let user =
        node.pressure.users.get(&kind).map(|user| format!("; most is used by {}", user_name(catalog, alloc, user)));
    let message = format!("node `{}` is low on {}{}", node.name, kind.resource(), user.unwrap_or_default());
    let hint = format!("`meshctl node status -stats {}` shows its usage", node.name);
    let explains: fn(&Cause) -> bool = match kind {
        PressureKind::Disk | PressureKind::Inodes => |failure| mentions(failure, &["No space left", " is full"]),
        PressureKind::Memory => |failure| is_timeout(failure) || mentions(failure, &["its node ran out of memory"]),
        PressureKind::Pids => |failure| mentions(failure, &["Resource temporarily unavailable"]),
        PressureKind::Cpu => is_timeout,
    };
    (Cause::new(CauseKind::Node, Severity::Waiting, message).with_hint(hint), explains)
}

/// Whoever reads a job may not read the names in other namespaces.
fn user_name(catalog: &Catalog, alloc: &Allocation, user: &ResourceUser) -> String {
    let ResourceUser::Alloc(id) = user else { return user.to_string() };
    match catalog.allocs().get(*id).map(|other| other.job_id()) {
        Some(job) if job.namespace() == alloc.job_id().namespace() => format!("{user} of job `{}`", job.name()),
        _ => user.to_string(),
    }
}

/// The service of the allocation's namespace that has an instance at the address, or else the address.
fn destination_name(catalog: &Catalog, alloc: &Allocation, to: SocketAddr) -> String {
    let address = match to.ip() {
        // The overlay's IPv6 addresses end with the IPv4 address.
        IpAddr::V6(address) if address.is_unique_local() => Ipv4Addr::from_bits(address.to_bits() as u32).into(),
        address => address,
    };
    let mut instances = catalog.services().instances();
    match instances.find(|instance| (instance.address, instance.port) == (address, to.port())) {
        Some(one) if one.namespace() == alloc.job_id().namespace() => format!("service `{}`", one.service_name()),
        _ => to.to_string(),
    }
}

/// Whether the program has given up or reports a failure, as it may with a bad configuration or without a dependency.
fn is_own_doing(failure: &Cause) -> bool {
    match failure.kind {
        CauseKind::Exit | CauseKind::CrashLoop => !mentions(failure, &["killed by", " is full", "in use"]),
        CauseKind::Check => mentions(failure, &["got 5"]),
        _ => false,
    }
}

fn is_timeout(failure: &Cause) -> bool {
    failure.kind == CauseKind::Check && mentions(failure, &["timed out"])
}

fn mentions(cause: &Cause, phrases: &[&str]) -> bool {
    phrases.iter().any(|phrase| cause.message.contains(phrase) || cause.hint.contains(phrase))
}
