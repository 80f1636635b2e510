//! See `connect_fuzz::tunnel_frame`.
#![no_main]

libfuzzer_sys::fuzz_target!(|bytes: &[u8]| connect_fuzz::tunnel_frame(bytes));
