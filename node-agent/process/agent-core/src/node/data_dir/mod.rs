//! The data directory: its format version, the node's certificate, and the files of allocations.
//!
//! ```text
//! <data_dir>/format            meshctl-agent 1
//!            state.redb        the agent's state, see `store`
//!            ca.pem certificate.pem         certificate and key share a file, so that a renewal is atomic; a
//!                                           legacy key.pem is read until the first renewal
//!            alloc/<allocation id>/alloc/{data,logs,tmp}
//!                                  <task>/{control,local,secrets}     created by `drivers::Directories`
//!                                  .log-sinks/                        checkpoints of `log_shipper`
//!                               `alloc` is a link if `alloc_dir` is configured
//!            contact            its modification time is the last contact to a server, for `stop_on_client_after`
//!            wireguard.key      the private key, if the node uses WireGuard
//!            self-drain         from a drain that the node started itself until it is eligible again
//!            routing.cache      the last routes, for a start without servers, see `daemons::ingress`
//!            dns-rules.json     which names DNS may reveal, for the same
//!            fences.json        the addresses that services have left, see `agent_avoidance`
//!            failing.json       the instances that the node finds failing, likewise
//!            addresses.json     the addresses from pools that the node announces, see `agent_addresses`
//!            host-settings      kernel settings as they were before the agent changed them, see `agent_net`
//!            resolver/          socket and log of the DNS daemon
//!            ingress/           socket and log of the HTTP ingress
//!            connect/           socket and log of the service mesh
//!            csi/               sockets and mounts of storage plugins, see `allocs::csi::paths`
//!            cni/               how CNI plugins connected allocations, see `allocs::cni`
//!            host_volume…/      dynamic host volumes, their records and plugins, see `allocs::host_volumes`
//!            images/            locks and records of container images
//! ```

pub mod access;
pub mod processes;

use atomic_file::{Durability, PRIVATE};
use drivers::Directories;
use model::{AllocId, Allocation, NodeId, Task, TaskDriver};
use std::fs::{self, DirBuilder, Permissions};
use std::io;
use std::os::unix::fs::{DirBuilderExt, PermissionsExt};
use std::path::{Path, PathBuf};

const FORMAT: &str = "meshctl-agent 1";

#[derive(Debug, thiserror::Error)]
pub enum DataDirError {
    #[error("data_dir: {0} must be an absolute path")]
    NotAbsolute(PathBuf),
    #[error("data_dir: {0} is not a directory")]
    NotADirectory(PathBuf),
    #[error("data_dir: {0} is not empty and is not an agent's data directory; choose an empty or new directory")]
    Foreign(PathBuf),
    #[error(
        "data_dir: {path} has format `{found}`, but this build reads `{FORMAT}`; choose another directory, or use the release \
         that wrote it"
    )]
    Format { path: PathBuf, found: String },
    #[error(
        "alloc_dir: {0} still has files of allocations; restore the former setting, drain the node and run `meshctl \
         agent purge` before changing it"
    )]
    AllocsElsewhere(PathBuf),
    #[error("data_dir: failed to access {path}")]
    Io { path: PathBuf, source: io::Error },
}

#[derive(Clone, Debug)]
pub struct DataDir {
    root: PathBuf,
    allocs: PathBuf,
}

impl DataDir {
    /// Checks the directory without changing anything. It need not exist yet.
    pub fn inspect(root: &Path) -> Result<Self, DataDirError> {
        let path = || root.to_owned();
        if !root.is_absolute() {
            return Err(DataDirError::NotAbsolute(path()));
        }
        if root.exists() && !root.is_dir() {
            return Err(DataDirError::NotADirectory(path()));
        }
        match fs::read_to_string(root.join("format")) {
            Ok(found) if found.trim() == FORMAT => Ok(Self::at(root)),
            Ok(found) => Err(DataDirError::Format { path: path(), found: found.trim().to_owned() }),
            Err(error) if error.kind() == io::ErrorKind::NotFound && is_empty(root) => Ok(Self::at(root)),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Err(DataDirError::Foreign(path())),
            Err(source) => Err(DataDirError::Io { path: path(), source }),
        }
    }

    fn at(root: &Path) -> Self {
        let allocs = root.join("alloc");
        Self { root: root.to_owned(), allocs: fs::read_link(&allocs).unwrap_or(allocs) }
    }

