//! Functions that ask the machine on which a job file is read: for its files and for randomness.

use super::BASE64;
use crate::eval::Value;
use crate::variables::HostAccess;
use base64::Engine;
use model::validation;
use std::path::{Component, Path, PathBuf};

/// Cost of a hash if none is given, as in Nomad, and the highest one, which takes some seconds.
const COST: u32 = 10;
const COST_MAX: u32 = 15;

pub(crate) const NAMES: [&str; 8] =
    ["abspath", "bcrypt", "file", "filebase64", "fileexists", "fileset", "pathexpand", "uuidv4"];

pub(crate) fn apply(host: &HostAccess, name: &str, args: &[Value]) -> Result<Value, String> {
    let texts: Option<Vec<String>> = args.iter().map(Value::text).collect();
    match (name, texts.unwrap_or_default().as_slice()) {
        ("uuidv4", []) if args.is_empty() => {
            let id = uuid::Builder::from_random_bytes((host.random)()?).into_uuid();
            Ok(Value::Text(id.to_string()))
        }
        ("bcrypt", [text]) => bcrypt_hash(host, text, COST),
        ("bcrypt", [text, cost]) => {
            let cost = cost.parse().ok().filter(|cost| (4..=COST_MAX).contains(cost));
            bcrypt_hash(
                host,
                text,
                cost.ok_or_else(|| format!("the cost of `bcrypt` is a number from 4 to {COST_MAX}"))?,
            )
        }
        ("abspath", [path]) => Ok(path_value(&normalize(&host.current_dir.join(path)))),
        ("pathexpand", [path]) => match path.strip_prefix('~') {
            Some(rest) if rest.is_empty() || rest.starts_with('/') => {
                let home = host.home.as_ref().ok_or("HOME is not set, which `~` stands for")?;
                Ok(path_value(&home.join(rest.trim_start_matches('/'))))
            }
            _ => Ok(Value::Text(path.clone())),
        },
        ("fileset", [dir, pattern]) => {
            let pattern = validation::regex(&glob_to_regex(pattern)?)?;
            let files = (host.list)(&host.dir.join(dir))?;
            Ok(Value::List(files.into_iter().filter(|file| pattern.is_match(file)).map(Value::Text).collect()))
        }
        ("file" | "filebase64" | "fileexists", [path]) => {
            let path = host.dir.join(path);
            file_value(name, (host.read)(&path)).map_err(|why| format!("{}: {why}", path.display()))
        }
        ("fileset", _) => Err("`fileset` takes a directory and a pattern, such as \"*.conf\"".to_owned()),
        ("bcrypt", _) => Err("`bcrypt` takes a text and, if you like, the cost".to_owned()),
        ("uuidv4", _) => Err("`uuidv4` takes no arguments".to_owned()),
        _ => Err(format!("`{name}` takes the path of a file")),
    }
}

fn bcrypt_hash(host: &HostAccess, text: &str, cost: u32) -> Result<Value, String> {
    let hash = bcrypt::hash_with_salt(text, cost, (host.random)()?).map_err(|error| error.to_string())?;
    Ok(Value::Text(hash.format_for_version(bcrypt::Version::TwoA)))
}

fn file_value(name: &str, read: Result<Vec<u8>, String>) -> Result<Value, String> {
    match name {
        "fileexists" => Ok(Value::Bool(read.is_ok())),
        "filebase64" => Ok(Value::Text(BASE64.encode(read?))),
        _ => String::from_utf8(read?).map(Value::Text).map_err(|_| "is not UTF-8 text; use `filebase64`".to_owned()),
    }
}

fn path_value(path: &Path) -> Value {
    Value::Text(path.display().to_string())
}

/// The path without `.` and `..`.
fn normalize(path: &Path) -> PathBuf {
    path.components().fold(PathBuf::new(), |mut plain, part| {
        match part {
            Component::CurDir => {}
            Component::ParentDir => drop(plain.pop()),
            part => plain.push(part),
        }
        plain
    })
}

/// A regular expression for a pattern with `*`, `**`, `?`, `[a-z]` and `{a,b}`. Only `**` crosses directories.
fn glob_to_regex(pattern: &str) -> Result<String, String> {
    let mut regex = "^".to_owned();
    let mut rest = pattern;
    let mut open = 0;
    while let Some(next) = rest.chars().next() {
        let (part, length) = match next {
            '*' if rest.starts_with("**/") => ("(?:.*/)?".to_owned(), 3),
            '*' if rest.starts_with("**") => (".*".to_owned(), 2),
            '*' => ("[^/]*".to_owned(), 1),
            '?' => ("[^/]".to_owned(), 1),
            '[' => {
                let end = rest.find(']').ok_or_else(|| format!("the pattern {pattern:?} has `[` without `]`"))?;
                (rest[..=end].replacen("[!", "[^", 1), end + 1)
            }
            '{' => ("(?:".to_owned(), 1),
            '}' if open > 0 => (")".to_owned(), 1),
            ',' if open > 0 => ("|".to_owned(), 1),
            other if other.is_ascii_punctuation() => (format!("\\{other}"), 1),
            other => (other.to_string(), other.len_utf8()),
        };
        open += usize::from(next == '{');
        open -= usize::from(next == '}' && open > 0);
        regex.push_str(&part);
        rest = &rest[length..];
    }
    Ok(regex + "$")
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
            let regex = validation::regex(&glob_to_regex(pattern).expect("a pattern")).expect("a regex");
            assert!(regex.is_match(yes) && !regex.is_match(no), "{pattern}: {regex}");
        }
        assert!(glob_to_regex("[a").is_err());
    }
}
