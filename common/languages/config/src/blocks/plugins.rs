//! Task drivers: `plugin "NAME" { config { … } }`.

use crate::blocks::bounded::duration_within;
use document::Reader;
use document::Section;
use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::time::Duration;

#[derive(Clone, Debug, Default, PartialEq)]
pub struct Plugins {
    pub raw_exec: Option<bool>,
    /// By driver (`exec`, `java`): the capabilities that its tasks may have.
    pub allow_caps: BTreeMap<String, BTreeSet<String>>,
    pub docker: ContainerEngine,
    pub podman: ContainerEngine,
}

/// Options of a driver that uses a container engine.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct ContainerEngine {
    pub socket: Option<PathBuf>,
    pub allow_privileged: Option<bool>,
    /// Device files that containers may have, and directories of such files.
    pub allow_devices: Vec<PathBuf>,
    pub volumes: Option<bool>,
    pub allow_caps: Option<BTreeSet<String>>,
    /// How long unused images are kept. `Some(None)` keeps them forever.
    pub image_gc_delay: Option<Option<Duration>>,
    /// Default credentials for registries: a file as `docker login` writes it, or the name of a credential
    /// helper.
    pub auth_config: Option<PathBuf>,
    pub auth_helper: Option<String>,
    /// The OCI runtimes that tasks may choose. `None`: any.
    pub allow_runtimes: Option<BTreeSet<String>>,
    /// Names or patterns of Nomad's optional container labels, such as `job_name` or `task*`.
    pub extra_labels: Vec<String>,
    /// For tasks that set none.
    pub image_pull_timeout: Option<Duration>,
    /// The default of the tasks' `pids_limit`, and the most that they may set.
    pub pids_limit: Option<u64>,
}

pub(crate) fn plugins(top: &mut Section, reader: &mut Reader<'_>) -> Plugins {
    let mut plugins = Plugins::default();
    for (name, mut section) in reader.labelled(top, "plugin") {
        let config = reader.section(&mut section, "config");
        match (name.as_str(), config) {
            ("raw_exec", Some(config)) => plugins.raw_exec = raw_exec(config, reader),
            ("docker" | "nomad-driver-docker", Some(config)) => plugins.docker = engine(config, reader),
            ("podman" | "nomad-driver-podman", Some(config)) => plugins.podman = engine(config, reader),
            ("exec" | "java", Some(mut config)) => {
                plugins.allow_caps.extend(allow_caps(&mut config, reader).map(|caps| (name.clone(), caps)));
                reader.finish(config, &[]);
            }
            ("qemu", Some(config)) => reader.finish(config, &[]),
            ("raw_exec" | "docker" | "podman" | "exec" | "java" | "qemu", None) => {}
            (_, _) => {
                let hint = "the built-in drivers are docker, podman, exec, raw_exec, java and qemu".to_owned();
                reader.problem(section.at, format!("unknown plugin \"{name}\""), Some(hint));
            }
        }
        reader.finish(section, &[]);
    }
    plugins
}

fn raw_exec(mut config: Section, reader: &mut Reader<'_>) -> Option<bool> {
    let enabled = reader.flag(&mut config, "enabled");
    reader.finish(config, &[]);
    enabled
}

fn engine(mut config: Section, reader: &mut Reader<'_>) -> ContainerEngine {
    let (auth_config, auth_helper) = auth(&mut config, reader);
    let mut engine = ContainerEngine {
        auth_config,
        auth_helper,
        socket: unix_socket(reader, &mut config, "endpoint"),
        allow_privileged: reader.flag(&mut config, "allow_privileged"),
        allow_devices: reader.paths(&mut config, "allow_devices"),
        volumes: volumes(&mut config, reader),
        allow_caps: allow_caps(&mut config, reader),
        image_gc_delay: image_gc(&mut config, reader),
        allow_runtimes: reader.strings(&mut config, "allow_runtimes").map(BTreeSet::from_iter),
        extra_labels: reader.strings(&mut config, "extra_labels").unwrap_or_default(),
        image_pull_timeout: duration_within(reader, &mut config, "image_pull_timeout", "1s", "720h"),
        pids_limit: reader.number(&mut config, "pids_limit", 0, 1 << 22).filter(|limit| *limit > 0),
    };
    // The name that podman's plugin uses.
    engine.socket = engine.socket.or(unix_socket(reader, &mut config, "socket_path"));
    reader.finish(config, &[]);
    engine
}

fn unix_socket(reader: &mut Reader<'_>, config: &mut Section, key: &'static str) -> Option<PathBuf> {
    let hint = Some("for example \"unix:///var/run/docker.sock\"".to_owned());
    reader.parsed(config, key, "a unix socket", hint, |text| {
        let path = text.strip_prefix("unix://")?;
        path.starts_with('/').then(|| PathBuf::from(path))
    })
}

fn allow_caps(config: &mut Section, reader: &mut Reader<'_>) -> Option<BTreeSet<String>> {
    reader.strings(config, "allow_caps").map(BTreeSet::from_iter)
}

/// Parses `auth { config = "/etc/…/config.json" }` or `auth { helper = "ecr-login" }`.
fn auth(config: &mut Section, reader: &mut Reader<'_>) -> (Option<PathBuf>, Option<String>) {
    let Some(mut section) = reader.section(config, "auth") else { return (None, None) };
    let found = (reader.path(&mut section, "config"), reader.text(&mut section, "helper"));
    reader.finish(section, &[]);
    found
}

fn volumes(config: &mut Section, reader: &mut Reader<'_>) -> Option<bool> {
    let mut section = reader.section(config, "volumes")?;
    let enabled = reader.flag(&mut section, "enabled");
    reader.finish(section, &[]);
    enabled
}

/// Parses `gc { image = true, image_delay = "3m" }`.
fn image_gc(config: &mut Section, reader: &mut Reader<'_>) -> Option<Option<Duration>> {
    let mut section = reader.section(config, "gc")?;
    let image = reader.flag(&mut section, "image");
    let delay = reader.duration(&mut section, "image_delay");
    reader.finish(section, &[]);
    match image {
        Some(false) => Some(None),
        _ => delay.map(Some),
    }
}
