//! Optimization barriers for single values, like libbpf's `barrier_var`.
//!
//! The verifier explores every branch, and before kernel 6.8 it rarely prunes equivalent states. If the compiler knows
//! a value's range, it turns arithmetic into branches, omits masks that the verifier needs, or checks a different
//! register than it uses. A barrier costs no instruction.
#![cfg_attr(target_arch = "bpf", expect(unsafe_code, reason = "inline assembly"))]

/// Returns `value`, hiding its range from the compiler.
#[inline(always)]
pub fn barrier_var(value: u32) -> u32 {
    #[cfg(target_arch = "bpf")]
    let value = {
        let mut value = value;
        // The register is named because the template must be empty: any text gets line information without an
        // instruction, which the kernel rejects.
        // SAFETY: emits no instruction.
        unsafe { core::arch::asm!("", inout("w0") value, options(pure, nomem, nostack, preserves_flags)) };
        value
    };
    value
}

/// As [`barrier_var`], for 64 bits.
#[inline(always)]
pub fn barrier_var_u64(value: u64) -> u64 {
    #[cfg(target_arch = "bpf")]
    let value = {
        let mut value = value;
        // SAFETY: as above.
        unsafe { core::arch::asm!("", inout("r0") value, options(pure, nomem, nostack, preserves_flags)) };
        value
    };
    value
}

/// Makes the compiler load from memory again. At the end of a loop's body, no register then tells the verifier which
/// path was taken, so it checks the next iteration only once.
#[inline(always)]
pub fn barrier_memory() {
    #[cfg(target_arch = "bpf")]
    // SAFETY: emits no instruction.
    unsafe {
        core::arch::asm!("", options(nostack, preserves_flags));
    }
}
