//! The token of `meshctl login`, in a file that only its user can read. Each address has its own file, so a token is
//! never sent to another cluster.

use super::env_var;
use anyhow::{Context, Result};
use atomic_file::{AtomicFile, Durability};
use serde::{Deserialize, Serialize};
use std::fs::{DirBuilder, File};
use std::io::Read;
use std::os::unix::fs::{DirBuilderExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::sync::Once;

const FILE_BYTES_MAX: u64 = 64 << 10;

#[derive(Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct SavedLogin {
    pub address: String,
    /// The region that has issued the token, if that is not the address's own.
    pub region: Option<String>,
    #[serde(rename = "SecretID")]
    pub secret: String,
    pub expiration_time: Option<String>,
}

impl SavedLogin {
    pub fn load(address: &str) -> Option<Self> {
        Self::load_from(&directory()?, address)
    }

    /// Returns the file's path.
    pub fn save(&self) -> Result<PathBuf> {
        self.save_to(&directory().context("failed to save the token: HOME is not set; set it, or use -no-save")?)
    }

    pub fn remove(&self) -> Result<()> {
        let Some(path) = directory().map(|directory| path_in(&directory, &self.address)) else { return Ok(()) };
        std::fs::remove_file(&path).with_context(|| format!("failed to remove {}", path.display()))
    }

    pub fn has_expired(&self) -> bool {
        let expiry = self.expiration_time.as_deref().and_then(|time| time.parse::<jiff::Timestamp>().ok());
        expiry.is_some_and(|expiry| expiry <= jiff::Timestamp::now())
    }

    fn load_from(directory: &Path, address: &str) -> Option<Self> {
        static WARNED: Once = Once::new();
        let path = path_in(directory, address);
        let file = File::open(&path).ok()?;
        // Under sudo, HOME may be another user's.
        let metadata = file.metadata().ok().filter(|metadata| metadata.uid() == nix::unistd::geteuid().as_raw())?;
        let read = serde_json::from_reader::<_, Self>(std::io::BufReader::new(file.take(FILE_BYTES_MAX))).ok();
        let usable = read.filter(|login| login.address == address && metadata.mode() & 0o077 == 0);
        if usable.is_none() {
            let problem = "it is damaged, or others can read it; run `meshctl login` again";
            WARNED.call_once(|| eprintln!("warning: ignoring {}: {problem}", path.display()));
        }
        usable
    }

    fn save_to(&self, directory: &Path) -> Result<PathBuf> {
        let path = path_in(directory, &self.address);
        let created = DirBuilder::new().recursive(true).mode(0o700).create(directory);
        created.with_context(|| format!("failed to create {}; fix that, or use -no-save", directory.display()))?;
        write_private(&path, &serde_json::to_vec(self)?)?;
        Ok(path)
    }
}

/// Replaces a file at once with one that only its owner can read.
pub fn write_private(path: &Path, content: &[u8]) -> Result<()> {
    AtomicFile::create_unique(path)
        .and_then(|file| file.commit_with(content, Durability::Unsynced))
        .with_context(|| format!("failed to write {}", path.display()))
}

fn directory() -> Option<PathBuf> {
    let state = env_var("XDG_STATE_HOME").map(PathBuf::from).filter(|path| path.is_absolute());
    Some(state.or_else(|| Some(Path::new(&env_var("HOME")?).join(".local/state")))?.join("meshctl/logins"))
}

fn path_in(directory: &Path, address: &str) -> PathBuf {
    let name = hex::encode(&pki::sha256(address.as_bytes())[..16]);
    directory.join(name + ".json")
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::fs::PermissionsExt;

    #[test]
    fn a_login_is_private_and_only_for_its_address() {
        let home = tempfile::tempdir().unwrap();
        let directory = home.path().join("a/logins");
        let address = "https://a.example:4646";
        let expiration_time = Some("2001-01-01T00:00:00Z".to_owned());
        let login = SavedLogin { address: address.to_owned(), region: None, secret: "s".to_owned(), expiration_time };
        let path = login.save_to(&directory).unwrap();
        assert_eq!([&directory, &path].map(|path| path.metadata().unwrap().mode() & 0o777), [0o700, 0o600]);
        assert!(login.has_expired());
        assert_eq!(SavedLogin::load_from(&directory, address), Some(login));
        for other in ["http://a.example:4646", "https://a.example:4647", "https://b.example:4646"] {
            assert_eq!(SavedLogin::load_from(&directory, other), None);
        }
        std::fs::set_permissions(&path, std::fs::Permissions::from_mode(0o644)).unwrap();
        assert_eq!(SavedLogin::load_from(&directory, address), None);
    }
}
