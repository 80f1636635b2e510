//! The keys of `gateway`, `expose` and `transparent_proxy`, with their names in job files and in Nomad's JSON. One table
//! serves both readers, the JSON writer and the warnings.

use crate::config_value::ConfigValue;
use std::collections::BTreeMap;

/// The content of a block, by the names in JSON. Empty texts, zeros and the like are left out.
pub type Fields = BTreeMap<String, ConfigValue>;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Field {
    pub hcl: &'static str,
    pub json: &'static str,
    pub kind: FieldKind,
    /// Why it is stored without effect; `None` if it is acted on.
    pub ignored: Option<&'static str>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FieldKind {
    Bool,
    /// From 0 to this.
    Integer(u32),
    /// In nanoseconds.
    Duration,
    Text,
    Texts,
    Ports,
    TextMap,
    /// Any keys.
    Opaque,
    Block(&'static [Field]),
    Blocks(&'static [Field]),
    /// Blocks with a label each, which JSON has as a map.
    Labeled(&'static [Field]),
}

use FieldKind::{Block, Blocks, Bool, Duration, Integer, Labeled, Opaque, Ports, Text, TextMap, Texts};

const PORT: FieldKind = Integer(u16::MAX as u32);
const COUNT: FieldKind = Integer(u32::MAX);

const fn field(hcl: &'static str, json: &'static str, kind: FieldKind) -> Field {
    Field { hcl, json, kind, ignored: None }
}

const fn ignored(hcl: &'static str, json: &'static str, kind: FieldKind, why: &'static str) -> Field {
    Field { hcl, json, kind, ignored: Some(why) }
}

pub const EXPOSE: &[Field] = &[field("path", "Paths", Blocks(EXPOSE_PATH))];

const EXPOSE_PATH: &[Field] = &[
    field("path", "Path", Text),
    field("protocol", "Protocol", Text),
    field("local_path_port", "LocalPathPort", PORT),
    field("listener_port", "ListenerPort", Text),
];

const NO_PROXY_PROCESS: &str = "the allocation has no proxy process of its own";
const BY_DESTINATION: &str = "only connections to services in the mesh are redirected";

pub const TRANSPARENT_PROXY: &[Field] = &[
    ignored("uid", "UID", Text, NO_PROXY_PROCESS),
    ignored("outbound_port", "OutboundPort", PORT, NO_PROXY_PROCESS),
    ignored("exclude_inbound_ports", "ExcludeInboundPorts", Texts, "the mesh mode decides which ports require mTLS"),
    ignored("exclude_outbound_ports", "ExcludeOutboundPorts", Ports, BY_DESTINATION),
    ignored("exclude_outbound_cidrs", "ExcludeOutboundCIDRs", Texts, BY_DESTINATION),
    ignored("exclude_uids", "ExcludeUIDs", Texts, BY_DESTINATION),
    ignored("no_dns", "NoDNS", Bool, "tasks use the node's resolver unless `network` has a `dns` block"),
];

const NO_ENVOY: &str = "it configures Envoy, which is not used";
const ALL_ADDRESSES: &str = "a gateway listens at all addresses of its allocation";

pub const GATEWAY_PROXY: &[Field] = &[
    ignored("connect_timeout", "ConnectTimeout", Duration, "set ConnectTimeout in the destination's service-resolver"),
    ignored("envoy_gateway_bind_tagged_addresses", "EnvoyGatewayBindTaggedAddresses", Bool, ALL_ADDRESSES),
    ignored("envoy_gateway_bind_addresses", "EnvoyGatewayBindAddresses", Labeled(BIND_ADDRESS), ALL_ADDRESSES),
    ignored("envoy_gateway_no_default_bind", "EnvoyGatewayNoDefaultBind", Bool, ALL_ADDRESSES),
    ignored("envoy_dns_discovery_type", "EnvoyDNSDiscoveryType", Text, NO_ENVOY),
    ignored("config", "Config", Opaque, NO_ENVOY),
];

const BIND_ADDRESS: &[Field] = &[field("address", "Address", Text), field("port", "Port", PORT)];

/// The names in JSON are also those of Consul's config entry.
pub const INGRESS: &[Field] = &[field("tls", "TLS", Block(TLS)), field("listener", "Listeners", Blocks(LISTENER))];

const FIXED_TLS: &str = "gateways use their own TLS settings and a certificate of the cluster's CA";

const TLS: &[Field] = &[
    field("enabled", "Enabled", Bool),
    ignored("tls_min_version", "TLSMinVersion", Text, FIXED_TLS),
    ignored("tls_max_version", "TLSMaxVersion", Text, FIXED_TLS),
    ignored("cipher_suites", "CipherSuites", Texts, FIXED_TLS),
    ignored("sds", "SDS", Block(SDS), FIXED_TLS),
];

const SDS: &[Field] = &[field("cluster_name", "ClusterName", Text), field("cert_resource", "CertResource", Text)];

const LISTENER: &[Field] = &[
    field("port", "Port", PORT),
    field("protocol", "Protocol", Text),
    field("service", "Services", Blocks(INGRESS_SERVICE)),
];

const NO_LIMITS: &str = "gateways have no limits for single services";

const INGRESS_SERVICE: &[Field] = &[
    field("name", "Name", Text),
    field("hosts", "Hosts", Texts),
    ignored("tls", "TLS", Block(TLS), FIXED_TLS),
    field("request_headers", "RequestHeaders", Block(HEADERS)),
    field("response_headers", "ResponseHeaders", Block(HEADERS)),
    ignored("max_connections", "MaxConnections", COUNT, NO_LIMITS),
    ignored("max_pending_requests", "MaxPendingRequests", COUNT, NO_LIMITS),
    ignored("max_concurrent_requests", "MaxConcurrentRequests", COUNT, NO_LIMITS),
];

const HEADERS: &[Field] =
    &[field("add", "Add", TextMap), field("set", "Set", TextMap), field("remove", "Remove", Texts)];

/// The names in JSON are also those of Consul's config entry.
pub const TERMINATING: &[Field] = &[field("service", "Services", Blocks(LINKED_SERVICE))];

const LINKED_SERVICE: &[Field] = &[
    field("name", "Name", Text),
    field("ca_file", "CAFile", Text),
    field("cert_file", "CertFile", Text),
    field("key_file", "KeyFile", Text),
    field("sni", "SNI", Text),
];

/// Whether the value is the same as leaving its key out.
pub fn is_unset(value: &ConfigValue) -> bool {
    match value {
        ConfigValue::Bool(flag) => !flag,
        ConfigValue::Integer(number) => *number == 0,
        ConfigValue::Text(text) => text.is_empty(),
        ConfigValue::List(items) => items.is_empty(),
        ConfigValue::Map(fields) => fields.is_empty(),
    }
}

/// The keys in a block that have no effect, at any depth.
pub fn ignored_fields(fields: &Fields, schema: &'static [Field]) -> Vec<&'static Field> {
    let within = |field: &'static Field| match field.kind {
        _ if field.ignored.is_some() => vec![field],
        Block(inner) | Blocks(inner) => {
            blocks(fields, field.json).flat_map(|block| ignored_fields(block, inner)).collect()
        }
        _ => Vec::new(),
    };
    schema.iter().filter(|field| fields.contains_key(field.json)).flat_map(within).collect()
}

/// The block or the blocks under a key.
pub(super) fn blocks<'a>(fields: &'a Fields, key: &str) -> impl Iterator<Item = &'a Fields> + use<'a> {
    let items = match fields.get(key) {
        Some(ConfigValue::List(items)) => items.as_slice(),
        other => other.map_or(&[][..], std::slice::from_ref),
    };
    items.iter().filter_map(|item| if let ConfigValue::Map(block) = item { Some(block) } else { None })
}

pub(super) fn text<'a>(fields: &'a Fields, key: &str) -> Option<&'a str> {
    if let ConfigValue::Text(text) = fields.get(key)? { Some(text) } else { None }
}

/// Numbers may be written as text, as everywhere in job files.
pub(super) fn number<T: TryFrom<i64>>(fields: &Fields, key: &str) -> Option<T> {
    let number = match fields.get(key)? {
        ConfigValue::Integer(number) => *number,
        ConfigValue::Text(text) => text.parse().ok()?,
        _ => return None,
    };
    number.try_into().ok()
}
