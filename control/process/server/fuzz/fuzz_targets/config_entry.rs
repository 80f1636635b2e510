//! See `server_fuzz::config_entry`.
#![no_main]

libfuzzer_sys::fuzz_target!(|bytes: &[u8]| server_fuzz::config_entry(bytes));
