//! The data directory: the server's identity and credentials. The log and its snapshots, also
//! stored here, belong to `consensus`.
//!
//! ```text
//! format        "meshctl server 1": written last, so a directory without it was never finished
//! server.json   cluster, id, name, known peers
//! ca.pem server.pem seal.key
//!               server.pem holds certificate and key, so that a renewal replaces both at once; before the first renewal
//!               of an older directory the key is in server.key
//! recovered     only from `recover` until the lost servers are removed from the membership
//! removed       the cluster has removed this server, and nothing here is needed any more; not empty if the server ran
//! founding.json only from `init` until the cluster knows its own authority
//! cluster.secret a copy of the cluster secret, if that comes from Secrets Manager
//! restoring/    only while `restore` builds a server, whose files then move up
//! raft/
//! ```

use atomic_file::Durability;
use cluster_state::CertificateAuthority;
use model::ServerId;
use ordered::SharedSort;
use pki::SealKey;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use std::fs::{self, DirBuilder, File};
use std::io;
use std::net::SocketAddr;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

const FORMAT: &str = "meshctl server 1";
/// Size of a test write to a new data directory: more than a join has to write.
const PROBE_BYTES: usize = 64 * 1024;

#[derive(Debug, thiserror::Error)]
pub enum DataDirError {
    #[error(
        "data_dir: {path} already holds server `{name}`; resume it with `meshctl server run`, or choose an empty \
         directory"
    )]
    NotEmpty { path: PathBuf, name: String },
    #[error(
        "data_dir: {path} is not empty but holds no initialized server; if nothing in it is needed, empty it and \
         try again"
    )]
    Unfinished { path: PathBuf },
    #[error(
        "data_dir: {path} holds no server; start a cluster with `meshctl server init` or join one with \
        `meshctl server join`"
    )]
    Empty { path: PathBuf },
    #[error("data_dir: {path} has format `{found}`, this build reads `{FORMAT}`; run the release that wrote it")]
    Format { path: PathBuf, found: String },
    #[error("data_dir: {path} belongs to server `{found}`, not `{expected}`; correct `name` or `data_dir`")]
    OtherName { path: PathBuf, found: String, expected: String },
    #[error("data_dir: {path} is corrupt; restore it, or remove this server and join again under another name")]
    Damaged { path: PathBuf, source: serde_json::Error },
    #[error("data_dir: failed to {action} {path}; check its owner, permissions and free space")]
    Io { action: &'static str, path: PathBuf, source: io::Error },
    #[error(transparent)]
    Seal(#[from] pki::SealError),
}

/// The contents of `server.json`.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct ServerFile {
    /// SHA-256, in hex, of the CA certificate with which the cluster was created or joined.
    pub cluster: String,
    pub id: u64,
    pub name: String,
    pub rpc_advertise: SocketAddr,
    /// Addresses of the other servers when this one joined. Once the log is replayed, the catalog
    /// has newer ones.
    pub peers: Vec<Peer>,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Peer {
    pub id: u64,
    pub rpc_address: SocketAddr,
}

/// The contents of `founding.json`: the values of the cluster's first command, kept until it is committed.
#[derive(Serialize, Deserialize)]
pub struct BootstrapFile {
    pub certificate_der: Vec<u8>,
    pub sealed_key: Vec<u8>,
    pub alloc_range: String,
    pub vip_range: String,
}

pub const API_CERTIFICATE_FILE: &str = "api.pem";

/// Where the audit log is by default.
pub(crate) const AUDIT_DIR: &str = "audit";

/// A server's credentials.
pub struct StoredCredentials {
    pub ca_pem: String,
    pub certificate_pem: String,
    pub key_pem: String,
    pub seal: SealKey,
}

/// A data directory whose state has been checked.
#[derive(Clone)]
pub struct DataDir {
    root: PathBuf,
}

impl DataDir {
    /// For init and join: checks that the directory is empty or does not exist. Changes nothing.
    pub fn open_empty(root: &Path) -> Result<Self, DataDirError> {
        let data_dir = Self { root: root.to_owned() };
        match (data_dir.read_format()?, data_dir.is_empty()?) {
            (Some(_), _) => {
                let name = data_dir.server_file().map_or_else(|_| "?".to_owned(), |record| record.name);
                Err(DataDirError::NotEmpty { path: root.to_owned(), name })
            }
            (None, false) => Err(DataDirError::Unfinished { path: root.to_owned() }),
            (None, true) => Ok(data_dir),
        }
    }

    /// Creates the directory and tests a write, so that no join token is used up for a directory
    /// that cannot hold a server. If this created the directory and it is still empty when the
    /// guard is dropped, the directory is removed.
    pub fn probe(&self) -> Result<ProbeGuard, DataDirError> {
        let created = !self.root.exists();
        self.create()?;
        let guard = ProbeGuard { created: created.then(|| self.root.clone()) };
        self.write("trial", 0o600, &[0; PROBE_BYTES])?;
        self.remove("trial")?;
        Ok(guard)
    }

    /// For resume: checks that the directory holds a server of this format and name.
    pub fn open(root: &Path, name: &str) -> Result<(Self, ServerFile), DataDirError> {
        let data_dir = Self { root: root.to_owned() };
        match data_dir.read_format()? {
            Some(format) if format == FORMAT => {}
            Some(found) => return Err(DataDirError::Format { path: root.to_owned(), found }),
            None if data_dir.is_empty()? => return Err(DataDirError::Empty { path: root.to_owned() }),
            None => return Err(DataDirError::Unfinished { path: root.to_owned() }),
        }
        let record = data_dir.server_file()?;
        if record.name != name {
            let found = record.name;
            let expected = name.to_owned();
            return Err(DataDirError::OtherName { path: root.to_owned(), found, expected });
        }
        Ok((data_dir, record))
    }

    /// Writes the files of a new server. A crash before the end leaves an unfinished directory,
    /// which no start accepts.
    pub fn initialize(
        &self,
        record: &ServerFile,
        credentials: &StoredCredentials,
        bootstrap_file: Option<&BootstrapFile>,
    ) -> Result<(), DataDirError> {
        self.create()?;
        self.write("ca.pem", 0o600, credentials.ca_pem.as_bytes())?;
        self.replace_certificate(&credentials.certificate_pem, &credentials.key_pem)?;
        self.write("seal.key", 0o600, credentials.seal.as_bytes())?;
        if let Some(bootstrap_file) = bootstrap_file {
            self.write("founding.json", 0o600, &to_json(bootstrap_file))?;
        }
        self.write("server.json", 0o600, &to_json(record))?;
        self.write("format", 0o600, FORMAT.as_bytes())
    }

    pub fn server_file(&self) -> Result<ServerFile, DataDirError> {
        self.read_json("server.json")
    }

    /// Replaces certificate and key in one step, because a mismatched pair would prevent the next start.
    pub fn replace_certificate(&self, certificate_pem: &str, key_pem: &str) -> Result<(), DataDirError> {
        self.write("server.pem", 0o600, format!("{certificate_pem}{key_pem}").as_bytes())?;
        self.remove("server.key")
    }

    /// `pem` has the certificate of the HTTP API, its chain and its key.
    pub fn replace_api_certificate(&self, pem: &str) -> Result<(), DataDirError> {
        self.write(API_CERTIFICATE_FILE, 0o600, pem.as_bytes())
    }

    /// Replaces the trusted authorities, for the next start.
    pub fn replace_authorities(&self, ca_pem: &str) -> Result<(), DataDirError> {
        self.write("ca.pem", 0o600, ca_pem.as_bytes())
    }

    pub fn credentials(&self) -> Result<StoredCredentials, DataDirError> {
        let certificate_pem = self.read_text("server.pem")?;
        let key_pem = if certificate_pem.contains("PRIVATE KEY") {
            certificate_pem.clone()
        } else {
            self.read_text("server.key")?
        };
        Ok(StoredCredentials {
            ca_pem: self.read_text("ca.pem")?,
            certificate_pem,
            key_pem,
            seal: SealKey::from_bytes(&self.read("seal.key")?)?,
        })
    }

    /// The bootstrap data from `init`, if the cluster may not know it yet.
    pub fn bootstrap_file(&self) -> Result<Option<BootstrapFile>, DataDirError> {
        if self.root.join("founding.json").exists() { self.read_json("founding.json").map(Some) } else { Ok(None) }
    }

    /// Removes the bootstrap data, once the cluster knows its authority.
    pub fn remove_bootstrap_file(&self) -> Result<(), DataDirError> {
        self.remove("founding.json")
    }

    /// Records that this server is the only survivor of its cluster, so that the next start removes
    /// the others from the membership.
    pub fn mark_recovered(&self) -> Result<(), DataDirError> {
        self.write("recovered", 0o600, b"")
    }

    pub fn was_recovered(&self) -> bool {
        self.root.join("recovered").exists()
    }

    pub fn clear_recovered(&self) -> Result<(), DataDirError> {
        self.remove("recovered")
    }

    /// Records that the cluster has removed this server, and whether it ran as a member until then.
    pub fn mark_removed(&self, ran: bool) -> Result<(), DataDirError> {
        self.write("removed", 0o600, if ran { b"while it ran" } else { b"" })
    }

    pub fn was_removed(&self) -> bool {
        self.root.join("removed").exists()
    }

    /// How long a removed server still has to wait before it rejoins. An operator who removes a running server does not
    /// want it back. One that was offline was probably only considered dead, and may rejoin at once.
    pub fn rejoin_delay(root: &Path, stay_out: Duration) -> Duration {
        let marker = fs::metadata(root.join("removed")).ok().filter(|mark| mark.len() > 0);
        let since = marker.and_then(|mark| mark.modified().ok());
        // After a jump of the clock, the delay starts again.
        since.map_or(Duration::ZERO, |since| stay_out.saturating_sub(since.elapsed().unwrap_or_default()))
    }

    /// Empties the directory if its server was removed from the cluster. Returns whether it was.
    pub fn clear_if_removed(root: &Path) -> Result<bool, DataDirError> {
        let data_dir = Self { root: root.to_owned() };
        if !root.join("removed").exists() {
            return Ok(false);
        }
        for path in data_dir.entries()? {
            // The marker goes last, so that the next start completes an interrupted cleanup.
            if !path.ends_with("removed") {
                let cleared = if path.is_dir() { fs::remove_dir_all(&path) } else { fs::remove_file(&path) };
                cleared.map_err(|source| DataDirError::Io { action: "remove", path, source })?;
            }
        }
        data_dir.remove("removed")?;
        Ok(true)
    }

    /// The copy of the cluster secret, if there is one.
    pub fn cluster_secret(root: &Path) -> Option<String> {
        fs::read_to_string(root.join("cluster.secret")).ok()
    }

    pub fn store_cluster_secret(&self, secret: &str) -> Result<(), DataDirError> {
        if Self::cluster_secret(&self.root).as_deref() == Some(secret) {
            return Ok(());
        }
        self.write("cluster.secret", 0o600, secret.as_bytes())
    }

    /// A data directory inside this one, which may be a mount point. No start accepts this one while that exists.
    pub fn staging_dir(&self) -> PathBuf {
        self.root.join("restoring")
    }

    /// Makes the stopped server in [`DataDir::staging_dir`] the server of this directory.
    pub fn adopt_staged(&self) -> Result<(), DataDirError> {
        let staged = Self { root: self.staging_dir() };
        let mut entries = staged.entries()?;
        entries.shared_sort_by_key(|path| path.ends_with("format"));
        for path in entries {
            let moved = fs::rename(&path, self.root.join(path.file_name().unwrap_or_default()));
            let moved = moved.and_then(|()| File::open(&self.root)?.sync_all());
            moved.map_err(|source| DataDirError::Io { action: "move", path, source })?;
        }
        self.discard_staged();
        Ok(())
    }

    pub fn discard_staged(&self) {
        let _ = fs::remove_dir_all(self.staging_dir()); // the next start reports what is left
    }

    pub fn raft_dir(&self) -> PathBuf {
        self.root.join("raft")
    }

    fn create(&self) -> Result<(), DataDirError> {
        let mut builder = DirBuilder::new();
        builder.recursive(true).mode(0o700).create(&self.root).map_err(|error| self.io("create", "", error))
    }

    fn read_format(&self) -> Result<Option<String>, DataDirError> {
        match fs::read_to_string(self.root.join("format")) {
            Ok(text) => Ok(Some(text.trim().to_owned())),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            Err(error) => Err(self.io("read", "format", error)),
        }
    }

    fn is_empty(&self) -> Result<bool, DataDirError> {
        match self.entries() {
            Err(DataDirError::Io { source, .. }) if source.kind() == io::ErrorKind::NotFound => Ok(true),
            entries => Ok(entries?.is_empty()),
        }
    }

    /// The directory's entries, except `lost+found`, which exists if it is the root of a file system, and the audit
    /// log, which outlasts the server's membership.
    fn entries(&self) -> Result<Vec<PathBuf>, DataDirError> {
        let entries = fs::read_dir(&self.root).and_then(Iterator::collect::<io::Result<Vec<_>>>);
        let paths = entries.map_err(|error| self.io("list", "", error))?.into_iter().map(|entry| entry.path());
        Ok(paths.filter(|path| !path.ends_with("lost+found") && !path.ends_with(AUDIT_DIR)).collect())
    }

    fn read(&self, name: &str) -> Result<Vec<u8>, DataDirError> {
        fs::read(self.root.join(name)).map_err(|error| self.io("read", name, error))
    }

    fn read_text(&self, name: &str) -> Result<String, DataDirError> {
        fs::read_to_string(self.root.join(name)).map_err(|error| self.io("read", name, error))
    }

    fn read_json<T: DeserializeOwned>(&self, name: &str) -> Result<T, DataDirError> {
        let bytes = self.read(name)?;
        serde_json::from_slice(&bytes).map_err(|source| DataDirError::Damaged { path: self.root.join(name), source })
    }

    fn remove(&self, name: &str) -> Result<(), DataDirError> {
        match fs::remove_file(self.root.join(name)) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => Err(self.io("remove", name, error)),
            _ => Ok(()),
        }
    }

    /// Writes a file atomically and durably.
    fn write(&self, name: &str, mode: u32, content: &[u8]) -> Result<(), DataDirError> {
        atomic_file::write(&self.root.join(name), content, mode, Durability::Durable)
            .map_err(|error| self.io("write", name, error))
    }

    fn io(&self, action: &'static str, name: &str, source: io::Error) -> DataDirError {
        DataDirError::Io { action, path: self.root.join(name), source }
    }
}

