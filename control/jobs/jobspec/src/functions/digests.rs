//! Hashes, and ids made from them.

use crate::eval::Value;
use md5::{Digest, Md5};
use ring::digest::{Algorithm, SHA1_FOR_LEGACY_USE_ONLY, SHA256, SHA512, digest};
use uuid::Uuid;

pub(super) fn apply(name: &str, args: &[Value]) -> Option<Value> {
    let hash =
        |by: &'static Algorithm, value: &Value| Some(Value::Text(hex::encode(digest(by, value.text()?.as_bytes()))));
    match (name, args) {
        ("md5", [value]) => Some(Value::Text(hex::encode(Md5::digest(value.text()?)))),
        ("sha1", [value]) => hash(&SHA1_FOR_LEGACY_USE_ONLY, value),
        ("sha256", [value]) => hash(&SHA256, value),
        ("sha512", [value]) => hash(&SHA512, value),
        ("uuidv5", [space, value]) => {
            let named = [namespace(&space.text()?)?.as_bytes(), value.text()?.as_bytes()].concat();
            let sum: [u8; 16] = digest(&SHA1_FOR_LEGACY_USE_ONLY, &named).as_ref()[..16].try_into().ok()?;
            Some(Value::Text(uuid::Builder::from_sha1_bytes(sum).into_uuid().to_string()))
        }
        _ => None,
    }
}

/// A namespace of RFC 9562, section 6.6, by its short name, or one that is written out.
fn namespace(text: &str) -> Option<Uuid> {
    match text {
        "dns" => Some(Uuid::NAMESPACE_DNS),
        "url" => Some(Uuid::NAMESPACE_URL),
        "oid" => Some(Uuid::NAMESPACE_OID),
        "x500" => Some(Uuid::NAMESPACE_X500),
        other => other.parse().ok(),
    }
}
