//! Operations on the cluster itself that both Nomad's and Consul's APIs offer.

pub mod autopilot;
pub mod forwarding;
pub mod keyring;
pub mod raft;
pub mod snapshot;

use crate::response::HttpError;
use catalog::Catalog;
use cluster_state::{Command, Refusal};
use model::Index;
use server::ServerState;
use server::raft::ProposeError;

/// Updates settings by read-modify-write. `command` builds a check-and-set from the current catalog. After a concurrent
/// change it is retried if `retry_on_conflict` is set. Returns whether the settings were updated, and their index.
pub async fn update_settings(
    state: &ServerState,
    command: impl Fn(&Catalog) -> Result<Command, HttpError>,
    retry_on_conflict: bool,
) -> Result<(bool, Index), HttpError> {
    loop {
        state.read_barrier().await?;
        let command = command(&state.snapshot())?;
        match state.propose(command).await {
            Ok(applied) => return Ok((true, applied.index)),
            Err(ProposeError::Refused(Refusal::CasMismatch { .. })) if retry_on_conflict => {}
            Err(ProposeError::Refused(Refusal::CasMismatch { current, .. })) => return Ok((false, current)),
            Err(error) => return Err(error.into()),
        }
    }
}