/// A guard for a directory that may have been created for a test write.
pub struct ProbeGuard {
    created: Option<PathBuf>,
}

impl Drop for ProbeGuard {
    fn drop(&mut self) {
        if let Some(root) = &self.created {
            let _ = fs::remove_dir(root); // fails unless the directory is empty
        }
    }
}

impl BootstrapFile {
    pub fn authority(&self) -> CertificateAuthority {
        CertificateAuthority { certificate_der: self.certificate_der.clone(), sealed_key: self.sealed_key.clone() }
    }
}

impl ServerFile {
    pub fn server_id(&self) -> ServerId {
        ServerId(self.id)
    }
}

fn to_json(value: &impl Serialize) -> Vec<u8> {
    serde_json::to_vec_pretty(value).expect("plain structs with string keys")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_removed_servers_directory_is_emptied_and_no_other() {
        let dir = tempfile::tempdir().unwrap();
        // As in the root directory of a file system.
        fs::create_dir(dir.path().join("lost+found")).unwrap();
        assert!(DataDir::open_empty(dir.path()).is_ok());
        let data_dir = DataDir { root: dir.path().to_owned() };
        data_dir.write("format", 0o600, FORMAT.as_bytes()).unwrap();
        fs::create_dir(data_dir.raft_dir()).unwrap();
        assert!(!DataDir::clear_if_removed(dir.path()).unwrap());
        assert!(DataDir::open_empty(dir.path()).is_err());
        let stays_out = || DataDir::rejoin_delay(dir.path(), Duration::from_secs(3600)) > Duration::ZERO;
        assert!(!stays_out());
        data_dir.mark_removed(false).unwrap();
        assert!(!stays_out(), "it was away, and may return at once");
        data_dir.mark_removed(true).unwrap();
        assert!(stays_out() && DataDir::rejoin_delay(dir.path(), Duration::ZERO).is_zero());
        assert!(DataDir::clear_if_removed(dir.path()).unwrap());
        assert!(DataDir::open_empty(dir.path()).is_ok());
        assert!(dir.path().join("lost+found").exists());
    }

    #[test]
    fn probing_leaves_the_directory_as_it_was() {
        let dir = tempfile::tempdir().unwrap();
        let data_dir = DataDir::open_empty(&dir.path().join("a/s1")).unwrap();
        let guard = data_dir.probe().unwrap();
        assert!(data_dir.root.is_dir() && data_dir.is_empty().unwrap());
        drop(guard);
        assert!(!data_dir.root.exists());

        let guard = data_dir.probe().unwrap();
        data_dir.write("format", 0o600, FORMAT.as_bytes()).unwrap();
        drop(guard);
        assert!(data_dir.root.exists());

        let file = dir.path().join("file");
        fs::write(&file, "").unwrap();
        let error = DataDir { root: file.join("s2") }.probe().err().expect("a file holds no directory");
        assert!(error.to_string().contains("data_dir"), "{error}");
    }
}
