//! The `meshctl connect` process: holds the state that the agent has sent, and runs a proxy thread for each allocation.

use crate::alloc_proxy::{AllocProxy, Context, MeshConfig};
use crate::keys::{KeyStore, StoredKey};
use crate::protocol::{AllocListeners, Endpoint, STATE, Status, UPDATE, Update};
use crate::stats::Stats;
use drivers::daemon::{ControlEvent, ControlSocket, DaemonFailure, Handover, HandoverState, json_frame};
use model::ConnectRules;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::hash::{BuildHasher, RandomState};
use std::io;
use std::path::Path;
use std::sync::Arc;
use std::time::{Instant, SystemTime};
use tokio::sync::{mpsc, watch};
use tokio::task::JoinSet;

pub fn run(directory: &Path, _: &str) -> Result<(), DaemonFailure> {
    let handover = Handover::request(directory);
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    runtime.block_on(async {
        let frame = handover.frames.iter().find(|(kind, _)| *kind == STATE);
        let mut process =
            Process::new(frame.and_then(|(_, state)| serde_json::from_slice(state).ok()).unwrap_or_default());
        // The predecessor stops listening when its control socket is taken.
        process.sync_proxies().await;
        let events = ControlSocket::take_over(directory, handover)?;
        process.serve_control(events).await;
        Ok(())
    })
}

/// Everything that a successor needs.
#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
struct State {
    allocs: BTreeMap<String, AllocListeners>,
    destinations: BTreeMap<String, Vec<Endpoint>>,
    rules: Vec<(String, String, bool)>,
    authorities: String,
    keys: BTreeMap<String, StoredKey>,
}

struct Process {
    /// Without `authorities` and `keys`, which are in `keys`.
    state: State,
    keys: KeyStore,
    config: watch::Sender<Arc<MeshConfig>>,
    context: Arc<Context>,
    proxies: BTreeMap<String, AllocProxy>,
}

impl Process {
    fn new(mut state: State) -> Self {
        let keys = KeyStore::restore(std::mem::take(&mut state.authorities), std::mem::take(&mut state.keys));
        let (config, receiver) = watch::channel(Arc::default());
        let context = Arc::new(Context::new(receiver, Arc::new(Stats::default()), RandomState::new().hash_one(0)));
        Self { state, keys, config, context, proxies: BTreeMap::new() }
    }

    async fn serve_control(mut self, mut events: mpsc::Receiver<ControlEvent>) {
        while let Some(event) = events.recv().await {
            match event {
                // The sender may have disconnected meanwhile.
                ControlEvent::Request { kind: UPDATE, body, reply } => {
                    let Ok(change) = serde_json::from_slice(&body) else { continue };
                    let status = self.apply(change).await;
                    drop(json_frame(UPDATE, &status).map(|status| reply.send(status)));
                }
                ControlEvent::Request { .. } => {}
                ControlEvent::HandOver(successor) => drop(self.handover_state().map(|state| successor.send(state))),
                ControlEvent::Replaced => return self.drain().await,
                ControlEvent::Stop => return,
            }
        }
    }

    async fn apply(&mut self, change: Update) -> Status {
        let Update { allocs, destinations, rules, authorities, certificates } = change;
        let mut before = std::mem::take(&mut self.state.allocs);
        let listeners = |(id, listeners): (String, Option<AllocListeners>)| {
            let listeners = listeners.or_else(|| before.remove(&id))?;
            Some((id, listeners))
        };
        self.state.allocs = allocs.into_iter().filter_map(listeners).collect();
        self.state.rules = rules.unwrap_or_else(|| std::mem::take(&mut self.state.rules));
        if let Some(destinations) = destinations {
            let before = std::mem::replace(&mut self.state.destinations, destinations);
            // Allocations that the agent has not set up again yet keep their upstreams.
            let used: BTreeSet<&String> = self.outbound().collect();
            let kept: Vec<_> = before.into_iter().filter(|(name, _)| used.contains(name)).collect();
            for (name, instances) in kept {
                self.state.destinations.entry(name).or_insert(instances);
            }
        }
        self.keys.set_authorities(&authorities);
        for (service, certificate) in certificates {
            if let Err(reason) = self.keys.install_certificate(&service, certificate) {
                drivers::complain!("{service}: failed to install a certificate: {reason}");
            }
        }
        let problems = self.sync_proxies().await;
        let (has_rules, counts) = (!self.state.rules.is_empty(), self.context.stats.snapshot());
        let mut status = Status { problems, has_rules, counts, ..Status::default() };
        self.keys.add_signing_requests(SystemTime::now(), &mut status);
        self.context.stats.retain(&self.services(), Instant::now());
        status
    }

    /// This node's services in the mesh.
    fn services(&self) -> BTreeSet<String> {
        let of_alloc = |listeners: &AllocListeners| {
            let inbound = listeners.inbound.iter().map(|listener| listener.service.clone());
            inbound.chain(listeners.outbound.iter().map(|listener| listener.service.clone())).collect::<Vec<_>>()
        };
        self.state.allocs.values().flat_map(of_alloc).collect()
    }

    fn outbound(&self) -> impl Iterator<Item = &String> {
        self.state.allocs.values().flat_map(|listeners| &listeners.outbound).map(|listener| &listener.destination)
    }

    /// Applies the state. Returns the problems by allocation.
    async fn sync_proxies(&mut self) -> BTreeMap<String, String> {
        self.keys.retain(&self.services());
        self.config.send_replace(Arc::new(MeshConfig {
            rules: ConnectRules::of(self.state.rules.iter().cloned().map(|(from, to, allow)| ((from, to), allow))),
            destinations: self.state.destinations.clone(),
            tls: self.keys.tls(),
        }));
        let mut problems = BTreeMap::new();
        self.proxies
            .retain(|id, proxy| self.state.allocs.get(id).is_some_and(|listeners| proxy.is_in(&listeners.netns)));
        for (id, listeners) in &self.state.allocs {
            match self.proxies.get(id) {
                Some(proxy) => proxy.update(listeners),
                None => match AllocProxy::start(listeners.clone(), Arc::clone(&self.context)) {
                    Ok(proxy) => drop(self.proxies.insert(id.clone(), proxy)),
                    Err(error) => drop(problems.insert(
                        id.clone(),
                        format!("failed to start the proxy in the allocation's network namespace: {error}"),
                    )),
                },
            }
        }
        for (id, proxy) in &mut self.proxies {
            problems.extend(proxy.wait_applied().await.map(|problem| (id.clone(), problem)));
        }
        problems
    }

    fn handover_state(&self) -> io::Result<HandoverState> {
        let (authorities, keys) = self.keys.export();
        let State { allocs, destinations, rules, .. } = &self.state;
        let state = State {
            allocs: allocs.clone(),
            destinations: destinations.clone(),
            rules: rules.clone(),
            authorities,
            keys,
        };
        Ok(HandoverState { sockets: Vec::new(), frames: json_frame(STATE, &state)? })
    }

    /// Serves the open connections until they end, without a timeout.
    async fn drain(self) {
        let mut draining: JoinSet<()> = self.proxies.into_values().map(AllocProxy::drain).collect();
        while draining.join_next().await.is_some() {}
    }
}
