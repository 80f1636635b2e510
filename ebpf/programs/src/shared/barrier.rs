//! Memory ordering for the tables that CPUs share without locks.
//!
//! x86-64 reorders neither loads with loads nor stores with stores, so volatile accesses are enough
//! there. arm64 reorders both. Its object is built with the feature `weak-ordering`, which turns
//! the two functions below into barriers.
//!
//! BPF has no fence before kernel 6.15, but an atomic operation that returns a value is fully
//! ordered (the kernel's `Documentation/atomic_t.txt`). The arm64 JIT emits `swpal` for an
//! exchange, or an exclusive pair and `dmb ish`. Either orders all earlier accesses before all
//! later ones, whatever their addresses. So the barrier is an exchange with a word of the stack,
//! which no other CPU touches.
//!
//! | table | writer | reader |
//! |---|---|---|
//! | flows (`flow_table`) | lock by compare-and-exchange, write, [`before_publish`], unlock | sequence, [`between_loads`], flow, [`between_loads`], sequence |
//! | cached backends (`backend_cache`) | claim the key by compare-and-exchange, write, [`before_publish`], key | key, [`between_loads`], value, [`between_loads`], key |
//! | frontends (`lookup`) | user space, with a release fence before each store | as for cached backends |
//! | rings (`backend_cache`) | user space: backends, slots, release fence, head, release fence, frontend | no barrier |
//!
//! The first three follow one argument. If the first load sees a writer's last store, the writer's
//! and the reader's first barrier make the data of that writer visible. If the data has a store of
//! a later writer, that writer's first store came before it (a successful compare-and-exchange is
//! fully ordered), so the load after the reader's second barrier sees that store and the reader
//! discards what it read.
//!
//! A ring needs no barrier because each load's address is computed from the value of the load
//! before it: frontend, head, slot, backend, node. arm64 orders such loads, as RCU's readers rely
//! on.

/// Orders the volatile loads before it with those after it.
#[inline(always)]
pub fn between_loads() {
    #[cfg(feature = "weak-ordering")]
    full_barrier();
}

/// Orders all stores before it with the store that tells other CPUs to use them.
#[inline(always)]
pub fn before_publish() {
    #[cfg(feature = "weak-ordering")]
    full_barrier();
    // SAFETY: no instruction; it only keeps the compiler from moving plain stores past a volatile
    // one.
    #[cfg(not(feature = "weak-ordering"))]
    unsafe {
        core::arch::asm!("", options(nostack, preserves_flags));
    }
}

/// Written in assembly, because the compiler may remove an atomic operation on memory that nobody
/// else can see.
#[cfg(feature = "weak-ordering")]
#[inline(always)]
fn full_barrier() {
    let mut word = 0_u64;
    // SAFETY: exchanges a register with an aligned word of this function.
    unsafe { core::arch::asm!("{0} = xchg_64({1} + 0, {0})", inout(reg) 0_u64 => _, in(reg) &raw mut word) };
}
