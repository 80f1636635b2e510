//! Why a source is invalid.

use crate::bucket::S3_OPTIONS;
use crate::plan::archive_formats;

#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("invalid artifact source `{source_text}`: {reason}")]
pub struct SourceError {
    /// Without its query, which may hold keys.
    pub source_text: String,
    pub reason: SourceProblem,
}

/// What is wrong with an artifact's source, options or destination.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum SourceProblem {
    #[error("invalid URL: begin it with https://")]
    NoScheme,
    #[error("{0}:// is not supported; use https, http, file, git::, s3:: or gcs::")]
    UnsupportedScheme(String),
    #[error("{0}:: is not supported; use http, https, git, s3, gcs or file")]
    UnsupportedGetter(String),
    #[error("the URL does not end in a file name; set options {{ filename = \"…\" }}")]
    NoFileName,
    #[error("archive format `{0}` is not supported; use {formats} or false", formats = archive_formats())]
    UnsupportedArchive(String),
    #[error("a directory cannot be unpacked; remove the option archive")]
    ArchiveOfDirectory,
    #[error("a directory has neither a checksum nor a version; specify an object")]
    VersionOfDirectory,
    #[error("invalid destination: {0}")]
    Destination(PathProblem),
    #[error("invalid subdirectory: {0}")]
    Subdirectory(PathProblem),
    #[error("checksum type `{0}` is not supported; use md5, sha1, sha256, sha512 or file")]
    UnsupportedChecksum(String),
    #[error("invalid checksum: expected 32, 40, 64 or 128 hexadecimal digits")]
    ChecksumLength,
    #[error("invalid {kind} checksum: expected {digits} hexadecimal digits")]
    InvalidChecksum { kind: &'static str, digits: usize },
    #[error("checksum file: {0}")]
    ChecksumFile(Box<Self>),
    #[error("checksum file: expected the URL of a plain file, without a checksum of its own")]
    ChecksumFileNotPlain,
    #[error("checksums are not supported for Git repositories; specify the commit with ref")]
    GitChecksum,
    #[error("invalid Git URL: expected https, http or ssh")]
    GitScheme,
    #[error("invalid ref: it must not begin with a dash")]
    GitRef,
    #[error("invalid depth `{0}`: expected a number")]
    GitDepth(String),
    #[error("invalid sshkey: expected a private key in Base64, as by `base64 -w0`")]
    GitSshKey,
    #[error("s3:: with {0}:// is not supported; use https or http")]
    S3Scheme(String),
    #[error("the URL has no bucket: expected s3::https://s3.amazonaws.com/BUCKET/KEY")]
    S3NoBucket,
    #[error("aws_access_key_id and aws_access_key_secret must be set together")]
    S3PartialCredentials,
    #[error("unknown option `{0}` for s3::; use {known}", known = S3_OPTIONS.join(", "))]
    S3Option(String),
    #[error("invalid address: expected gcs::https://www.googleapis.com/storage/v1/BUCKET/PATH")]
    GcsAddress,
    #[error("invalid generation after `#`: expected a number")]
    GcsGeneration,
    #[error("unknown option `{0}` for gcs::; remove it")]
    GcsOption(String),
}

/// Why a path is not confined to the directory that it is relative to.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum PathProblem {
    #[error("`{0}` is absolute; use a path relative to the task's directory")]
    Absolute(String),
    #[error("`{0}` escapes the task's directory; remove `..`")]
    Escapes(String),
    #[error("the path contains a NUL byte")]
    Nul,
}
