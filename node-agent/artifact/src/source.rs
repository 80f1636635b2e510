//! Interprets an artifact's source and options, in the notation of go-getter that job files use.

use crate::archive::{Archive, Compression};
use crate::checksum::Checksum;
use crate::getter::bucket::Location;
use crate::getter::git::{Repository, SshKey};
use crate::getter::{gcs, s3};
use crate::url::redacted;
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use model::{Artifact, ArtifactMode};
use percent_encoding::percent_decode_str;
use std::collections::BTreeMap;
use std::path::{Component, Path, PathBuf};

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
    #[error("unknown option `{0}` for s3::; use {known}", known = s3::OPTIONS.join(", "))]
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

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Plan {
    pub getter: Getter,
    /// The part of the fetched tree to keep.
    pub subdirectory: Option<String>,
    pub checksum: Option<ChecksumSource>,
    /// `None` keeps the file as it is.
    pub archive: Option<Archive>,
    /// Name of the downloaded file.
    pub file_name: String,
    /// The destination names the file itself, not its directory.
    pub is_one_file: bool,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Getter {
    /// An HTTP or HTTPS URL, without go-getter's own parameters.
    Http(String),
    Bucket(Location),
    File(PathBuf),
    Git(Repository),
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ChecksumSource {
    Inline(Checksum),
    /// The entry for `path` in a checksum file.
    Listed {
        list: Box<Getter>,
        redacted_url: String,
        path: String,
    },
}

/// Longer endings come before those that they end with.
const ENDINGS: [(&str, Archive); 14] = [
    (".tar.gz", Archive::Tar(Some(Compression::Gzip))),
    (".tgz", Archive::Tar(Some(Compression::Gzip))),
    (".tar.bz2", Archive::Tar(Some(Compression::Bzip2))),
    (".tbz2", Archive::Tar(Some(Compression::Bzip2))),
    (".tar.xz", Archive::Tar(Some(Compression::Xz))),
    (".txz", Archive::Tar(Some(Compression::Xz))),
    (".tar.zst", Archive::Tar(Some(Compression::Zstd))),
    (".tzst", Archive::Tar(Some(Compression::Zstd))),
    (".tar", Archive::Tar(None)),
    (".zip", Archive::Zip),
    (".gz", Archive::Single(Compression::Gzip)),
    (".bz2", Archive::Single(Compression::Bzip2)),
    (".xz", Archive::Single(Compression::Xz)),
    (".zst", Archive::Single(Compression::Zstd)),
];

#[derive(Clone, Copy, PartialEq, Eq)]
enum Protocol {
    /// `http`, `https` or `file`, by the URL's scheme.
    Plain,
    Git,
    S3,
    Gcs,
}

/// A parsed source.
struct Source {
    getter: Getter,
    /// Without query, fragment and subdirectory.
    address: String,
    subdirectory: Option<String>,
    /// go-getter's parameters.
    parameters: BTreeMap<String, String>,
}

impl Getter {
    fn is_directory(&self) -> bool {
        match self {
            Self::Git(_) => true,
            Self::Bucket(location) => location.is_directory(),
            Self::Http(_) | Self::File(_) => false,
        }
    }
}

impl Plan {
    pub fn of(artifact: &Artifact) -> Result<Self, SourceError> {
        let fail = |reason| SourceError { source_text: redacted(&artifact.source), reason };
        plan(artifact).map_err(fail)
    }

    /// Whether nothing in the job says that the source is a single file.
    pub fn may_be_directory(&self) -> bool {
        let has_version = matches!(&self.getter, Getter::Bucket(location) if location.version.is_some());
        self.checksum.is_none() && self.archive.is_none() && !self.is_one_file && !has_version
    }
}

fn plan(artifact: &Artifact) -> Result<Plan, SourceProblem> {
    let Source { getter, address, subdirectory, parameters } = source(&artifact.source, &artifact.options)?;
    let file_name = parameters.get("filename").cloned().unwrap_or_else(|| last_part(&address));
    let checksum = parameters.get("checksum").map(|text| checksum(text, &address)).transpose()?;
    let named = parameters.get("archive").map(String::as_str);
    let archive = archive(if getter.is_directory() { "" } else { &file_name }, named)?;
    match &getter {
        Getter::Git(_) if checksum.is_some() => {
            return Err(SourceProblem::GitChecksum);
        }
        Getter::Bucket(location) if location.is_directory() && (checksum.is_some() || location.version.is_some()) => {
            return Err(SourceProblem::VersionOfDirectory);
        }
        _ if getter.is_directory() && archive.is_some() => {
            return Err(SourceProblem::ArchiveOfDirectory);
        }
        _ => {}
    }
    check_relative(&artifact.destination).map_err(SourceProblem::Destination)?;
    let is_one_file = artifact.mode == ArtifactMode::File;
    if !getter.is_directory() && file_name.is_empty() && archive.is_none() && !is_one_file {
        return Err(SourceProblem::NoFileName);
    }
    Ok(Plan { getter, subdirectory, checksum, archive, file_name, is_one_file })
}

fn source(text: &str, options: &BTreeMap<String, String>) -> Result<Source, SourceProblem> {
    let (protocol, address) = detect(text.trim())?;
    let (plain, query) = address.split_once('?').unwrap_or((&address, ""));
    let (plain, subdirectory) = split_subdirectory(plain);
    let own: &[&str] = match protocol {
        Protocol::Git => &["ref", "depth", "sshkey"],
        Protocol::S3 => s3::OPTIONS,
        Protocol::Plain | Protocol::Gcs => &[],
    };
    let (parameters, left) = parameters(query, options, own);
    // The value may be a misspelled key's secret.
    let unknown = percent_decode_str(left.split(['=', '&']).next().unwrap_or_default()).decode_utf8_lossy();
    let url = if left.is_empty() { plain.clone() } else { format!("{plain}?{left}") };
    let getter = match protocol {
        Protocol::S3 if !left.is_empty() => {
            return Err(SourceProblem::S3Option(unknown.into_owned()));
        }
        Protocol::Gcs if !left.is_empty() => {
            return Err(SourceProblem::GcsOption(unknown.into_owned()));
        }
        Protocol::S3 => Getter::Bucket(s3::location(&plain, &parameters)?),
        Protocol::Gcs => Getter::Bucket(gcs::location(&plain)?),
        Protocol::Git => Getter::Git(repository(url, &parameters)?),
        Protocol::Plain => plain_getter(&plain, url)?,
    };
    let has_fragment = protocol == Protocol::Gcs || matches!(getter, Getter::Http(_));
    let address = plain.split_once('#').filter(|_| has_fragment).map_or(&*plain, |(address, _)| address).to_owned();
    let subdirectory =
        subdirectory.map(|inner| check_relative(&inner)).transpose().map_err(SourceProblem::Subdirectory)?;
    Ok(Source { getter, address, subdirectory, parameters })
}

/// Finds the protocol from a prefix such as `git::` or from the address's form, and expands abbreviations.
fn detect(text: &str) -> Result<(Protocol, String), SourceProblem> {
    let prefixed = text.split_once("::").filter(|(name, _)| name.chars().all(|c| c.is_ascii_alphanumeric()));
    let (forced, address) = prefixed.map_or((None, text), |(name, rest)| (Some(name), rest));
    let host = address.split('/').next().unwrap_or_default();
    let protocol = match (forced, git_shorthand(address)) {
        (None | Some("git"), Some(expanded)) => return Ok((Protocol::Git, expanded)),
        (Some("git"), None) => Protocol::Git,
        (Some("s3"), _) => Protocol::S3,
        (Some("gcs"), _) => Protocol::Gcs,
        (None, _) if host == "s3:" || s3::split_host(host).is_some() => Protocol::S3,
        (None, _) if gcs::HOSTS.contains(&host) => Protocol::Gcs,
        (None | Some("http" | "https" | "file"), _) => Protocol::Plain,
        (Some(other), _) => return Err(SourceProblem::UnsupportedGetter(other.to_owned())),
    };
    Ok((protocol, address.to_owned()))
}

/// Expands go-getter's abbreviations `github.com/a/b` and `git@host:path`.
fn git_shorthand(text: &str) -> Option<String> {
    let (path, query) = text.split_at(text.find('?').unwrap_or(text.len()));
    let parts: Vec<&str> = path.splitn(4, '/').collect();
    if let [host @ ("github.com" | "gitlab.com" | "bitbucket.org"), owner, name, rest @ ..] = parts.as_slice() {
        let name = name.trim_end_matches(".git");
        let inner = rest.first().map(|inner| format!("//{}", inner.trim_start_matches('/'))).unwrap_or_default();
        return Some(format!("https://{host}/{owner}/{name}.git{inner}{query}"));
    }
    let (user_host, path) = path.split_once(':')?;
    let is_scp_like = user_host.contains('@') && !user_host.contains('/') && !path.starts_with("//");
    is_scp_like.then(|| format!("ssh://{user_host}/{}{query}", path.trim_start_matches('/')))
}

/// Splits off `//inner`, the subdirectory after the host.
fn split_subdirectory(address: &str) -> (String, Option<String>) {
    let start = address.find("://").map_or(0, |at| at + 3);
    match address[start..].find("//") {
        Some(at) => {
            let (whole, inner) = address.split_at(start + at);
            (whole.to_owned(), Some(inner.trim_start_matches('/').to_owned()).filter(|inner| !inner.is_empty()))
        }
        None => (address.to_owned(), None),
    }
}

/// Separates go-getter's parameters from the rest of the query. Options of the artifact take
/// precedence.
fn parameters(query: &str, options: &BTreeMap<String, String>, own: &[&str]) -> (BTreeMap<String, String>, String) {
    let known = |name: &str| matches!(name, "checksum" | "archive" | "filename") || own.contains(&name);
    let decoded = |text: &str| percent_decode_str(&text.replace('+', " ")).decode_utf8_lossy().into_owned();
    let pairs: Vec<&str> = query.split('&').filter(|pair| !pair.is_empty()).collect();
    let name_of = |pair: &str| pair.split('=').next().unwrap_or_default().to_owned();
    let mut parameters: BTreeMap<String, String> = pairs
        .iter()
        .filter(|pair| known(&name_of(pair)))
        .map(|pair| (name_of(pair), decoded(pair.split_once('=').map_or("", |(_, value)| value))))
        .collect();
    let mut left: Vec<String> =
        pairs.iter().filter(|pair| !known(&name_of(pair))).map(|pair| (*pair).to_owned()).collect();
    for (name, value) in options {
        if known(name) {
            parameters.insert(name.clone(), value.clone());
        } else {
            let escape = |text: &str| {
                percent_encoding::utf8_percent_encode(text, percent_encoding::NON_ALPHANUMERIC).to_string()
            };
            left.push(format!("{}={}", escape(name), escape(value)));
        }
    }
    (parameters, left.join("&"))
}

fn scheme(url: &str) -> Option<String> {
    url.split_once("://").map(|(scheme, _)| scheme.to_ascii_lowercase())
}

fn plain_getter(plain: &str, url: String) -> Result<Getter, SourceProblem> {
    match scheme(plain).as_deref() {
        // Parameters that come from `options` would be lost behind a fragment.
        Some("http" | "https") => Ok(Getter::Http(match plain.split_once('#') {
            Some((before, _)) => format!("{before}{}", &url[plain.len()..]),
            None => url,
        })),
        Some("file") => {
            Ok(Getter::File(percent_decode_str(&plain["file://".len()..]).decode_utf8_lossy().into_owned().into()))
        }
        Some(other) => Err(SourceProblem::UnsupportedScheme(other.to_owned())),
        None => Err(SourceProblem::NoScheme),
    }
}

fn repository(url: String, parameters: &BTreeMap<String, String>) -> Result<Repository, SourceProblem> {
    if !matches!(scheme(&url).as_deref(), Some("https" | "http" | "ssh")) {
        return Err(SourceProblem::GitScheme);
    }
    let parameter = |name: &str| parameters.get(name).filter(|text| !text.is_empty());
    let reference = parameter("ref").cloned();
    if reference.as_ref().is_some_and(|text| text.starts_with('-')) {
        return Err(SourceProblem::GitRef);
    }
    let depth = parameter("depth").map(|text| text.parse().map_err(|_| SourceProblem::GitDepth(text.clone())));
    // In a query, Base64's `+` reads as a space.
    let key = parameter("sshkey").map(|text| STANDARD.decode(text.replace(['\r', '\n'], "").replace(' ', "+")));
    let key = key.transpose().map_err(|_| SourceProblem::GitSshKey)?;
    Ok(Repository { url, reference, depth: depth.transpose()?, key: key.map(SshKey) })
}

fn archive(file_name: &str, option: Option<&str>) -> Result<Option<Archive>, SourceProblem> {
    let lower = file_name.to_ascii_lowercase();
    match option {
        // The spellings of Go's `strconv.ParseBool`.
        Some("0" | "f" | "F" | "false" | "False" | "FALSE") => Ok(None),
        None | Some("" | "1" | "t" | "T" | "true" | "True" | "TRUE") => {
            Ok(ENDINGS.iter().find(|(ending, _)| lower.ends_with(ending)).map(|(_, archive)| *archive))
        }
        Some(named) => {
            let known = ENDINGS.iter().find(|(ending, _)| ending[1..] == *named.trim_start_matches('.'));
            known.map(|(_, archive)| Some(*archive)).ok_or_else(|| SourceProblem::UnsupportedArchive(named.to_owned()))
        }
    }
}

fn archive_formats() -> String {
    ENDINGS.map(|(ending, _)| &ending[1..]).join(", ")
}

/// Parses the option `checksum` of the file at `address`.
fn checksum(text: &str, address: &str) -> Result<ChecksumSource, SourceProblem> {
    let Some(url) = text.strip_prefix("file:") else { return Checksum::parse(text).map(ChecksumSource::Inline) };
    let list = source(url, &BTreeMap::new()).map_err(|reason| SourceProblem::ChecksumFile(Box::new(reason)))?;
    if list.getter.is_directory() || list.subdirectory.is_some() || list.parameters.contains_key("checksum") {
        return Err(SourceProblem::ChecksumFileNotPlain);
    }
    let path = percent_decode_str(&redacted(address)).decode_utf8_lossy().into_owned();
    Ok(ChecksumSource::Listed { list: Box::new(list.getter), redacted_url: redacted(url), path })
}

/// Validates a relative path that does not leave its starting directory.
pub fn check_relative(text: &str) -> Result<String, PathProblem> {
    let path = Path::new(text);
    if path.is_absolute() {
        return Err(PathProblem::Absolute(text.to_owned()));
    }
    if path.components().any(|part| matches!(part, Component::ParentDir)) {
        return Err(PathProblem::Escapes(text.to_owned()));
    }
    if text.contains('\0') {
        return Err(PathProblem::Nul);
    }
    Ok(text.to_owned())
}

fn last_part(plain: &str) -> String {
    let path = plain.split_once("://").map_or(plain, |(_, rest)| rest.split_once('/').map_or("", |(_, path)| path));
    let name = path.rsplit('/').next().unwrap_or_default();
    let decoded = percent_decode_str(name).decode_utf8_lossy().into_owned();
    if decoded.contains('/') || decoded == ".." || decoded == "." { String::new() } else { decoded }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::checksum::Digest;
    use crate::getter::bucket::Credentials;
    use cloud::AwsCredentials;

    fn artifact(source: &str, options: &[(&str, &str)]) -> Artifact {
        Artifact {
            source: source.to_owned(),
            destination: "local/".to_owned(),
            mode: ArtifactMode::Any,
            options: options.iter().map(|(key, value)| ((*key).to_owned(), (*value).to_owned())).collect(),
            headers: BTreeMap::new(),
            insecure: false,
            chown: false,
        }
    }

    fn check(source: &str, options: &[(&str, &str)]) -> Plan {
        Plan::of(&artifact(source, options)).unwrap_or_else(|error| panic!("{error}"))
    }

    fn check_refused(source: &str, options: &[(&str, &str)], reason: &str) {
        let error = Plan::of(&artifact(source, options)).expect_err(source).to_string();
        assert!(error.contains(reason), "{source}: {error}");
    }

    #[test]
    fn addresses_are_read_as_job_files_write_them() {
        let sum = "a".repeat(64);
        let plan = check(&format!("https://h/x/app-1.2.tar.gz?checksum=sha256:{sum}&token=t"), &[]);
        assert_eq!(plan.getter, Getter::Http("https://h/x/app-1.2.tar.gz?token=t".to_owned()));
        assert_eq!(
            (plan.archive, plan.file_name.as_str()),
            (Some(Archive::Tar(Some(Compression::Gzip))), "app-1.2.tar.gz")
        );
        assert_eq!(plan.checksum, Some(ChecksumSource::Inline(Checksum { kind: Digest::Sha256, hex: sum })));
        assert_eq!(check("https://h/x.zip", &[("archive", "False")]).archive, None);
        assert_eq!(check("https://h/x", &[("archive", "zip")]).archive, Some(Archive::Zip));
        assert_eq!(check("https://h/x.tgz//sub/dir", &[]).subdirectory, Some("sub/dir".to_owned()));
        assert_eq!(check("https://h/", &[("filename", "a.bin")]).file_name, "a.bin");
        let git = |url: &str, reference: Option<&str>| {
            let (url, reference) = (url.to_owned(), reference.map(str::to_owned));
            Getter::Git(Repository { url, reference, depth: None, key: None })
        };
        assert_eq!(check("git::https://h/r.git?ref=v1", &[]).getter, git("https://h/r.git", Some("v1")));
        assert_eq!(check("github.com/a/b//c", &[]).getter, git("https://github.com/a/b.git", None));
        assert_eq!(check("github.com/a/b//c", &[]).subdirectory, Some("c".to_owned()));
        for source in ["git@h:a/b.git?ref=v1", "git::git@h:a/b.git//c?ref=v1", "git::git@h:/a/b.git?ref=v1"] {
            assert_eq!(check(source, &[]).getter, git("ssh://git@h/a/b.git", Some("v1")), "{source}");
        }
        assert_eq!(check("git::github.com/a/b", &[]).getter, git("https://github.com/a/b.git", None));
        let Getter::Git(keyed) = check("git@h:a?sshkey=+/8=", &[]).getter else { panic!("a repository") };
        assert_eq!((keyed.url.as_str(), keyed.key), ("ssh://git@h/a", Some(SshKey(vec![0xfb, 0xff]))));
        let plan = check("http://[::1]/a.zip#top", &[("v", "1")]);
        assert_eq!((plan.getter, plan.archive), (Getter::Http("http://[::1]/a.zip?v=1".into()), Some(Archive::Zip)));
        let object = |source: &str, options: &[(&str, &str)]| match check(source, options).getter {
            Getter::Bucket(location) => (location.object_url(&location.key), location.credentials),
            other => panic!("{other:?}"),
        };
        let keys = [("aws_access_key_id", "a"), ("aws_access_key_secret", "s")];
        let region = "eu-west-1".to_owned();
        let access =
            AwsCredentials { key: "a".to_owned(), secret: "s".to_owned(), token: None, region: region.clone() };
        let amazons = "https://s3.eu-west-1.amazonaws.com/b/x";
        assert_eq!(object(&format!("s3::{amazons}"), &keys), (amazons.to_owned(), Credentials::Job(access)));
        assert_eq!(object("s3://h:9000/b/x", &[]), ("https://h:9000/b/x".to_owned(), Credentials::None));
        let short = "my-bucket.s3-eu-west-1.amazonaws.com/app.tar.gz";
        assert_eq!(object(short, &[]), (format!("https://{short}"), Credentials::NodeAws { region }));
        assert_eq!(object("www.googleapis.com/storage/v1/b/x", &[]).1, Credentials::NodeGoogle);
        assert_eq!(check("file:///srv/x.bin", &[]).getter, Getter::File(PathBuf::from("/srv/x.bin")));
    }

    #[test]
    fn errors_name_options_without_their_values() {
        let source = "s3::https://user:s3cret@h/b/x?aws_access_key_secret=s3cret";
        let error = Plan::of(&artifact(source, &[("aws_secret_access_key", "s3cret")])).expect_err("refused");
        let known = "aws_access_key_id, aws_access_key_secret, aws_access_token, region, version";
        let reason = format!("unknown option `aws_secret_access_key` for s3::; use {known}");
        assert_eq!(error.to_string(), format!("invalid artifact source `s3::https://h/b/x`: {reason}"));
    }

    #[test]
    fn unsupported_or_invalid_sources_are_reported() {
        check_refused("gcs::https://h/x", &[], "expected gcs::https://www.googleapis.com/storage/v1/");
        check_refused("hg::https://h/x", &[], "hg:: is not supported");
        check_refused("s3::https://h/", &[], "has no bucket");
        check_refused("s3::https://h/b/dir/", &[("version", "1")], "neither a checksum nor a version");
        check_refused("s3::https://h/b/x", &[("aws_access_token", "t")], "must be set together");
        check_refused("git@h:a", &[("sshkey", "-----BEGIN")], "invalid sshkey");
        check_refused("git@h:a", &[("archive", "zip")], "cannot be unpacked");
        check_refused("https://h/x", &[("checksum", "file:git@h:a")], "URL of a plain file");
        check_refused("s3::https://h/b/x", &[("aws_access_key_id", "a")], "must be set together");
        check_refused("ftp://h/x", &[], "ftp:// is not supported");
        check_refused("app.tar.gz", &[], "begin it with https://");
        check_refused("https://h/x", &[("archive", "rar")], "is not supported");
        check_refused("https://h/x", &[("checksum", "sha256:12")], "64 hexadecimal digits");
        check_refused("https://h/x", &[("checksum", "crc:12")], "checksum type `crc` is not supported");
        check_refused("https://h/x.zip//../..", &[], "remove `..`");
        check_refused("https://h/", &[], "filename");
        check_refused("git::https://h/r?ref=--upload-pack=x", &[], "dash");
        check_refused("git::file:///r", &[], "https, http or ssh");
        let mut wrong = artifact("https://h/x", &[]);
        wrong.destination = "../x".to_owned();
        assert!(Plan::of(&wrong).unwrap_err().to_string().contains("destination"));
        wrong.destination = "/etc".to_owned();
        assert!(Plan::of(&wrong).unwrap_err().to_string().contains("absolute"));
    }
}
