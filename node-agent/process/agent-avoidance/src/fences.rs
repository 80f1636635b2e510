//! Passes the fences to the data path, and keeps their history in the data directory.

use crate::Sources;
use crate::saved::{Saved, Unsaved};
use agent_allocs::PortClaim;
use agent_core::datapath::{DataPath, NetError};
use avoidance::{Action, Fencer, History};
use dataplane::Fences;
use model::Generation;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::sleep;
use tracing::Instrument;
use usertext::one_line;

const FILE: &str = "fences.json";
const RETRY_INTERVAL: Duration = Duration::from_secs(5);

pub struct FenceKeeper {
    pub fencer: Fencer,
    fences: watch::Sender<Option<Fences>>,
    history: Saved<History>,
    /// What the data path enforces.
    applied: watch::Receiver<Option<Fences>>,
    claims: Vec<PortClaim>,
}

impl FenceKeeper {
    pub fn start(sources: &Sources, has_allocs: bool, unsaved: &Unsaved, tasks: &mut JoinSet<()>) -> Self {
        let (history, loaded) = Saved::open(sources.data_dir.join(FILE), unsaved, tasks);
        // Earlier releases have kept no history.
        let loaded = loaded.or(has_allocs.then(History::default));
        let fencer = Fencer::new(sources.node.borrow().id, loaded);
        let (fences, to_apply) = watch::channel(None);
        let (applied_tx, applied) = watch::channel(None);
        tasks.spawn(
            apply_on_change(Arc::clone(&sources.data_path), sources.applied.clone(), to_apply, applied_tx)
                .in_current_span(),
        );
        Self { fencer, fences, history, applied, claims: Vec::new() }
    }

    pub fn on_tick(&mut self, has_session: bool) -> Vec<Action> {
        let actions = self.fencer.on_tick(has_session);
        self.grant_claims();
        actions
    }

    pub fn on_claim(&mut self, claim: PortClaim) {
        self.claims.push(claim);
        self.grant_claims();
    }

    /// Publishes what has changed, and lets the allocations start whose ports the kernel guards by now.
    fn grant_claims(&mut self) {
        let mut decided = Vec::new();
        for claim in std::mem::take(&mut self.claims) {
            if claim.addresses.iter().all(|address| self.fencer.claim(*address, &claim.services)) {
                decided.push(claim);
            } else {
                if claim.addresses.iter().any(|address| self.fencer.needs_server(*address, &claim.services)) {
                    claim.needs_server.store(true, Ordering::Relaxed);
                }
                self.claims.push(claim);
            }
        }
        if self.fencer.take_changed() {
            self.publish();
        }
        for claim in decided {
            if self.is_enforced(&claim) {
                // The allocation may have been stopped meanwhile.
                _ = claim.granted.send(());
            } else {
                self.claims.push(claim);
            }
        }
        self.claims.retain(|claim| !claim.granted.is_closed());
    }

    fn is_enforced(&self, claim: &PortClaim) -> bool {
        let Some(wanted) = &*self.fences.borrow() else { return true };
        let is_fenced = claim.addresses.iter().any(|address| wanted.retired.contains_key(address));
        !is_fenced || wanted.stale.is_empty() || self.applied.borrow().as_ref() == Some(wanted)
    }

    pub fn publish(&self) {
        let fences = self.fencer.fences();
        if *self.fences.borrow() != fences {
            self.fences.send_replace(fences);
        }
        self.history.set(self.fencer.history());
    }
}

async fn apply_on_change(
    data_path: Arc<dyn DataPath>,
    mut routing: watch::Receiver<Generation>,
    mut fences: watch::Receiver<Option<Fences>>,
    applied: watch::Sender<Option<Fences>>,
) {
    // The data path attaches the program for the fences only once it has a routing.
    if routing.wait_for(|generation| generation.0 != 0).await.is_err() {
        return;
    }
    while fences.changed().await.is_ok() {
        let Some(wanted) = fences.borrow_and_update().clone() else { continue };
        match data_path.set_fences(wanted.clone()).await {
            Ok(()) => _ = applied.send_replace(Some(wanted)),
            Err(NetError::Stopped) => return,
            Err(error) => {
                tracing::error!(error = one_line(&error), "failed to fence nodes with outdated routes; will retry");
                fences.mark_changed();
                sleep(RETRY_INTERVAL).await;
            }
        }
    }
}
