//! Verifies the checksum of a download.

use crate::ArtifactError;
use crate::cancel::CancelToken;
use artifact_source::{Checksum, Digest};
use md5::Digest as _;
use std::fs::File;
use std::io::Read;
use std::path::Path;

pub fn verify(path: &Path, expected: &Checksum, cancel: &CancelToken) -> Result<(), ArtifactError> {
    let found = File::open(path).and_then(|file| digest(cancel.guard(file), expected.kind));
    let found = found.map_err(ArtifactError::io("read", path))?;
    if found == expected.hex {
        return Ok(());
    }
    Err(ArtifactError::Checksum { expected: expected.hex.clone(), found })
}

fn digest(mut file: impl Read, kind: Digest) -> std::io::Result<String> {
    let mut buffer = vec![0; 128 << 10];
    let algorithm = match kind {
        Digest::Md5 => return md5_of(&mut file, &mut buffer),
        Digest::Sha1 => &ring::digest::SHA1_FOR_LEGACY_USE_ONLY,
        Digest::Sha256 => &ring::digest::SHA256,
        Digest::Sha512 => &ring::digest::SHA512,
    };
    let mut context = ring::digest::Context::new(algorithm);
    loop {
        match file.read(&mut buffer)? {
            0 => return Ok(hex::encode(context.finish())),
            count => context.update(&buffer[..count]),
        }
    }
}

fn md5_of(file: &mut impl Read, buffer: &mut [u8]) -> std::io::Result<String> {
    let mut context = md5::Md5::new();
    loop {
        match file.read(buffer)? {
            0 => return Ok(hex::encode(context.finalize())),
            count => context.update(&buffer[..count]),
        }
    }
}
