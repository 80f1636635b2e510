//! See `server_fuzz::acl_policy`.
#![no_main]

libfuzzer_sys::fuzz_target!(|bytes: &[u8]| server_fuzz::acl_policy(bytes));
