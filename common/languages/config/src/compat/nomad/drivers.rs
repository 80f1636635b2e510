//! Nomad's settings of task drivers: `plugin` blocks, and their older form in `client.options`.

use crate::compat::context::{Context, edit_texts};
use crate::compat::merged_tree::{Document, Node};

/// Options, and the keys that replaced them.
const OPTIONS: [(&str, &str); 9] = [
    ("driver.raw_exec.enable", "plugin.raw_exec.config.enabled"),
    ("docker.auth.config", "plugin.docker.config.auth.config"),
    ("docker.auth.helper", "plugin.docker.config.auth.helper"),
    ("docker.cleanup.image", "plugin.docker.config.gc.image"),
    ("docker.cleanup.image.delay", "plugin.docker.config.gc.image_delay"),
    ("docker.endpoint", "plugin.docker.config.endpoint"),
    ("docker.privileged.enabled", "plugin.docker.config.allow_privileged"),
    ("docker.volumes.enabled", "plugin.docker.config.volumes.enabled"),
    ("docker.volumes.selinuxlabel", "plugin.docker.config.volumes.selinuxlabel"),
];

/// The same for lists, which an option separates by commas.
const LIST_OPTIONS: [(&str, &str); 6] = [
    ("docker.caps.allowlist", "plugin.docker.config.allow_caps"),
    ("docker.caps.whitelist", "plugin.docker.config.allow_caps"),
    ("driver.allowlist", "client.drivers.allow"),
    ("driver.whitelist", "client.drivers.allow"),
    ("driver.denylist", "client.drivers.deny"),
    ("driver.blacklist", "client.drivers.deny"),
];

/// What Nomad denies to templates by default. meshctl has none of these functions.
const MISSING_FUNCTIONS: [&str; 2] = ["plugin", "writeToFile"];

pub(super) fn translate(context: &mut Context<'_>, document: &mut Document) {
    for driver in ["docker", "podman"] {
        let path = format!("plugin.{driver}");
        if !document.has(&path)
            && let Some(plugin) = document.take(&format!("plugin.nomad-driver-{driver}"))
        {
            document.insert(&path, plugin);
        }
    }
    options(document);
    selinux_label(context, document);
    function_denylist(context, document);
    let host = context.host;
    edit_texts(document, "client.cni_path", |paths| {
        paths.split(':').map(|path| host.absolute(path)).collect::<Vec<_>>().join(":")
    });
}

fn options(document: &mut Document) {
    for (option, path) in OPTIONS {
        if let Some(node) = take_option(document, option) {
            document.insert_default(path, node);
        }
    }
    for (option, path) in LIST_OPTIONS {
        let Some(node) = take_option(document, option) else { continue };
        let list = match node.scalar() {
            Some(text) => Node::list(node.at, text.split(',').map(str::trim).filter(|name| !name.is_empty())),
            None => node,
        };
        document.insert_default(path, list);
    }
}

fn take_option(document: &mut Document, option: &str) -> Option<Node> {
    let node = document.block_mut("client.options")?.0.remove(option)?;
    (!node.is_empty()).then_some(node)
}

/// Removes the options, which have no native form. Nomad ignores the options that it does not know.
pub(super) fn finish(context: &mut Context<'_>, document: &mut Document) {
    for (option, node) in context.take_block(document, "client.options").0 {
        context.reader.warn(node.at, format!("`client.options.{option}` has no effect: unknown option"));
    }
}

fn selinux_label(context: &mut Context<'_>, document: &mut Document) {
    for driver in ["docker", "podman"] {
        let path = format!("plugin.{driver}.config.volumes.selinuxlabel");
        let Some(label) = document.take(&path) else { continue };
        if context.host.enforces_selinux {
            let hint =
                "/alloc, /local and /secrets are always labelled; add `:z` to the jobs' `volumes`, and remove the key";
            context.reader.problem(label.at, format!("`{path}` is not supported"), Some(hint.to_owned()));
        } else {
            context.reader.warn(label.at, format!("`{path}` has no effect: this machine does not enforce SELinux"));
        }
    }
}

fn function_denylist(context: &mut Context<'_>, document: &mut Document) {
    for path in ["client.template.function_denylist", "client.template.function_blacklist"] {
        let Some(list) = document.take(path) else { continue };
        for item in list.items() {
            let name = item.scalar().unwrap_or_default();
            if !MISSING_FUNCTIONS.contains(&name) {
                let hint = "templates cannot run programs or write other files; remove it from the list".to_owned();
                context.reader.problem(item.at, format!("`{path}`: denying `{name}` is not supported"), Some(hint));
            }
        }
    }
}
