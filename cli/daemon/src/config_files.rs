//! Finds and reads configuration files.

use super::host_facts;
use anyhow::{Context, Result, anyhow, ensure};
use clap::Args;
use config::{ConfigError, Problem, Settings, compat};
use std::fs::File;
use std::io::Read;
use std::path::{Path, PathBuf};
use usertext::encoding::{decode, has_extension};

/// Maximum size of a configuration file.
const FILE_BYTES_MAX: u64 = 1 << 20;

/// The configuration files on the command line.
#[derive(Args, Clone, Debug, Default)]
pub struct ConfigFiles {
    /// A configuration file, or a directory of them, in HCL or JSON; Nomad's, Consul's and fabio's files work too. May
    /// be repeated. Flags take precedence over files
    #[arg(long = "config", value_name = "PATH")]
    paths: Vec<PathBuf>,
}

impl ConfigFiles {
    pub fn read(&self) -> Result<Settings> {
        read(&self.paths)
    }
}

/// Reads native files and those of Nomad, Consul and fabio, with meshctl's defaults. Warnings go to standard error, as
/// the log is set up from the result.
pub fn read(paths: &[PathBuf]) -> Result<Settings> {
    let mut texts = Vec::new();
    for path in paths {
        let found = read_texts(std::slice::from_ref(path))?;
        ensure!(!found.is_empty(), "{} has no .hcl or .json files", path.display());
        texts.extend(found);
    }
    if texts.is_empty() {
        return Ok(Settings::default());
    }
    let loaded = compat::load(&texts, &host_facts::collect()?).map_err(invalid)?;
    print_warnings(&loaded.warnings);
    Ok(loaded.settings)
}

/// The names and texts of files. A directory gives its .hcl and .json files, as in Nomad and Consul.
pub fn read_texts(paths: &[PathBuf]) -> Result<Vec<(String, String)>> {
    let files = paths.iter().map(|path| files_of(path)).collect::<Result<Vec<_>>>()?.concat();
    files.iter().map(|file| Ok((file.to_string_lossy().into_owned(), read_file(file)?))).collect()
}

/// The checks that the parsers leave to the start: the strength of keys, and the fields of services and checks.
pub fn validate(settings: &Settings) -> Result<()> {
    for key in &settings.join.keys {
        server::JoinKey::parse(key.reveal()).context("invalid configuration: `encrypt` or `join.keys`")?;
    }
    let ingress = super::agent_config::ingress(settings, "", Default::default());
    agent::preflight::check_ingress(ingress.as_ref()).context("invalid configuration")?;
    agent::validate_definitions(&super::agent_config::consul_config(settings)?).context("invalid configuration")
}

pub fn invalid(error: ConfigError) -> anyhow::Error {
    anyhow!("invalid configuration:\n{error}")
}

pub(crate) fn print_warnings(warnings: &[Problem]) {
    for warning in warnings {
        eprintln!("Warning: {}", usertext::escape::single_line(&warning.to_string()));
    }
}

fn read_file(file: &Path) -> Result<String> {
    let name = file.display();
    let mut bytes = Vec::new();
    // Pipes and devices have no size to check beforehand.
    let read = File::open(file).and_then(|opened| opened.take(FILE_BYTES_MAX + 1).read_to_end(&mut bytes));
    let size = read.with_context(|| format!("failed to read {name}"))?;
    ensure!(size as u64 <= FILE_BYTES_MAX, "{name}: the file has more than the limit of {FILE_BYTES_MAX} bytes");
    decode(&bytes).with_context(|| format!("failed to decode {name}"))
}

/// The path itself, or the configuration files in it, sorted by name.
fn files_of(path: &Path) -> Result<Vec<PathBuf>> {
    if !path.is_dir() {
        return Ok(vec![path.to_owned()]);
    }
    let entries = std::fs::read_dir(path).with_context(|| format!("failed to read {}", path.display()))?;
    let mut files = entries.map(|entry| entry.map(|entry| entry.path())).collect::<Result<Vec<_>, _>>()?;
    files.retain(|file| {
        file.extension().is_some() && has_extension(&file.to_string_lossy(), &["hcl", "json"]) && !file.is_dir()
    });
    files.sort();
    Ok(files)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_port_that_the_ingress_would_open_twice_is_invalid() {
        for (ports, is_valid) in [("5432,6432", true), ("5432,5432", false), ("9999", false)] {
            let text = format!("ingress {{ tcp_ports = \"{ports}\" }}");
            let settings = config::read(&[("a.hcl".to_owned(), text)]).unwrap();
            assert_eq!(validate(&settings).is_ok(), is_valid, "{ports}");
        }
    }

    #[test]
    fn config_files_in_a_directory_are_read_in_name_order() {
        let dir = tempfile::tempdir().unwrap();
        for (name, text) in [("2.hcl", "name = \"b\""), ("1.json", "{\"name\": \"a\"}"), ("notes.txt", "?")] {
            std::fs::write(dir.path().join(name), text).unwrap();
        }
        assert_eq!(read(&[dir.path().to_owned()]).unwrap().name.as_deref(), Some("b"));
        std::fs::write(dir.path().join("3.hcl"), "nam = 1").unwrap();
        let error = read(&[dir.path().to_owned()]).unwrap_err().to_string();
        assert!(error.contains("3.hcl:1:1: unknown key `nam`"), "{error}");
    }

    #[test]
    fn a_file_from_powershell_is_read_whatever_the_case_of_its_extension() {
        let dir = tempfile::tempdir().unwrap();
        let utf16: Vec<u8> = "\u{feff}name = \"ü\"\r\n".encode_utf16().flat_map(u16::to_le_bytes).collect();
        std::fs::write(dir.path().join("AGENT.HCL"), utf16).unwrap();
        assert_eq!(read(&[dir.path().to_owned()]).unwrap().name.as_deref(), Some("ü"));
    }
}
