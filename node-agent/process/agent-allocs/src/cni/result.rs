//! Parses the result of a CNI `ADD`.

use super::CniError;
use model::DnsConfig;
use serde_json::Value;
use std::net::IpAddr;

/// The address and DNS settings that the plugins gave an allocation.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CniResult {
    pub address: IpAddr,
    pub dns: Option<DnsConfig>,
}

impl CniResult {
    /// Reads a result. IPv4 addresses come first, as other nodes reach those everywhere.
    pub fn read(result: &Value) -> Result<Self, CniError> {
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
        let address = addresses.min_by_key(IpAddr::is_ipv6).ok_or(CniError::NoAddress)?;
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
    use serde_json::json;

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
