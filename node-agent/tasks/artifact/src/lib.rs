//! Fetches the artifacts of a task and places them into its directory, completely or not at all.
//!
//! ```text
//!  source ─parse─► Plan ─get─► staging/download ─checksum─► unpack ─► staging/tree ─place─► task directory
//! ```
//!
//! Downloads are untrusted. They are collected in a staging directory that no task can see, with limits
//! on size, number of files and time. Only regular files, directories and links that stay inside are
//! accepted. The result is then moved through directory handles that do not follow links, so that an
//! earlier run of the task cannot redirect it.

mod archive;
pub mod beneath;
mod cancel;
mod checksum;
pub mod disk_migration;
mod getter;
mod subdirectory;
mod url;

pub use archive::compression::decoder;
pub use artifact_source::{Compression, PathProblem, SourceError, SourceProblem, redacted};
pub use beneath::{Beneath, BeneathError};

use artifact_source::{Checksum, ChecksumSource, Getter, Plan};
use cancel::{CancelOnDrop, CancelToken};
use http_client::Proxies;
use std::ffi::OsString;
use std::io;
use std::path::{Component, Path, PathBuf};
use std::time::Duration;

const CHECKSUM_FILE_BYTES_MAX: u64 = 16 << 20;
/// The name of a prefetched tree once it is complete.
const READY: &str = "ready";

/// The node's limits for artifacts.
#[derive(Clone, Debug)]
pub struct Policy {
    /// The size of the download.
    pub bytes_max: u64,
    pub unpacked_bytes_max: u64,
    pub files_max: usize,
    /// Time limit for one artifact from start to end, unless its source has one of the following.
    pub time_max: Duration,
    pub git_time_max: Duration,
    pub s3_time_max: Duration,
    pub gcs_time_max: Duration,
    /// Directories of the node that `file://` sources may be read from; none by default.
    pub file_roots: Vec<PathBuf>,
    /// Whether a job may use root's SSH keys and `.netrc`, the node's role at Amazon, and its account at Google.
    pub lends_git_keys: bool,
    pub lends_aws_role: bool,
    pub lends_google_account: bool,
    pub proxies: Proxies,
}

impl Default for Policy {
    fn default() -> Self {
        let time_max = Duration::from_secs(30 * 60);
        Self {
            bytes_max: 10 << 30,
            unpacked_bytes_max: 10 << 30,
            files_max: 100_000,
            time_max,
            git_time_max: time_max,
            s3_time_max: time_max,
            gcs_time_max: time_max,
            file_roots: Vec::new(),
            lends_git_keys: false,
            lends_aws_role: false,
            lends_google_account: false,
            proxies: Proxies::default(),
        }
    }
}

#[derive(Debug, thiserror::Error)]
pub enum ArtifactError {
    #[error(transparent)]
    Source(#[from] SourceError),
    #[error("failed to fetch {url}: {reason}")]
    Get { url: String, reason: String },
    #[error("failed to fetch {url}: HTTP status {status}; check the URL and its permissions")]
    Status { url: String, status: u16 },
    #[error(
        "failed to fetch {url}: access denied; give the job credentials, or add \"{kind}\" to the node's \
         `client.artifact.node_credentials`"
    )]
    NotGranted { url: String, kind: &'static str },
    #[error(
        "checksum mismatch: expected {expected}, got {found}; the artifact has changed, or the job's checksum is outdated"
    )]
    Checksum { expected: String, found: String },
    #[error("archive entry `{name}` {problem}")]
    Entry { name: String, problem: &'static str },
    #[error("failed to read the archive: {0}")]
    Archive(String),
    #[error("{what} is larger than {bytes} bytes, the node's limit for artifacts")]
    TooLarge { what: &'static str, bytes: u64 },
    #[error("the archive has more than {0} entries")]
    TooManyEntries(usize),
    #[error("timed out after {}s", .0.as_secs_f64())]
    Timeout(Duration),
    #[error(
        "`{}` is a reserved name in the task's directory; set `destination` to a directory such as local/", .0.display()
    )]
    ReservedName(OsString),
    #[error("`{0}` not found in the artifact")]
    NoSubdirectory(String),
    #[error("invalid glob `{0}`; close each `[`, or escape it with a backslash")]
    InvalidGlob(String),
    #[error("`{pattern}` matches {count} entries of the artifact; it must match exactly one")]
    AmbiguousGlob { pattern: String, count: usize },
    #[error("checksum file {list} has no entry for {path}; check both URLs")]
    NotListed { list: String, path: String },
    #[error(transparent)]
    Place(#[from] BeneathError),
    #[error("failed to {action} {path}")]
    Io {
        action: &'static str,
        path: PathBuf,
        #[source]
        source: io::Error,
    },
}

