//! Nomad's agent configuration. Most of its keys are native ones, so the document is edited in place, and a Nomad file
//! may use every native key.

mod drivers;
mod keys;
mod network;

pub(super) use keys::RULES;

use super::context::{Context, DISABLED, logging, own_directory};
use super::merged_tree::{Content, Document, Layout, Node};
use super::rules;
use document::syntax::Grammar;

/// As Nomad combines files: it adds to lists of addresses, and `false` does not switch off what a file has switched on.
const ORIGINAL: Layout = Layout {
    grammar: Grammar::Hcl1,
    appended: &["client.servers", "server.retry_join", "server.start_join", "server.enabled_schedulers", "join.keys"],
    overridable: &[
        ("acl.enabled", "false"),
        ("client.enabled", "false"),
        ("client.disable_remote_exec", "false"),
        ("server.enabled", "false"),
        ("tls.http", "false"),
        ("tls.rpc", "false"),
        ("tls.verify_https_client", "false"),
        ("tls.verify_server_hostname", "false"),
        ("vault.name", "default"),
    ],
    rules: RULES,
};

const NATIVE: Layout =
    Layout { grammar: Grammar::Hcl2, appended: &[], overridable: &[("vault.name", "default")], rules: RULES };

/// Blocks that Nomad does not have. In them, an empty string is a value.
const NATIVE_BLOCKS: [&str; 7] =
    ["aws", "consul_api", "dns", "ingress", "join", "server.certificates", "server.snapshots"];

/// Numbers for which zero means the default.
const ZERO_IS_UNSET: [&str; 9] = [
    "client.cpu_total_compute",
    "client.memory_total_mb",
    "client.min_dynamic_port",
    "client.max_dynamic_port",
    "client.disk_total_mb",
    "client.disk_free_mb",
    "server.bootstrap_expect",
    "ports.rpc",
    "ports.serf",
];

const PATHS: [&str; 16] = [
    "log_file",
    "client.alloc_dir",
    "client.cni_config_dir",
    "client.host_volume.*.path",
    "client.host_volume_plugin_dir",
    "client.host_volumes_dir",
    "client.state_dir",
    "plugin.*.config.auth.config",
    "server.data_dir",
    "tls.ca_file",
    "tls.cert_file",
    "tls.key_file",
    "vault.ca_file",
    "vault.cert_file",
    "vault.key_file",
    "pid_file",
];

pub(super) fn translate(context: &mut Context<'_>, files: &[usize]) -> Document {
    let layout = if context.is_original() { &ORIGINAL } else { &NATIVE };
    let mut document = Document::read(&mut context.reader, files, layout);
    document.remove_empty_strings("", &NATIVE_BLOCKS);
    for path in ZERO_IS_UNSET.into_iter().filter(|path| document.text(path) == Some("0")).collect::<Vec<_>>() {
        document.take(path);
    }
    let encrypt = document.take("server.encrypt");
    let requires_certificate = context.is_original() && document.is_true("tls.rpc");
    context.join_key(encrypt, &mut document, requires_certificate);
    let is_dev = context.is_original() && context.take_flag(&mut document, "dev_mode") == Some(true);
    if context.is_original() {
        roles(context, &mut document, is_dev);
    }
    drivers::translate(context, &mut document);
    context.make_absolute(&mut document, &PATHS);
    network::translate(context, &mut document, is_dev);
    regions(&mut document);
    vault(context, &mut document);
    logging(&mut document, "nomad.log");
    if context.is_original() {
        join_certificate(context, &mut document);
        defaults(context, &mut document, is_dev);
        context.common_defaults(&mut document, files);
    } else {
        leave_on(context, &mut document);
    }
    rules::apply(RULES, &mut context.reader, rules::take_from(&mut document));
    drivers::finish(context, &mut document);
    document
}

/// A role is off unless it is enabled, and Nomad then ignores its settings.
fn roles(context: &mut Context<'_>, document: &mut Document, is_dev: bool) {
    for (role, blocks) in [("server", ["server", "autopilot"]), ("client", ["client", "plugin"])] {
        let key = format!("{role}.enabled");
        let is_enabled = context.take_flag(document, &key) == Some(true) || is_dev;
        for block in blocks.into_iter().filter(|_| !is_enabled) {
            if document.block_mut(block).is_some() {
                document.take(block);
            }
        }
        document.set(&key, is_enabled);
    }
}

/// Nomad's authoritative region usually names itself, too, which has no effect.
fn regions(document: &mut Document) {
    let Some(authority) = document.take("server.authoritative_region") else { return };
    if !authority.equals(document.text("region").unwrap_or("global")) {
        document.insert_default("server.federation.authoritative_region", authority);
    }
}

