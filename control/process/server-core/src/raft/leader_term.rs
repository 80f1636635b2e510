//! Binds proposals to one term of this server's leadership.
//!
//! A proposal normally follows the leader. What a leader has learned from its sessions must not: by the time it arrives,
//! the agent may have told the next leader something newer.

use consensus::{Role, Status};

tokio::task_local! {
    static TERM: u64;
}

/// Runs `work` so that its proposals fail unless this server leads in `term`. Tasks that it spawns do not inherit this.
pub fn only_in_term<F: Future>(term: u64, work: F) -> impl Future<Output = F::Output> {
    TERM.scope(term, work)
}

/// Whether the caller runs within [`only_in_term`], and that leadership is over.
pub(super) fn has_ended(status: &Status) -> bool {
    TERM.try_with(|term| status.term != *term || status.role != Role::Leader).unwrap_or(false)
}
