//! Tells the server's own work from its clients' requests, which matters when Raft's queue is full.
//!
//! A client's write is then refused at once, because any number of clients could pile up in memory. Housekeeping waits
//! for room instead. It comprises start-up, the admission of new members, the leader's duties and the other background
//! tasks. Their number is bounded, so the memory of their waiting commands is bounded too.

tokio::task_local! {
    static HOUSEKEEPING: ();
}

/// Runs `work` as housekeeping, so that its proposals wait for room in Raft's queue. Tasks that it spawns do not
/// inherit this. The caller must limit how many such futures exist at a time.
pub fn scope<F: Future>(work: F) -> impl Future<Output = F::Output> {
    HOUSEKEEPING.scope((), work)
}

/// Whether the caller runs within [`scope`].
pub(crate) fn is_current() -> bool {
    HOUSEKEEPING.try_with(|()| ()).is_ok()
}
