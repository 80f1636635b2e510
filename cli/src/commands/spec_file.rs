//! Specifications of namespaces, quotas and variables: in HCL, or in the JSON that `inspect` prints.

use super::input::read_file;
use anyhow::{Context, Result, bail};
use config::document::Reader;
use serde::de::DeserializeOwned;
use std::path::Path;

/// Reads a file that describes a `what`, in the form in which the API takes it.
pub fn read<T, W>(file: &Path, is_json: bool, what: &str, from: impl FnOnce(&mut Reader<'_>) -> T) -> Result<W>
where
    W: DeserializeOwned + for<'a> From<&'a T>,
{
    let (name, text) = read_file(file)?;
    if is_json {
        serde_json::from_str(&text).with_context(|| format!("failed to parse {name} as a JSON {what} specification"))
    } else {
        from_hcl(name, text, what, from).map(|spec| W::from(&spec))
    }
}

/// Reads HCL. Every problem is reported with its position.
pub fn from_hcl<T>(name: String, text: String, what: &str, from: impl FnOnce(&mut Reader<'_>) -> T) -> Result<T> {
    let files = [(name, text)];
    let mut reader = Reader::new(&files);
    let spec = from(&mut reader);
    match reader.into_problems() {
        problems if problems.is_empty() => Ok(spec),
        problems => bail!("invalid {what} specification:\n{}", config::ConfigError { problems }),
    }
}
