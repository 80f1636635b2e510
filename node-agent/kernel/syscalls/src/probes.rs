//! Loads the smallest programs that need one feature of the kernel's verifier and JIT. They are never attached.

use std::{
    io,
    os::fd::{FromRawFd, OwnedFd},
};

use super::{bpf, load_program, raw};

// linux/bpf.h
const BPF_MAP_CREATE: nix::libc::c_long = 0;
const MAP_TYPE_PROG_ARRAY: u32 = 3;
const PROG_TYPE_XDP: u32 = 6;

pub fn compare_exchange() -> io::Result<()> {
    let instructions = [
        0x0000_0000_0000_00b7, // r0 = 0
        0x0000_0000_fff8_0a7b, // *(u64 *)(r10 - 8) = r0
        0x0000_00f1_fff8_0adb, // r0 = cmpxchg_64(r10 - 8, r0, r0)
        0x0000_0000_0000_0095, // exit
    ];
    load_program(PROG_TYPE_XDP, &instructions).map(drop)
}

pub fn tail_call_with_function() -> io::Result<()> {
    // The type, the sizes of key and value, and the number of entries.
    let map = bpf(BPF_MAP_CREATE, &mut [MAP_TYPE_PROG_ARRAY, 4, 4, 1])?;
    // SAFETY: the call returned a new descriptor that nothing else owns.
    let map = unsafe { OwnedFd::from_raw_fd(map) };
    let instructions = [
        u64::from(raw(&map)) << 32 | 0x1218, // r2 = map
        0x0000_0000_0000_0000,               // its second half
        0x0000_0000_0000_03b7,               // r3 = 0
        0x0000_000c_0000_0085,               // call bpf_tail_call
        0x0000_0001_0000_1085,               // call the function below
        0x0000_0000_0000_0095,               // exit
        0x0000_0000_0000_00b7,               // r0 = 0
        0x0000_0000_0000_0095,               // exit
    ];
    load_program(PROG_TYPE_XDP, &instructions).map(drop)
}
