//! What the store records about an image.

use crate::error::Error;
use oci_spec::image::{Arch, ImageConfiguration, Os};
use serde::{Deserialize, Serialize};
use serde_json::json;
use std::time::{SystemTime, UNIX_EPOCH};

/// Docker's limit. The names of all layers have to fit into the options of one mount.
const LAYERS_MAX: usize = 127;

/// Limit for a manifest or a configuration, which are held in memory. Registries accept manifests of up to 4 MiB.
pub(crate) const DOCUMENT_BYTES_MAX: usize = 4 << 20;

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Image {
    /// The complete name, such as `docker.io/library/nginx:latest`.
    pub name: String,
    /// The only namespace that may use the image, because one of its tasks has supplied the credentials or the archive.
    pub namespace: Option<String>,
    /// Of the manifest or index that the name referred to. For an archive, of the configuration.
    pub digest: String,
    /// The SHA-256 of each layer as it was transferred, in hexadecimal. The lowest layer comes first.
    pub layers: Vec<String>,
    pub config: RunConfig,
    /// When the name was last known to refer to this image, in nanoseconds since 1970.
    pub fetched_at_ns: u64,
}

/// How the image wants to be run. Empty values are unset.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RunConfig {
    pub user: String,
    /// `NAME=value`
    pub env: Vec<String>,
    pub entrypoint: Vec<String>,
    pub command: Vec<String>,
    pub work_dir: String,
    pub volumes: Vec<String>,
    pub stop_signal: String,
    /// Docker's `Healthcheck.Test`.
    #[serde(default)]
    pub health_test: Vec<String>,
    #[serde(default)]
    pub exposes_port: bool,
}

impl Image {
    pub(crate) fn is_available_to(&self, namespace: Option<&str>) -> bool {
        self.namespace.is_none() || self.namespace.as_deref() == namespace
    }
}

impl RunConfig {
    /// `json` is what `image` was parsed from. OCI has no health checks.
    pub(crate) fn of(image: &ImageConfiguration, json: &[u8]) -> Self {
        let document: serde_json::Value = serde_json::from_slice(json).unwrap_or_default();
        let config = image.config().clone().unwrap_or_default();
        let mut volumes = config.volumes().clone().unwrap_or_default();
        volumes.sort();
        Self {
            user: config.user().clone().unwrap_or_default(),
            env: config.env().clone().unwrap_or_default(),
            entrypoint: config.entrypoint().clone().unwrap_or_default(),
            command: config.cmd().clone().unwrap_or_default(),
            work_dir: config.working_dir().clone().unwrap_or_default(),
            volumes,
            health_test: Vec::deserialize(&document["config"]["Healthcheck"]["Test"]).unwrap_or_default(),
            exposes_port: config.exposed_ports().iter().flatten().any(|port| !port.ends_with("/udp")),
            stop_signal: config.stop_signal().clone().unwrap_or_default(),
        }
    }
}

/// Parses an image's configuration, and checks that this node can run an image with it and so many layers. The
/// configuration of a cross-built image may name its builder's platform, so an index is believed instead.
pub(crate) fn parse_config(json: &[u8], layers: usize, is_listed_for_node: bool) -> Result<ImageConfiguration, Error> {
    let invalid = |error| Error::invalid("image configuration", error);
    let mut document: serde_json::Value = serde_json::from_slice(json).map_err(invalid)?;
    if let Some(config) = document.get_mut("config").and_then(serde_json::Value::as_object_mut) {
        correct_letter_case(config);
    }
    // Docker takes null for an empty value, and a platform that is not named for its own.
    for (pointer, empty) in
        [("/config/ExposedPorts", json!({})), ("/config/Volumes", json!({})), ("/config/Labels", json!(""))]
    {
        let entries = document.pointer_mut(pointer).and_then(serde_json::Value::as_object_mut);
        for value in entries.into_iter().flat_map(|entries| entries.values_mut()).filter(|value| value.is_null()) {
            *value = empty.clone();
        }
    }
    for (key, own) in [("os", Os::Linux.to_string()), ("architecture", Arch::default().to_string())] {
        if let Some(fields) = document.as_object_mut()
            && fields.get(key).is_none_or(|value| value.is_null() || value == "")
        {
            fields.insert(key.to_owned(), own.into());
        }
    }
    // Docker takes one word in place of a list.
    for pointer in ["/config/Entrypoint", "/config/Cmd"] {
        if let Some(word) = document.pointer_mut(pointer).filter(|value| value.is_string()) {
            *word = vec![word.take()].into();
        }
    }
    let config: ImageConfiguration = serde_json::from_value(document).map_err(invalid)?;
    if !is_listed_for_node && !is_own_platform(config.os(), config.architecture()) {
        return Err(missing_platform(format!("{}/{}", config.os(), config.architecture())));
    }
    if layers > LAYERS_MAX {
        return Err(Error::invalid("image", format!("it has {layers} layers, and the limit is {LAYERS_MAX}")));
    }
    let described = config.rootfs().diff_ids().len();
    if layers != described {
        return Err(Error::invalid(
            "image",
            format!("it has {layers} layers, but its configuration lists {described}"),
        ));
    }
    Ok(config)
}

/// Docker reads keys in any letter case. An image whose `user` was ignored would run as root.
fn correct_letter_case(config: &mut serde_json::Map<String, serde_json::Value>) {
    for key in ["User", "Env", "Entrypoint", "Cmd", "Volumes", "WorkingDir", "StopSignal"] {
        let written = config.keys().find(|written| *written != key && written.eq_ignore_ascii_case(key)).cloned();
        if let Some(value) = written.and_then(|written| config.remove(&written)) {
            config.entry(key).or_insert(value);
        }
    }
}

pub(crate) fn is_own_platform(os: &Os, arch: &Arch) -> bool {
    *os == Os::Linux && *arch == Arch::default()
}

pub(crate) fn missing_platform(available: String) -> Error {
    Error::MissingPlatform { wanted: format!("linux/{}", Arch::default()), available }
}

pub(crate) fn now_ns() -> u64 {
    let since = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    u64::try_from(since.as_nanos()).unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn null_values_and_an_empty_platform_are_accepted() {
        let config =
            json!({ "ExposedPorts": { "80/tcp": null }, "Volumes": { "/data": null }, "Labels": { "a": null } });
        let image =
            json!({ "os": "", "architecture": "", "config": config, "rootfs": { "type": "layers", "diff_ids": [] } });
        let text = image.to_string().into_bytes();
        let config = RunConfig::of(&parse_config(&text, 0, false).unwrap(), &text);
        assert!(config.exposes_port && config.volumes == ["/data"], "{config:?}");
    }
}
