//! Decompresses files with bounded memory. Concatenated streams, as parallel compressors write them, are read to the
//! end.

use artifact_source::Compression;
use bzip2::bufread::MultiBzDecoder;
use flate2::bufread::MultiGzDecoder;
use lzma_rust2::XzReader;
use std::io::{self, BufRead, Read};

/// The largest xz dictionary or zstd window. `xz -9` needs half of it, and `zstd --long` all.
const WINDOW_MIB_MAX: u32 = 128;

/// A reader of the decompressed data.
pub fn decoder<'a>(compression: Compression, from: impl BufRead + 'a) -> io::Result<Box<dyn Read + 'a>> {
    Ok(match compression {
        Compression::Gzip => Box::new(MultiGzDecoder::new(from)),
        Compression::Bzip2 => Box::new(MultiBzDecoder::new(from)),
        // The limit includes the decoder's buffers.
        Compression::Xz => Box::new(XzReader::new_mem_limit(from, true, (WINDOW_MIB_MAX + 1) << 10)),
        Compression::Zstd => {
            let mut decoder = zstd::Decoder::with_buffer(from)?;
            decoder.window_log_max((WINDOW_MIB_MAX << 20).ilog2())?;
            Box::new(decoder)
        }
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::process::Command;

    const TOOLS: [(Compression, &str); 4] = [
        (Compression::Gzip, "gzip"),
        (Compression::Bzip2, "bzip2"),
        (Compression::Xz, "xz"),
        (Compression::Zstd, "zstd"),
    ];

    fn compress(tool: &str, option: &str, plain: &[u8]) -> Vec<u8> {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&file, plain).unwrap();
        let output = Command::new(tool).args(["-c", option]).stdin(file.reopen().unwrap()).output().expect(tool);
        assert!(output.status.success(), "{tool}: {output:?}");
        output.stdout
    }

    fn decompress(compression: Compression, packed: &[u8]) -> io::Result<Vec<u8>> {
        let mut plain = Vec::new();
        decoder(compression, packed)?.read_to_end(&mut plain).map(|_| plain)
    }

    /// Seeded data with runs of all lengths up to `run_max`, over `values` different bytes.
    fn sample(length: usize, values: u64, run_max: u64) -> Vec<u8> {
        let states = std::iter::successors(Some(length as u64), |state| {
            Some(state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407))
        });
        let run = |state: u64| vec![((state >> 48) % values) as u8; 1 + ((state >> 32) % run_max) as usize];
        states.flat_map(run).take(length).collect()
    }

    #[test]
    #[ignore = "needs bzip2, xz, zstd"]
    fn what_the_usual_tools_write_is_restored_also_when_concatenated() {
        let samples = [
            sample(250_000, 256, 1),
            Vec::new(),
            sample(300_000, 3, 9),
            sample(400_000, 256, 600),
            vec![0; 4],
            vec![7],
        ];
        for (compression, tool) in TOOLS {
            let parts = samples.each_ref().map(|plain| compress(tool, "-1", plain));
            for (packed, plain) in parts.iter().zip(&samples) {
                assert!(decompress(compression, packed).unwrap() == *plain, "{tool}, {} bytes", plain.len());
            }
            assert!(decompress(compression, &parts.concat()).unwrap() == samples.concat(), "{tool}");
        }
        let skippable = [&b"\x50\x2a\x4d\x18\x02\0\0\0ab"[..], &compress("zstd", "-1", b"text")].concat();
        assert_eq!(decompress(Compression::Zstd, &skippable).unwrap(), b"text");
    }

    #[test]
    #[ignore = "needs bzip2, xz, zstd"]
    fn damage_never_gives_other_data() {
        let plain = sample(600, 20, 6);
        for (compression, tool) in TOOLS {
            let packed = compress(tool, "-1", &plain);
            for at in 0..packed.len() {
                assert!(decompress(compression, &packed[..at]).is_err(), "{tool} cut at {at}");
                for bit in 0..8 {
                    let mut damaged = packed.clone();
                    damaged[at] ^= 1 << bit;
                    let restored = decompress(compression, &damaged);
                    assert!(restored.ok().is_none_or(|restored| restored == plain), "{tool} at {at}.{bit}");
                }
            }
        }
    }

    #[test]
    #[ignore = "needs xz, zstd"]
    fn windows_beyond_the_limit_are_refused() {
        assert!(decompress(Compression::Zstd, &compress("zstd", "--long=28", b"text")).is_err());
        assert!(decompress(Compression::Xz, &compress("xz", "--lzma2=dict=192MiB,mf=hc3", b"text")).is_err());
    }
}
