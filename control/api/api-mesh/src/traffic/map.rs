//! The service map: who calls whom, from observed traffic.

use super::access::Access;
use model::namespace;
use ordered::SharedSort;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;
use traffic::api::{MapEdge, MapNode, Peer, PeerKind, ServiceMap};
use traffic::{Caller, Family, PathKey, SeriesKey, Source, Total, Transport, Transports, View};

#[derive(Default)]
struct Edge {
    sources: BTreeSet<Source>,
    total: Total,
}

/// The edges that begin or end at `service`, or else in the requested namespaces. Past `limit`, those with the fewest
/// errors are left out, and of those first the encrypted ones and the least busy.
pub(super) fn build(view: &View, access: &Access, service: Option<&str>, window: Duration, limit: usize) -> ServiceMap {
    let mut edges = edges(view, access, service, window);

    // Nothing counts the edge from outside to the ingress. It is the sum of all edges that leave the ingress.
    let mut from_outside = Edge::default();
    for (_, edge) in edges.iter().filter(|((from, _), _)| from.kind == PeerKind::Ingress) {
        from_outside.sources.extend(&edge.sources);
        from_outside.total.add(&edge.total);
    }
    // Clients decide about TLS to the ingress, and the mesh has no part in that.
    from_outside.total.transports = Transports::default();

    let rank = |Edge { total, .. }: &Edge| {
        let has_plain = total.transports.iter().any(Transport::is_plain);
        (total.stats.counters.errors(), has_plain, total.stats.counters.calls())
    };
    edges.shared_sort_by_key(|(_, edge)| std::cmp::Reverse(rank(edge)));
    let omitted = edges.len().saturating_sub(limit);
    edges.truncate(limit);

    // A service's node shows all traffic to it, including that of omitted edges. A region's node sums its listed edges.
    let mut peers: BTreeSet<Peer> = edges.iter().flat_map(|((from, to), _)| [from.clone(), to.clone()]).collect();
    let mut incoming = view.group(Family::Paths, window, |key| match key {
        SeriesKey::Path(path) => Some(Peer::of_service(&path.service)).filter(|peer| peers.contains(peer)),
        _ => None,
    });
    for ((_, region), edge) in edges.iter().filter(|((_, to), _)| to.kind == PeerKind::Region) {
        incoming.entry(region.clone()).or_default().add(&edge.total);
    }

    // If the ingress is on the map, add the edge that leads to it.
    let outside = Peer::of_caller(&Caller::Outside);
    let ingress = Peer::of_caller(&Caller::Ingress);
    if peers.contains(&ingress) {
        peers.insert(outside.clone());
        incoming.insert(ingress.clone(), from_outside.total.clone());
        edges.push(((outside, ingress), from_outside));
    }

    let nodes = peers.into_iter().map(|peer| {
        let traffic = incoming.get(&peer).map(Total::metrics).unwrap_or_default();
        MapNode { peer, traffic }
    });
    let edges = edges.into_iter().map(|((from, to), edge)| MapEdge {
        from: from.id,
        to: to.id,
        sources: edge.sources.into_iter().collect(),
        traffic: edge.total.metrics(),
    });
    ServiceMap { window_seconds: window.as_secs(), nodes: nodes.collect(), edges: edges.collect(), omitted }
}

fn edges(view: &View, access: &Access, service: Option<&str>, window: Duration) -> Vec<((Peer, Peer), Edge)> {
    let is_wanted = |key: &str| service.map_or_else(|| access.covers(namespace::split(key).0), |only| only == key);
    // A hidden caller must not be given away by the namespace in which its edge is listed.
    let begins_here = |path: &PathKey| match &path.caller {
        Caller::Service(key) => is_wanted(key) && access.service(key),
        Caller::Job(job) => service.is_none() && access.covers(job.namespace()) && access.jobs(job.namespace()),
        _ => false,
    };
    let by_source = view.group(Family::Paths, window, |key| match key {
        SeriesKey::Path(path) if (is_wanted(&path.service) || begins_here(path)) && access.service(&path.service) => {
            Some(((access.caller(&path.caller), Peer::of_service(&path.service)), path.source))
        }
        _ => None,
    });

    // What another region has answered for a service continues from that service.
    let to_regions = view.group(Family::Paths, window, |key| match key {
        SeriesKey::Path(path) if is_wanted(&path.service) && access.service(&path.service) => {
            let region = Peer::of_region(path.region.as_ref()?);
            Some(((Peer::of_service(&path.service), region), path.source))
        }
        _ => None,
    });

    // Several sources may observe calls between the same two peers. They make one edge.
    let mut edges: BTreeMap<(Peer, Peer), Edge> = BTreeMap::new();
    for ((ends, source), total) in by_source.into_iter().chain(to_regions) {
        let edge = edges.entry(ends).or_default();
        edge.sources.insert(source);
        edge.total.add(&total);
    }
    edges.into_iter().collect()
}