    /// Keeps the allocations' files below `alloc_dir` from now on, or in the data directory. They get a subdirectory,
    /// because everything in it that belongs to no allocation of this node is deleted.
    pub fn with_alloc_dir(self, alloc_dir: Option<&Path>, node: NodeId) -> Result<Self, DataDirError> {
        let link = self.root.join("alloc");
        let wanted = alloc_dir.map_or_else(|| link.clone(), |dir| dir.join(format!("meshctl-{}", node.short())));
        if wanted == self.allocs {
            return Ok(self);
        }
        if !wanted.is_absolute() {
            return Err(DataDirError::NotAbsolute(wanted));
        }
        if fs::read_dir(&self.allocs).is_ok_and(|mut entries| entries.next().is_some()) {
            return Err(DataDirError::AllocsElsewhere(self.allocs));
        }
        let relink = || {
            fs::remove_dir(&self.allocs)?;
            if self.allocs != link {
                fs::remove_file(&link)?;
            }
            if wanted == link { Ok(()) } else { std::os::unix::fs::symlink(&wanted, &link) }
        };
        relink().map_err(|source| DataDirError::Io { path: link.clone(), source })?;
        Self::open(&self.root)
    }

    /// Whether no agent has ever used this directory.
    pub fn is_new(&self) -> bool {
        !self.root.join("format").exists()
    }

    pub fn open(root: &Path) -> Result<Self, DataDirError> {
        let dir = Self::inspect(root)?;
        dir.create().map_err(|source| DataDirError::Io { path: root.to_owned(), source })?;
        Ok(dir)
    }

    /// Creates the directories. Mode 0711 where tasks of other users pass through to their own directories,
    /// 0700 for the agent's files.
    fn create(&self) -> io::Result<()> {
        DirBuilder::new().recursive(true).mode(0o711).create(self.allocs())?;
        fs::set_permissions(&self.root, Permissions::from_mode(0o711))?;
        create_dir(&self.root.join("images"), 0o700)?;
        if !self.root.join("format").exists() {
            write_private(&self.root.join("format"), FORMAT.as_bytes())?;
            super::kept_settings::KeptSettings::mark_complete(&self.root)?;
        }
        Ok(())
    }

    pub fn root(&self) -> &Path {
        &self.root
    }

    pub fn state_file(&self) -> PathBuf {
        self.root.join("state.redb")
    }

    pub fn contact_file(&self) -> PathBuf {
        self.root.join("contact")
    }

    pub fn allocs(&self) -> PathBuf {
        self.allocs.clone()
    }

    pub fn alloc(&self, id: AllocId) -> PathBuf {
        self.allocs().join(id.to_string())
    }

    /// Creates an allocation's directory, which only root may enter until a task needs more; see `access.rs`. An
    /// existing world-accessible one is restricted to the users that its tasks run as.
    pub fn create_alloc_dir(&self, alloc: &Allocation) -> io::Result<()> {
        let dir = self.alloc(alloc.id);
        DirBuilder::new().recursive(true).mode(0o700).create(&dir)?;
        if !access::is_world_accessible(&dir)? {
            return Ok(());
        }
        let tasks = alloc.task_group().into_iter().flat_map(|group| &group.tasks).filter(|task| opens_by_path(task));
        let users = tasks.flat_map(|task| access::users_of_task(&dir, &task.name)).collect();
        // Its tasks may be running, and must not fail because of this.
        if let Err(error) = access::grant(&dir, &users) {
            tracing::warn!(alloc = %alloc.id, %error, "failed to restrict access to the allocation's directory");
        }
        Ok(())
    }

    /// Restricts the directories of allocations that the agent has no record of to root.
    pub fn restrict_unknown_allocs(&self, is_known: impl Fn(AllocId) -> bool) {
        let entries = fs::read_dir(self.allocs()).into_iter().flatten().flatten();
        let ids = entries.filter_map(|entry| entry.file_name().to_str()?.parse().ok());
        for id in ids.filter(|id| !is_known(*id)) {
            if let Err(error) = fs::set_permissions(self.alloc(id), Permissions::from_mode(0o700)) {
                tracing::warn!(alloc = %id, %error, "failed to restrict access to the allocation's directory");
            }
        }
    }

    /// Directory of the tasks' output.
    pub fn logs(&self, id: AllocId) -> PathBuf {
        self.alloc(id).join("alloc/logs")
    }

