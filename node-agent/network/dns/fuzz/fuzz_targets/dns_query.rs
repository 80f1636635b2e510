//! See `dns_fuzz::dns_query`.
#![no_main]

libfuzzer_sys::fuzz_target!(|bytes: &[u8]| dns_fuzz::dns_query(bytes));
