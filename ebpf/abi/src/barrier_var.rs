//! Values of which the compiler is to know nothing.
//!
//! The kernel's verifier walks through every branch, and those before 6.8 hardly ever find that two of them lead to
//! the same. If the compiler knows a value's range, it makes branches out of calculations, leaves out masks that the
//! verifier needs, or checks another register than it uses. Hiding a value costs no instruction.
#![cfg_attr(target_arch = "bpf", expect(unsafe_code, reason = "inline assembly"))]

/// The same number, of unknown range.
#[inline(always)]
pub fn barrier_var(value: u32) -> u32 {
    #[cfg(target_arch = "bpf")]
    let value = {
        let mut value = value;
        // The register is named because the text must be empty: anything else gets a line number, though no
        // instruction, which the kernel refuses.
        // SAFETY: no instruction at all.
        unsafe { core::arch::asm!("", inout("w0") value, options(pure, nomem, nostack, preserves_flags)) };
        value
    };
    value
}

/// As [`barrier_var`], for a word.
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
