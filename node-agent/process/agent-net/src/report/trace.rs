//! `meshctl route trace`: explains step by step what the kernel program would do with a packet.

use agent_core::datapath::NetError;
use bpf_loader::{Reason, ReasonKind, Simulation, TraceAction, TraceQuery as TestPacket};
use dataplane::{Compilation, MapImage, Observed, Proto, explain, is_refused};
use nomad_api::routes::{TraceQuery, TraceReport, TraceStep};
use std::net::SocketAddr;

/// Translates the request for the kernel; unsupported protocols are refused by name.
pub fn test_packet(query: &TraceQuery) -> Result<TestPacket, NetError> {
    let proto = proto(query)?;
    let is_syn = proto == Proto::Tcp && !query.established;
    if query.src.is_ipv4() != query.dst.is_ipv4() {
        return Err(NetError::TraceFamilies { src: query.src, dst: query.dst });
    }
    Ok(TestPacket { src: query.src, dst: query.dst, proto: proto.number(), is_syn })
}

fn proto(query: &TraceQuery) -> Result<Proto, NetError> {
    match query.proto.as_str() {
        "tcp" => Ok(Proto::Tcp),
        "udp" => Ok(Proto::Udp),
        other => Err(NetError::TraceProtocol(other.to_owned())),
    }
}

/// Formats the result. `compilation` is `None` until the first routing arrives; the maps may then be an
/// earlier agent's.
pub fn report(
    node: &str,
    query: &TraceQuery,
    packet: &TestPacket,
    run: &Simulation,
    image: &MapImage,
    compilation: Option<&Compilation>,
) -> TraceReport {
    let proto = if query.proto == "udp" { Proto::Udp } else { Proto::Tcp };
    let tracer = Tracer { packet, proto, run, image, compilation };
    let kind = match (query.proto.as_str(), query.established) {
        ("tcp", false) => "SYN",
        ("tcp", true) => "segment of an established connection",
        _ => "datagram",
    };
    TraceReport {
        node: node.to_owned(),
        packet: format!("{} {kind} from {} to {}", query.proto, query.src, query.dst),
        steps: tracer.steps(),
        verdict: tracer.verdict(),
        side_effects: "none: the loaded program ran on this node's maps, with copies of the flow tables".to_owned(),
        mesh: None,
    }
}

/// The address that the packet is for after load balancing. `None` if its source may not reach the frontend,
/// or no instance listens on its address family.
pub fn target(query: &TraceQuery, packet: &TestPacket, run: &Simulation, image: &MapImage) -> Option<SocketAddr> {
    let tracer = Tracer { packet, proto: proto(query).ok()?, run, image, compilation: None };
    let observed = tracer.observed();
    if run.reasons.contains(&Reason::SourceDenied) || dataplane::trace::is_of_other_family(&observed, image) {
        return None;
    }
    Some(dataplane::trace::backend(&observed, image).unwrap_or(packet.dst))
}

struct Tracer<'a> {
    packet: &'a TestPacket,
    proto: Proto,
    run: &'a Simulation,
    image: &'a MapImage,
    compilation: Option<&'a Compilation>,
}

impl Tracer<'_> {
    fn steps(&self) -> Vec<TraceStep> {
        let observed = self.observed();
        let origin = self.run.from_alloc.then(|| ("origin", "a local allocation, after the socket hooks".to_owned()));
        let explained = origin.into_iter().chain(explain(&observed, self.image, self.compilation));
        let counts = self.run.reasons.iter().map(|reason| ("counts", reason.name().to_owned()));
        explained.chain(counts).map(|(what, found)| TraceStep { what: what.to_owned(), found }).collect()
    }

    fn observed(&self) -> Observed {
        let TestPacket { src, dst, is_syn, .. } = *self.packet;
        let &Simulation { hash, client_hash, affinity_backend: last, cached_backend: remembered, .. } = self.run;
        Observed {
            src: src.ip(),
            dst,
            proto: self.proto,
            is_syn,
            hash,
            client_hash,
            affinity_backend: last,
            flow_backend: remembered,
        }
    }

    fn sent_icmp_error(&self) -> bool {
        let is_icmp_error = |reason: &Reason| matches!(reason, Reason::IcmpTooBigSent | Reason::IcmpTtlExpiredSent);
        self.run.reasons.iter().any(is_icmp_error)
    }

    /// Whether the allocation would get the packet back itself.
    fn is_hairpin(&self) -> bool {
        let Simulation { from_alloc: inside, ends, .. } = self.run;
        *inside && ends.is_some_and(|(src, _)| src.ip() == self.packet.dst.ip())
    }

    fn verdict(&self) -> String {
        let refused = is_refused(&self.observed(), self.image);
        format!("{}{}", self.outcome(), if refused { "; intentions deny the connection there" } else { "" })
    }

    fn outcome(&self) -> String {
        let Simulation { action, tunnel, ends, reset, .. } = self.run;
        let ends = ends.map_or(String::new(), |(src, dst)| format!("{src} -> {dst}"));
        match (action, tunnel) {
            (_, None) if *reset => format!("answered with a reset, {ends}"),
            (TraceAction::Redirected, _) if self.is_hairpin() => {
                format!("hairpinned to the allocation, which sees the service as its client: {ends}")
            }
            (TraceAction::Transmitted, None) if self.sent_icmp_error() => "answered with an ICMP error".to_owned(),
            (TraceAction::Transmitted, Some(tunnel)) => {
                format!(
                    "sent through the tunnel from {} to {} for backend {}: {ends}",
                    tunnel.from, tunnel.to, tunnel.backend
                )
            }
            (TraceAction::Transmitted, None) => format!("sent out of the uplink: {ends}"),
            (TraceAction::Redirected, _) => format!("delivered to the allocation: {ends}"),
            (TraceAction::ToStack, _) => format!("passed to this node's network stack: {ends}"),
            (TraceAction::Dropped, _) => dropped(&self.run.reasons),
            (TraceAction::Aborted, _) => "the program failed: please report this".to_owned(),
        }
    }
}

/// The verdict for a dropped packet, with its cause.
fn dropped(counted: &[Reason]) -> String {
    let cause = counted.iter().find(|reason| matches!(reason.kind(), ReasonKind::Dropped | ReasonKind::Answered));
    cause
        .map_or_else(|| "dropped".to_owned(), |reason| format!("dropped ({}): {}", reason.name(), reason.description()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_drop_names_its_cause() {
        assert_eq!(
            dropped(&[Reason::EntryMiss, Reason::SourceDenied]),
            "dropped (source_refused): The service's allowlist or the node's firewall excludes the client's address."
        );
    }
}
