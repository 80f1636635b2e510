//! Encodings and digests.

use super::args::{bytes, string, text};
use super::{CallResult, Cost, Table};
use crate::eval::context::EvalError;
use crate::eval::value::Value;
use base64::Engine;
use base64::engine::GeneralPurpose;
use base64::engine::general_purpose::{STANDARD, URL_SAFE};
use md5::Digest;
use percent_encoding::percent_decode;

pub const TABLES: &[Table] = &[(
    Cost::Stream,
    &[
        ("base64Encode", 1, 1, |_, args| encode(&STANDARD, &args[0])),
        ("base64Decode", 1, 1, |_, args| decode(&STANDARD, &args[0])),
        ("base64URLEncode", 1, 1, |_, args| encode(&URL_SAFE, &args[0])),
        ("base64URLDecode", 1, 1, |_, args| decode(&URL_SAFE, &args[0])),
        ("sha256Hex", 1, 1, |_, args| digest(&ring::digest::SHA256, &args[0])),
        ("md5sum", 1, 1, |_, args| text(hex::encode(md5::Md5::digest(bytes(&args[0])?)))),
        ("hmacSHA256Hex", 2, 2, |_, args| {
            let key = ring::hmac::Key::new(ring::hmac::HMAC_SHA256, bytes(&args[1])?);
            text(hex::encode(ring::hmac::sign(&key, bytes(&args[0])?)))
        }),
        ("urlDecode", 1, 1, |_, args| {
            text(percent_decode(string(&args[0])?.replace('+', " ").as_bytes()).collect::<Vec<u8>>())
        }),
    ],
)];

pub fn encode(engine: &GeneralPurpose, value: &Value) -> CallResult {
    text(engine.encode(bytes(value)?))
}

pub fn decode(engine: &GeneralPurpose, value: &Value) -> CallResult {
    let coded: Vec<u8> = bytes(value)?.iter().copied().filter(|byte| !matches!(byte, b'\r' | b'\n')).collect();
    text(engine.decode(coded).map_err(|error| EvalError::new(format!("invalid base64: {error}")))?)
}

pub fn digest(algorithm: &'static ring::digest::Algorithm, value: &Value) -> CallResult {
    text(hex::encode(ring::digest::digest(algorithm, bytes(value)?)))
}
