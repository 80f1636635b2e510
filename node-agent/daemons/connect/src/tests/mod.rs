//! Whole processes, with allocations that share their test's network namespace. They need root.

mod certificates;
mod compatibility;
mod explicit;
#[path = "../../fuzz/src/targets.rs"]
mod fuzz_targets;
mod gateways;
mod harness;
mod http;
mod redirected;

#[test]
fn the_fuzz_targets_take_their_corpus() {
    let corpus = std::path::Path::new(env!("CARGO_MANIFEST_DIR")).join("fuzz/corpus");
    fixtures::corpus::run(fuzz_targets::tls_record, &fixtures::corpus::files(&corpus.join("tls_record"), ""));
    fixtures::corpus::run(fuzz_targets::tunnel_frame, &fixtures::corpus::files(&corpus.join("tunnel_frame"), ""));
}
