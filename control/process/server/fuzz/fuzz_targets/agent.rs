//! See `server_fuzz::agent`.
#![no_main]

libfuzzer_sys::fuzz_target!(|bytes: &[u8]| server_fuzz::agent(bytes));
