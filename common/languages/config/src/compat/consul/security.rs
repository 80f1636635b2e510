//! Consul's ACL switch, gossip key and both generations of its TLS keys.

use super::Role;
use crate::compat::context::Context;
use crate::compat::merged_tree::{Document, Node};

/// Keys that were at the top level before Consul 1.12, and where they are now.
const LEGACY_TLS: [(&str, &str); 9] = [
    ("ca_file", "tls.defaults.ca_file"),
    ("ca_path", "tls.defaults.ca_path"),
    ("cert_file", "tls.defaults.cert_file"),
    ("key_file", "tls.defaults.key_file"),
    ("verify_incoming", "tls.defaults.verify_incoming"),
    ("verify_outgoing", "tls.defaults.verify_outgoing"),
    ("verify_incoming_https", "tls.https.verify_incoming"),
    ("verify_incoming_rpc", "tls.internal_rpc.verify_incoming"),
    ("verify_server_hostname", "tls.internal_rpc.verify_server_hostname"),
];

/// The TLS settings of one listener.
#[derive(Default)]
struct Tls {
    ca_file: Option<Node>,
    ca_path: Option<Node>,
    cert_file: Option<Node>,
    key_file: Option<Node>,
    verify_incoming: Option<bool>,
    verify_outgoing: Option<bool>,
    verify_server_hostname: Option<bool>,
}

impl Tls {
    fn take(context: &mut Context<'_>, source: &mut Document, block: &str, defaults: &Self) -> Self {
        let path = |key: &str| format!("{block}.{key}");
        Self {
            ca_file: source.take(&path("ca_file")).or_else(|| defaults.ca_file.clone()),
            ca_path: source.take(&path("ca_path")).or_else(|| defaults.ca_path.clone()),
            cert_file: source.take(&path("cert_file")).or_else(|| defaults.cert_file.clone()),
            key_file: source.take(&path("key_file")).or_else(|| defaults.key_file.clone()),
            verify_incoming: context.take_flag(source, &path("verify_incoming")).or(defaults.verify_incoming),
            verify_outgoing: context.take_flag(source, &path("verify_outgoing")).or(defaults.verify_outgoing),
            verify_server_hostname: context
                .take_flag(source, &path("verify_server_hostname"))
                .or(defaults.verify_server_hostname),
        }
    }
}

pub(super) fn translate(context: &mut Context<'_>, source: &mut Document, native: &mut Document, role: &Role) {
    acl(context, source, native, role);
    legacy_tls(source);
    let defaults = Tls::take(context, source, "tls.defaults", &Tls::default());
    let rpc = Tls::take(context, source, "tls.internal_rpc", &defaults);
    let https = Tls::take(context, source, "tls.https", &defaults);
    let verifies_clients = rpc.verify_incoming == Some(true) && !role.issues_certificates;
    join_certificate(rpc, native, role);
    let requires_certificate = verifies_clients && native.has("join.certificate.consul");
    context.join_key(source.take("encrypt"), native, requires_certificate);
    https_certificate(context, https, source, native);
    if context.is_original() {
        // A local user without the secret could not join Consul either.
        native.set("join.local", !native.has("join"));
    }
}

fn acl(context: &mut Context<'_>, source: &mut Document, native: &mut Document, role: &Role) {
    // Before Consul 1.4, naming the authoritative datacenter enabled ACLs.
    let legacy = source.has("acl_datacenter").then_some(true);
    for key in ["primary_datacenter", "acl_datacenter"] {
        if let Some(primary) = source.take(key).filter(|primary| !primary.equals(&role.datacenter))
            && (context.is_original() || native.has("datacenter"))
        {
            let hint = super::keys::LINK_REGIONS.to_owned();
            context.reader.problem(primary.at, format!("`{key}` names another datacenter"), Some(hint));
        }
    }
    let enabled = context.take_flag(source, "acl.enabled").or(legacy);
    if context.is_original() {
        native.set("acl.consul.enabled", enabled.unwrap_or_default());
        native.set_default("acl.consul.default_policy", "allow");
    } else if let Some(enabled) = enabled {
        native.set("acl.consul.enabled", enabled);
    }
}

fn legacy_tls(source: &mut Document) {
    // These two could only add to `verify_incoming`.
    for key in ["verify_incoming_https", "verify_incoming_rpc"] {
        if source.flag(key) == Some(false) {
            source.take(key);
        }
    }
    for (key, path) in LEGACY_TLS {
        if let Some(node) = source.take(key) {
            source.insert_default(path, node);
        }
    }
}

/// With verified TLS on RPC, a certificate from Consul's CA admits a machine.
fn join_certificate(rpc: Tls, native: &mut Document, role: &Role) {
    let verifies = [rpc.verify_incoming, rpc.verify_outgoing, rpc.verify_server_hostname].contains(&Some(true));
    let (Some(ca), Some(certificate), Some(key), true) =
        (rpc.ca_file.or(rpc.ca_path), rpc.cert_file, rpc.key_file, verifies)
    else {
        return;
    };
    for (name, file) in [("ca_file", ca), ("cert_file", certificate), ("key_file", key)] {
        native.insert(&format!("join.certificate.consul.{name}"), file);
    }
    if rpc.verify_server_hostname == Some(true) {
        native.set("join.certificate.consul.server_name", format!("server.{}.{}", role.datacenter, role.domain));
    }
}

/// Takes `ports.https` away if the port cannot be served.
fn https_certificate(context: &mut Context<'_>, https: Tls, source: &mut Document, native: &mut Document) {
    if is_open(source, "ports.https") != Some(true) {
        return;
    }
    let at = source.position("ports.https");
    let Some((certificate, key)) = https.cert_file.zip(https.key_file) else {
        if is_open(source, "ports.http") == Some(false) {
            let hint = "`auto_encrypt` issues no certificate for the API: set `cert_file` and `key_file`".to_owned();
            context.reader.problem(at, "`ports.https` requires a certificate", Some(hint));
        } else {
            context.reader.warn(at, "`ports.https` has no effect without `cert_file` and `key_file`");
        }
        source.take("ports.https");
        return;
    };
    native.insert("consul_api.tls.http", Node::new(at, true));
    native.insert("consul_api.tls.cert_file", certificate);
    native.insert("consul_api.tls.key_file", key);
    native.set("consul_api.tls.required", true);
    if https.verify_incoming == Some(true) {
        native.set("consul_api.tls.verify_https_client", true);
        if let Some(file) = https.ca_file {
            native.insert("consul_api.tls.ca_file", file);
        }
    }
}

/// `None` if the port is not set to a number.
fn is_open(source: &Document, path: &str) -> Option<bool> {
    let port: i32 = source.text(path)?.parse().ok()?;
    Some(port > 0)
}
