//! Settings of the C library's allocator (mallopt(3)): agents save memory, and servers time. Call these before starting
//! any thread, because a thread's first allocation creates its arena.
#![expect(unsafe_code, reason = "no library wraps mallopt or malloc_trim")]

mod release;

pub use release::release_memory;

use nix::libc;

/// The size of a thread's heap in glibc on 64-bit machines (`HEAP_MAX_SIZE`). A thread that needs more gets another.
const HEAP_BYTES: libc::c_int = 64 << 20;

/// Makes all threads share a single heap. By default each thread has its own, which scatters live memory and costs an
/// agent with a thousand tasks 10 % more. For processes that are mostly idle.
pub fn keep_one() {
    set(libc::M_ARENA_MAX, 1);
}

/// Makes each heap usable as a whole from the start. By default that of a thread grows by one system call for each
/// page, during which the page faults of other threads may have to wait. Pages still take memory only once they are
/// written, but those at the end of a heap are not given back when they are free again. For processes whose state grows
/// in bursts.
pub fn grow_at_once() {
    set(libc::M_TOP_PAD, HEAP_BYTES);
}

/// Merges each freed block with its neighbours at once. By default small ones are collected and merged at the next large
/// allocation, when they have left the CPU's cache. For processes that mix both sizes in a large heap.
pub fn merge_when_freed() {
    set(libc::M_MXFAST, 0);
}

fn set(parameter: libc::c_int, value: libc::c_int) {
    // SAFETY: it sets a number in the allocator, under the allocator's own lock.
    unsafe { libc::mallopt(parameter, value) };
}
