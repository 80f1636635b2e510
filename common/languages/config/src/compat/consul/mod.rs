//! Consul's agent configuration. Its keys are taken out of the source one by one; what is left is unknown.

mod keys;
mod network;
mod security;

pub(super) use keys::RULES;

use super::context::{Context, DISABLED, logging, own_directory};
use super::merged_tree::{Content, Document, Layout, Node};
use super::rules;
use document::syntax::Grammar;
use document::syntax::tree::Value;
use document::{PROBLEMS_MAX, Reader};

const LAYOUT: Layout = Layout {
    grammar: Grammar::Hcl1,
    appended: &["recursors", "retry_join", "retry_join_wan", "start_join", "start_join_wan"],
    overridable: &[],
    rules: RULES,
};

const PATHS: [&str; 12] = [
    "data_dir",
    "log_file",
    "pid_file",
    "ca_file",
    "ca_path",
    "cert_file",
    "key_file",
    "tls.*.ca_file",
    "tls.*.ca_path",
    "tls.*.cert_file",
    "tls.*.key_file",
    "ui_dir",
];

/// The native keys that the code here writes, besides those that the table names. A block stands for all its keys.
const WRITTEN: &str = "compatibility_mode datacenter leave_on_interrupt leave_on_terminate \
    acl.loopback_bootstrap acl.store_secrets acl.consul.enabled advertise.http advertise.rpc \
    addresses.consul addresses.consul_https addresses.dns addresses.rpc \
    ports.consul ports.consul_https ports.dns ports.http ports.rpc dns.domain dns.recursors dns.allow_recursion \
    join.keys join.local join.certificate.consul \
    client.enabled client.mode client.network_interface client.servers client.state_dir \
    server.enabled server.bootstrap_expect server.data_dir server.node_api server.node_keys server.rpc_aliases \
    server.server_join.retry_join \
    consul_api.allow_insecure_http consul_api.check consul_api.datacenter consul_api.enable_local_script_checks \
    consul_api.service consul_api.tls";

/// What the other steps depend on.
struct Role {
    is_server: bool,
    is_dev: bool,
    /// With `auto_encrypt`, clients have only the key.
    issues_certificates: bool,
    datacenter: String,
    domain: String,
}

pub(super) fn translate(context: &mut Context<'_>, files: &[usize]) -> Document {
    let mut source = Document::read(&mut context.reader, files, &LAYOUT);
    source.remove_empty_strings("", &[]);
    context.make_absolute(&mut source, &PATHS);
    config_entries(context, &mut source);
    let issues_certificates = source.is_true("auto_encrypt.allow_tls");
    let mut native = rules::apply(RULES, &mut context.reader, rules::take_from(&mut source));
    let role = role(context, &mut source, &mut native, issues_certificates);
    security::translate(context, &mut source, &mut native, &role);
    network::translate(context, &mut source, &mut native, &role);
    definitions(context, &mut source, &mut native);
    logging(&mut native, "consul.log");
    directories(&mut native, &role);
    let leaves_on_terminate = context.take_flag(&mut source, "leave_on_terminate");
    let stays_on_interrupt = context.take_flag(&mut source, "skip_leave_on_interrupt");
    report_unknown(&source, &mut context.reader);
    if context.is_original() {
        native.set("leave_on_terminate", leaves_on_terminate.unwrap_or(!role.is_server));
        native.set("leave_on_interrupt", !stays_on_interrupt.unwrap_or(role.is_server));
        defaults(&mut native, &role);
        context.common_defaults(&mut native, files);
    }
    native
}

fn role(context: &mut Context<'_>, source: &mut Document, native: &mut Document, issues_certificates: bool) -> Role {
    let is_dev = context.is_original() && context.take_flag(source, "dev_mode") == Some(true);
    let is_server = context.take_flag(source, "server").unwrap_or(is_dev);
    let bootstraps = context.take_flag(source, "bootstrap") == Some(true);
    let expect = source.take("bootstrap_expect").filter(|expect| !expect.equals("0"));
    if is_server {
        native.set("server.enabled", true);
        match expect {
            Some(expect) => native.insert("server.bootstrap_expect", expect),
            None if bootstraps || is_dev => native.set("server.bootstrap_expect", 1),
            None => {}
        }
    } else if let Some(expect) = expect {
        context.reader.warn(expect.at, "`bootstrap_expect` has no effect without `server = true`");
    }
    let named = context.take_text(source, "datacenter").map(|name| name.to_ascii_lowercase());
    let datacenter = named.clone().unwrap_or_else(|| "dc1".to_owned());
    if named.is_some() || context.is_original() {
        native.set("datacenter", datacenter.as_str());
        native.set("consul_api.datacenter", datacenter.as_str());
    }
    Role { issues_certificates, is_server, is_dev, datacenter, domain: domain(context, source, native) }
}