impl ArtifactError {
    /// Whether a retry cannot help.
    pub fn is_final(&self) -> bool {
        match self {
            Self::Source(_)
            | Self::Checksum { .. }
            | Self::Entry { .. }
            | Self::TooLarge { .. }
            | Self::TooManyEntries(_) => true,
            Self::ReservedName(_) | Self::NoSubdirectory(_) | Self::Place(_) => true,
            Self::InvalidGlob(_) | Self::AmbiguousGlob { .. } | Self::NotListed { .. } => true,
            // A failed request may succeed later: the server may be starting, or the upload may not have finished.
            Self::NotGranted { .. } => false,
            Self::Status { .. } | Self::Get { .. } | Self::Archive(_) | Self::Timeout(_) | Self::Io { .. } => false,
        }
    }

    fn io(action: &'static str, path: &Path) -> impl Fn(io::Error) -> Self {
        move |source| Self::Io { action, path: path.to_owned(), source }
    }
}

/// An artifact to fetch.
#[derive(Clone, Copy, Debug)]
pub struct Request<'a> {
    pub artifact: &'a model::Artifact,
    /// The task's directory; nothing is written outside of it.
    pub task_dir: &'a Path,
    /// Temporary directory for this artifact alone, on the same file system. Emptied before and after use.
    pub staging: &'a Path,
    /// Where [`prefetch`] may have left the artifact, on the same file system. It is removed.
    pub prefetched: Option<&'a Path>,
    /// Top-level names in `task_dir` that are mount points in the task, or that the node uses itself.
    pub reserved_names: &'a [OsString],
    /// User and group to own the fetched files.
    pub owner: Option<(u32, u32)>,
    pub policy: &'a Policy,
}

/// What was added to the task's directory.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Placed {
    pub files: usize,
    pub bytes: u64,
}

/// Fetches an artifact. Dropping the future aborts it; leftovers are removed by the next attempt.
pub async fn fetch(request: Request<'_>) -> Result<Placed, ArtifactError> {
    let plan = Plan::of(request.artifact)?;
    let ready = request.prefetched.map(|dir| dir.join(READY)).filter(|tree| tree.is_dir());
    let tree = match ready {
        Some(tree) => Ok(tree),
        None => stage(&request, &plan).await,
    };
    let target = Target {
        task_dir: request.task_dir.to_owned(),
        destination: request.artifact.destination.clone(),
        reserved_names: request.reserved_names.to_vec(),
        owner: request.owner,
    };
    let placed = on_thread(move |cancel| {
        // What is moved only in part must not be taken for complete by the next attempt.
        let tree = tree?;
        let taken = tree.with_file_name("taken");
        std::fs::rename(&tree, &taken).map_err(ArtifactError::io("move", &tree))?;
        place(&plan, &taken, &target, cancel)
    })
    .await;
    let cleaned = request.prefetched.into_iter().chain([request.staging]).try_for_each(clear);
    placed.and_then(|placed| cleaned.map(|()| placed))
}

/// The directory in `dir` whose entries a prefetched artifact will put at its destination. `None` if it becomes one file.
pub fn prefetched_tree(artifact: &model::Artifact, dir: &Path) -> Option<PathBuf> {
    let plan = Plan::of(artifact).ok().filter(|plan| !plan.is_one_file)?;
    match &plan.subdirectory {
        None => Some(dir.join(READY)),
        Some(pattern) => subdirectory::select(&dir.join(READY), pattern).ok(),
    }
}

