//! Reconciles the counts of connections that were redirected to the mesh proxy, which two sources see.
//!
//! | also seen by | it counts | the mesh proxy contributes |
//! |---|---|---|
//! | the ingress | everything | the transport |
//! | the kernel, if it recognises HTTP/1 | requests | the transport, bytes and failed connections |

use super::observation::Observation;
use model::AllocId;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};
use traffic::{Caller, FlowKey, Source, Transport};

/// The sources are not read at the same instant, so what one has said stays valid for this long.
const MEMORY: Duration = Duration::from_secs(60);

type Edge = (Caller, Arc<str>, Option<AllocId>);

#[derive(Debug, Default)]
pub struct Redirected {
    /// How the mesh proxy last reached each instance.
    transports: BTreeMap<AllocId, (Transport, Instant)>,
    /// When the kernel last counted a request of each edge.
    http: BTreeMap<Edge, Instant>,
}

impl Redirected {
    /// Takes all that the sources have counted during one interval.
    pub fn reconcile(&mut self, observations: &mut Vec<Observation>, now: Instant) {
        self.learn(observations, now);
        observations.retain(|Observation { key, stats, .. }| {
            (key.source, &key.caller) != (Source::Mesh, &Caller::Ingress) || stats.counters.has_only_refusals()
        });
        for Observation { key, stats, is_redirected, .. } in observations {
            if *is_redirected && key.region.is_some() {
                key.transport = Transport::Mtls;
            } else if *is_redirected {
                let known = key.instance.and_then(|instance| self.transports.get(&instance));
                key.transport = known.map_or(Transport::Unknown, |(transport, _)| *transport);
            } else if key.source == Source::Mesh && self.http.contains_key(&edge(key)) {
                stats.counters.connections = stats.counters.connections_failed;
            }
        }
    }

    fn learn(&mut self, observations: &[Observation], now: Instant) {
        self.transports.retain(|_, (_, at)| now - *at < MEMORY);
        self.http.retain(|_, at| now - *at < MEMORY);
        let mut used = BTreeMap::<AllocId, Transport>::new();
        for Observation { key, is_redirected, .. } in observations {
            match (key.source, key.instance) {
                (Source::Kernel, _) if *is_redirected => _ = self.http.insert(edge(key), now),
                (Source::Mesh, Some(instance)) if key.transport != Transport::Unknown => {
                    // If some connections were plain, so may any request have been.
                    let transport = used.entry(instance).or_insert(key.transport);
                    if key.transport.is_plain() {
                        *transport = key.transport;
                    }
                }
                _ => {}
            }
        }
        self.transports.extend(used.into_iter().map(|(instance, transport)| (instance, (transport, now))));
    }
}

fn edge(key: &FlowKey) -> Edge {
    (key.caller.clone(), Arc::clone(&key.service), key.instance)
}

#[cfg(test)]
mod tests {
    use super::*;
    use traffic::Counters;

    fn key(source: Source, caller: &Caller) -> FlowKey {
        FlowKey { instance: Some(AllocId::from_random(1)), ..FlowKey::new(source, caller.clone(), "api") }
    }

    fn requests(source: Source, caller: &Caller) -> Observation {
        let counters = Counters { requests: 10, ..Counters::default() };
        Observation { is_redirected: true, ..Observation::new(key(source, caller), counters) }
    }

    fn connections(caller: &Caller, transport: Transport) -> Observation {
        let counters = Counters { connections: 3, connections_failed: 1, bytes_in: 500, ..Counters::default() };
        Observation::new(FlowKey { transport, ..key(Source::Mesh, caller) }, counters)
    }

    fn reconciled(redirected: &mut Redirected, mut all: Vec<Observation>, now: Instant) -> Vec<(u64, Transport)> {
        redirected.reconcile(&mut all, now);
        all.iter().map(|one| (one.stats.counters.calls(), one.key.transport)).collect()
    }

    #[test]
    fn a_redirected_request_counts_once_and_has_the_proxys_transport() {
        let mut redirected = Redirected::default();
        let now = Instant::now();
        let [web, batch] = ["web", "batch"].map(|name| Caller::Service(name.into()));
        let seen = vec![
            requests(Source::Kernel, &web),
            connections(&web, Transport::Mtls),
            connections(&batch, Transport::Mtls),
            requests(Source::Ingress, &Caller::Ingress),
            connections(&Caller::Ingress, Transport::Mtls),
        ];
        assert_eq!(reconciled(&mut redirected, seen, now), [10, 1, 3, 10].map(|calls| (calls, Transport::Mtls)));
    }

    #[test]
    fn no_request_is_marked_as_encrypted_without_the_proxys_word() {
        let mut redirected = Redirected::default();
        let now = Instant::now();
        let ingress = Caller::Ingress;
        let of_ingress = || vec![requests(Source::Ingress, &ingress)];
        assert_eq!(reconciled(&mut redirected, of_ingress(), now), [(10, Transport::Unknown)]);
        let fallback = [Transport::Mtls, Transport::Plain, Transport::Mtls].map(|used| connections(&ingress, used));
        assert_eq!(reconciled(&mut redirected, fallback.into(), now), []);
        assert_eq!(reconciled(&mut redirected, of_ingress(), now), [(10, Transport::Plain)]);
        assert_eq!(reconciled(&mut redirected, of_ingress(), now + MEMORY), [(10, Transport::Unknown)]);
    }
}
