//! See `server_fuzz::stranger`.
#![no_main]

libfuzzer_sys::fuzz_target!(|bytes: &[u8]| server_fuzz::stranger(bytes));
