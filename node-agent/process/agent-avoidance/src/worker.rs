//! The task that feeds the detector and the fencer with events, and performs what they return.

use crate::fences::FenceKeeper;
use crate::health::HealthSource;
use crate::saved::Saved;
use crate::sockets::{Received, Sockets};
use crate::source_address::SourceAnnouncer;
use crate::{Avoidance, Sources};
use agent_core::datapath::NetError;
use agent_core::util::clock::every;
use avoidance::{Action, Body, Cause, Detector, InstanceKey, Message, TICK, Verdicts};
use bpf_loader::AttemptTable;
use futures::FutureExt;
use model::{RoutingSnapshot, overlay_address};
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep_until};
use usertext::one_line;

/// How long a starting agent waits for a server before it goes on with the routing that it had.
const SERVERS_TIMEOUT: Duration = Duration::from_secs(2);
/// Answers that are read before a tick counts the missing ones.
const BATCH_MAX: usize = 1024;
/// A review takes time for each of the node's instances, of which programs may register thousands in a burst. So a pause
/// follows it that is this many times as long, within a limit.
const REVIEW_PAUSE_FACTOR: u32 = 20;
const REVIEW_PAUSE_MAX: Duration = Duration::from_millis(400);

struct Worker {
    sources: Sources,
    detector: Detector,
    fences: FenceKeeper,
    health: HealthSource,
    sockets: Sockets,
    announcer: SourceAnnouncer,
    attempts: Option<AttemptTable>,
    /// What `effective` was made with. `None` before the first routing.
    verdicts: Option<Verdicts>,
    saved_verdicts: Saved<Vec<(InstanceKey, Cause)>>,
    /// An earlier agent's, until the first routing.
    earlier_verdicts: Verdicts,
    needs_review: bool,
    next_review: Instant,
    effective: watch::Sender<Option<RoutingSnapshot>>,
    status: Avoidance,
}

pub async fn run(sources: Sources, effective: watch::Sender<Option<RoutingSnapshot>>, status: Avoidance) {
    let own = sources.node.borrow().id;
    let mut tasks = JoinSet::new();
    let health = HealthSource::start(&sources, &mut tasks).await;
    let (saved_verdicts, earlier_verdicts) =
        Saved::open(sources.data_dir.join("failing.json"), &status.unsaved, &mut tasks);
    let worker = Worker {
        detector: Detector::new(own, sources.secret),
        fences: FenceKeeper::start(&sources, health.has_allocs(), &status.unsaved, &mut tasks),
        health,
        sockets: Sockets::new(own),
        announcer: SourceAnnouncer::default(),
        attempts: None,
        verdicts: None,
        saved_verdicts,
        earlier_verdicts: earlier_verdicts.into_iter().flatten().collect(),
        needs_review: false,
        next_review: Instant::now(),
        sources,
        effective,
        status,
    };
    worker.run().await;
}

impl Worker {
    async fn run(mut self) {
        let data_path = Arc::clone(&self.sources.data_path);
        let mut opening = data_path.attempt_table().fuse();
        let mut resuming = pin!(resume(&self.sources).fuse());
        let mut ticks = every(TICK);
        loop {
            tokio::select! {
                changed = self.sources.routing.changed() => {
                    let routing = self.sources.routing.borrow_and_update().clone();
                    match (changed, routing) {
                        (Err(_), _) => return,
                        (Ok(()), Some(routing)) => self.on_routing(routing),
                        (Ok(()), None) => {}
                    }
                }
                Some(saved) = &mut resuming, if self.verdicts.is_none() => self.on_routing(saved),
                opened = &mut opening => self.on_attempt_table(opened),
                () = self.health.changed(), if !self.needs_review => self.needs_review = true,
                () = sleep_until(self.next_review), if self.needs_review => self.review(),
                received = self.sockets.receive() => {
                    self.on_received(received);
                    self.receive_waiting();
                }
                Some(claim) = self.sources.port_claims.recv() => self.fences.on_claim(claim),
                _ = ticks.tick() => self.on_tick(),
            }
            let verdicts = self.detector.verdicts();
            if self.verdicts.as_ref().is_some_and(|published| *published != verdicts) {
                self.publish(verdicts);
            }
            for action in self.detector.take_actions() {
                self.sockets.perform(action, self.detector.routing());
            }
        }
    }

