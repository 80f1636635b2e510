//! Runs the fuzz targets without a fuzzer, on their corpus and on the fixtures of the formats.

use fixtures::corpus;
use std::path::Path;

#[path = "../fuzz/src/lib.rs"]
mod targets;

#[test]
fn no_bytes_from_outside_break_a_decoder() {
    let here = Path::new(env!("CARGO_MANIFEST_DIR"));
    for (name, target) in targets::TARGETS {
        println!("{name}");
        let mut inputs = corpus::files(&here.join("fuzz/corpus").join(name), "");
        inputs.extend(corpus::files(&here.join("../../../proto/wire/tests/fixtures"), name));
        corpus::run(target, &inputs);
    }
}
