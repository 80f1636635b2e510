//! Generates docs/reference/cli.md from the command tree.

use super::{CONNECTION, GROUPS};
use crate::args;
use crate::tree::Cli;
use clap::{Arg, Command, CommandFactory};
use std::collections::BTreeSet;
use std::path::Path;

const PAGE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../../docs/reference/cli.md");

const INTRODUCTION: &str = "\
# Command reference

<!-- Generated from the definitions in cli/. To update: cargo xtask docs -->

- Flags take one dash or two. A switch also takes a value: `-detach=false`.
- `-t TEMPLATE` formats the output of a command that has `-json` with a Go template. `-verbose` shows full IDs.
- `-yes` answers every question in advance. `-no-color` and `-force-color` are accepted and have no effect.
- A job, namespace, node pool, quota, volume or plugin can be named by a prefix; an exact match wins. A command that changes
  it asks first, and needs the full name with `-yes` or without a terminal. Under the name `nomad`, it acts as Nomad's does.
- The exit code is 0 after success and 1 after an error, unless a command says otherwise.
- `meshctl compat` lists the commands of Nomad and Consul that are not supported.
";

/// The environment variables that no flag's help mentions.
const ENVIRONMENT: [(&str, &str); 4] = [
    (
        "`MESHCTL_VAR_name`, `NOMAD_VAR_name`",
        "The value of the job file's variable `name`. The first takes precedence.",
    ),
    ("`HTTP_PROXY`, `HTTPS_PROXY`, `ALL_PROXY`, `NO_PROXY`", "The proxy for API requests."),
    ("`RUST_LOG`", "The log filter of a server or agent. Overrides `log_level`."),
    ("`NOTIFY_SOCKET`", "Set by systemd. A server or agent reports its readiness there."),
];

fn render() -> String {
    let root = Cli::command();
    let shortcuts: Vec<String> = args::SHORTCUTS.iter().map(|(name, group)| format!("`{group} {name}`")).collect();
    let mut page =
        format!("{INTRODUCTION}- These commands also work without their first word: {}.\n", shortcuts.join(", "));
    page += "\n## Connection options\n\nThey apply to every command that calls the API.\n\n";
    page.extend(root.get_arguments().filter(|arg| arg.get_help_heading() == Some(CONNECTION)).map(argument));
    page += "\n## Environment\n\nBesides the variables that are listed with their flags:\n\n";
    page.extend(ENVIRONMENT.map(|(names, meaning)| format!("- {names}: {meaning}\n")));
    for (heading, names) in GROUPS {
        page += &format!("\n## {heading}\n");
        for command in names.iter().filter_map(|name| root.find_subcommand(name)) {
            page += &format!("\n### {}\n", command.get_name());
            write_command(&mut page, command, "meshctl");
        }
    }
    page
}

fn write_command(page: &mut String, command: &Command, parent: &str) {
    let path = format!("{parent} {}", command.get_name());
    let operands: String = command.get_positionals().map(|arg| format!(" {}", operand(arg))).collect();
    let about = sentence(command.get_about().map(ToString::to_string).unwrap_or_default());
    let aliases: String = command.get_all_aliases().map(|alias| format!(" Alias: `{alias}`.")).collect();
    *page += &format!("\n**`{path}{operands}`**: {about}{aliases}\n");
    let mut lines: String = command.get_arguments().filter(|arg| !arg.is_hide_set()).map(argument).collect();
    let hidden: Vec<String> = command.get_arguments().filter(|arg| arg.is_hide_set()).map(flag).collect();
    if !hidden.is_empty() {
        lines += &format!("- Accepted for compatibility: `{}`.\n", hidden.join("`, `"));
    }
    if !lines.is_empty() {
        *page += &format!("\n{lines}");
    }
    for inner in command.get_subcommands().filter(|inner| !inner.is_hide_set()) {
        write_command(page, inner, &path);
    }
}

fn argument(arg: &Arg) -> String {
    let takes_value = arg.get_action().takes_values();
    let name = match (arg.is_positional(), takes_value) {
        (true, _) => value_name(arg),
        (false, true) => {
            format!("{}{}{}", flag(arg), if arg.is_require_equals_set() { "=" } else { " " }, value_name(arg))
        }
        (false, false) => flag(arg),
    };
    let mut text = sentence(arg.get_help().map(ToString::to_string).unwrap_or_default());
    let values: Vec<String> = arg.get_possible_values().iter().map(|value| value.get_name().to_owned()).collect();
    if takes_value && !values.is_empty() {
        text += &format!(" One of `{}`.", values.join("`, `"));
    }
    if let Some(default) = arg.get_default_values().first().filter(|default| takes_value && !default.is_empty()) {
        text += &format!(" Default: `{}`.", default.to_string_lossy());
    }
    text.extend(arg.get_env().map(|name| format!(" Environment: `{}`.", name.to_string_lossy())));
    text.extend(arg.get_all_aliases().into_iter().flatten().map(|alias| format!(" Alias: `-{alias}`.")));
    let required = if arg.is_required_set() && !arg.is_positional() { " Required." } else { "" };
    format!("- `{name}`: {text}{required}\n")
}

fn flag(arg: &Arg) -> String {
    format!("-{}", arg.get_long().map(str::to_owned).or(arg.get_short().map(String::from)).unwrap_or_default())
}

fn value_name(arg: &Arg) -> String {
    arg.get_value_names()
        .and_then(<[_]>::first)
        .map_or_else(|| arg.get_id().as_str().to_uppercase(), ToString::to_string)
}

fn operand(arg: &Arg) -> String {
    let repeat = if matches!(arg.get_action(), clap::ArgAction::Append) { "…" } else { "" };
    let name = format!("{}{repeat}", value_name(arg));
    if arg.is_required_set() { name } else { format!("[{name}]") }
}

fn sentence(text: String) -> String {
    if text.ends_with('.') { text } else { text + "." }
}

#[test]
fn the_command_reference_is_up_to_date() {
    let page = render();
    if std::env::var_os("MESHCTL_WRITE_DOCS").is_some_and(|value| value == "1") {
        std::fs::write(PAGE, &page).unwrap();
    }
    let stored = std::fs::read_to_string(PAGE).unwrap_or_default();
    assert!(stored == page, "docs/reference/cli.md is out of date; run `cargo xtask docs`");
}

#[test]
fn the_reference_mentions_every_environment_variable_of_the_client() {
    let client = Path::new(env!("CARGO_MANIFEST_DIR")).join("../base/src/client");
    let sources = ["mod.rs", "tls.rs"].map(|file| std::fs::read_to_string(client.join(file)).unwrap()).concat();
    let is_variable = |word: &&str| ["MESHCTL_", "NOMAD_", "CONSUL_"].iter().any(|prefix| word.starts_with(prefix));
    let is_name = |word: &&str| word.bytes().all(|byte| byte.is_ascii_uppercase() || byte == b'_');
    let names: BTreeSet<&str> = sources.split('"').filter(is_variable).filter(is_name).collect();
    let page = render();
    let missing: Vec<_> = names.iter().filter(|name| !page.contains(**name)).collect();
    assert!(names.len() > 10 && missing.is_empty(), "of {names:?}: {missing:?}");
}
