//! The attributes with which a node stands in for a Nomad client and its Consul agent. Job files constrain on them, and
//! Nomad's servers add such constraints, which exported jobs contain.

use crate::config::AgentConfig;
use model::mesh::mtls::TUNNELS_ATTRIBUTE;
use model::node::{IDENTITIES_ATTRIBUTE, MODE_ATTRIBUTE};
use model::{CONSUL_VERSION, NOMAD_VERSION};

/// The version of the CNI plugins whose work network mode `bridge` does here.
const CNI_VERSION: &str = "1.6.0";
const CNI_PLUGINS: [&str; 5] = ["bridge", "firewall", "host-local", "loopback", "portmap"];

pub fn of_agent(config: &AgentConfig) -> impl Iterator<Item = (String, String)> {
    let has_data_path = config.mode.has_data_path();
    let revision = format!("meshctl-{}", model::VERSION);
    let always = [
        ("nomad.version", NOMAD_VERSION.to_owned()),
        ("nomad.revision", revision.clone()),
        ("nomad.service_discovery", "true".to_owned()),
        ("nomad.bridge.hairpin_mode", "false".to_owned()),
        ("consul.version", CONSUL_VERSION.to_owned()),
        ("consul.revision", revision),
        ("consul.sku", "oss".to_owned()),
        ("consul.server", config.local_server.is_some().to_string()),
        ("consul.datacenter", config.consul_datacenter().to_owned()),
        ("consul.partition", "default".to_owned()),
        ("consul.ft.namespaces", "false".to_owned()),
        ("consul.connect", has_data_path.to_string()),
        // Jobs with `connect` require a port, though the service mesh needs none.
        ("consul.grpc", if has_data_path { "8502" } else { "-1" }.to_owned()),
        ("consul.dns.port", config.dns.bind.map_or("-1".to_owned(), |dns| dns.port().to_string())),
        ("unique.consul.name", config.name.clone()),
        ("os.signals", model::validation::SIGNALS.join(",")),
        ("meshctl.version", model::VERSION.to_owned()),
        (IDENTITIES_ATTRIBUTE, "true".to_owned()),
        // Agents without this attribute would start tasks with unresolved secret references.
        ("meshctl.secrets", "true".to_owned()),
        ("meshctl.pre_stop", "true".to_owned()),
        (model::alloc::preparation::PREPARES_ATTRIBUTE, "true".to_owned()),
        (model::alloc::reload::RELOADS_ATTRIBUTE, "true".to_owned()),
        ("meshctl.proxy_features", has_data_path.to_string()),
    ];
    let reachable = |ip: std::net::IpAddr| if ip.is_unspecified() { config.address } else { ip };
    let api = config.nomad_api().map(|api| std::net::SocketAddr::new(reachable(api.ip()), api.port()).to_string());
    let dns = config.dns.bind.map(|dns| reachable(dns.ip())).filter(|ip| !ip.is_loopback()).map(|ip| ip.to_string());
    // Newer releases of Nomad have the names with `unique.`. Nodes that differ only in those are of one class for the
    // scheduler, so the older names are set only in compatibility mode.
    let older_name = |value: &Option<String>| value.clone().filter(|_| config.compatibility_mode);
    let optional = [
        ("nomad.advertise.address", older_name(&api)),
        ("unique.advertise.address", api),
        ("consul.dns.addr", older_name(&dns)),
        ("unique.consul.dns.addr", dns),
        // Services that want intentions enforced are placed only where the agent does that.
        ("mesh.intentions", has_data_path.then(|| "true".to_owned())),
        (model::service::egress::KEY, has_data_path.then(|| "true".to_owned())),
        (TUNNELS_ATTRIBUTE, has_data_path.then(|| "true".to_owned())),
        (MODE_ATTRIBUTE, config.mode.of_node().attribute().map(str::to_owned)),
    ];
    let optional = optional.into_iter().filter_map(|(key, value)| Some((key, value?)));
    let plugins = CNI_PLUGINS.into_iter().filter(move |_| has_data_path);
    let plugins = plugins.map(|plugin| (format!("plugins.cni.version.{plugin}"), CNI_VERSION.to_owned()));
    always.into_iter().chain(optional).map(|(key, value)| (key.to_owned(), value)).chain(plugins)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::AgentMode;
    use std::collections::BTreeMap;

    #[test]
    fn a_node_without_a_data_path_claims_no_network_features() {
        let mut config = AgentConfig::for_address([10, 0, 0, 1].into());
        (config.http_bind, config.dns.bind) = (Some(([0, 0, 0, 0], 4646).into()), None);
        let full: BTreeMap<_, _> = of_agent(&config).collect();
        assert_eq!([&full["unique.advertise.address"], &full["consul.dns.port"]], ["10.0.0.1:4646", "-1"]);
        let reduced: BTreeMap<_, _> = of_agent(&AgentConfig { mode: AgentMode::NoDataPath, ..config }).collect();
        assert_eq!([&full["consul.connect"], &reduced["consul.connect"]], ["true", "false"]);
        for key in ["mesh.intentions", "plugins.cni.version.bridge"] {
            assert!(full.contains_key(key) && !reduced.contains_key(key), "{key}");
        }
        assert_eq!((full.get(MODE_ATTRIBUTE), reduced[MODE_ATTRIBUTE].as_str()), (None, "no_data_path"));
    }
}
