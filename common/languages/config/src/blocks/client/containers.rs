//! `client { containers {} }`: the built-in container runtime.

use document::{Reader, Section};
use std::collections::BTreeMap;
use std::path::PathBuf;

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ContainerConfig {
    pub runtime: ContainerRuntime,
    /// Set-user-id programs and file capabilities work in containers, as by Docker's default.
    pub allows_new_privileges: bool,
    /// How much one image may expand to.
    pub image_size_mb_max: u64,
    /// By host, as in image names.
    pub registries: BTreeMap<String, Registry>,
}

/// What runs the tasks of the drivers `docker` and `podman`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ContainerRuntime {
    Engine,
    /// The driver's engine if that is installed, even while it is stopped. Otherwise the built-in runtime.
    Auto,
    BuiltIn,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Registry {
    /// URLs.
    pub mirrors: Vec<String>,
    pub ca_file: Option<PathBuf>,
    pub insecure: bool,
}

impl Default for ContainerConfig {
    /// An upgrade must neither make a node eligible for more jobs, nor give its containers more privileges.
    fn default() -> Self {
        Self {
            runtime: ContainerRuntime::Engine,
            allows_new_privileges: false,
            image_size_mb_max: 64 << 10,
            registries: BTreeMap::new(),
        }
    }
}

impl ContainerRuntime {
    pub const NAMES: [&str; 3] = ["auto", "built-in", "engine"];

    pub fn parse(name: &str) -> Option<Self> {
        match name {
            "auto" => Some(Self::Auto),
            "built-in" => Some(Self::BuiltIn),
            "engine" => Some(Self::Engine),
            _ => None,
        }
    }
}

pub(super) fn containers(client: &mut Section, reader: &mut Reader<'_>) -> ContainerConfig {
    let default = ContainerConfig::default();
    let Some(mut section) = reader.section(client, "containers") else { return default };
    let runtime = reader.one_of(&mut section, "runtime", &ContainerRuntime::NAMES);
    let config = ContainerConfig {
        runtime: runtime.and_then(|name| ContainerRuntime::parse(&name)).unwrap_or(default.runtime),
        allows_new_privileges: reader
            .flag(&mut section, "allow_new_privileges")
            .unwrap_or(default.allows_new_privileges),
        image_size_mb_max: reader
            .number(&mut section, "max_image_size_mb", 1, 1 << 30)
            .unwrap_or(default.image_size_mb_max),
        registries: registries(&mut section, reader),
    };
    reader.finish(section, &[]);
    config
}

fn registries(containers: &mut Section, reader: &mut Reader<'_>) -> BTreeMap<String, Registry> {
    let mut registries = BTreeMap::new();
    for (host, mut section) in reader.labelled(containers, "registry") {
        if host.contains('/') {
            let hint = "write it as in image names, such as \"docker.io\" or \"registry.example.com:5000\"".to_owned();
            reader.problem(section.at, format!("registry \"{host}\" is not a host"), Some(hint));
        }
        let registry = Registry {
            mirrors: reader.parsed_list(&mut section, "mirrors", mirror).unwrap_or_default(),
            ca_file: reader.path(&mut section, "ca_file"),
            insecure: reader.flag(&mut section, "insecure").unwrap_or(false),
        };
        reader.finish(section, &[]);
        registries.insert(host, registry);
    }
    registries
}

fn mirror(url: &str) -> Result<String, &'static str> {
    match url.strip_prefix("https://").or_else(|| url.strip_prefix("http://")) {
        Some(rest) if rest.contains('@') => {
            Err("a mirror's credentials belong into the `auth` file of the driver's plugin")
        }
        Some(rest) if !rest.is_empty() && !rest.contains(char::is_whitespace) => Ok(url.to_owned()),
        _ => Err("expected a URL such as \"https://mirror.example.com\""),
    }
}
