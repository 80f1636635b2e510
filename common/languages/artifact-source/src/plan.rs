//! From a source and its options to what is fetched and how it is unpacked.

use crate::bucket::{self, Location};
use crate::checksum::Checksum;
use crate::error::{PathProblem, SourceError, SourceProblem};
use crate::redacted;
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use model::{Artifact, ArtifactMode};
use percent_encoding::{NON_ALPHANUMERIC, percent_decode_str, utf8_percent_encode};
use std::collections::BTreeMap;
use std::fmt;
use std::path::{Component, Path, PathBuf};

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

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Repository {
    pub url: String,
    pub reference: Option<String>,
    pub depth: Option<u32>,
    pub key: Option<SshKey>,
}

/// The content of a private key's file.
#[derive(Clone, PartialEq, Eq)]
pub struct SshKey(pub Vec<u8>);

impl fmt::Debug for SshKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("SshKey(..)")
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Archive {
    Tar(Option<Compression>),
    Zip,
    /// A single compressed file.
    Single(Compression),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Compression {
    Gzip,
    Bzip2,
    Xz,
    Zstd,
}

impl Compression {
    pub fn extension(self) -> &'static str {
        match self {
            Self::Gzip => ".gz",
            Self::Bzip2 => ".bz2",
            Self::Xz => ".xz",
            Self::Zstd => ".zst",
        }
    }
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
        Protocol::S3 => bucket::S3_OPTIONS,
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
        Protocol::S3 => Getter::Bucket(bucket::s3_location(&plain, &parameters)?),
        Protocol::Gcs => Getter::Bucket(bucket::gcs_location(&plain)?),
        Protocol::Git => Getter::Git(repository(url, &parameters)?),
        Protocol::Plain => plain_getter(&plain, url)?,
    };
    let has_fragment = protocol == Protocol::Gcs || matches!(getter, Getter::Http(_));
    let address = match plain.split_once('#') {
        Some((address, _)) if has_fragment => address.to_owned(),
        _ => plain,
    };
    let subdirectory = match subdirectory {
        Some(inner) => Some(check_relative(&inner).map_err(SourceProblem::Subdirectory)?),
        None => None,
    };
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
        (None, _) if host == "s3:" || bucket::split_s3_host(host).is_some() => Protocol::S3,
        (None, _) if bucket::GCS_HOSTS.contains(&host) => Protocol::Gcs,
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
    let mut parameters = BTreeMap::new();
    let mut left = Vec::new();
    for pair in query.split('&').filter(|pair| !pair.is_empty()) {
        let (name, value) = pair.split_once('=').unwrap_or((pair, ""));
        if is_parameter(name, own) {
            let value = percent_decode_str(&value.replace('+', " ")).decode_utf8_lossy().into_owned();
            parameters.insert(name.to_owned(), value);
        } else {
            left.push(pair.to_owned());
        }
    }
    for (name, value) in options {
        if is_parameter(name, own) {
            parameters.insert(name.clone(), value.clone());
        } else {
            let name = utf8_percent_encode(name, NON_ALPHANUMERIC);
            let value = utf8_percent_encode(value, NON_ALPHANUMERIC);
            left.push(format!("{name}={value}"));
        }
    }
    (parameters, left.join("&"))
}

fn is_parameter(name: &str, own: &[&str]) -> bool {
    matches!(name, "checksum" | "archive" | "filename") || own.contains(&name)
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
    let key = match parameter("sshkey") {
        Some(text) => Some(ssh_key(text)?),
        None => None,
    };
    let depth = match parameter("depth") {
        Some(text) => Some(text.parse().map_err(|_| SourceProblem::GitDepth(text.clone()))?),
        None => None,
    };
    Ok(Repository { url, reference, depth, key })
}

fn ssh_key(text: &str) -> Result<SshKey, SourceProblem> {
    // In a query, Base64's `+` reads as a space.
    let base64 = text.replace(['\r', '\n'], "").replace(' ', "+");
    STANDARD.decode(base64).map(SshKey).map_err(|_| SourceProblem::GitSshKey)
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
            let wanted = named.trim_start_matches('.');
            match ENDINGS.iter().find(|(ending, _)| ending[1..] == *wanted) {
                Some((_, archive)) => Ok(Some(*archive)),
                None => Err(SourceProblem::UnsupportedArchive(named.to_owned())),
            }
        }
    }
}

pub(crate) fn archive_formats() -> String {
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
