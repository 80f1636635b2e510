//! Lays out `--help`: commands in groups, and the connection options only at the top level. Manual pages and shell
//! completion are derived from the same command tree.

pub mod completion;
pub mod man;
#[cfg(test)]
mod reference;

use clap::error::ErrorKind;
use clap::{Arg, Command, CommandFactory};
use std::fmt::Write;

/// The heading of the options that every command inherits.
const CONNECTION: &str = "Connection";

const CONNECTION_HINT: &str = "Connection options (-address, -token, -namespace, ...): see `meshctl --help`.";

const FOOTER: &str = "\
Flags take one dash or two. As in Nomad, run, plan, stop, validate, inspect, init and action are
short for `job ...`, and logs, exec and fs for `alloc ...`.

To try it on this machine, run `meshctl dev -example`.";

/// Commands to which the connection options do not apply.
const OFFLINE: [&str; 8] = ["agent", "compat", "completion", "dev", "doctor", "fmt", "host-dns", "version"];

const GROUPS: [(&str, &[&str]); 7] = [
    ("Get started", &["dev", "doctor", "compat", "status", "ui"]),
    ("Jobs", &["job", "compose", "alloc", "port-forward", "deployment", "eval", "scaling", "volume", "plugin"]),
    (
        "Services and traffic",
        &["service", "catalog", "route", "address", "dns", "host-dns", "mesh", "intention", "config", "maint"],
    ),
    ("Keys, variables and events", &["kv", "var", "lock", "watch", "event"]),
    (
        "Cluster",
        &["server", "agent", "node", "image", "token", "region", "operator", "system", "top", "monitor", "agent-info"],
    ),
    ("Access control", &["acl", "login", "logout", "audit", "namespace", "quota"]),
    ("Tools", &["migrate", "fmt", "completion", "version"]),
];

/// Replaces a parser's request to show help by the laid-out help. Other errors are returned unchanged. Laying out needs
/// the whole command tree, which ordinary commands should not wait for.
pub fn with_grouped_help(error: clap::Error, arguments: &[String]) -> clap::Error {
    if !matches!(error.kind(), ErrorKind::DisplayHelp | ErrorKind::DisplayHelpOnMissingArgumentOrSubcommand) {
        return error;
    }
    with_groups(documented_tree(crate::tree::Cli::command())).try_get_matches_from(arguments).err().unwrap_or(error)
}

/// The command tree in which subcommands refer to the connection options instead of repeating them.
fn documented_tree(root: Command) -> Command {
    let mut root = root.after_help(FOOTER);
    root.build();
    root.mut_subcommands(|command| {
        let hint = (!OFFLINE.contains(&command.get_name())).then_some(CONNECTION_HINT);
        without_connection_options(command, hint)
    })
}

fn without_connection_options(command: Command, hint: Option<&'static str>) -> Command {
    let hide = |arg: Arg| if arg.get_help_heading() == Some(CONNECTION) { arg.hide(true) } else { arg };
    let footer: Vec<String> =
        command.get_after_help().map(ToString::to_string).into_iter().chain(hint.map(str::to_owned)).collect();
    let command = if footer.is_empty() { command } else { command.after_help(footer.join("\n\n")) };
    command.mut_args(hide).mut_subcommands(|inner| without_connection_options(inner, hint))
}

/// clap lists all subcommands under one heading, so its list is hidden and the template has ours.
fn with_groups(root: Command) -> Command {
    let header = *root.get_styles().get_header();
    let literal = *root.get_styles().get_literal();
    let width = GROUPS.iter().flat_map(|(_, names)| *names).map(|name| name.len()).max().unwrap_or_default();
    let mut template = "{about}\n\n{usage-heading} {usage}\n".to_owned();
    for (heading, names) in GROUPS {
        let _ = writeln!(template, "\n{header}{heading}:{header:#}");
        for command in names.iter().filter_map(|name| root.find_subcommand(name)) {
            let name = command.get_name();
            let about = command.get_about().cloned().unwrap_or_default();
            let _ = writeln!(template, "  {literal}{name:width$}{literal:#}  {about}");
        }
    }
    root.help_template(template + "\n{all-args}{after-help}")
        .override_usage("meshctl [OPTIONS] <COMMAND>")
        .mut_subcommands(|command| command.hide(true))
}

#[cfg(test)]
mod tests {
    use super::*;
    use clap::Parser;

    /// Every command, with the words that lead to it.
    fn all(command: &Command, path: &[String]) -> Vec<(Vec<String>, Command)> {
        let path = [path, &[command.get_name().to_owned()]].concat();
        let inner = command.get_subcommands().flat_map(|inner| all(inner, &path));
        inner.chain([(path.clone(), command.clone())]).collect()
    }

    fn help(line: &str) -> String {
        let arguments: Vec<String> = line.split(' ').map(str::to_owned).collect();
        let error = crate::tree::Cli::try_parse_from(&arguments).err().expect("help is shown");
        with_grouped_help(error, &arguments).to_string()
    }

    #[test]
    fn every_command_is_in_exactly_one_group() {
        let root = crate::tree::Cli::command();
        let mut visible: Vec<&str> =
            root.get_subcommands().filter(|command| !command.is_hide_set()).map(Command::get_name).collect();
        let mut grouped: Vec<&str> = GROUPS.iter().flat_map(|(_, names)| *names).copied().collect();
        visible.sort_unstable();
        grouped.sort_unstable();
        assert_eq!(grouped, visible);
    }

    #[test]
    fn every_command_and_argument_has_help_text() {
        let mut missing = Vec::new();
        for (path, command) in all(&crate::tree::Cli::command(), &[]) {
            missing.extend(command.get_about().is_none().then(|| path.join(" ")));
            let bare = command.get_arguments().filter(|arg| arg.get_help().is_none());
            missing.extend(bare.map(|arg| format!("{}: {}", path.join(" "), arg.get_id())));
        }
        assert_eq!(missing, [""; 0]);
    }

    #[test]
    fn connection_options_are_listed_only_at_the_top_level() {
        assert_eq!(help("meshctl --help").matches("--tls-skip-verify").count(), 1);
        for line in ["meshctl job", "meshctl job run -h", "meshctl help node pool list", "meshctl acl token --help"] {
            let text = help(line);
            assert!(!text.contains("--tls-skip-verify") && text.contains(CONNECTION_HINT), "{line}: {text}");
        }
        assert!(help("meshctl dev -h").contains("--region"), "its own flag has the name of a connection option");
    }

    #[test]
    fn help_is_wrapped() {
        for (path, mut command) in all(&with_groups(documented_tree(crate::tree::Cli::command())), &[]) {
            let text = command.render_long_help().to_string();
            let is_too_long = |line: &&str| line.chars().count() > 100 && !line.starts_with("Usage:");
            assert_eq!(text.lines().find(is_too_long), None, "{path:?}");
        }
    }
}
