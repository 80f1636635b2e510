//! See `server_fuzz::snapshot`.
#![no_main]

libfuzzer_sys::fuzz_target!(|bytes: &[u8]| server_fuzz::snapshot(bytes));