    pub fn has_tasks(&self) -> bool {
        fs::read_dir(self.allocs()).into_iter().flatten().flatten().any(|alloc| has_tasks(&alloc.path()))
    }

    pub fn has_certificate(&self) -> bool {
        self.root.join("certificate.pem").exists()
    }

    /// The node that the stored certificate names.
    pub fn certified_node_id(&self) -> Option<NodeId> {
        self.read_certificate().ok()?.node_id()
    }

    pub fn remove_certificate(&self) -> io::Result<()> {
        match fs::remove_file(self.root.join("certificate.pem")) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
            _ => Ok(()),
        }
    }

    /// Reads the CA, certificate and key as they were written.
    pub fn read_certificate(&self) -> io::Result<CertificateFiles> {
        let read = |name: &str| fs::read_to_string(self.root.join(name));
        let certificate = read("certificate.pem")?;
        let key = if certificate.contains("PRIVATE KEY") { certificate.clone() } else { read("key.pem")? };
        Ok(CertificateFiles { ca: read("ca.pem")?, certificate, key })
    }

    /// Writes the CA, certificate and key. The certificate comes last, in one file with its key: once it
    /// exists, the set is complete.
    pub fn write_certificate(&self, files: &CertificateFiles) -> io::Result<()> {
        self.write_ca_bundle(&files.ca)?;
        self.renew_certificate(&files.certificate, &files.key)
    }

    /// Replaces the CA certificates that this node trusts.
    pub fn write_ca_bundle(&self, ca: &str) -> io::Result<()> {
        write_private(&self.root.join("ca.pem"), ca.as_bytes())
    }

    pub fn renew_certificate(&self, certificate: &str, key: &str) -> io::Result<()> {
        let pair = format!("{certificate}{key}");
        write_private(&self.root.join("certificate.pem"), pair.as_bytes())?;
        fs::File::open(&self.root)?.sync_all()?;
        match fs::remove_file(self.root.join("key.pem")) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
            _ => Ok(()),
        }
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CertificateFiles {
    pub ca: String,
    pub certificate: String,
    pub key: String,
}

impl CertificateFiles {
    /// `None` unless the files are valid credentials of an agent.
    pub fn node_id(&self) -> Option<NodeId> {
        let credentials = pki::Credentials::from_pem(&self.ca, &self.certificate, &self.key).ok()?;
        let (role, name) = credentials.identity().ok()?;
        name.parse().ok().filter(|_| role == model::Role::Agent)
    }
}

/// The directories of an allocation's tasks. The shared directory and disk downloads are excluded: tasks and other
/// nodes write there, so a `control` or `secrets` entry in them cannot be trusted.
pub fn task_dirs(alloc: &Path) -> Vec<PathBuf> {
    let shared = Directories::under(alloc, "").alloc;
    let entries = fs::read_dir(alloc).into_iter().flatten().flatten();
    let named = entries.filter(|entry| !entry.file_name().as_encoded_bytes().starts_with(b"."));
    named.map(|entry| entry.path()).filter(|path| *path != shared).collect()
}

/// Whether tasks still use an allocation's directory: a task's control directory exists until its end has been recorded.
pub fn has_tasks(alloc: &Path) -> bool {
    task_dirs(alloc).iter().any(|task| task.join("control").exists())
}

/// Whether the task opens its files by their paths on the node. All other tasks have their directories mounted by root.
fn opens_by_path(task: &Task) -> bool {
    matches!(task.driver, TaskDriver::RawExec(_))
}

/// Creates a directory and sets its mode, even if it exists already.
fn create_dir(path: &Path, mode: u32) -> io::Result<()> {
    DirBuilder::new().recursive(true).mode(mode).create(path)?;
    fs::set_permissions(path, Permissions::from_mode(mode))
}

fn is_empty(dir: &Path) -> bool {
    fs::read_dir(dir).map_or(true, |mut entries| entries.next().is_none())
}

