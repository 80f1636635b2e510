//! See `ingress_fuzz::tag`.
#![no_main]

libfuzzer_sys::fuzz_target!(|bytes: &[u8]| ingress_fuzz::tag(bytes));
