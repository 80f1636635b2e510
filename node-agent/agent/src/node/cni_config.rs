//! What the CNI specification says about configurations and results, as values.

use model::DnsConfig;
use serde_json::{Map, Value, json};
use std::net::IpAddr;

/// The version from which plugins can check a connection, and expect the result when they end it.
const CHECK_SINCE_VERSION: (u64, u64) = (0, 4);

/// The versions of the specification that are implemented here, highest first.
const VERSIONS: [&str; 7] = ["1.1.0", "1.0.0", "0.4.0", "0.3.1", "0.3.0", "0.2.0", "0.1.0"];

/// A network as its file describes it.
#[derive(Clone, Debug, PartialEq)]
pub struct NetworkConfig {
    pub name: String,
    version: String,
    may_check: bool,
    /// In the order in which they connect an allocation.
    pub plugins: Vec<Map<String, Value>>,
}

/// What plugins have made of an allocation's namespace.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CniResult {
    pub address: IpAddr,
    pub dns: Option<DnsConfig>,
}

impl NetworkConfig {
    /// Reads a file with a list of plugins, or with a single one.
    pub fn parse(text: &str) -> Result<Self, String> {
        let file: Map<String, Value> = serde_json::from_str(text).map_err(|error| error.to_string())?;
        let of = |key: &str| file.get(key).and_then(Value::as_str).unwrap_or_default().to_owned();
        let plugins = match file.get("plugins") {
            Some(plugins) => {
                serde_json::from_value(plugins.clone()).map_err(|error| format!("invalid `plugins`: {error}"))?
            }
            None => vec![file.clone()],
        };
        let is_named = |plugin: &Map<String, Value>| plugin_type(plugin).is_ok();
        if of("name").is_empty() || plugins.is_empty() || !plugins.iter().all(is_named) {
            return Err("is no network: it needs `name`, and `type` in each of its `plugins`".to_owned());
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

    /// Whether the plugins can say if an allocation is still connected.
    pub fn can_check(&self) -> bool {
        self.may_check && self.passes_prev_result()
    }

    /// Whether plugins get the result when they check or end a connection.
    pub fn passes_prev_result(&self) -> bool {
        let mut numbers = self.version.split('.').map(|number| number.parse().unwrap_or(0));
        (numbers.next().unwrap_or(0), numbers.next().unwrap_or(0)) >= CHECK_SINCE_VERSION
    }

    /// The configuration that a plugin reads. `capabilities`: what each of them may ask for.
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
pub fn offered_versions(text: &str) -> Result<Option<Vec<&'static str>>, String> {
    let file: Value = serde_json::from_str(text).map_err(|error| error.to_string())?;
    let listed: Option<Vec<String>> = serde_json::from_value(file["cniVersions"].clone())
        .map_err(|error| format!("invalid `cniVersions`: {error}"))?;
    let Some(listed) = listed.filter(|listed| !listed.is_empty()) else { return Ok(None) };
    let is_offered = |version: &&str| file["cniVersion"] == *version || listed.iter().any(|other| other == version);
    Ok(Some(VERSIONS.into_iter().filter(is_offered).collect()))
}

/// The file with `version` as its `cniVersion`.
pub fn with_version(text: &str, version: &str) -> Result<String, String> {
    let mut file: Map<String, Value> = serde_json::from_str(text).map_err(|error| error.to_string())?;
    file.insert("cniVersion".to_owned(), json!(version));
    Ok(Value::Object(file).to_string())
}

/// The plugin's name, which is that of its program.
pub fn plugin_type(plugin: &Map<String, Value>) -> Result<&str, String> {
    let kind = plugin.get("type").and_then(Value::as_str).unwrap_or_default();
    match kind.is_empty() || kind.contains('/') || kind.starts_with('.') {
        true => Err(format!("{kind:?} is no plugin")),
        false => Ok(kind),
    }
}

impl CniResult {
    /// Reads a result. IPv4 addresses come first, as other nodes reach those everywhere.
    pub fn read(result: &Value) -> Result<Self, String> {
        let interfaces = &result["interfaces"];
        // Addresses of interfaces on the node's side are not the allocation's.
        let is_inside = |ip: &&Value| match ip["interface"].as_u64().and_then(|at| usize::try_from(at).ok()) {
            Some(at) => interfaces[at]["sandbox"].as_str().is_some_and(|sandbox| !sandbox.is_empty()),
            None => true,
        };
        let listed = result["ips"].as_array().into_iter().flatten().filter(is_inside).map(|ip| &ip["address"]);
        // Before version 0.3.0 there was one of each family.
        let legacy = [&result["ip4"]["ip"], &result["ip6"]["ip"]].into_iter();
        let texts = listed.chain(legacy).filter_map(Value::as_str);
        let addresses = texts.filter_map(|text| text.split('/').next()?.parse::<IpAddr>().ok());
        let address = addresses.min_by_key(IpAddr::is_ipv6).ok_or("the plugins gave the allocation no address")?;
        let list = |key: &str| -> Vec<String> {
            let texts = result["dns"][key].as_array().into_iter().flatten().filter_map(Value::as_str);
            texts.map(str::to_owned).collect()
        };
        let domain = result["dns"]["domain"].as_str().filter(|domain| !domain.is_empty()).map(str::to_owned);
        let searches = list("search").into_iter().chain(domain).collect();
        let dns = DnsConfig { servers: list("nameservers"), searches, options: list("options") };
        Ok(Self { address, dns: Some(dns).filter(|dns| *dns != DnsConfig::default()) })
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

    #[test]
    fn the_allocations_own_address_is_found_in_results_of_every_version() {
        let result = json!({
            "interfaces": [{ "name": "cni0" }, { "name": "eth0", "sandbox": "/run/netns/a" }],
            "ips": [
                { "interface": 0, "address": "10.1.0.1/16" },
                { "interface": 1, "address": "fd00::5/64" },
                { "interface": 1, "address": "10.1.0.5/16" },
            ],
            "dns": { "nameservers": ["10.1.0.1"], "domain": "local" },
        });
        let result_of_add = CniResult::read(&result).expect("an address");
        let dns = DnsConfig { servers: vec!["10.1.0.1".into()], searches: vec!["local".into()], options: Vec::new() };
        assert_eq!(result_of_add, CniResult { address: "10.1.0.5".parse().unwrap(), dns: Some(dns) });
        let legacy = CniResult::read(&json!({ "ip4": { "ip": "10.2.0.5/24" } })).expect("an address");
        assert_eq!(legacy, CniResult { address: "10.2.0.5".parse().unwrap(), dns: None });
        assert!(CniResult::read(&json!({ "ips": [] })).is_err());
    }
}
