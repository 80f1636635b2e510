//! Adds the service mesh to this node's route report and traces: modes, marks, and what was refused lately.

use crate::ApiState;
use agent_traffic::RecentRefusal;
use model::{InstanceNetwork, NodeId, RoutingSnapshot};
use nomad_api::routes::{RouteRefusal, RouteReport, TraceReport, TraceStep};
use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::Duration;
use traffic::{MeshRefusal, RefusalEntry};

const MARK_WINDOW: Duration = Duration::from_secs(60);
const REFUSALS_SHOWN_MAX: usize = 5;
/// The kernel's counters that can explain a failed connection in the mesh, but name no service.
const KERNEL_REFUSALS: [bpf_loader::Reason; 3] =
    [bpf_loader::Reason::SourceSpoofed, bpf_loader::Reason::PlainRefused, bpf_loader::Reason::MeshUnavailable];

pub(super) fn add_to_report(agent: &ApiState, report: &mut RouteReport) {
    let policy = agent.routing.borrow().as_ref().map(|routing| routing.mesh.policy.clone()).unwrap_or_default();
    let transports = agent.traffic.transports(MARK_WINDOW);
    for service in &mut report.services {
        service.encryption = transports.get(service.name.as_str()).and_then(|used| used.encryption());
        if policy.stage(&service.name).encrypts() {
            policy.mode_name(&service.name).clone_into(&mut service.mesh_mode);
        }
    }
    for (reason, count) in agent.traffic.refusal_counts() {
        let name = format!("mesh_{}", reason.as_str());
        let kind = if reason == MeshRefusal::WouldDeny { "noted" } else { "refused" };
        report.drop_kinds.insert(name.clone(), kind.to_owned());
        report.drop_descriptions.insert(name.clone(), reason.explanation().to_owned());
        report.drops.insert(name, count);
    }
    let convert = |RecentRefusal { entry, age }| RouteRefusal { entry, age_seconds: age.as_secs() };
    report.refusals = agent.traffic.recent_refusals().into_iter().map(convert).collect();
}

/// The address of one of the service's allocations, if possible on this node, in the family of `destination`.
pub(super) fn address_of(
    routing: &RoutingSnapshot,
    service: &str,
    node: NodeId,
    destination: IpAddr,
) -> Option<IpAddr> {
    let instances = routing.services.get(service)?.instances.iter();
    let in_overlay = instances.filter(|instance| instance.network == InstanceNetwork::Bridge);
    let address = in_overlay.min_by_key(|instance| instance.node_id != node)?.address;
    if destination.is_ipv4() { Some(address) } else { routing.ipv6_prefix?.map_ip(address).map(IpAddr::V6) }
}

/// A test packet has no certificate and cannot be forged, so real connections have to tell about that.
pub(super) async fn add_to_trace(agent: &ApiState, report: &mut TraceReport, service: &str) {
    let is_in_use = agent.routing.borrow().as_ref().is_some_and(|routing| routing.mesh.policy.is_active());
    let drops = if is_in_use { agent.data_path.report().await.map(|it| it.drops).ok() } else { None };
    let found = refusal_steps(&agent.traffic.recent_refusals(), &drops.unwrap_or_default(), service);
    report.steps.extend(found.into_iter().map(|found| TraceStep { what: "refusals".to_owned(), found }));
}

fn refusal_steps(recent: &[RecentRefusal], drops: &BTreeMap<String, u64>, service: &str) -> Vec<String> {
    let is_related = |one: &&RecentRefusal| one.entry.destination.is_empty() || one.entry.destination == service;
    let of_proxy = recent.iter().filter(is_related).take(REFUSALS_SHOWN_MAX).map(|RecentRefusal { entry, age }| {
        let RefusalEntry { source, reason, count, peer, detail, .. } = entry;
        let source = if source.is_empty() { "an unknown caller" } else { source };
        let facts =
            [Some(format!("{} s ago", age.as_secs())), peer.map(|peer| format!("peer {peer}")), Some(detail.clone())];
        let facts: Vec<String> = facts.into_iter().flatten().filter(|fact| !fact.is_empty()).collect();
        format!("{count} {} for {source} ({}): {}", reason.as_str(), facts.join(", "), reason.explanation())
    });
    let of_kernel = KERNEL_REFUSALS.iter().filter_map(|reason| {
        let count = drops.get(reason.name()).filter(|count| **count > 0)?;
        Some(format!("{count} {} on this node, for any service: {}", reason.name(), reason.description()))
    });
    of_proxy.chain(of_kernel).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_trace_explains_bad_identities_of_its_own_service() {
        let refused = |destination: &str, reason, detail: &str| {
            let [source, destination, detail] = ["web", destination, detail].map(str::to_owned);
            let entry =
                RefusalEntry { source, destination, reason, count: 3, peer: Some([10, 64, 2, 1].into()), detail };
            RecentRefusal { entry, age: Duration::from_secs(7) }
        };
        let recent = [
            refused("db", MeshRefusal::WrongIdentity, "certificate of `cache`"),
            refused("other", MeshRefusal::Denied, ""),
            refused("", MeshRefusal::ExpiredCertificate, ""),
        ];
        let steps = refusal_steps(&recent, &[("source_forged".to_owned(), 2)].into(), "db");
        let starts = [
            "3 wrong_identity for web (7 s ago, peer 10.64.2.1, certificate of `cache`): the peer has the certificate of another",
            "3 expired_certificate for web (7 s ago, peer 10.64.2.1): the peer's certificate has expired",
            "2 source_forged on this node",
        ];
        assert!(
            steps.len() == 3 && steps.iter().zip(starts).all(|(step, start)| step.starts_with(start)),
            "{steps:#?}"
        );
    }
}
