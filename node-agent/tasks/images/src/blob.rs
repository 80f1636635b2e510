//! Verifies, decompresses and unpacks a layer in one pass.

use crate::budget::Budget;
use crate::error::Error;
use crate::layer;
use artifact::Compression;
use ring::digest::{Context, SHA256};
use std::io::{self, BufReader, Read};
use std::path::Path;

const BUFFER_BYTES: usize = 128 << 10;

/// Computes the SHA-256 of what is read through it.
pub(crate) struct Hashing<R> {
    from: R,
    hash: Context,
}

impl<R: Read> Hashing<R> {
    pub fn new(from: R) -> Self {
        Self { from, hash: Context::new(&SHA256) }
    }

    /// Reads the rest, and returns the hash in hexadecimal.
    pub fn finish(mut self) -> Result<String, Error> {
        io::copy(&mut self, &mut io::sink()).map_err(Error::of_reader)?;
        Ok(hex::encode(self.hash.finish()))
    }
}

impl<R: Read> Read for Hashing<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let count = self.from.read(buffer)?;
        self.hash.update(&buffer[..count]);
        Ok(count)
    }
}

/// Unpacks a layer whose SHA-256 has to be `expected`. Returns the size of its files. After an error, `root` has to be
/// discarded.
pub(crate) fn unpack(from: impl Read, expected: &str, root: &Path, budget: &Budget) -> Result<u64, Error> {
    let mut hashing = Hashing::new(from);
    let unpacked = decompress(&mut hashing).and_then(|plain| {
        let plain = BufReader::with_capacity(BUFFER_BYTES, budget.meter(plain));
        layer::unpack(plain, root, budget)
    });
    // Damaged content seldom unpacks, and then the digest is the better explanation.
    if matches!(unpacked, Ok(_) | Err(Error::Archive(_) | Error::UnsafeEntry { .. })) {
        verify(expected, &hashing.finish()?)?;
    }
    unpacked
}

/// Decompresses by the first bytes. Media types are not reliable, and archives have none.
pub(crate) fn decompress<'a>(mut from: impl Read + 'a) -> Result<Box<dyn Read + 'a>, Error> {
    let mut magic = Vec::new();
    from.by_ref().take(6).read_to_end(&mut magic).map_err(Error::of_reader)?;
    let compression = compression(&magic);
    let whole = BufReader::with_capacity(BUFFER_BYTES, io::Cursor::new(magic).chain(from));
    Ok(match compression {
        Some(compression) => artifact::decoder(compression, whole).map_err(Error::of_reader)?,
        None => Box::new(whole),
    })
}

pub(crate) fn compression(beginning: &[u8]) -> Option<Compression> {
    match beginning {
        [0x1f, 0x8b, 8, ..] => Some(Compression::Gzip),
        // A frame with data, or a skippable one.
        [0x28, 0xb5, 0x2f, 0xfd, ..] | [0x50..=0x5f, 0x2a, 0x4d, 0x18, ..] => Some(Compression::Zstd),
        [b'B', b'Z', b'h', _, 0x31, 0x41, ..] => Some(Compression::Bzip2),
        [0xfd, b'7', b'z', b'X', b'Z', 0, ..] => Some(Compression::Xz),
        _ => None,
    }
}

/// The SHA-256 in hexadecimal.
pub(crate) fn sha256(bytes: &[u8]) -> String {
    hex::encode(ring::digest::digest(&SHA256, bytes))
}

/// The hexadecimal part of a digest. It is safe as a file name.
pub(crate) fn hex_of(digest: &str) -> Result<&str, Error> {
    let is_hex = |text: &&str| text.len() == 64 && text.bytes().all(|byte| matches!(byte, b'0'..=b'9' | b'a'..=b'f'));
    let hex = digest.strip_prefix("sha256:").filter(is_hex);
    hex.ok_or_else(|| Error::invalid("digest", format!("`{}` is not a SHA-256", usertext::shorten(digest, 100))))
}

pub(crate) fn verify(expected: &str, actual: &str) -> Result<(), Error> {
    if expected == actual {
        return Ok(());
    }
    Err(Error::DigestMismatch { expected: format!("sha256:{expected}"), actual: format!("sha256:{actual}") })
}

/// Names the layer in an error about it.
pub(crate) fn in_layer(hex: &str) -> impl FnOnce(Error) -> Error {
    move |error| Error::Layer { digest: hex.chars().take(12).collect(), source: Box::new(error) }
}