/// Agents always answer for `.consul`, and for one more zone.
fn domain(context: &mut Context<'_>, source: &mut Document, native: &mut Document) -> String {
    let at = source.position("alt_domain");
    let domain = take_zone(context, source, "domain");
    let other = take_zone(context, source, "alt_domain");
    if domain.is_some() && other.is_some() {
        let hint = "agents answer for `consul` and one more zone: remove one of the two keys".to_owned();
        context.reader.problem(at, "`alt_domain` is not supported together with `domain`", Some(hint));
    }
    if let Some(zone) = domain.clone().or(other) {
        native.set("dns.domain", zone);
    }
    domain.unwrap_or_else(|| "consul".to_owned())
}

/// `None` for `consul`, too.
fn take_zone(context: &mut Context<'_>, source: &mut Document, key: &str) -> Option<String> {
    let zone = context.take_text(source, key)?.trim_matches('.').to_ascii_lowercase();
    (zone != "consul").then_some(zone)
}

fn definitions(context: &mut Context<'_>, source: &mut Document, native: &mut Document) {
    for (key, native_key) in [("service", "service"), ("services", "service"), ("check", "check"), ("checks", "check")]
    {
        context.unite(source.take(key), native, &format!("consul_api.{native_key}"));
    }
    let at = source.position("enable_script_checks");
    let allows_any = context.take_flag(source, "enable_script_checks") == Some(true);
    if allows_any {
        let reason = "only checks in configuration files may run commands, as with `enable_local_script_checks`";
        context.reader.warn(at, format!("`enable_script_checks`: {reason}"));
    }
    if context.take_flag(source, "enable_local_script_checks") == Some(true) || allows_any {
        native.set("consul_api.enable_local_script_checks", true);
    }
}

/// Defaults for Envoy mean nothing to the built-in proxy. Other entries route or authorize traffic.
fn config_entries(context: &mut Context<'_>, source: &mut Document) {
    let Some(entries) = source.take("config_entries.bootstrap").filter(|entries| !entries.is_empty()) else { return };
    if entries.items().iter().all(is_proxy_defaults) {
        context.reader.warn(entries.at, "`config_entries` has no effect: the built-in proxy takes no `proxy-defaults`");
    } else {
        let hint = "create intentions with `meshctl intention create`, and remove the block".to_owned();
        context.reader.problem(entries.at, "`config_entries` is not supported yet", Some(hint));
    }
}

fn is_proxy_defaults(entry: &Value) -> bool {
    let json = crate::definitions::to_json(entry);
    json.get("kind").or(json.get("Kind")).is_some_and(|kind| kind == "proxy-defaults")
}

fn directories(native: &mut Document, role: &Role) {
    let Some(data_dir) = native.text("data_dir").map(str::to_owned) else { return };
    native.set("client.state_dir", own_directory(&data_dir, "agent"));
    if role.is_server {
        native.set("server.data_dir", own_directory(&data_dir, "server"));
    }
}

fn defaults(native: &mut Document, role: &Role) {
    native.set("server.enabled", role.is_server);
    native.set("client.enabled", true);
    native.set("client.mode", "no_tasks");
    native.set("ports.http", DISABLED);
    native.set("consul_api.allow_insecure_http", true);
    if role.is_dev {
        native.set_default("log_level", "debug");
    }
}

fn report_unknown(source: &Document, reader: &mut Reader<'_>) {
    let known: Vec<String> = rules::paths(RULES).collect();
    for (path, node) in source.leaves("").into_iter().take(PROBLEMS_MAX) {
        let is_block = known.iter().any(|known| known.strip_prefix(&path).is_some_and(|rest| rest.starts_with('.')));
        if !is_block {
            let suggestion = usertext::nearest(&path, known.iter().map(String::as_str));
            reader.problem(
                node.at,
                format!("unknown key `{path}`"),
                suggestion.map(|key| format!("did you mean `{key}`?")),
            );
        } else if !node.is_empty() {
            reader.problem(node.at, format!("`{path}` must be a block"), None);
        }
    }
}

pub(super) fn check_native_keys(mut document: Document, reader: &mut Reader<'_>) {
    let allowed: Vec<String> = rules::targets(RULES).chain(WRITTEN.split_whitespace().map(str::to_owned)).collect();
    // These have one possible value: any other would make the node run tasks, or open Nomad's API.
    for (path, value) in [("client.mode", "no_tasks"), ("ports.http", "-1")] {
        if document.text(path) != Some(value) {
            reader.problem(
                document.position(path),
                format!("`{path}` must be `{value}` in Consul's configuration"),
                None,
            );
        }
    }
    for path in &allowed {
        document.take(path);
    }
    for (path, Node { at, content }) in document.leaves("") {
        let is_emptied =
            matches!(content, Content::Block(_)) && allowed.iter().any(|key| key.starts_with(&format!("{path}.")));
        if !is_emptied {
            reader.problem(*at, format!("`{path}` cannot be set in Consul's configuration"), None);
        }
    }
}
