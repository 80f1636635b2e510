//! Lets root on this machine authenticate to the server or agent that runs here. The process creates a key
//! when it starts, and stores it where only root can read it; whoever can read that could read the process's
//! own files as well.
//!
//! Each network namespace has its own loopback addresses, and several processes may serve the same port at
//! different ones. So the file's name contains the namespace, the address and the port.

use std::fs::{self, DirBuilder, OpenOptions};
use std::io::{self, Write};
use std::net::SocketAddr;
use std::os::unix::fs::{DirBuilderExt, MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use subtle::ConstantTimeEq;

const DIR: &str = "/run/meshctl";

/// A published key. Dropping it removes the file.
pub struct RootKey {
    secret: String,
    file: PathBuf,
}

impl RootKey {
    /// Publishes the key for the HTTP API that this process serves at a loopback address.
    pub fn publish(address: SocketAddr, secret: String) -> io::Result<Self> {
        Self::write(&key_path(Path::new(DIR), &address.to_string())?, secret)
    }

    fn write(file: &Path, secret: String) -> io::Result<Self> {
        let dir = file.parent().unwrap_or(file);
        DirBuilder::new().recursive(true).mode(0o700).create(dir)?;
        // A killed process may have left a file, perhaps with other permissions.
        match fs::remove_file(file) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
            _ => {}
        }
        let mut created = OpenOptions::new().write(true).create_new(true).mode(0o600).open(file)?;
        created.write_all(secret.as_bytes())?;
        Ok(Self { secret, file: file.to_owned() })
    }

    /// Compares in constant time for texts of the key's length.
    pub fn matches(&self, text: &str) -> bool {
        self.secret.as_bytes().ct_eq(text.as_bytes()).into()
    }
}

impl Drop for RootKey {
    fn drop(&mut self) {
        // Remove the file only if it is still ours: a newer process at the same address may have replaced it.
        if fs::read_to_string(&self.file).is_ok_and(|text| self.matches(&text)) {
            let _ = fs::remove_file(&self.file);
        }
    }
}

/// The key of the process that serves this address. `None` if there is none, or if the caller is not root.
pub fn root_key(address: SocketAddr) -> Option<String> {
    key_in(Path::new(DIR), address)
}

fn key_in(dir: &Path, address: SocketAddr) -> Option<String> {
    fs::read_to_string(key_path(dir, &address.to_string()).ok()?).ok()
}

fn key_path(dir: &Path, name: &str) -> io::Result<PathBuf> {
    let namespace = fs::metadata("/proc/thread-self/ns/net")?.ino();
    Ok(dir.join(format!("{namespace}-{name}.key")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_key_is_for_its_owner_and_goes_with_its_process() {
        let dir = std::env::temp_dir().join(format!("meshctl-root-key-{}", std::process::id()));
        let file = key_path(&dir, "127.0.0.1:4646").expect("a place");
        let older = RootKey::write(&file, "older".to_owned()).expect("written");
        let key = RootKey::write(&file, "secret".to_owned()).expect("written");
        assert!(key.matches("secret") && !key.matches("secreT") && !key.matches("") && !key.matches("secret "));
        drop(older);
        assert_eq!(fs::read_to_string(&file).expect("it is there"), "secret");
        assert_eq!(fs::metadata(&file).expect("it is there").mode() & 0o777, 0o600);
        assert_eq!(fs::metadata(&dir).expect("it is there").mode() & 0o777, 0o700);
        drop(key);
        assert!(!file.exists());
        fs::remove_dir(&dir).expect("it is empty");
    }

    #[test]
    fn processes_at_two_addresses_have_two_keys() {
        let dir = std::env::temp_dir().join(format!("meshctl-root-keys-{}", std::process::id()));
        let at = |last: u8| SocketAddr::from(([127, 0, 0, last], 4646));
        let publish = |name: &str, secret: &str| {
            RootKey::write(&key_path(&dir, name).expect("a place"), secret.to_owned()).expect("written")
        };
        let found = || [1, 2].map(|last| key_in(&dir, at(last)));
        assert_eq!(found(), [None, None]);
        let keys = [1, 2].map(|last| publish(&at(last).to_string(), &format!("key {last}")));
        assert_eq!(found(), [1, 2].map(|last| Some(format!("key {last}"))));
        drop(keys);
        fs::remove_dir(&dir).expect("it is empty");
    }
}
