//! Encodings, checksums and JSON.

use crate::eval::context::EvalError;
use crate::functions::args::{bytes, text};
use crate::functions::{Cost, Table, codec, json};
use base64::engine::general_purpose::STANDARD;
use ring::digest::{SHA1_FOR_LEGACY_USE_ONLY, SHA256, SHA512};

pub const TABLES: &[Table] = &[
    (
        Cost::Stream,
        &[
            ("b64enc", 1, 1, |_, args| codec::encode(&STANDARD, &args[0])),
            ("b64dec", 1, 1, |_, args| codec::decode(&STANDARD, &args[0])),
            ("sha1sum", 1, 1, |_, args| codec::digest(&SHA1_FOR_LEGACY_USE_ONLY, &args[0])),
            ("sha256sum", 1, 1, |_, args| codec::digest(&SHA256, &args[0])),
            ("sha512sum", 1, 1, |_, args| codec::digest(&SHA512, &args[0])),
            ("adler32sum", 1, 1, |_, args| text(adler32(bytes(&args[0])?).to_string())),
        ],
    ),
    (
        Cost::Scan,
        &[
            ("b32enc", 1, 1, |_, args| text(base32_encode(bytes(&args[0])?))),
            ("b32dec", 1, 1, |_, args| {
                text(base32_decode(bytes(&args[0])?).ok_or_else(|| EvalError::new("invalid base32"))?)
            }),
            ("fromJson", 1, 1, json::parse),
            ("toJson", 1, 1, |_, args| json::to_json(&args[0], json::COMPACT)),
            ("toPrettyJson", 1, 1, |_, args| json::to_json(&args[0], json::PRETTY)),
            ("toRawJson", 1, 1, |_, args| json::to_json(&args[0], json::UNESCAPED)),
        ],
    ),
];

/// RFC 4648, section 6.
const BASE32: &[u8; 32] = b"ABCDEFGHIJKLMNOPQRSTUVWXYZ234567";

fn base32_encode(plain: &[u8]) -> Vec<u8> {
    let mut out = Vec::new();
    for group in plain.chunks(5) {
        let bits = group.iter().fold(0, |bits, byte| bits << 8 | u64::from(*byte)) << (40 - 8 * group.len());
        let digits = (0..(8 * group.len()).div_ceil(5)).map(|index| BASE32[(bits >> (35 - 5 * index)) as usize & 31]);
        out.extend(digits.chain([b'='; 8]).take(8));
    }
    out
}

fn base32_decode(coded: &[u8]) -> Option<Vec<u8>> {
    let coded: Vec<u8> = coded.iter().copied().filter(|byte| !matches!(byte, b'\r' | b'\n')).collect();
    let padding = coded.iter().rev().take_while(|byte| **byte == b'=').count();
    if !coded.len().is_multiple_of(8) || !matches!(padding, 0 | 1 | 3 | 4 | 6) {
        return None;
    }
    let mut out = Vec::new();
    for group in coded[..coded.len() - padding].chunks(8) {
        let mut bits = 0_u64;
        for byte in group {
            let digit = BASE32.iter().position(|known| known == byte)?;
            bits = bits << 5 | digit as u64;
        }
        bits <<= 64 - 5 * group.len();
        out.extend_from_slice(&bits.to_be_bytes()[..5 * group.len() / 8]);
    }
    Some(out)
}

/// RFC 1950, section 8.2.
fn adler32(bytes: &[u8]) -> u32 {
    const MODULUS: u32 = 65_521;
    let (low, high) = bytes.iter().fold((1, 0), |(low, high), byte| {
        let low = (low + u32::from(*byte)) % MODULUS;
        (low, (high + low) % MODULUS)
    });
    high << 16 | low
}
