//! When a connection may write: once the runtime has done everything else that is ready. So the answers to calls that end
//! together leave together, in one system call, which takes longer than to encode them all.

use futures::task::AtomicWaker;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, Wake, Waker};

/// How much a connection writes before others get their turn. When thousands of agents are sent a large change, each would
/// otherwise wait longer for the answer to its ping than it has patience.
const BYTES_MAX: usize = 64 << 10;

/// A connection's turn to write.
#[derive(Default)]
pub(crate) struct WriteCoalescer {
    phase: Phase,
    written: usize,
    signal: Arc<Signal>,
}

#[derive(Clone, Copy, Default, PartialEq, Eq)]
enum Phase {
    #[default]
    Idle,
    Yielding,
    Writing,
}

/// Rings when the turn has come.
#[derive(Default)]
struct Signal {
    is_set: AtomicBool,
    writer: AtomicWaker,
}

impl Wake for Signal {
    fn wake(self: Arc<Self>) {
        self.is_set.store(true, Ordering::Release);
        self.writer.wake();
    }
}

impl WriteCoalescer {
    /// Resolves when the connection may write.
    pub fn poll(&mut self, context: &mut Context<'_>) -> Poll<()> {
        if self.phase == Phase::Idle {
            (self.phase, self.written) = (Phase::Yielding, 0);
            // The runtime remembers whom to wake when nothing else is ready, even if the future is gone. The connection's
            // own waker would not do, as every answer wakes it.
            let signal = Waker::from(Arc::clone(&self.signal));
            let _ = pin!(tokio::task::yield_now()).poll(&mut Context::from_waker(&signal));
        }
        if self.phase == Phase::Yielding {
            self.signal.writer.register(context.waker());
            if !self.signal.is_set.swap(false, Ordering::AcqRel) {
                return Poll::Pending;
            }
            self.phase = Phase::Writing;
        }
        Poll::Ready(())
    }

    /// Counts what was written in this turn, which may end it.
    pub fn wrote(&mut self, bytes: usize) {
        self.written += bytes;
        if self.written >= BYTES_MAX {
            self.end();
        }
    }

    /// Everything was written for now.
    pub fn end(&mut self) {
        if self.phase == Phase::Writing {
            self.phase = Phase::Idle;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::future::poll_fn;
    use std::sync::Mutex;

    #[tokio::test]
    async fn a_connection_writes_after_ready_tasks_and_yields_at_the_limit() {
        let done = Arc::new(Mutex::new(Vec::new()));
        let note = |what: &'static str| {
            let done = Arc::clone(&done);
            move || done.lock().unwrap().push(what)
        };
        let [answered, wrote, answered_another, wrote_more] =
            ["answered", "written", "another answered", "more written"].map(note);
        let writing = tokio::spawn(async move {
            let mut coalescer = WriteCoalescer::default();
            poll_fn(|context| coalescer.poll(context)).await;
            wrote();
            coalescer.wrote(BYTES_MAX - 1);
            assert!(poll_fn(|context| Poll::Ready(coalescer.poll(context))).await.is_ready(), "there is room left");
            coalescer.wrote(1);
            tokio::spawn(async move { answered_another() });
            poll_fn(|context| coalescer.poll(context)).await;
            wrote_more();
        });
        let answering = tokio::spawn(async move { answered() });
        answering.await.unwrap();
        writing.await.unwrap();
        assert_eq!(*done.lock().unwrap(), ["answered", "written", "another answered", "more written"]);
    }
}