    fn on_attempt_table(&mut self, opened: Result<AttemptTable, NetError>) {
        match opened {
            Ok(table) => self.attempts = Some(table),
            Err(NetError::Unsupported | NetError::Stopped) => {}
            Err(error) => tracing::error!(
                error = one_line(&error),
                "failed to open the kernel's table of handshakes; restart the agent to notice instances that refuse them"
            ),
        }
    }

    fn on_routing(&mut self, routing: RoutingSnapshot) {
        self.detector.on_routing(routing);
        if self.verdicts.is_none() {
            self.detector.restore(std::mem::take(&mut self.earlier_verdicts));
            self.review();
        }
        self.publish(self.detector.verdicts());
        self.needs_review = true;
    }

    /// Looks at this node's own instances: how they are, and which addresses they have left.
    fn review(&mut self) {
        let began = Instant::now();
        self.detector.on_local_health(self.health.current());
        self.fences.fencer.on_routing(self.detector.routing(), self.detector.own_instances());
        self.fences.publish();
        self.needs_review = false;
        self.next_review = Instant::now() + REVIEW_PAUSE_MAX.min(began.elapsed() * REVIEW_PAUSE_FACTOR);
    }

    fn on_tick(&mut self) {
        self.sockets.bind(self.detector.routing());
        self.receive_waiting();
        self.detector.on_tick(self.attempts.as_mut().map(AttemptTable::take_failed).unwrap_or_default());
        self.status.add_failed(self.detector.take_failed_connections());

        let has_session = self.sources.session.borrow().connected_to.is_some();
        if self.detector.review_recovered(has_session) {
            self.publish(self.detector.verdicts());
        }

        let own = self.sources.node.borrow().id;
        let announcements = self.announcer.on_tick(self.detector.routing(), own, &mut self.fences.fencer);
        for action in self.fences.on_tick(has_session).into_iter().chain(announcements) {
            self.sockets.perform(action, self.detector.routing());
        }
    }

    fn receive_waiting(&mut self) {
        for _ in 0..BATCH_MAX {
            let Some(received) = self.sockets.receive().now_or_never() else { return };
            self.on_received(received);
        }
    }

    fn on_received(&mut self, received: Received) {
        match received {
            Received::ProbeAnswer { from, nonce } => {
                self.fences.fencer.on_probe_answer(from);
                self.detector.on_probe_answer(from, nonce);
            }
            Received::PortAnswer { from, state } => self.detector.on_port_answer(from, state),
            Received::Message { from, message } => {
                let sender = self.detector.routing().nodes.get(message.from);
                if sender.is_some_and(|sender| overlay_address(&sender.blocks) == Some(from)) {
                    self.on_message(message);
                }
            }
            Received::Nothing => {}
        }
    }

    fn on_message(&mut self, message: Message) {
        match message.body {
            Body::GenerationQuery => {
                let answer = Body::Generation(self.sources.applied.borrow().0);
                self.sockets.perform(Action::Send(message.from, answer), self.detector.routing());
            }
            Body::Generation(generation) => self.fences.fencer.on_generation(message.from, generation),
            Body::Sources(sources) => self.fences.fencer.on_sources(message.from, sources),
            // The peer may know of an instance that has started since the last review.
            Body::Query { .. } if self.needs_review => {
                self.review();
                self.detector.on_message(message);
            }
            _ => self.detector.on_message(message),
        }
    }

    fn publish(&mut self, verdicts: Verdicts) {
        let effective = self.detector.effective_routing(&verdicts);
        self.status.update(&verdicts, self.detector.routing(), &effective);
        self.effective.send_replace(Some(effective));
        self.saved_verdicts.set(&verdicts.clone().into_iter().collect());
        self.verdicts = Some(verdicts);
    }
}

/// The saved routing, if the kernel still forwards by exactly that one.
fn resume(sources: &Sources) -> impl Future<Output = Option<RoutingSnapshot>> + use<> {
    let data_path = Arc::clone(&sources.data_path);
    let load = Arc::clone(&sources.saved_routing);
    async move {
        data_path.attached().await.ok()?;
        tokio::time::sleep(SERVERS_TIMEOUT).await;
        let saved = tokio::task::spawn_blocking(move || load()).await.ok()??;
        match data_path.resume(saved.generation).await {
            Ok(true) => return Some(saved),
            Ok(false) => {
                tracing::warn!("the saved routes are not the kernel's; no instance is avoided until a server answers")
            }
            Err(NetError::Unsupported | NetError::Stopped) => {}
            Err(error) => tracing::warn!(error = one_line(&error), "failed to resume the saved routes"),
        }
        None
    }
}
