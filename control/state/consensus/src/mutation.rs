//! A deliberate bug that the simulator must find. Only the simulator switches it on, and builds without debug assertions
//! ignore the switch.

use std::cell::Cell;

thread_local! {
    /// If set, the servers on this thread apply the parts of a joint membership change one by one instead of together.
    pub static SKIPS_JOINT_QUORUM: Cell<bool> = const { Cell::new(false) };
}
