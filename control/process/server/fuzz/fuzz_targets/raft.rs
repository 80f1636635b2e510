//! See `server_fuzz::raft`.
#![no_main]

libfuzzer_sys::fuzz_target!(|bytes: &[u8]| server_fuzz::raft(bytes));
