//! Passes the fences to the data path, and keeps their history in the data directory.

use crate::Sources;
use crate::saved::Saved;
use agent_core::datapath::{DataPath, NetError};
use avoidance::{Action, Fencer, History};
use dataplane::Fences;
use std::sync::Arc;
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
}

impl FenceKeeper {
    pub fn start(sources: &Sources, has_allocs: bool, tasks: &mut JoinSet<()>) -> Self {
        let (history, loaded) = Saved::open(sources.data_dir.join(FILE), tasks);
        // Earlier releases have kept no history.
        let loaded = loaded.or(has_allocs.then(History::default));
        let fencer = Fencer::new(sources.node.borrow().id, loaded);
        let (fences, to_apply) = watch::channel(None);
        tasks.spawn(apply_on_change(Arc::clone(&sources.data_path), to_apply).in_current_span());
        Self { fencer, fences, history }
    }

    pub fn on_tick(&mut self, has_session: bool) -> Vec<Action> {
        let actions = self.fencer.on_tick(has_session);
        if self.fencer.take_changed() {
            self.publish();
        }
        actions
    }

    pub fn publish(&self) {
        let fences = self.fencer.fences();
        if *self.fences.borrow() != fences {
            self.fences.send_replace(fences);
        }
        self.history.set(self.fencer.history());
    }
}

async fn apply_on_change(data_path: Arc<dyn DataPath>, mut fences: watch::Receiver<Option<Fences>>) {
    while fences.changed().await.is_ok() {
        let Some(wanted) = fences.borrow_and_update().clone() else { continue };
        match data_path.set_fences(wanted).await {
            Ok(()) => {}
            Err(NetError::Stopped) => return,
            Err(error) => {
                tracing::error!(error = one_line(&error), "failed to fence nodes with outdated routes; will retry");
                fences.mark_changed();
                sleep(RETRY_INTERVAL).await;
            }
        }
    }
}
