//! Runs the fuzz target without a fuzzer.

#[path = "../fuzz/src/lib.rs"]
mod fuzz_targets;

#[test]
fn the_fuzz_targets_take_their_corpus() {
    let corpus = std::path::Path::new(env!("CARGO_MANIFEST_DIR")).join("fuzz/corpus");
    fixtures::corpus::run(fuzz_targets::dns_query, &fixtures::corpus::files(&corpus.join("dns_query"), ""));
}