/// Downloads, verifies and unpacks an artifact in `dir`, for a later [`fetch`].
pub async fn prefetch(artifact: &model::Artifact, policy: &Policy, dir: &Path) -> Result<(), ArtifactError> {
    let plan = Plan::of(artifact)?;
    let request =
        Request { artifact, task_dir: dir, staging: dir, prefetched: None, reserved_names: &[], owner: None, policy };
    let outcome = stage(&request, &plan).await.and_then(|tree| {
        plan.subdirectory.as_ref().map(|pattern| subdirectory::select(&tree, pattern)).transpose()?;
        std::fs::rename(&tree, dir.join(READY)).map_err(ArtifactError::io("move", &tree))
    });
    if outcome.is_err() {
        clear(dir)?;
    }
    outcome
}

/// Returns the directory with the artifact's files.
async fn stage(request: &Request<'_>, plan: &Plan) -> Result<PathBuf, ArtifactError> {
    let limit = match &plan.getter {
        Getter::Http(_) | Getter::File(_) => request.policy.time_max,
        Getter::Git(_) => request.policy.git_time_max,
        Getter::Bucket(location) if location.api == artifact_source::bucket::Api::Gcs => request.policy.gcs_time_max,
        Getter::Bucket(_) => request.policy.s3_time_max,
    };
    tokio::time::timeout(limit, download_and_unpack(request, plan)).await.map_err(|_| ArtifactError::Timeout(limit))?
}

async fn download_and_unpack(request: &Request<'_>, plan: &Plan) -> Result<PathBuf, ArtifactError> {
    clear(request.staging)?;
    std::fs::create_dir_all(request.staging).map_err(ArtifactError::io("create", request.staging))?;
    let [download, tree, ssh_key] = ["download", "tree", "ssh-key"].map(|name| request.staging.join(name));
    let staging = Staging { download, tree, ssh_key };
    let checksum = expected_checksum(request, plan, &staging).await?;
    let fetched = get(&plan.getter, plan, request, &staging).await?;

    let plan = plan.clone();
    let policy = request.policy.clone();
    on_thread(move |cancel| {
        if fetched == Fetched::File {
            checksum.iter().try_for_each(|expected| checksum::verify(&staging.download, expected, cancel))?;
            archive::unpack(&plan, &staging, &policy, cancel)?;
        }
        archive::check_tree(&staging.tree, &policy)?;
        Ok(staging.tree)
    })
    .await
}

/// Runs work that only reads and writes files. Dropping the future cancels it.
async fn on_thread<T: Send + 'static>(
    work: impl FnOnce(&CancelToken) -> Result<T, ArtifactError> + Send + 'static,
) -> Result<T, ArtifactError> {
    let running = CancelOnDrop::default();
    let cancel = running.token();
    let finished = tokio::task::spawn_blocking(move || work(&cancel)).await;
    finished.unwrap_or_else(|error| Err(ArtifactError::Archive(error.to_string())))
}

/// Paths in the staging directory.
struct Staging {
    download: PathBuf,
    tree: PathBuf,
    ssh_key: PathBuf,
}

/// Which path of [`Staging`] a getter has filled.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Fetched {
    File,
    Tree,
}

async fn get(getter: &Getter, plan: &Plan, request: &Request<'_>, staging: &Staging) -> Result<Fetched, ArtifactError> {
    let Request { artifact, policy, .. } = *request;
    let client = getter::http::Client { artifact, proxies: &policy.proxies };
    match getter {
        Getter::Http(url) => client.get(url, None, policy.bytes_max, &staging.download).await.map(|_| Fetched::File),
        Getter::Bucket(location) => {
            getter::bucket::get(location, client, plan.may_be_directory(), staging, policy).await
        }
        Getter::File(path) => copy_file(path, policy, &staging.download).map(|()| Fetched::File),
        Getter::Git(repository) => {
            getter::git::fetch(repository, plan.subdirectory.as_deref(), staging, policy).await.map(|()| Fetched::Tree)
        }
    }
}

