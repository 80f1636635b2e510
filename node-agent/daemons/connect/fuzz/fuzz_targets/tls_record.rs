//! See `connect_fuzz::tls_record`.
#![no_main]

libfuzzer_sys::fuzz_target!(|bytes: &[u8]| connect_fuzz::tls_record(bytes));
