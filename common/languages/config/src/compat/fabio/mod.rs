//! `fabio.properties`, which becomes the `ingress` block and its ports.

mod keys;
mod listeners;
mod properties;

pub(super) use keys::RULES;

use super::context::Context;
use super::merged_tree::{Document, Node};
use super::rules;
use document::PROBLEMS_MAX;
use document::blocks::join;
use properties::{Options, Properties};

pub(super) fn translate(context: &mut Context<'_>, files: &[usize]) -> Document {
    let mut properties = Properties::read(context, files);
    let mut native = rules::apply(RULES, &mut context.reader, |block, key| properties.take(&join(block, key)));
    native.set("ingress.enabled", true);
    // In fabio, zero is no limit or Go's default. Here it selects the default.
    for key in
        ["response_timeout", "dial_timeout", "upstream_idle_timeout", "max_idle_upstream_connections", "drain_timeout"]
    {
        let path = format!("ingress.{key}");
        if native.text(&path).is_some_and(|text| matches!(text, "0" | "0s")) {
            native.take(&path);
        }
    }
    listeners::translate(context, &mut properties, &mut native);
    auth_schemes(context, &mut properties, &mut native);
    sts(&mut properties, &mut native);
    access_log(context, &mut properties, &mut native);
    let known: Vec<String> = rules::paths(RULES).collect();
    // fabio ignores them too.
    for (key, node) in properties.into_remaining().take(PROBLEMS_MAX) {
        let suggestion =
            usertext::nearest(&key, known.iter().map(String::as_str)).map(|key| format!("; did you mean `{key}`?"));
        context.reader.warn(node.at, format!("`{key}` has no effect: unknown key{}", suggestion.unwrap_or_default()));
    }
    native
}

fn sts(properties: &mut Properties, native: &mut Document) {
    let max_age = properties.take("proxy.header.sts.maxage").filter(|seconds| !seconds.equals("0"));
    let subdomains = properties.take("proxy.header.sts.subdomains");
    let preload = properties.take("proxy.header.sts.preload");
    let Some(max_age) = max_age else { return };
    native.insert("ingress.sts.max_age", max_age);
    if let Some(subdomains) = subdomains {
        native.insert("ingress.sts.subdomains", subdomains);
    }
    if let Some(preload) = preload {
        native.insert("ingress.sts.preload", preload);
    }
}

/// fabio's only target is its standard output, which a process that outlives the agent does not have.
fn access_log(context: &mut Context<'_>, properties: &mut Properties, native: &mut Document) {
    const FILE: &str = "/var/log/meshctl-ingress.log";
    let format = properties.take("log.access.format");
    let Some(target) = properties.take("log.access.target") else { return };
    if !target.equals("stdout") {
        return context.reader.problem(target.at, "invalid value for `log.access.target`: expected `stdout`", None);
    }
    context.reader.warn(target.at, format!("`log.access.target`: the access log is written to {FILE}"));
    native.insert("ingress.access_log", Node::new(target.at, FILE));
    native.insert("ingress.access_log_format", format.unwrap_or_else(|| Node::new(target.at, "common")));
}

/// Translates `name=staff;type=basic;file=…`.
fn auth_schemes(context: &mut Context<'_>, properties: &mut Properties, native: &mut Document) {
    let Some(schemes) = properties.take("proxy.auth") else { return };
    let at = schemes.at;
    for mut options in Options::list(&schemes) {
        let Some(name) = options.take("name").filter(|name| !name.contains('.')) else {
            context.reader.problem(at, "`proxy.auth`: a scheme requires a `name` without dots", None);
            continue;
        };
        let block = format!("ingress.auth.{name}");
        native.insert(&format!("{block}.type"), Node::new(at, options.take("type").unwrap_or_default()));
        if let Some(file) = options.take("file") {
            native.insert(&format!("{block}.file"), Node::new(at, context.host.absolute(&file)));
        }
        for key in ["realm", "endpoint"] {
            if let Some(text) = options.take(key) {
                native.insert(&format!("{block}.{key}"), Node::new(at, text));
            }
        }
        for key in ["set-auth-headers", "append-auth-headers"] {
            if let Some(names) = options.take(key) {
                let path = format!("{block}.{}", key.replace('-', "_"));
                native.insert(&path, Node::list(at, names.split(',').map(str::trim)));
            }
        }
        // The file is always read again when it changes.
        options.take("refresh");
        options.refuse_remaining(&mut context.reader, at, "proxy.auth");
    }
}