/// Replaces a file atomically, readable only by root.
pub fn write_private(path: &Path, content: &[u8]) -> io::Result<()> {
    atomic_file::write(path, content, PRIVATE, Durability::Intact)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fixtures::allocation;
    use model::ExecConfig;
    use std::sync::Arc;

    #[test]
    fn a_foreign_or_newer_directory_is_rejected() {
        let dir = tempfile::tempdir().unwrap();
        fs::write(dir.path().join("thesis.doc"), "x").unwrap();
        assert!(matches!(DataDir::open(dir.path()), Err(DataDirError::Foreign(_))));
        fs::write(dir.path().join("format"), "meshctl-agent 2\n").unwrap();
        assert!(matches!(DataDir::open(dir.path()), Err(DataDirError::Format { .. })));
        assert!(matches!(DataDir::inspect(Path::new("data")), Err(DataDirError::NotAbsolute(_))));
    }

    fn mode(path: &Path) -> u32 {
        fs::metadata(path).unwrap().permissions().mode() & 0o777
    }

    #[test]
    #[ignore = "needs root"]
    fn new_and_existing_allocation_directories_are_restricted() {
        let dir = tempfile::tempdir().unwrap();
        let data = DataDir::open(&dir.path().join("new")).unwrap();
        let [mut new, mut old, unknown] = [1, 2, 3].map(allocation);
        for alloc in [&mut new, &mut old] {
            Arc::make_mut(&mut alloc.job).groups[0].tasks[0].driver = TaskDriver::RawExec(ExecConfig::default());
        }
        [old.id, unknown.id].into_iter().for_each(|id| create_dir(&data.alloc(id), 0o711).unwrap());
        let secrets = Directories::under(&data.alloc(old.id), &old.job.groups[0].tasks[0].name).secrets;
        create_dir(&secrets, 0o700).unwrap();
        std::os::unix::fs::chown(secrets, Some(7001), Some(7001)).unwrap();
        [&new, &old].into_iter().for_each(|alloc| data.create_alloc_dir(alloc).unwrap());
        data.restrict_unknown_allocs(|id| id != unknown.id);
        // With an ACL, the group's bits are its mask.
        assert_eq!([new, old, unknown].map(|alloc| mode(&data.alloc(alloc.id))), [0o700, 0o710, 0o700]);
    }

    #[test]
    fn shared_and_download_directories_are_not_task_directories() {
        let dir = tempfile::tempdir().unwrap();
        let make = |path: &str| fs::create_dir_all(dir.path().join(path)).unwrap();
        ["alloc/control", ".arriving/control", "web/control"].into_iter().for_each(make);
        assert_eq!(task_dirs(dir.path()), [dir.path().join("web")]);
    }

    #[test]
    fn keys_are_private_and_round_trip() {
        let dir = tempfile::tempdir().unwrap();
        let data = DataDir::open(&dir.path().join("new")).unwrap();
        assert!(!data.has_certificate());
        // The legacy layout, with a separate key file.
        for (name, text) in [("ca.pem", "a"), ("certificate.pem", "b"), ("key.pem", "c")] {
            fs::write(data.root().join(name), text).unwrap();
        }
        let files = CertificateFiles { ca: "a".into(), certificate: "b".into(), key: "c".into() };
        assert_eq!(data.read_certificate().unwrap(), files);
        let renewed = CertificateFiles { key: "PRIVATE KEY d".into(), ..files };
        data.write_certificate(&renewed).unwrap();
        let again = DataDir::open(data.root()).unwrap().read_certificate().unwrap();
        assert_eq!((again.certificate.as_str(), again.key.as_str()), ("bPRIVATE KEY d", "bPRIVATE KEY d"));
        assert!(!data.root().join("key.pem").exists());
        assert_eq!(mode(&data.root().join("certificate.pem")), 0o600);
    }

    #[test]
    fn allocations_move_to_a_subdirectory_of_alloc_dir_only_while_there_are_none() {
        let dir = tempfile::tempdir().unwrap();
        let root = dir.path().join("data");
        let other = dir.path().join("other");
        let node = NodeId::from_random(1);
        let open = |alloc_dir| DataDir::open(&root).unwrap().with_alloc_dir(alloc_dir, node);
        let allocs = open(Some(&other)).unwrap().allocs();
        assert!(allocs.is_dir() && allocs.parent() == Some(&other), "{allocs:?}");
        assert_eq!(DataDir::inspect(&root).unwrap().allocs(), allocs, "a purge finds it without the setting");
        fs::create_dir(allocs.join("one")).unwrap();
        assert!(matches!(open(None), Err(DataDirError::AllocsElsewhere(_))));
        fs::remove_dir(allocs.join("one")).unwrap();
        assert_eq!((open(None).unwrap().allocs(), allocs.exists()), (root.join("alloc"), false));
    }
}
