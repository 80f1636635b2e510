//! Functions that need the host on which a job file is parsed: its files and its randomness.

use super::BASE64;
use crate::eval::Value;
use crate::variables::HostAccess;
use base64::Engine;
use globset::{GlobBuilder, GlobSet};
use std::io;
use std::path::{Component, Path, PathBuf};

/// Cost of a hash if none is given, as in Nomad, and the highest one, which takes some seconds.
const COST: u32 = 10;
const COST_MAX: u32 = 15;

pub(crate) const NAMES: [&str; 8] =
    ["abspath", "bcrypt", "file", "filebase64", "fileexists", "fileset", "pathexpand", "uuidv4"];

/// Why a function failed. The message becomes a problem of the job file, so it includes the cause.
#[derive(Debug, thiserror::Error)]
pub(crate) enum HostError {
    #[error("`{function}` takes {expected}")]
    Arguments { function: String, expected: &'static str },
    #[error("the cost of `bcrypt` must be a number from 4 to {COST_MAX}")]
    BcryptCost,
    #[error("`bcrypt` failed: {0}")]
    Bcrypt(bcrypt::BcryptError),
    #[error("cannot expand `~`: HOME is not set")]
    NoHome,
    #[error(transparent)]
    Pattern(#[from] globset::Error),
    #[error("{}: {cause}", path.display())]
    Read { path: PathBuf, cause: io::Error },
    #[error("{}: the file is not valid UTF-8; use `filebase64`", path.display())]
    NotUtf8 { path: PathBuf },
    #[error(transparent)]
    Io(#[from] io::Error),
}

pub(crate) fn apply(host: &HostAccess, name: &str, args: &[Value]) -> Result<Value, HostError> {
    let takes = |expected| Err(HostError::Arguments { function: name.to_owned(), expected });
    let texts: Option<Vec<String>> = args.iter().map(Value::text).collect();
    match (name, texts.unwrap_or_default().as_slice()) {
        ("uuidv4", []) if args.is_empty() => {
            let id = uuid::Builder::from_random_bytes((host.random)()?).into_uuid();
            Ok(Value::Text(id.to_string()))
        }
        ("bcrypt", [text]) => bcrypt_hash(host, text, COST),
        ("bcrypt", [text, cost]) => {
            let cost = cost.parse().ok().filter(|cost| (4..=COST_MAX).contains(cost));
            bcrypt_hash(host, text, cost.ok_or(HostError::BcryptCost)?)
        }
        ("abspath", [path]) => Ok(path_value(&normalize(&host.current_dir.join(path)))),
        ("pathexpand", [path]) => match path.strip_prefix('~') {
            Some(rest) if rest.is_empty() || rest.starts_with('/') => {
                let home = host.home.as_ref().ok_or(HostError::NoHome)?;
                Ok(path_value(&home.join(rest.trim_start_matches('/'))))
            }
            _ => Ok(Value::Text(path.clone())),
        },
        ("fileset", [dir, pattern]) => {
            let pattern = glob(pattern)?;
            let files = (host.list)(&host.dir.join(dir))?;
            Ok(Value::List(files.into_iter().filter(|file| pattern.is_match(file)).map(Value::Text).collect()))
        }
        ("file" | "filebase64" | "fileexists", [path]) => {
            let path = host.dir.join(path);
            let contents = (host.read)(&path);
            file_value(name, path, contents)
        }
        ("fileset", _) => takes("a directory and a pattern, such as \"*.conf\""),
        ("bcrypt", _) => takes("a string and an optional cost"),
        ("uuidv4", _) => takes("no arguments"),
        _ => takes("the path of a file"),
    }
}

fn bcrypt_hash(host: &HostAccess, text: &str, cost: u32) -> Result<Value, HostError> {
    let hash = bcrypt::hash_with_salt(text, cost, (host.random)()?).map_err(HostError::Bcrypt)?;
    Ok(Value::Text(hash.format_for_version(bcrypt::Version::TwoA)))
}

fn file_value(name: &str, path: PathBuf, contents: io::Result<Vec<u8>>) -> Result<Value, HostError> {
    match (name, contents) {
        ("fileexists", contents) => Ok(Value::Bool(contents.is_ok())),
        (_, Err(cause)) => Err(HostError::Read { path, cause }),
        ("filebase64", Ok(bytes)) => Ok(Value::Text(BASE64.encode(bytes))),
        (_, Ok(bytes)) => String::from_utf8(bytes).map(Value::Text).map_err(|_| HostError::NotUtf8 { path }),
    }
}

fn path_value(path: &Path) -> Value {
    Value::Text(path.display().to_string())
}

/// The path without `.` and `..`.
fn normalize(path: &Path) -> PathBuf {
    let mut plain = PathBuf::new();
    for part in path.components() {
        match part {
            Component::CurDir => {}
            Component::ParentDir => {
                plain.pop();
            }
            part => plain.push(part),
        }
    }
    plain
}

/// Compiles a pattern with `*`, `**`, `?`, `[a-z]` and `{a,b}`. Only `**` crosses directories.
fn glob(pattern: &str) -> Result<GlobSet, globset::Error> {
    // Unlike a single glob's matcher, a set reports a pattern that is too large instead of panicking.
    GlobSet::new([GlobBuilder::new(pattern).literal_separator(true).empty_alternates(true).build()?])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn patterns_match_as_shells_do() {
        for (pattern, yes, no) in [
            ("*.conf", "a.conf", "d/a.conf"),
            ("**/*.conf", "d/e/a.conf", "a.confx"),
            ("**/*.conf", "a.conf", "aconf"),
            ("{a,b}?.[!x]", "b1.y", "c1.y"),
            ("a,b", "a,b", "a"),
        ] {
            let glob = glob(pattern).expect("a pattern");
            assert!(glob.is_match(yes) && !glob.is_match(no), "{pattern}");
        }
        assert!(glob("[a").is_err());
    }
}
