//! The node's private WireGuard key, which never leaves its data directory, and the text form of keys, as `wg` has it.

use agent_core::datapath::NetError;
use agent_core::node::data_dir::write_private;
use base64::prelude::{BASE64_STANDARD, Engine};
use netlink::WireguardKey;
use std::fs::{self, File};
use std::io::{self, Read};
use std::path::Path;

const FILE: &str = "wireguard.key";

pub fn load_or_create(data_dir: &Path) -> Result<WireguardKey, NetError> {
    let path = data_dir.join(FILE);
    let key = match fs::read_to_string(&path) {
        Ok(text) => decode(text.trim()).ok_or_else(|| io::Error::other("expected 32 bytes in base64")),
        Err(error) if error.kind() == io::ErrorKind::NotFound => create(&path),
        Err(error) => Err(error),
    };
    key.map_err(|source| NetError::WireguardKey { path, source })
}

pub fn encode(key: &WireguardKey) -> String {
    BASE64_STANDARD.encode(key)
}

pub fn decode(text: &str) -> Option<WireguardKey> {
    BASE64_STANDARD.decode(text).ok()?.try_into().ok()
}

/// Any 32 bytes are a key: the kernel clamps them (RFC 7748, section 5).
fn create(path: &Path) -> io::Result<WireguardKey> {
    let mut key = WireguardKey::default();
    // Unlike /dev/urandom, it waits until the kernel's generator is seeded.
    File::open("/dev/random")?.read_exact(&mut key)?;
    write_private(path, format!("{}\n", encode(&key)).as_bytes())?;
    Ok(key)
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::fs::PermissionsExt;

    #[test]
    fn the_key_is_private_and_lasts_until_its_file_is_deleted() {
        let dir = tempfile::tempdir().expect("a directory");
        let first = load_or_create(dir.path()).expect("a new key");
        let path = dir.path().join(FILE);
        assert_eq!(fs::metadata(&path).expect("the file").permissions().mode() & 0o777, 0o600);
        assert_eq!(load_or_create(dir.path()).expect("the stored key"), first);

        fs::write(&path, "c2hvcnQ=").expect("writes");
        assert!(matches!(load_or_create(dir.path()), Err(NetError::WireguardKey { .. })));
        fs::remove_file(&path).expect("removes");
        assert_ne!(load_or_create(dir.path()).expect("another key"), first);
    }
}
