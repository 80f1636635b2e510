//! Runs the fuzz targets without a fuzzer: on the corpus, and on mutations of it from a fixed seed.

use proptest::prelude::*;
use proptest::sample::{Index, select};
use proptest::test_runner::RngSeed;

#[path = "../fuzz/src/lib.rs"]
mod targets;

const JOB: &str = include_str!("../fuzz/corpus/job_file/expressions");
const VARIABLES: [&str; 2] =
    [include_str!("../fuzz/corpus/var_file/hcl"), include_str!("../fuzz/corpus/var_file/json")];
const TOKENS: [&str; 16] =
    ["", " ", "\n", "\"", "{", "}", "[*]", "[0]", "${", "%{", "\\", "-1", "1e99", "null", "ü", "local.names"];

/// The text with a few ranges replaced by syntax fragments.
fn mutated(text: &'static str) -> impl Strategy<Value = Vec<u8>> {
    let edits = proptest::collection::vec((any::<Index>(), 0_usize..6, select(&TOKENS[..])), 1..3);
    edits.prop_map(move |edits| {
        let mut bytes = text.as_bytes().to_vec();
        for (start, length, token) in edits {
            let start = start.index(bytes.len());
            bytes.splice(start..bytes.len().min(start + length), token.bytes());
        }
        bytes
    })
}

#[test]
fn the_corpus_is_valid() {
    let parsed = jobspec::parse_hcl_with("corpus", JOB, &jobspec::Inputs::default());
    assert_eq!(parsed.map(|parsed| parsed.job.groups[0].count), Ok(3));
    for text in VARIABLES {
        assert_eq!(jobspec::Inputs::default().read_file("corpus", text), Ok(()));
    }
}

proptest! {
    #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn mutated_job_files_keep_the_properties(bytes in mutated(JOB)) {
        targets::job_file(&bytes);
    }

    #[test]
    fn mutated_variable_files_keep_the_properties(bytes in select(&VARIABLES[..]).prop_flat_map(mutated)) {
        targets::var_file(&bytes);
    }
}
