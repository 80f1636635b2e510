//! See `template_fuzz::env_file`.
#![no_main]

libfuzzer_sys::fuzz_target!(|bytes: &[u8]| template_fuzz::env_file(bytes));
