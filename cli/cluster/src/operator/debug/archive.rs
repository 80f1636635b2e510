//! Where `operator debug` puts its files, and what it keeps out of them.

use anyhow::{Context, Result};
use flate2::Compression;
use flate2::write::GzEncoder;
use serde_json::{Value, json};
use std::fs::{self, DirBuilder, File, OpenOptions};
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

/// Fields with these words in their names lose their texts.
const SECRET_WORDS: [&str; 5] = ["secret", "token", "password", "encrypt", "credential"];
/// What is kept of a job. The rest may have credentials anywhere: in variables, templates, arguments or URLs.
const JOB_FIELDS: [&str; 8] = ["ID", "Namespace", "Type", "Version", "Status", "Stop", "Priority", "ModifyIndex"];

/// A directory or a gzipped tar archive, which only its owner may read.
pub struct Archive {
    path: PathBuf,
    name: String,
    tar: Option<tar::Builder<GzEncoder<File>>>,
    files: Vec<String>,
}

impl Archive {
    /// Creates the directory `name` in `parent`, or without one `name.tar.gz` in the working directory.
    pub fn create(name: &str, parent: Option<&Path>) -> Result<Self> {
        let path = parent.map_or_else(|| format!("{name}.tar.gz").into(), |parent| parent.join(name));
        let tar = match parent {
            Some(parent) => {
                fs::create_dir_all(parent).and_then(|()| DirBuilder::new().mode(0o700).create(&path)).map(|()| None)
            }
            None => OpenOptions::new().write(true).create_new(true).mode(0o600).open(&path).map(Some),
        };
        let tar = tar.with_context(|| format!("failed to create {}", path.display()))?;
        let tar = tar.map(|file| tar::Builder::new(GzEncoder::new(file, Compression::default())));
        Ok(Self { path, name: name.to_owned(), tar, files: Vec::new() })
    }

    pub fn add(&mut self, file: &str, content: &[u8]) -> Result<()> {
        let written = match &mut self.tar {
            Some(tar) => {
                let mut header = tar::Header::new_gnu();
                header.set_size(content.len() as u64);
                header.set_mode(0o600);
                header.set_mtime(cli_base::output::now() / 1_000_000_000);
                tar.append_data(&mut header, format!("{}/{file}", self.name), content)
            }
            None => {
                let path = self.path.join(file);
                path.parent().map_or(Ok(()), fs::create_dir_all).and_then(|()| fs::write(&path, content))
            }
        };
        self.files.push(file.to_owned());
        written.with_context(|| format!("failed to write {file} to {}", self.path.display()))
    }

    pub fn add_json(&mut self, file: &str, mut value: Value) -> Result<()> {
        redact(&mut value);
        self.add(file, format!("{value:#}\n").as_bytes())
    }

    /// Adds the list of files. Returns the archive's path.
    pub fn finish(mut self) -> Result<PathBuf> {
        self.add_json("index.json", json!(self.files))?;
        let finished = self.tar.map(|tar| tar.into_inner()?.finish()).transpose();
        finished.with_context(|| format!("failed to write {}", self.path.display()))?;
        Ok(self.path)
    }
}

/// A name from the cluster as one part of a path.
pub fn file_name(name: &str) -> String {
    let name = name.trim_start_matches('.');
    name.chars()
        .map(|letter| if letter.is_ascii_alphanumeric() || "-.".contains(letter) { letter } else { '_' })
        .collect()
}

pub fn redact(value: &mut Value) {
    match value {
        Value::Array(items) => items.iter_mut().for_each(redact),
        Value::Object(fields) => {
            for (name, value) in fields {
                let is_secret = SECRET_WORDS.iter().any(|word| name.to_lowercase().contains(word));
                match value {
                    Value::Object(job) if name == "Job" => job.retain(|field, _| JOB_FIELDS.contains(&field.as_str())),
                    Value::Null | Value::Bool(_) | Value::Number(_) => {}
                    // Route tags may have passwords, and plugins' parameters anything.
                    _ if is_secret
                        || ["Tags", "Parameters", "Context", "MountFlags"].contains(&name.as_str())
                            && !is_member(value) =>
                    {
                        *value = json!("<redacted>")
                    }
                    _ => redact(value),
                }
            }
        }
        _ => {}
    }
}

/// Whether these are the `Tags` of a server, which describe its build and role.
fn is_member(tags: &Value) -> bool {
    tags.get("build").is_some()
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::io::Read;

    #[test]
    fn secrets_and_job_definitions_are_left_out() {
        let job = json!({ "ID": "web", "TaskGroups": [{ "Env": { "DB": "s3cret" } }], "Payload": "s3cret" });
        let mut value = json!([
            { "Payload": { "Allocation": { "ID": "a1", "Job": job } } },
            { "SecretID": "s3cret", "Meta": { "db_password": "s3cret", "rack": "r1" }, "Secrets": { "a": "s3cret" } },
            { "Tags": ["urlprefix-/ header=s3cret"], "Parameters": { "key": "s3cret" }, "TokenTTL": 30 },
            { "Tags": { "build": "1.2.3" } },
        ]);
        redact(&mut value);
        let text = value.to_string();
        assert!(!text.contains("s3cret") && ["web", "a1", "r1", "30", "1.2.3"].iter().all(|kept| text.contains(kept)));
        assert_eq!(file_name("../a/b.global"), "_a_b.global");
    }

    #[test]
    fn a_directory_lists_its_files_and_is_never_overwritten() {
        let dir = tempfile::tempdir().unwrap();
        let mut archive = Archive::create("debug", Some(dir.path())).unwrap();
        archive.add("server/a/monitor.log", b"started").unwrap();
        let mut index = String::new();
        File::open(archive.finish().unwrap().join("index.json")).unwrap().read_to_string(&mut index).unwrap();
        assert!(index.contains("server/a/monitor.log") && Archive::create("debug", Some(dir.path())).is_err());
    }
}
