//! A deliberate bug that the simulator must find. Only builds with debug assertions contain it, and only the simulator
//! switches it on.

use std::cell::Cell;

thread_local! {
    /// If set, the servers on this thread apply the parts of a joint membership change one by one instead of together.
    pub static SKIPS_JOINT_QUORUM: Cell<bool> = const { Cell::new(false) };
}