async fn expected_checksum(
    request: &Request<'_>,
    plan: &Plan,
    staging: &Staging,
) -> Result<Option<Checksum>, ArtifactError> {
    let (list, redacted_url, path) = match &plan.checksum {
        None => return Ok(None),
        Some(ChecksumSource::Inline(checksum)) => return Ok(Some(checksum.clone())),
        Some(ChecksumSource::Listed { list, redacted_url, path }) => (list, redacted_url, path),
    };
    let policy = Policy { bytes_max: CHECKSUM_FILE_BYTES_MAX, ..request.policy.clone() };
    get(list, plan, &Request { policy: &policy, ..*request }, staging).await?;
    let text = std::fs::read(&staging.download).map_err(ArtifactError::io("read", &staging.download))?;
    let found = Checksum::find(&String::from_utf8_lossy(&text), path);
    found.map(Some).ok_or_else(|| ArtifactError::NotListed { list: redacted_url.clone(), path: path.clone() })
}

/// Where the files go; see [`Request`].
struct Target {
    task_dir: PathBuf,
    destination: String,
    reserved_names: Vec<OsString>,
    owner: Option<(u32, u32)>,
}

/// Moves the wanted part of the staging tree into the task's directory.
fn place(plan: &Plan, tree: &Path, target: &Target, cancel: &CancelToken) -> Result<Placed, ArtifactError> {
    let chosen = match &plan.subdirectory {
        None => tree.to_owned(),
        Some(pattern) => subdirectory::select(tree, pattern)?,
    };
    target.check_reserved_names(&chosen)?;
    cancel.check().map_err(ArtifactError::io("install", &chosen))?;
    let Target { task_dir, destination, owner, .. } = target;
    Ok(Beneath::open(task_dir)?.install(&chosen, destination, plan.is_one_file, *owner)?)
}

impl Target {
    /// Refuses files that would get a reserved name at the top of the task's directory.
    fn check_reserved_names(&self, chosen: &Path) -> Result<(), ArtifactError> {
        if Path::new(&self.destination).components().any(|part| part != Component::CurDir) {
            return Ok(());
        }
        let entries = std::fs::read_dir(chosen).into_iter().flatten().flatten().map(|entry| entry.file_name());
        let mut names = entries.chain(chosen.file_name().filter(|_| !chosen.is_dir()).map(OsString::from));
        names
            .find(|name| self.reserved_names.contains(name))
            .map_or(Ok(()), |name| Err(ArtifactError::ReservedName(name)))
    }
}

fn copy_file(path: &Path, policy: &Policy, download: &Path) -> Result<(), ArtifactError> {
    let url = || format!("file://{}", path.display());
    let get = |reason: String| ArtifactError::Get { url: url(), reason };
    let real = path.canonicalize().map_err(|error| get(error.to_string()))?;
    let allowed =
        policy.file_roots.iter().filter_map(|root| root.canonicalize().ok()).any(|root| real.starts_with(root));
    if !allowed {
        let reason = "the path is not allowed on this node; add its directory to the agent's --artifact-dir";
        return Err(get(reason.to_owned()));
    }
    let meta = real.metadata().map_err(|error| get(error.to_string()))?;
    if !meta.is_file() {
        return Err(get("not a regular file; pack a directory into an archive".to_owned()));
    }
    if meta.len() > policy.bytes_max {
        return Err(ArtifactError::TooLarge { what: "the file", bytes: policy.bytes_max });
    }
    std::fs::copy(&real, download).map_err(|error| get(error.to_string()))?;
    Ok(())
}

fn clear(staging: &Path) -> Result<(), ArtifactError> {
    match std::fs::remove_dir_all(staging) {
        Err(source) if source.kind() != io::ErrorKind::NotFound => {
            Err(ArtifactError::Io { action: "empty", path: staging.to_owned(), source })
        }
        _ => Ok(()),
    }
}
