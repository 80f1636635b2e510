//! Write coalescing: a connection writes once the runtime has run everything else that is ready. So the responses to
//! calls that end together leave in one system call, which takes longer than encoding them all.

use futures::task::AtomicWaker;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, Wake, Waker};

/// How much a connection writes before it yields. When thousands of agents are sent a large change, the responses to
/// their pings would otherwise time out.
const BYTES_MAX: usize = 64 << 10;

/// Decides when one connection may write.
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

/// Set once the runtime has run the other ready tasks.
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
            self.phase = Phase::Yielding;
            self.written = 0;
            // The runtime remembers whom to wake when nothing else is ready, even if the future is gone. The
            // connection's own waker would not do, as every response wakes it.
            let signal = Waker::from(Arc::clone(&self.signal));
            let _ = pin!(tokio::task::yield_now()).poll(&mut Context::from_waker(&signal));
        }

        // Register the waker before reading the flag, so that a signal in between is not lost.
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
    use parking_lot::Mutex;
    use std::future::poll_fn;

    #[tokio::test]
    async fn a_connection_writes_after_ready_tasks_and_yields_at_the_limit() {
        let done = Arc::new(Mutex::new(Vec::new()));
        let note = |what: &'static str| {
            let done = Arc::clone(&done);
            move || done.lock().push(what)
        };
        let [answered, wrote, answered_another, wrote_more] =
            ["answered", "written", "another answered", "more written"].map(note);
        let writing = tokio::spawn(async move {
            let mut coalescer = WriteCoalescer::default();
            poll_fn(|context| coalescer.poll(context)).await;
            wrote();
            coalescer.wrote(BYTES_MAX - 1);
            assert!(
                poll_fn(|context| Poll::Ready(coalescer.poll(context))).await.is_ready(),
                "the limit is not reached"
            );
            coalescer.wrote(1);
            tokio::spawn(async move { answered_another() });
            poll_fn(|context| coalescer.poll(context)).await;
            wrote_more();
        });
        let answering = tokio::spawn(async move { answered() });
        answering.await.unwrap();
        writing.await.unwrap();
        assert_eq!(*done.lock(), ["answered", "written", "another answered", "more written"]);
    }
}
