//! Why the calls of an edge crossed the network unencrypted. That they did is measured; the reason is inferred.

use model::{Instance, InstanceNetwork, MeshPolicy, MtlsStage};
use traffic::api::TrafficMetrics;
use traffic::{Caller, Transport};

/// Empty if no call was plain. `caller` is `None` for hidden ones.
pub(super) fn why_plain(
    traffic: &TrafficMetrics,
    caller: Option<&Caller>,
    service: &str,
    instances: &[&Instance],
    policy: &MeshPolicy,
) -> String {
    let mut causes = Vec::new();
    if traffic.transports.contains(&Transport::Plain) {
        let has_external = instances.iter().any(|instance| instance.network == InstanceNetwork::External);
        causes.push(match policy.stage(service) {
            _ if caller == Some(&Caller::Outside) => "clients outside the cluster use a port of the kernel",
            MtlsStage::Off => "the service's mode is off; see `meshctl mesh mode`",
            MtlsStage::Accepting => "the mode is being switched; see `meshctl mesh status`",
            _ if has_external => "an instance is outside the cluster",
            MtlsStage::Permissive if !policy.plain_nodes.is_empty() => {
                "a node takes no tunnels, or connections are from before the switch; see `meshctl mesh status`"
            }
            _ => "connections are from before the switch, or use a published port",
        });
    }
    if traffic.transports.contains(&Transport::PlainUdp) {
        causes.push("the mesh does not carry UDP");
    }
    causes.join("; ")
}

#[cfg(test)]
mod tests {
    use super::*;
    use model::MeshScope;

    #[test]
    fn a_plain_edge_has_a_reason_in_every_mode() {
        let why = |stage, caller: Caller, transports: &[Transport]| {
            let mut policy = MeshPolicy::default();
            policy.stages.set(MeshScope::Cluster, Some(stage));
            let traffic = TrafficMetrics { transports: transports.to_vec(), ..TrafficMetrics::default() };
            why_plain(&traffic, Some(&caller), "db", &[], &policy)
        };
        assert_eq!(why(MtlsStage::Off, Caller::Node, &[Transport::Mtls, Transport::SameNode]), "");
        assert!(why(MtlsStage::Off, Caller::Node, &[Transport::Plain]).contains("mode is off"));
        assert!(why(MtlsStage::Strict, Caller::Outside, &[Transport::Plain]).contains("port of the kernel"));
        assert_eq!(why(MtlsStage::Strict, Caller::Node, &[Transport::PlainUdp]), "the mesh does not carry UDP");
    }
}