/// The settings of a Vault that is not enabled have no effect in Nomad either.
fn vault(context: &mut Context<'_>, document: &mut Document) {
    if context.is_original() && document.block_mut("vault").is_some() {
        let is_enabled = context.take_flag(document, "vault.enabled") == Some(true);
        if is_enabled {
            document.set("vault.enabled", true);
        } else {
            document.take("vault");
        }
    }
}

/// With mutual TLS on RPC, a certificate from Nomad's CA admits a machine.
fn join_certificate(context: &mut Context<'_>, document: &mut Document) {
    let at = document.position("tls");
    let verifies_names = context.take_flag(document, "tls.verify_server_hostname") == Some(true);
    if context.take_flag(document, "tls.rpc") != Some(true) {
        return;
    }
    document.insert("join.certificate.nomad", Node { at, content: Content::Block(Document::default()) });
    for key in ["ca_file", "cert_file", "key_file"] {
        if let Some(file) = document.get(&format!("tls.{key}")).cloned() {
            document.insert(&format!("join.certificate.nomad.{key}"), file);
        }
    }
    if verifies_names {
        let region = document.text("region").unwrap_or("global").to_owned();
        document.set("join.certificate.nomad.server_name", format!("server.{region}.nomad"));
        document.set("join.certificate.nomad.agent_name", format!("client.{region}.nomad"));
    }
}

fn defaults(context: &mut Context<'_>, document: &mut Document, is_dev: bool) {
    context.make_absolute(document, &["data_dir"]);
    document.set_default("datacenter", "dc1");
    document.set_default("acl.enabled", false);
    document.set_default("acl.token_min_expiration_ttl", "1m");
    document.set_default("acl.token_max_expiration_ttl", "24h");
    document.set_default("allow_insecure_http", true);
    document.set_default("join.local", !document.has("join.certificate"));
    if document.is_true("tls.http") {
        document.set_default("tls.required", true);
    }
    // Nomad opens none of these ports.
    for listener in
        ["consul", "dns"].into_iter().filter(|key| !document.has(&format!("addresses.{key}"))).collect::<Vec<_>>()
    {
        document.set_default(&format!("ports.{listener}"), DISABLED);
    }
    document.set_default("ingress.enabled", document.has("ingress") || document.has("ports.ingress"));
    directories(document);
    if document.is_true("server.enabled") {
        document.set_default("server.default_scheduler_config.memory_oversubscription_enabled", false);
    }
    if document.is_true("client.enabled") {
        document.set_default("client.mode", "auto");
        document.set_default("client.disk_limits", false);
        // Without ACLs, every caller of the API could mount the node's root directory.
        if is_dev || document.is_true("acl.enabled") {
            document.insert_default("client.host_volume_register_dirs", Node::list(document.position("client"), ["/"]));
        }
    }
    if is_dev {
        document.set_default("log_level", "debug");
        document.set_default("server.bootstrap_expect", 1);
        document.set_default("plugin.raw_exec.config.enabled", true);
        document.set_default("plugin.docker.config.volumes.enabled", true);
        document.set_default("telemetry.publish_allocation_metrics", true);
        document.set_default("telemetry.publish_node_metrics", true);
    }
}

fn directories(document: &mut Document) {
    let Some(data_dir) = document.text("data_dir").map(str::to_owned) else { return };
    for (role, key, name) in [("server", "server.data_dir", "server"), ("client", "client.state_dir", "agent")] {
        if document.is_true(&format!("{role}.enabled")) {
            document.set(key, own_directory(document.text(key).unwrap_or(&data_dir), name));
        }
    }
    if document.is_true("client.enabled") {
        let data_dir = data_dir.trim_end_matches('/');
        document.set_default("client.host_volumes_dir", format!("{data_dir}/host_volumes"));
        document.set_default("client.host_volume_plugin_dir", format!("{data_dir}/host_volume_plugins"));
    }
}

/// Outside compatibility mode, these keys only make an agent drain its node.
fn leave_on(context: &mut Context<'_>, document: &mut Document) {
    if document.has("client.drain_on_shutdown") || document.is_true("compatibility_mode") {
        return;
    }
    for key in ["leave_on_interrupt", "leave_on_terminate"] {
        let at = document.position(key);
        if context.take_flag(document, key) == Some(true) {
            context.reader.warn(at, format!("`{key}` has no effect without `client.drain_on_shutdown`"));
        }
    }
}
