//! Why an image could not be fetched or stored.

use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

#[derive(Debug, thiserror::Error)]
#[error("image {image}")]
pub struct FetchError {
    pub image: String,
    #[source]
    pub cause: Error,
}

#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error("invalid name: {0}; expected [registry/]repository[:tag][@sha256:digest]")]
    InvalidName(String),
    #[error("failed to ask the servers whether it is a pushed image: {0}")]
    UnknownOrigin(String),
    #[error("failed to transfer the pushed image")]
    Transfer(#[source] io::Error),
    #[error(
        "the namespace's pushed images would exceed {} MiB; remove some with `meshctl image remove`, or raise \
         `server.max_pushed_images_mb`", .0 >> 20
    )]
    OverQuota(u64),
    #[error("request to {host} failed")]
    Request {
        host: String,
        #[source]
        source: http_client::Error,
    },
    #[error(
        "failed to verify the certificate of {host} ({cause}); set `ca_file` of this registry in `client.containers`"
    )]
    Certificate { host: String, cause: String },
    #[error("{host} does not use TLS; if that is intended, set `insecure` of this registry in `client.containers`")]
    NoTls { host: String },
    #[error("the download from {host} was interrupted: {cause}")]
    Interrupted { host: String, cause: String },
    #[error("access denied by {host} ({detail}); check the image's name and `auth`")]
    Denied { host: String, detail: String },
    #[error("failed to get the node's registry credentials (check `auth` in the agent's configuration)")]
    Credentials(#[source] docker_client::CredentialsError),
    #[error("not found on {host} ({detail}); check the image's name and tag")]
    NotFound { host: String, detail: String },
    #[error(
        "{host} limits the rate of pulls ({detail}) and asks to wait {}s; use credentials or a mirror, or raise \
         image_pull_timeout",
        wait.as_secs()
    )]
    RateLimited { host: String, detail: String, wait: Duration },
    #[error("{host} answered with {detail}")]
    Status { host: String, detail: String },
    #[error("invalid {what}: {problem}")]
    Invalid { what: &'static str, problem: String },
    #[error(
        "it is not built for {wanted}, only for {available}; use another image, or add a constraint on `attr.cpu.arch`"
    )]
    MissingPlatform { wanted: String, available: String },
    #[error(
        "digest mismatch: expected {expected}, but the content has {actual}; it was damaged on the way, or in the registry; if this recurs, push the image again"
    )]
    DigestMismatch { expected: String, actual: String },
    #[error("layer {digest}")]
    Layer {
        digest: String,
        #[source]
        source: Box<Error>,
    },
    #[error("entry `{path}` {problem}; rebuild the image")]
    UnsafeEntry { path: String, problem: &'static str },
    #[error("failed to read the archive")]
    Archive(#[source] io::Error),
    #[error(
        "the image expands to more than {} MiB; if it is that large, raise `client.containers.max_image_size_mb`",
        bytes_max >> 20
    )]
    TooLarge { bytes_max: u64 },
    #[error("the disk of {0} is full; free space there, for example with `meshctl image prune`")]
    DiskFull(PathBuf),
    #[error("timed out after {}s; raise image_pull_timeout or check the registry", .0.as_secs_f64())]
    TimedOut(Duration),
    #[error("the pull was canceled")]
    Canceled,
    /// The failure of a concurrent pull that this one has waited for.
    #[error("{0}")]
    Shared(String),
    #[error("failed to {action} {path}")]
    Io {
        action: &'static str,
        path: PathBuf,
        #[source]
        source: io::Error,
    },
}

impl Error {
    pub(crate) fn io(action: &'static str, path: &Path) -> impl FnOnce(io::Error) -> Self {
        move |source| Self::Io { action, path: path.to_owned(), source }
    }

    pub(crate) fn invalid(what: &'static str, problem: impl ToString) -> Self {
        Self::Invalid { what, problem: problem.to_string() }
    }

    /// Recovers an error that a reader has wrapped in an I/O error.
    pub(crate) fn of_reader(error: io::Error) -> Self {
        error.downcast().unwrap_or_else(Self::Archive)
    }

    pub(crate) fn is_disk_full(&self) -> bool {
        match self {
            Self::DiskFull(_) => true,
            Self::Layer { source, .. } => source.is_disk_full(),
            Self::Io { source, .. } => {
                matches!(source.kind(), io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded)
            }
            _ => false,
        }
    }
}
