//! Runs the fuzz target without a fuzzer: on frames of every kind that the data path changes, as they are,
//! cut short, and with random bytes changed.

use proptest::{collection::vec, prelude::*, sample};
use std::{fs, path::Path};

#[path = "../fuzz/src/lib.rs"]
mod target;

/// The fuzzer's corpus: one frame of each kind, and those on which the target once failed.
fn frames() -> Vec<Vec<u8>> {
    let corpus = Path::new(env!("CARGO_MANIFEST_DIR")).join("fuzz/corpus/frame");
    let files = fs::read_dir(corpus).expect("a corpus").map(|entry| entry.expect("a file").path());
    files.map(|file| fs::read(file).expect("a frame")).collect()
}

#[test]
fn corpus_passes_the_fuzz_target() {
    let frames = frames();
    assert!(!frames.is_empty());
    frames.iter().for_each(|frame| target::frame(frame));
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 20_000, failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn every_change_keeps_checksums_right(
        frame in sample::select(frames()), edits in vec((any::<sample::Index>(), any::<u8>()), 0..6), cut in 0..60_usize,
    ) {
        let mut frame = frame;
        for (at, byte) in edits {
            let at = at.index(frame.len());
            frame[at] = byte;
        }
        frame.truncate(frame.len() - cut.saturating_sub(30));
        target::frame(&frame);
    }
}
