//! See `jobspec_fuzz::var_file`.
#![no_main]

libfuzzer_sys::fuzz_target!(|bytes: &[u8]| jobspec_fuzz::var_file(bytes));
