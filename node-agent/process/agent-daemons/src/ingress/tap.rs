//! Follows the ingress's finished requests. A task reads the ingress at a steady pace, whatever the pace of the tap's
//! reader, and counts what that has no room for.

use daemon::DaemonClient;
use ingress::{CloseTap, GetReport, ReadTap, TAPS_MAX, TapBatch, TapFilter};
use std::hash::{BuildHasher, RandomState};
use std::time::Duration;
use tokio::sync::mpsc;
use tokio::time::sleep;

const READ_INTERVAL: Duration = Duration::from_millis(250);
/// Batches that wait for a slow reader.
const BATCHES_MAX: usize = 4;
/// Failed reads in a row that end a tap. Fewer happen while the ingress is replaced or restarted.
const FAILURES_MAX: u32 = 20;

/// A tap, which is closed when this is dropped.
pub struct Tap(mpsc::Receiver<Result<TapBatch, TapError>>);

#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum TapError {
    #[error("this node has no ingress; see `ingress` in its configuration")]
    Disabled,
    #[error("this node's ingress is of an older release, which has no tap; `meshctl route` shows why it still runs")]
    Unsupported,
    #[error("this node's ingress has {TAPS_MAX} taps already; close one and try again")]
    TooMany,
    #[error("this node's ingress is not running; see the agent's log")]
    Unavailable,
}

impl Tap {
    pub(super) fn start(ingress: Option<DaemonClient>, filter: TapFilter) -> Self {
        let (batches, receiver) = mpsc::channel(BATCHES_MAX);
        let request = ReadTap { id: RandomState::new().hash_one(()), filter };
        tokio::spawn(async move {
            let ended = match ingress {
                Some(ingress) => follow(&ingress, &request, &batches).await,
                None => Err(TapError::Disabled),
            };
            if let Err(error) = ended {
                // The reader may have gone.
                let _ = batches.send(Err(error)).await;
            }
        });
        Self(receiver)
    }

    /// The next batch, which may be empty. The first one arrives as soon as the tap is open.
    pub async fn next(&mut self) -> Result<TapBatch, TapError> {
        self.0.recv().await.unwrap_or(Err(TapError::Unavailable))
    }
}

/// Returns when the reader has gone.
async fn follow(
    ingress: &DaemonClient,
    request: &ReadTap,
    batches: &mpsc::Sender<Result<TapBatch, TapError>>,
) -> Result<(), TapError> {
    let mut dropped = 0;
    let mut failures = 0;
    while !batches.is_closed() {
        match ingress.query(request).await {
            Some(batch) => {
                dropped = offer(batches, batch.ok_or(TapError::TooMany)?, dropped);
                failures = 0;
            }
            None if failures < FAILURES_MAX => failures += 1,
            None if ingress.query(&GetReport).await.is_some() => return Err(TapError::Unsupported),
            None => return Err(TapError::Unavailable),
        }
        sleep(READ_INTERVAL).await;
    }
    ingress.query(&CloseTap(request.id)).await;
    Ok(())
}

/// Returns how many dropped events the reader has not been told about, of which there were `dropped` before.
fn offer(batches: &mpsc::Sender<Result<TapBatch, TapError>>, batch: TapBatch, dropped: u64) -> u64 {
    let dropped = dropped + batch.dropped;
    let Ok(room) = batches.try_reserve() else { return dropped + batch.events.len() as u64 };
    room.send(Ok(TapBatch { dropped, ..batch }));
    0
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_slow_reader_learns_how_much_it_has_missed() {
        let (batches, receiver) = mpsc::channel(1);
        let mut tap = Tap(receiver);
        let lost = |dropped| TapBatch { events: Vec::new(), dropped };
        let untold = [1, 20, 300].into_iter().fold(0, |untold, dropped| offer(&batches, lost(dropped), untold));
        assert_eq!(tap.next().await, Ok(lost(1)));
        assert_eq!(offer(&batches, lost(0), untold), 0);
        assert_eq!(tap.next().await, Ok(lost(320)));
    }

    #[tokio::test]
    async fn a_node_without_an_ingress_says_so() {
        assert_eq!(Tap::start(None, TapFilter::default()).next().await, Err(TapError::Disabled));
    }
}
