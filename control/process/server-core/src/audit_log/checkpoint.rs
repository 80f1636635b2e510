//! Commits the log's last line to Raft, some time after lines were written. An idle server commits nothing.

use super::files::LogFiles;
use super::{AuditError, AuditLog};
use crate::raft::{ProposeError, ReadUnavailable, Replica};
use audit::{Entry, Head};
use cluster_state::Command;
use cluster_state::cluster::audit::AuditCheckpoint;
use std::sync::Arc;

#[derive(Debug, thiserror::Error)]
enum CheckpointError {
    #[error(transparent)]
    Log(#[from] AuditError),
    #[error(transparent)]
    Read(#[from] ReadUnavailable),
    #[error(transparent)]
    Propose(#[from] ProposeError),
}

pub(super) async fn run(log: &Arc<AuditLog>, replica: &Replica) {
    // The first round covers the lines of the previous process.
    let mut has_compared = false;
    loop {
        tokio::time::sleep(log.settings.checkpoint_interval).await;
        match commit(log, replica, &mut has_compared).await {
            Ok(()) => log.on_written.notified().await,
            Err(error) => tracing::debug!(%error, "failed to checkpoint the audit log; will retry"),
        }
    }
}

async fn commit(log: &Arc<AuditLog>, replica: &Replica, has_compared: &mut bool) -> Result<(), CheckpointError> {
    let stored =
        || replica.snapshot().cluster().audit_checkpoint(replica.id()).map(|one| Head { seq: one.seq, mac: one.mac });
    if !*has_compared {
        replica.read_barrier().await?;
        compare(log, stored()).await?;
        *has_compared = true;
    }
    let head = log.with_files(LogFiles::sync).await.map_err(AuditError::Read)?;
    if head != stored().unwrap_or_default() {
        let checkpoint =
            AuditCheckpoint { server: replica.id(), seq: head.seq, mac: head.mac, time: crate::clock::now() };
        replica.propose(Command::SetAuditCheckpoint(checkpoint)).await?;
    }
    Ok(())
}

/// If the log was cut short while the server was stopped, only the old checkpoint shows it. So the log itself has to say
/// so before that is replaced.
async fn compare(log: &Arc<AuditLog>, checkpoint: Option<Head>) -> Result<(), AuditError> {
    let Some(head) = checkpoint else { return Ok(()) };
    if log.has_line(head).await? {
        return Ok(());
    }
    let reason =
        format!("entry {} of the last checkpoint was missing when the server started: lines were removed", head.seq);
    tracing::error!(path = %log.path.display(), "the audit log was changed: {reason}");
    log.record_durably(Entry::tampered(reason)).await
}
