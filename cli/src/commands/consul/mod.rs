//! Consul's command line, under the name `consul`: its flags, variables, messages and exit codes, which scripts rely
//! on. `agent`, `validate` and `version` belong to the daemon.
//!
//! Replies are read as plain JSON values, because most commands print them back or send them back changed.

mod acl;
mod agent;
mod api;
mod catalog;
mod config;
mod flags;
mod intention;
mod kv;
mod lock;
mod operator;
mod services;
mod snapshot;
#[cfg(test)]
mod tests;
mod unsupported;
mod watch;

pub use unsupported::UNSUPPORTED;

use crate::output::columns;
use anyhow::{Context, Result};
use api::Api;
use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use flags::{Arguments, Flag};
use serde::Serialize;
use serde_json::Value;
use serde_json::ser::{PrettyFormatter, Serializer};
use std::collections::BTreeMap;
use std::process::ExitCode;

/// The commands that the daemon handles, for the help.
const OF_DAEMON: [(&str, &str); 3] = [
    ("agent", "Run an agent, a server, or both"),
    ("validate", "Check configuration files"),
    ("version", "Print the version"),
];

const UNKNOWN_COMMAND: u8 = 127;

struct Command {
    /// Words separated by spaces.
    name: &'static str,
    /// The positional arguments; empty if there are none.
    usage: &'static str,
    summary: &'static str,
    /// Besides [`api::FLAGS`].
    flags: &'static [&'static [Flag]],
    run: fn(&Api, &Arguments) -> Result<()>,
}

/// Ends a command with this exit code and no further message.
#[derive(Debug, thiserror::Error)]
#[error("exit code {0}")]
struct Exit(u8);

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
    let tables = [
        agent::COMMANDS,
        catalog::COMMANDS,
        config::COMMANDS,
        intention::COMMANDS,
        kv::COMMANDS,
        lock::COMMANDS,
        operator::COMMANDS,
        services::COMMANDS,
        snapshot::COMMANDS,
        watch::COMMANDS,
    ];
    tables.into_iter().chain(acl::COMMANDS).flatten()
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

impl Command {
    fn call(&self, words: &[String]) -> Result<()> {
        let flags: Vec<Flag> = self.flags.concat().into_iter().chain(api::FLAGS).collect();
        let parsed = Arguments::parse(&flags, words);
        let parsed = parsed.map_err(|error| anyhow::anyhow!("{error:#}; see `consul {} -help`", self.name))?;
        let Some(arguments) = parsed else {
            let rows: Vec<_> =
                flags.iter().map(|(name, help)| vec![format!("  -{name}"), (*help).to_owned()]).collect();
            let usage = format!("consul {} [options] {}", self.name, self.usage);
            println!("Usage: {}\n\n  {}\n\nOptions:\n{}", usage.trim_end(), self.summary, columns(&rows));
            return Ok(());
        };
        if self.usage.is_empty() {
            arguments.exactly::<0>("")?;
        }
        (self.run)(&Api::new(&arguments).context("Error connecting to Consul agent")?, &arguments)
    }
}

/// A scalar of a reply as text; empty for null.
fn text(value: &Value) -> String {
    match value {
        Value::Null => String::new(),
        Value::String(text) => text.clone(),
        other => other.to_string(),
    }
}

/// The elements of a list in a reply; none for null.
fn items(value: &Value) -> &[Value] {
    value.as_array().map_or(&[], Vec::as_slice)
}

/// The entries of an object in a reply, by key.
fn entries(value: &Value) -> BTreeMap<&str, &Value> {
    value.as_object().into_iter().flatten().map(|(key, value)| (key.as_str(), value)).collect()
}

/// An object as `key=value` pairs.
fn joined_pairs(value: &Value, separator: &str) -> String {
    entries(value).iter().map(|(key, value)| format!("{key}={}", text(value))).collect::<Vec<_>>().join(separator)
}

fn indented_json(value: &impl Serialize, indent: &str) -> Result<String> {
    let mut bytes = Vec::new();
    value.serialize(&mut Serializer::with_formatter(&mut bytes, PrettyFormatter::with_indent(indent.as_bytes())))?;
    Ok(String::from_utf8(bytes)?)
}

fn base64(bytes: &[u8]) -> String {
    BASE64_STANDARD.encode(bytes)
}

/// The bytes of a field in base64.
fn decoded(value: &Value) -> Result<Vec<u8>> {
    BASE64_STANDARD.decode(text(value)).context("the response has a value that is not valid base64")
}

/// How `lock` and `watch` start their program: by the user's shell, unless `-shell=false`.
fn child_command(arguments: &Arguments, words: &[String]) -> Option<std::process::Command> {
    let (program, rest) = words.split_first()?;
    if arguments.switch("shell") == Some(false) {
        let mut command = std::process::Command::new(program);
        command.args(rest);
        return Some(command);
    }
    let mut shell = std::process::Command::new(crate::client::env_var("SHELL").unwrap_or_else(|| "/bin/sh".to_owned()));
    shell.arg("-c").arg(words.join(" "));
    Some(shell)
}

/// For commands that run until they are interrupted, which is no failure.
fn exit_successfully_on_signal() -> Result<()> {
    let termination = super::store::lock::termination_signals(true)?;
    std::thread::spawn(move || termination.recv().map(|()| std::process::exit(0)));
    Ok(())
}
