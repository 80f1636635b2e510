//! Decompresses files with bounded memory. Concatenated streams, as parallel compressors write them, are read to the
//! end.

use artifact_source::Compression;
use bzip2::bufread::MultiBzDecoder;
use flate2::bufread::MultiGzDecoder;
use lzma_rust2::XzReader;
use ruzstd::decoding::errors::{FrameDecoderError, ReadFrameHeaderError};
use ruzstd::decoding::{BlockDecodingStrategy, FrameDecoder};
use std::io::{self, BufRead, Read};

/// The largest xz dictionary or zstd window. `xz -9` needs half of it, and `zstd --long` all.
const WINDOW_MIB_MAX: u32 = 128;

/// A reader of the decompressed data.
pub fn decoder<'a>(compression: Compression, from: impl BufRead + 'a) -> Box<dyn Read + 'a> {
    match compression {
        Compression::Gzip => Box::new(MultiGzDecoder::new(from)),
        Compression::Bzip2 => Box::new(MultiBzDecoder::new(from)),
        // The limit includes the decoder's buffers.
        Compression::Xz => Box::new(XzReader::new_mem_limit(from, true, (WINDOW_MIB_MAX + 1) << 10)),
        Compression::Zstd => Box::new(ZstdFrames::new(from)),
    }
}

/// The library's own reader stops after the first frame and does not compare checksums.
struct ZstdFrames<R> {
    from: R,
    frame: FrameDecoder,
    is_in_frame: bool,
    has_started: bool,
}

impl<R: BufRead> ZstdFrames<R> {
    fn new(from: R) -> Self {
        let mut frame = FrameDecoder::new();
        frame.set_max_window_size(u64::from(WINDOW_MIB_MAX) << 20);
        Self { from, frame, is_in_frame: false, has_started: false }
    }

    fn start_frame(&mut self) -> io::Result<()> {
        self.has_started = true;
        match self.frame.reset(&mut self.from) {
            Ok(()) => self.is_in_frame = true,
            Err(FrameDecoderError::ReadFrameHeaderError(ReadFrameHeaderError::SkipFrame { length, .. })) => {
                if io::copy(&mut self.from.by_ref().take(length.into()), &mut io::sink())? < length.into() {
                    return Err(io::ErrorKind::UnexpectedEof.into());
                }
            }
            Err(error) => return Err(io::Error::other(error)),
        }
        Ok(())
    }

    fn end_frame(&mut self) -> io::Result<()> {
        self.is_in_frame = false;
        match self.frame.get_checksum_from_data() {
            Some(stored) if Some(stored) != self.frame.get_calculated_checksum() => {
                Err(io::Error::other("zstd: checksum mismatch"))
            }
            _ => Ok(()),
        }
    }
}

impl<R: BufRead> Read for ZstdFrames<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        loop {
            if !self.is_in_frame {
                if self.has_started && self.from.fill_buf()?.is_empty() {
                    return Ok(0);
                }
                self.start_frame()?;
            } else if self.frame.can_collect() > 0 {
                return self.frame.read(buffer);
            } else if self.frame.is_finished() {
                self.end_frame()?;
            } else {
                let one_block = BlockDecodingStrategy::UptoBlocks(1);
                self.frame.decode_blocks(&mut self.from, one_block).map_err(io::Error::other)?;
            }
        }
    }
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
        decoder(compression, packed).read_to_end(&mut plain).map(|_| plain)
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
