//! Puts egress policies in force before tasks start, and keeps them so.

use super::{ALLOC_LINK, Stack};
use agent_core::datapath::NetError;
use bpf_loader::{FilteredAlloc, KernelError, Reason};
use dataplane::{FrontendRoute, FrontendSource};
use model::{AllocId, EgressPolicy, RoutingSnapshot};
use netlink::Attached;
use nomad_api::routes::{TraceQuery, TraceReport, TraceStep};
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;
use tokio::time::timeout;

/// How long the resolver may take to confirm what it is told of an allocation. Other commands wait meanwhile.
pub(super) const RESOLVER_TIMEOUT: Duration = Duration::from_secs(1);

impl Stack {
    /// Returns when the kernel enforces the policy, and the resolver knows its names.
    pub(super) async fn limit_egress(
        &mut self,
        id: AllocId,
        address: IpAddr,
        network: &Attached,
        policy: Option<EgressPolicy>,
    ) -> Result<(), NetError> {
        let IpAddr::V4(address) = address else { return Err(netlink::Error::Ipv6Unsupported(address).into()) };
        let has_policy = policy.is_some();
        self.egress.attach(FilteredAlloc { short_id: id.short(), address }, policy, (network, ALLOC_LINK))?;
        if !has_policy {
            return Ok(());
        }
        let extended = self.extend_egress(self.sites.regional.clone().as_ref());
        if !self.egress.is_complete(address) {
            return Err(extended.err().map_or(NetError::NoAddressBlock, NetError::from));
        }
        timeout(RESOLVER_TIMEOUT, self.resolver.egress_names_applied(address)).await.or(Err(NetError::EgressNames))
    }

    /// Allows the new instances of a routing that is about to be published.
    pub(super) fn prepare_egress(&mut self) {
        // `check_egress` retries, and reports the error.
        let _ = self.extend_egress(self.sites.regional.clone().as_ref());
    }

    /// Removes outdated rules, and retries what has failed.
    pub(super) fn check_egress(&mut self) {
        if self.egress.is_empty() {
            return;
        }
        let pruned = self.egress.prune();
        let outcome = self.extend_egress(self.sites.regional.clone().as_ref()).and(pruned);
        self.egress_problem.record(outcome, "failed to write egress rules, so some listed destinations are denied");
    }

    /// Removes the filters of allocations whose networks are gone, by their short ids.
    pub(super) fn remove_egress(&mut self, is_gone: impl Fn(&str) -> bool) -> Result<(), NetError> {
        self.egress.remove(|alloc| is_gone(&alloc.short_id))?;
        self.resolver.set_egress_names(self.egress.names());
        Ok(())
    }

    /// Puts the decision of the source's policy, if it has one, ahead of what the data path would do.
    pub(super) fn trace_egress(&self, query: &TraceQuery, mut report: TraceReport) -> TraceReport {
        let to = self.backend_at_node_port(query.dst).unwrap_or(query.dst);
        let Some(decision) = self.egress.explain(query.src.ip(), to) else { return report };
        let found = if query.established { format!("a new connection is {decision}") } else { decision.to_string() };
        if !decision.is_allowed() && !query.established {
            report.steps.clear();
            report.mesh.iter_mut().for_each(|mesh| (mesh.allowed, mesh.redirected) = (false, false));
            report.verdict =
                format!("dropped ({}): add {to} or its service to mesh.egress", Reason::EgressDenied.name());
        }
        report.steps.insert(0, TraceStep { what: "egress".to_owned(), found });
        report
    }

    /// A socket that dials a port of this node is connected to an instance before the policy sees its packets.
    fn backend_at_node_port(&self, original_dst: SocketAddr) -> Option<SocketAddr> {
        let compilation = self.publisher.compilation()?;
        let is_original_dst = |frontend: &FrontendRoute| {
            frontend.source != FrontendSource::Vip && SocketAddr::new(frontend.address, frontend.port) == original_dst
        };
        let service =
            compilation.services.iter().find(|service| compilation.frontends_of(service).any(is_original_dst))?;
        service.backends.first().map(|backend| SocketAddr::new(backend.address, backend.port))
    }

    fn extend_egress(&mut self, routing: Option<&RoutingSnapshot>) -> Result<(), KernelError> {
        let Some(resolver) = self.overlay.address().filter(|_| !self.egress.is_empty()) else { return Ok(()) };
        let extended = self.egress.extend(resolver, routing);
        self.resolver.set_egress_names(self.egress.names());
        extended
    }
}
