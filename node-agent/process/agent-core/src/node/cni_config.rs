//! CNI network configuration files. The fingerprint lists their networks, and `allocs::cni` runs their plugins.

use crate::config::CniDirectories;
use serde_json::{Map, Value, json};
use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};

/// The first version with `CHECK`, and with `prevResult` in `DEL`.
const CHECK_SINCE_VERSION: (u64, u64) = (0, 4);

/// The versions of the specification that are implemented here, highest first.
const VERSIONS: [&str; 7] = ["1.1.0", "1.0.0", "0.4.0", "0.3.1", "0.3.0", "0.2.0", "0.1.0"];

const FILE_BYTES_MAX: u64 = 1 << 20;

#[derive(Debug, thiserror::Error)]
pub enum CniConfigError {
    #[error("invalid JSON")]
    Json(#[from] serde_json::Error),
    #[error("invalid `{key}`")]
    Field { key: &'static str, source: serde_json::Error },
    #[error("invalid network configuration: expected `name`, and `type` in each of its `plugins`")]
    Incomplete,
    #[error("invalid plugin type `{0}`: expected a file name")]
    PluginType(String),
}

/// A network as its file describes it.
#[derive(Clone, Debug, PartialEq)]
pub struct NetworkConfig {
    pub name: String,
    version: String,
    may_check: bool,
    /// In the order in which they connect an allocation.
    pub plugins: Vec<Map<String, Value>>,
}

/// The names of the configured networks. Invalid files are skipped.
pub fn networks(directories: &CniDirectories) -> BTreeSet<String> {
    files(&directories.networks).filter_map(|(_, text)| Some(NetworkConfig::parse(&text).ok()?.name)).collect()
}

/// The files that may describe networks, in the order of their names, with their text.
pub fn files(directory: &Path) -> impl Iterator<Item = (PathBuf, String)> {
    let entries = fs::read_dir(directory).into_iter().flatten().flatten().map(|entry| entry.path());
    let is_config = |path: &PathBuf| {
        let extension = path.extension().and_then(|extension| extension.to_str());
        let is_small = fs::metadata(path).is_ok_and(|file| file.is_file() && file.len() <= FILE_BYTES_MAX);
        matches!(extension, Some("conflist" | "conf" | "json")) && is_small
    };
    let paths: BTreeSet<PathBuf> = entries.filter(is_config).collect();
    paths
        .into_iter()
        .filter_map(|path| Some((path.clone(), fs::File::open(path).and_then(usertext::encoding::read).ok()?)))
}

impl NetworkConfig {
    /// Reads a file with a list of plugins, or with a single one.
    pub fn parse(text: &str) -> Result<Self, CniConfigError> {
        let file: Map<String, Value> = serde_json::from_str(text)?;
        let of = |key: &str| file.get(key).and_then(Value::as_str).unwrap_or_default().to_owned();
        let plugins = match file.get("plugins") {
            Some(plugins) => serde_json::from_value(plugins.clone())
                .map_err(|source| CniConfigError::Field { key: "plugins", source })?,
            None => vec![file.clone()],
        };
        let is_named = |plugin: &Map<String, Value>| plugin_type(plugin).is_ok();
        if of("name").is_empty() || plugins.is_empty() || !plugins.iter().all(is_named) {
            return Err(CniConfigError::Incomplete);
        }
        let version = Some(of("cniVersion")).filter(|version| !version.is_empty());
        Ok(Self {
            name: of("name"),
            version: version.unwrap_or_else(|| "0.1.0".to_owned()),
            may_check: file.get("disableCheck") != Some(&Value::Bool(true))
                && !of("disableCheck").eq_ignore_ascii_case("true"),
            plugins,
        })
    }

    /// Whether the plugins are called with `CHECK`.
    pub fn can_check(&self) -> bool {
        self.may_check && self.passes_prev_result()
    }

    /// Whether `CHECK` and `DEL` get the result of `ADD`.
    pub fn passes_prev_result(&self) -> bool {
        let mut numbers = self.version.split('.').map(|number| number.parse().unwrap_or(0));
        (numbers.next().unwrap_or(0), numbers.next().unwrap_or(0)) >= CHECK_SINCE_VERSION
    }

    /// The configuration that a plugin reads. `capabilities`: the runtime values for the capabilities that it may
    /// declare.
    pub fn input(&self, plugin: &Map<String, Value>, capabilities: &Value, result: Option<&Value>) -> Value {
        let mut input = plugin.clone();
        let declared = input.remove("capabilities").unwrap_or_default();
        let is_declared = |name: &str| declared.get(name) == Some(&Value::Bool(true));
        let granted = capabilities.as_object().into_iter().flatten().filter(|(name, _)| is_declared(name));
        let granted: Map<String, Value> = granted.map(|(name, value)| (name.clone(), value.clone())).collect();
        if !granted.is_empty() {
            input.insert("runtimeConfig".to_owned(), Value::Object(granted));
        }
        input.insert("name".to_owned(), json!(self.name));
        input.insert("cniVersion".to_owned(), json!(self.version));
        input.extend(result.map(|result| ("prevResult".to_owned(), result.clone())));
        Value::Object(input)
    }
}

/// The versions in a file's `cniVersions` and `cniVersion` that are implemented here, highest first. `None` if the file
/// offers no choice.
pub fn offered_versions(text: &str) -> Result<Option<Vec<&'static str>>, CniConfigError> {
    let file: Value = serde_json::from_str(text)?;
    let listed: Option<Vec<String>> = serde_json::from_value(file["cniVersions"].clone())
        .map_err(|source| CniConfigError::Field { key: "cniVersions", source })?;
    let Some(listed) = listed.filter(|listed| !listed.is_empty()) else { return Ok(None) };
    let is_offered = |version: &&str| file["cniVersion"] == *version || listed.iter().any(|other| other == version);
    Ok(Some(VERSIONS.into_iter().filter(is_offered).collect()))
}

/// The file with `version` as its `cniVersion`.
pub fn with_version(text: &str, version: &str) -> Result<String, CniConfigError> {
    let mut file: Map<String, Value> = serde_json::from_str(text)?;
    file.insert("cniVersion".to_owned(), json!(version));
    Ok(Value::Object(file).to_string())
}

/// The plugin's name, which is that of its program.
pub fn plugin_type(plugin: &Map<String, Value>) -> Result<&str, CniConfigError> {
    let kind = plugin.get("type").and_then(Value::as_str).unwrap_or_default();
    if kind.is_empty() || kind.contains('/') || kind.starts_with('.') {
        Err(CniConfigError::PluginType(kind.to_owned()))
    } else {
        Ok(kind)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LIST: &str = r#"{"cniVersion":"1.0.0","name":"mine","plugins":[
        {"type":"bridge","bridge":"cni0"},{"type":"portmap","capabilities":{"portMappings":true},"snat":true}]}"#;

