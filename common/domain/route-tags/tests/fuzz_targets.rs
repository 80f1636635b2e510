//! Runs the fuzz targets without a fuzzer: on the corpus, and on mutations of it from a fixed seed.

use proptest::prelude::*;
use proptest::sample::{Index, select};
use proptest::test_runner::RngSeed;
use route_tags::proxy_protocol::Header;
use route_tags::{FORMS, Route};

#[path = "../fuzz/src/lib.rs"]
mod targets;

const TAGS: [&[u8]; 2] = [include_bytes!("../fuzz/corpus/tag/http"), include_bytes!("../fuzz/corpus/tag/passthrough")];
const HEADERS: [&[u8]; 2] =
    [include_bytes!("../fuzz/corpus/proxy_header/v1"), include_bytes!("../fuzz/corpus/proxy_header/v2")];

/// One of the inputs, with a few ranges replaced.
fn mutated(inputs: Vec<&'static [u8]>) -> impl Strategy<Value = Vec<u8>> {
    let byte = prop_oneof![any::<u8>(), select(&b" =:/,.*[{%019\r\n\x1b"[..])];
    let edit = (any::<Index>(), 0_usize..3, proptest::collection::vec(byte, 0..3));
    (select(inputs), proptest::collection::vec(edit, 0..4)).prop_map(|(input, edits)| {
        let mut bytes = input.to_vec();
        for (start, length, replacement) in edits {
            let start = start.index(bytes.len());
            bytes.splice(start..bytes.len().min(start + length), replacement);
        }
        bytes
    })
}

#[test]
fn the_corpus_is_valid() {
    for tag in TAGS.map(String::from_utf8_lossy) {
        assert!(matches!(Route::parse(&tag), Some(Ok(Route { rules: Ok(_), .. }))), "{tag}");
    }
    for bytes in HEADERS {
        assert!(matches!(Header::parse(bytes), Ok(Some(Header { endpoints: Some(_), .. }))), "{bytes:?}");
    }
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 2000, rng_seed: RngSeed::Fixed(1), failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn mutated_tags_keep_the_properties(bytes in mutated(TAGS.into_iter().chain(FORMS.map(str::as_bytes)).collect())) {
        targets::tag(&bytes);
    }

    #[test]
    fn mutated_proxy_headers_keep_the_properties(bytes in mutated(HEADERS.to_vec())) {
        targets::proxy_header(&bytes);
    }
}
