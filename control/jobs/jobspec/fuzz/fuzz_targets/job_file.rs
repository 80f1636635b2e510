//! See `jobspec_fuzz::job_file`.
#![no_main]

libfuzzer_sys::fuzz_target!(|bytes: &[u8]| jobspec_fuzz::job_file(bytes));
