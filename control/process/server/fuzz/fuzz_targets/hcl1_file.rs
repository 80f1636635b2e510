//! See `server_fuzz::hcl1_file`.
#![no_main]

libfuzzer_sys::fuzz_target!(|bytes: &[u8]| server_fuzz::hcl1_file(bytes));
