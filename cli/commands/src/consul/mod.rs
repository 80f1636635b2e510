//! Consul's command line, under the name `consul`: finds the command that the arguments name, or lists the commands.
//!
//! Most commands are in `cli-consul`. The two groups here need an agent's or a server's code to read their files.
//! `agent`, `validate` and `version` belong to the daemon.

mod services;
mod snapshot;
#[cfg(test)]
mod tests;

use anyhow::Result;
use cli_base::output::columns;
use cli_consul::{Command, Exit, UNSUPPORTED};
use std::collections::BTreeMap;
use std::process::ExitCode;

/// The commands that the daemon handles, for the help.
const OF_DAEMON: [(&str, &str); 3] = [
    ("agent", "Run an agent, a server, or both"),
    ("validate", "Check configuration files"),
    ("version", "Print the version"),
];

const UNKNOWN_COMMAND: u8 = 127;

/// `arguments` do not include the program's name.
pub fn run(arguments: &[String]) -> ExitCode {
    let Err(error) = dispatch(arguments) else { return ExitCode::SUCCESS };
    if let Some(Exit(code)) = error.downcast_ref() {
        return ExitCode::from(*code);
    }
    eprintln!("{error:#}");
    ExitCode::FAILURE
}

/// The names of all commands that work.
pub fn supported() -> Vec<String> {
    let mut names: Vec<String> = summaries().map(|(name, _)| name.to_owned()).collect();
    names.sort();
    names
}

fn commands() -> impl Iterator<Item = &'static Command> {
    cli_consul::commands().chain(services::COMMANDS).chain(snapshot::COMMANDS)
}

fn summaries() -> impl Iterator<Item = (&'static str, &'static str)> {
    commands().map(|command| (command.name, command.summary)).chain(OF_DAEMON)
}

fn dispatch(words: &[String]) -> Result<()> {
    if let Some(command) = commands().find(|command| strip_name(words, command.name).is_some()) {
        return command.call(strip_name(words, command.name).unwrap_or_default());
    }
    if let Some((name, reason)) = UNSUPPORTED.iter().find(|(name, _)| strip_name(words, name).is_some()) {
        anyhow::bail!("`consul {name}` is not supported: {reason}");
    }
    let groups = (1..=words.len()).rev().map(|count| format!("{} ", words[..count].join(" ")));
    let group = groups.into_iter().find(|group| summaries().any(|(name, _)| name.starts_with(group)));
    let help = group_help(group.as_deref().unwrap_or_default());
    if words.iter().any(|word| matches!(word.as_str(), "-h" | "-help" | "--help")) {
        println!("{help}");
        return Ok(());
    }
    eprintln!("{help}");
    Err(Exit(if group.is_some() { 1 } else { UNKNOWN_COMMAND }).into())
}

/// The words after a command's name, if they begin with it.
fn strip_name<'a>(words: &'a [String], name: &str) -> Option<&'a [String]> {
    let (head, rest) = words.split_at_checked(name.split(' ').count())?;
    head.iter().map(String::as_str).eq(name.split(' ')).then_some(rest)
}

/// Lists the commands whose names begin with `group`, which is empty or ends with a space.
fn group_help(group: &str) -> String {
    let mut entries: BTreeMap<&str, Vec<&str>> = BTreeMap::new();
    for (rest, summary) in summaries().filter_map(|(name, summary)| Some((name.strip_prefix(group)?, summary))) {
        let mut words = rest.split(' ');
        let entry = entries.entry(words.next().unwrap_or(rest)).or_default();
        entry.push(words.next().unwrap_or(summary));
        entry.dedup();
    }
    let rows: Vec<_> = entries.iter().map(|(name, parts)| vec![format!("    {name}"), parts.join(", ")]).collect();
    format!("Usage: consul {group}<command> [options] [args]\n\nAvailable commands are:\n{}", columns(&rows))
}