    #[test]
    fn plugin_gets_only_the_capabilities_it_declares() {
        let network = NetworkConfig::parse(LIST).expect("a network");
        let capabilities = json!({ "portMappings": [{ "hostPort": 80 }], "bandwidth": {} });
        let [bridge, portmap] = network.plugins.as_slice() else { panic!("two plugins") };
        let first = json!({ "type": "bridge", "bridge": "cni0", "name": "mine", "cniVersion": "1.0.0" });
        assert_eq!(network.input(bridge, &capabilities, None), first);
        let second = network.input(portmap, &capabilities, Some(&json!({ "ips": [] })));
        assert_eq!(second["runtimeConfig"], json!({ "portMappings": [{ "hostPort": 80 }] }));
        assert_eq!((&second["prevResult"], second.get("capabilities")), (&json!({ "ips": [] }), None));
    }

    #[test]
    fn files_are_lists_or_single_plugins() {
        let single = NetworkConfig::parse(r#"{"name":"a","type":"macvlan","cniVersion":"0.3.1"}"#).expect("a network");
        assert_eq!((single.plugins.len(), single.can_check()), (1, false));
        assert!(NetworkConfig::parse(LIST).expect("a network").can_check());
        let unchecked = LIST.replace("\"plugins\"", "\"disableCheck\":true,\"plugins\"");
        assert!(!NetworkConfig::parse(&unchecked).expect("a network").can_check());
        for wrong in [
            "{}",
            "[]",
            r#"{"name":"a","plugins":[]}"#,
            r#"{"name":"a","type":"../sh"}"#,
            r#"{"name":"a","plugins":[{"type":"a"},"b"]}"#,
        ] {
            assert!(NetworkConfig::parse(wrong).is_err(), "{wrong}");
        }
    }
}
