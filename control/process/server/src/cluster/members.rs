//! Servers as members in Nomad's API. Gossip has no port of its own, so the port of a member is its RPC port.

use crate::config::ServerConfig;
use ordered::CollectMap;
use std::net::SocketAddr;

/// Describes a server of this region. `tags` are those that only a member of a cluster has.
pub fn nomad_member(
    config: &ServerConfig,
    name: &str,
    address: SocketAddr,
    status: &str,
    tags: impl IntoIterator<Item = (&'static str, String)>,
) -> nomad_api::AgentMember {
    let common = [
        ("role", "nomad".to_owned()),
        ("region", config.region.clone()),
        ("dc", config.datacenter.clone()),
        ("rpc_addr", address.ip().to_string()),
        ("port", address.port().to_string()),
        ("vsn", "1".to_owned()),
        ("raft_vsn", "3".to_owned()),
    ];
    nomad_api::AgentMember {
        name: nomad_name(config, name),
        addr: address.ip().to_string(),
        port: address.port(),
        tags: common.into_iter().chain(tags).map(|(key, value)| (key.to_owned(), value)).collect_map(),
        status: status.to_owned(),
        // The versions of the gossip protocol that every release of Nomad reports. Clients compare them between members.
        protocol_min: 1,
        protocol_max: 5,
        protocol_cur: 2,
        delegate_min: 2,
        delegate_max: 5,
        delegate_cur: 4,
    }
}

/// In Nomad, a server's name ends with its region.
pub fn nomad_name(config: &ServerConfig, name: &str) -> String {
    if config.compatibility_mode { format!("{name}.{}", config.region) } else { name.to_owned() }
}

/// The version to report for a server of this release. Clients decide by it which routes they may use.
pub fn nomad_version<'a>(config: &ServerConfig, release: &'a str) -> &'a str {
    if config.compatibility_mode && !release.is_empty() { model::NOMAD_VERSION } else { release }
}

/// The `config` of Nomad's `agent/self`: the settings that have a counterpart here.
pub fn nomad_config(config: &ServerConfig, rpc_address: SocketAddr, is_acl_enabled: bool) -> serde_json::Value {
    let http = config.http_served_by_caller.as_ref().map_or(config.http_bind, |http| http.address);
    let tls = config.http_tls.as_ref();
    let expect = match config.mode {
        crate::config::Mode::Form { expect, .. } => expect,
        _ => 0,
    };
    let headers: std::collections::BTreeMap<_, _> = config.http_options.response_headers.iter().cloned().collect_map();
    serde_json::json!({
        "Region": config.region,
        "Datacenter": config.datacenter,
        "NodeName": config.name,
        "DataDir": config.data_dir.to_string_lossy(),
        "BindAddr": config.rpc_bind.ip(),
        "Addresses": { "HTTP": http.map(|http| http.ip()), "RPC": config.rpc_bind.ip(), "Serf": config.rpc_bind.ip() },
        "AdvertiseAddrs": {
            "HTTP": http.map(|http| SocketAddr::new(rpc_address.ip(), http.port())),
            "RPC": rpc_address,
            "Serf": rpc_address,
        },
        "Ports": { "HTTP": http.map(|http| http.port()), "RPC": rpc_address.port(), "Serf": rpc_address.port() },
        "HTTPAPIResponseHeaders": headers,
        "Version": { "Version": nomad_version(config, model::VERSION), "VersionPrerelease": "", "VersionMetadata": "", "Revision": "" },
        "Server": {
            "Enabled": true,
            "BootstrapExpect": expect,
            "NumSchedulers": config.schedulers,
            "EnabledSchedulers": config.enabled_schedulers,
            "RaftProtocol": 3,
            "ServerJoin": { "RetryJoin": config.retry_join.iter().map(|query| cloud::redact(query)).collect::<Vec<_>>() },
        },
        "Client": { "Enabled": false },
        "ACL": { "Enabled": is_acl_enabled },
        "TLSConfig": {
            "EnableHTTP": tls.is_some(),
            "EnableRPC": true,
            "VerifyHTTPSClient": tls.is_some_and(|tls| tls.authorities.is_some()),
            "VerifyServerHostname": true,
        },
    })
}
