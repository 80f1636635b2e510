//! See `template_fuzz::template`.
#![no_main]

libfuzzer_sys::fuzz_target!(|bytes: &[u8]| template_fuzz::template(bytes));
