//! Reads a process's flags and files, and translates them into the native configuration.

use super::flags::Flags;
use crate::{config_files, host_facts};
use anyhow::{Context, Result, anyhow, ensure};
use cli_base::program::Program;
use config::Settings;
use config::compat::{self, Dialect};
use serde_json::{Value, json};
use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use tempfile::TempDir;

/// Where fabio's packages keep its configuration. It applies to a Nomad client whose own files include none of fabio's.
const FABIO_PROPERTIES: &str = "/etc/fabio/fabio.properties";

/// Where the configuration comes from, at the start and at each reload.
pub struct Source {
    pub program: Program,
    flags: Flags,
    /// The data directory of `-dev`, which is removed at the end.
    temporary: Option<TempDir>,
}

#[derive(Clone)]
pub struct Configuration {
    pub native: String,
    pub settings: Settings,
    pub warnings: Vec<String>,
    /// Nomad's `consul.address`.
    pub consul_address: Option<String>,
}

impl Source {
    pub fn new(program: Program, flags: Flags) -> Result<Self> {
        let temporary = flags.dev.then(|| temporary_directory(program)).transpose()?;
        Ok(Self { program, flags, temporary })
    }

    pub fn is_dev(&self) -> bool {
        self.flags.dev
    }

    pub fn load(&self) -> Result<Configuration> {
        let host = host_facts::collect()?;
        let (properties, files): (Vec<_>, Vec<_>) =
            self.texts()?.into_iter().partition(|(name, text)| compat::detect(name, text) == Some(Dialect::Fabio));
        let dialect = if self.program == Program::Consul { Dialect::Consul } else { Dialect::Nomad };
        let own = compat::translate(dialect, &files, &host).map_err(invalid)?;
        let mut native = own.native;
        let mut warnings = own.warnings;
        let properties = self.fabio_files(properties, &parse(&native)?)?;
        if !properties.is_empty() {
            let fabio = compat::translate(Dialect::Fabio, &properties, &host).map_err(invalid)?;
            native = compat::merge(&[&native, &fabio.native]).map_err(invalid)?;
            warnings.extend(fabio.warnings);
        }
        let settings = parse(&native)?;
        ensure!(
            has_server(&settings) || has_client(&settings),
            "Must specify either server, client or dev mode for the agent: add -server, -client or -dev"
        );
        let warnings = warnings.iter().map(ToString::to_string).collect();
        Ok(Configuration { native, settings, warnings, consul_address: own.consul_address })
    }

    /// The files, then Consul's fragments, then the flags: later ones take precedence.
    fn texts(&self) -> Result<Vec<(String, String)>> {
        let mut texts = config_files::read_texts(&self.expanded_paths()?)?;
        texts.extend(self.flags.fragments.iter().map(|text| ("-hcl".to_owned(), text.clone())));
        texts.push(("the command line".to_owned(), format!("{:#}", Value::Object(self.flags.keys.clone()))));
        if let Some(directory) = &self.temporary {
            texts.insert(0, ("-dev".to_owned(), json!({"dev_mode": true, "data_dir": directory.path()}).to_string()));
        }
        Ok(texts)
    }

    fn expanded_paths(&self) -> Result<Vec<PathBuf>> {
        let mut paths = Vec::new();
        for path in &self.flags.paths {
            if self.flags.any_extension && path.is_dir() {
                paths.extend(files_in(path).with_context(|| format!("failed to read {}", path.display()))?);
            } else {
                paths.push(path.clone());
            }
        }
        Ok(paths)
    }

    fn fabio_files(&self, named: Vec<(String, String)>, settings: &Settings) -> Result<Vec<(String, String)>> {
        let runs_ingress = self.program == Program::Nomad && has_client(settings);
        if let Some((name, _)) = named.first() {
            ensure!(runs_ingress, "{name}: the ingress runs in Nomad's clients; give fabio's file to one of them");
        } else if runs_ingress && !self.is_dev() && Path::new(FABIO_PROPERTIES).exists() {
            return config_files::read_texts(&[FABIO_PROPERTIES.into()]);
        }
        Ok(named)
    }
}

impl Configuration {
    pub fn log_warnings(&self) {
        self.warnings.iter().for_each(|warning| tracing::warn!("{warning}"));
        let mut register_dirs =
            self.settings.client.iter().flat_map(|client| &client.tasks.dynamic_volumes.register_dirs);
        if self.settings.acl.nomad == Some(false) && register_dirs.any(|dir| dir.parent().is_none()) {
            tracing::warn!(
                "every caller of the API can mount any directory of this node into a task; enable ACLs, or set \
                 `client.host_volume_register_dirs = []`"
            );
        }
    }
}

pub fn parse(native: &str) -> Result<Settings> {
    config::read(&[("the translated configuration".to_owned(), native.to_owned())]).map_err(invalid)
}

pub fn has_server(settings: &Settings) -> bool {
    settings.server.as_ref().is_some_and(|server| server.enabled == Some(true))
}

pub fn has_client(settings: &Settings) -> bool {
    settings.client.as_ref().is_some_and(|client| client.enabled == Some(true))
}

fn invalid(error: config::ConfigError) -> anyhow::Error {
    anyhow!("Error loading configuration:\n{error}")
}

fn files_in(directory: &Path) -> std::io::Result<Vec<PathBuf>> {
    let mut files = fs::read_dir(directory)?.map(|entry| Ok(entry?.path())).collect::<std::io::Result<Vec<_>>>()?;
    files.retain(|file| file.is_file());
    files.sort();
    Ok(files)
}

fn temporary_directory(program: Program) -> Result<TempDir> {
    // Tasks of other users must reach their own directories below it.
    let directory =
        tempfile::Builder::new().prefix(program.name()).permissions(Permissions::from_mode(0o711)).tempdir();
    directory.context("failed to create a temporary data directory; check TMPDIR")
}
