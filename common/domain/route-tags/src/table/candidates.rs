//! All routes that come into question for a request, where a lookup stops at the first. Only explanations need them.

use super::host::Host;
use super::{Port, RouteNode, RouteRequest, Table, lowercase, port_or_default, split_port, without_default_port};
use crate::path::normalize;
use std::cell::RefCell;
use std::sync::Arc;

/// A route whose host and path both match.
pub(crate) struct Candidate<'a> {
    /// With the groups of the same host and path.
    pub node: &'a Arc<RouteNode>,
    /// The position of its host among those that match.
    pub host_order: usize,
    pub has_port: bool,
    pub obstacle: Option<Obstacle<'a>>,
}

/// Why a lookup does not consider a route.
#[derive(Clone, Copy)]
pub(crate) enum Obstacle<'a> {
    /// The host belongs to the namespace of this rank.
    HostOwned(&'a str),
    OtherPort(u16),
    Passthrough,
}

impl Table {
    /// The routes that match the request's host and path, in the order in which a lookup reaches them.
    pub(crate) fn candidates(&self, request: &RouteRequest<'_>) -> Vec<Candidate<'_>> {
        let path = normalize(request.path);
        let port = port_or_default(split_port(request.host).1, request.is_secure).parse().ok();
        let mut candidates = Vec::new();
        for (host_order, host) in self.matching_hosts(request).into_iter().enumerate() {
            let owner = host.owner_rank().unwrap_or_default();
            candidates.extend(host.matching(&path, self.matcher).map(|(rank, own_port, node)| {
                let obstacle = match own_port {
                    _ if rank != owner => Some(Obstacle::HostOwned(owner)),
                    Port::Passthrough => Some(Obstacle::Passthrough),
                    Port::Number(number) if Some(number) != port => Some(Obstacle::OtherPort(number)),
                    _ => None,
                };
                Candidate { node, host_order, has_port: own_port != Port::Any, obstacle }
            }));
        }
        candidates
    }

    /// The routes of the hosts that match, whatever their paths.
    pub(crate) fn routes_by_host(&self, request: &RouteRequest<'_>) -> Vec<&Arc<RouteNode>> {
        self.matching_hosts(request).into_iter().flat_map(Host::routes).collect()
    }

    /// The HTTP routes whose paths match, whatever their hosts; sorted.
    pub(crate) fn routes_by_path(&self, request: &RouteRequest<'_>) -> Vec<&Arc<RouteNode>> {
        let path = normalize(request.path);
        let matching = self.hosts.values().flat_map(|host| host.matching(&path, self.matcher));
        let mut routes: Vec<_> =
            matching.filter(|(_, port, _)| *port != Port::Passthrough).map(|(.., route)| route).collect();
        routes.sort_unstable_by_key(|route| &route.name);
        routes
    }

    /// Whether the metadata `dsthost` decides about the request, instead of its host.
    pub(crate) fn follows_dsthost(&self, request: &RouteRequest<'_>) -> bool {
        self.lookup_dsthost(request, &normalize(request.path)).is_some()
    }

    fn matching_hosts(&self, request: &RouteRequest<'_>) -> Vec<&Host> {
        let whole = lowercase(without_default_port(request.host, request.is_secure));
        let hosts = RefCell::new(Vec::new());
        self.find_host(split_port(&whole).0, &whole, |host| {
            hosts.borrow_mut().push(host);
            None::<()>
        });
        hosts.into_inner().into_iter().chain([&self.any_host]).collect()
    }
}
