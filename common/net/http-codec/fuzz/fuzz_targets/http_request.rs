//! See `http_codec_fuzz::request`.
#![no_main]

libfuzzer_sys::fuzz_target!(|bytes: &[u8]| http_codec_fuzz::request(bytes));
