//! The state machine behind Raft: the catalog. Every applied command publishes a new state, which shares everything
//! unchanged with the previous one.

use super::chunked_restore;
use super::pending_proposals::PendingProposals;
use crate::state::events::Events;
use crate::state::watch::Watches;
use catalog::Catalog;
use cluster_state::{Command, Envelope, FEATURE_LEVEL};
use consensus::{RestoreError, SnapshotSerializer, StateMachine};
use model::Index;
use std::io::Read;
use std::sync::Arc;
use tokio::sync::watch;

/// Called to end the process, because continuing would let this server's state diverge from the others'.
pub(crate) type Halt = Arc<dyn Fn(&str) + Send + Sync>;

pub struct CatalogMachine {
    catalog: watch::Sender<Catalog>,
    events: Arc<Events>,
    watches: Arc<Watches>,
    pending: Arc<PendingProposals>,
    halt: Halt,
}

/// The receiving ends of what the state machine publishes.
pub struct StateHandles {
    pub catalog: watch::Receiver<Catalog>,
    pub events: Arc<Events>,
    pub watches: Arc<Watches>,
    pub(crate) pending: Arc<PendingProposals>,
}

impl CatalogMachine {
    pub fn new(halt: Halt) -> (Self, StateHandles) {
        let (catalog, newest) = watch::channel(Catalog::default());
        let events = Events::new();
        let watches = Arc::<Watches>::default();
        let pending = Arc::<PendingProposals>::default();
        let handles = StateHandles {
            catalog: newest,
            events: Arc::clone(&events),
            watches: Arc::clone(&watches),
            pending: Arc::clone(&pending),
        };
        (Self { catalog, events, watches, pending, halt }, handles)
    }

    /// The whole state, as if the given later index had been applied.
    pub fn freeze_at(self, index: u64, now: model::Timestamp) -> SnapshotSerializer {
        self.catalog.send_modify(|catalog| catalog.recover_at(Index(index), now));
        self.snapshot()
    }
}

impl StateMachine for CatalogMachine {
    fn apply(&mut self, index: u64, data: &[u8]) -> Vec<u8> {
        let envelope = match decode(data) {
            Ok(envelope) => chunked_restore::assemble(&self.catalog.borrow(), envelope),
            Err(error) => {
                (self.halt)(&format!(
                    "failed to apply the committed command at log index {index}: {error}; this server runs {}, \
                     upgrade it to the release that the other servers run",
                    model::VERSION
                ));
                return Vec::new();
            }
        };

        // Publish the new state first, so that whoever is woken finds it.
        let (next, outcome) = self.catalog.borrow().applied(Index(index), &envelope);
        let before = self.catalog.send_replace(next);
        let after = self.catalog.borrow();
        let batch = self.events.record(&before, &after, data.len());
        self.watches.wake(&before, &after, batch.as_deref());
        self.pending.on_applied(envelope.proposed_at, data, &outcome);
        wire::outcome::encode(&outcome)
    }

    fn snapshot(&self) -> SnapshotSerializer {
        let catalog = self.catalog.borrow().clone();
        Box::new(move |to| wire::snapshot::write(&catalog.image(), to))
    }

    fn restore(&mut self, _index: u64, snapshot: &mut dyn Read) -> Result<(), RestoreError> {
        let image = wire::snapshot::read(snapshot).map_err(|error| RestoreError { reason: error.to_string() })?;
        if image.feature_level > FEATURE_LEVEL {
            let reason = format!(
                "the snapshot has feature level {}, but this server supports {} at most",
                image.feature_level, FEATURE_LEVEL
            );
            return Err(RestoreError { reason });
        }
        let catalog = Catalog::from_image(image);
        let index = catalog.index().0;
        self.catalog.send_replace(catalog);
        self.events.reset(index);
        self.pending.on_restored();
        self.watches.wake_all();
        Ok(())
    }
}

/// Why this release cannot apply a committed command.
#[derive(Debug, thiserror::Error)]
enum UnsupportedCommand {
    #[error(transparent)]
    Decode(#[from] wire::command::DecodeError),
    #[error("feature level {0} is not supported, the maximum is {max}", max = FEATURE_LEVEL)]
    FeatureLevel(u32),
}

/// Also rejects the switch to an unknown feature level, after which this server would apply commands by other rules
/// than its peers. That happens if a server is downgraded too late.
fn decode(data: &[u8]) -> Result<Envelope, UnsupportedCommand> {
    let envelope = wire::command::decode(data)?;
    match envelope.command {
        Command::SetFeatureLevel { level } if level > FEATURE_LEVEL => Err(UnsupportedCommand::FeatureLevel(level)),
        _ => Ok(envelope),
    }
}

/// Prints the reason and aborts. Unwinding would let other threads keep serving in the meantime.
pub fn halt_process(reason: &str) {
    tracing::error!(reason, "fatal error; aborting");
    eprintln!("meshctl: fatal error: {reason}");
    std::process::abort();
}

#[cfg(test)]
mod tests {
    use super::*;
    use cluster_state::CatalogImage;
    use model::Timestamp;
    use parking_lot::Mutex;

    #[test]
    fn a_command_of_a_newer_release_halts_the_server_and_changes_nothing() {
        let newer = cluster_state::FEATURE_LEVEL + 1;
        for (feature_level, level) in [(newer, 1), (1, newer)] {
            let message = Arc::new(Mutex::new(String::new()));
            let halt = Arc::clone(&message);
            let (mut machine, handles) =
                CatalogMachine::new(Arc::new(move |reason: &str| reason.clone_into(&mut halt.lock())));
            let command = Command::SetFeatureLevel { level };
            let envelope = Envelope { proposed_at: Timestamp(1), feature_level, command };
            machine.apply(2, &wire::command::encode(&envelope));
            assert!(message.lock().contains("upgrade it"), "{message:?}");
            assert_eq!(handles.catalog.borrow().index(), Index(0));
        }
    }

    #[test]
    fn a_state_of_a_newer_feature_level_is_refused() {
        let (mut machine, _readings) = CatalogMachine::new(Arc::new(|_: &str| {}));
        let mut restore = |feature_level| {
            let image = CatalogImage { feature_level, ..CatalogImage::default() };
            let mut bytes = Vec::new();
            wire::snapshot::write(&image, &mut bytes).unwrap();
            machine.restore(1, &mut &bytes[..])
        };
        assert!(restore(cluster_state::FEATURE_LEVEL).is_ok());
        assert!(restore(cluster_state::FEATURE_LEVEL + 1).unwrap_err().reason.contains("at most"));
    }
}
