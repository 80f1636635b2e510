//! Consul's client commands, under the name `consul`: their flags, variables, messages and exit codes, which scripts
//! rely on. `cli-commands` adds those that need a server's or an agent's code, and chooses among them all.
//!
//! Replies are read as plain JSON values, because most commands print them back or send them back changed.

// Replaces `println!` and `eprintln!` by versions that escape control characters.
#[macro_use]
extern crate cli_base;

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
#[cfg(test)]
mod tests;
mod unsupported;
mod watch;

pub use api::Api;
pub use flags::{Arguments, Flag};
pub use unsupported::UNSUPPORTED;

use anyhow::{Context, Result};
use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use cli_base::output::columns;
use ordered::CollectMap;
use serde::Serialize;
use serde_json::Value;
use serde_json::ser::{PrettyFormatter, Serializer};
use std::collections::BTreeMap;

pub struct Command {
    /// Words separated by spaces.
    pub name: &'static str,
    /// The positional arguments; empty if there are none.
    pub usage: &'static str,
    pub summary: &'static str,
    /// Besides the connection flags, which every command has.
    pub flags: &'static [&'static [Flag]],
    pub run: fn(&Api, &Arguments) -> Result<()>,
}

/// Ends a command with this exit code and no further message.
#[derive(Debug, thiserror::Error)]
#[error("exit code {0}")]
pub struct Exit(pub u8);

/// The commands of this crate.
pub fn commands() -> impl Iterator<Item = &'static Command> {
    let tables = [
        agent::COMMANDS,
        catalog::COMMANDS,
        config::COMMANDS,
        intention::COMMANDS,
        kv::COMMANDS,
        lock::COMMANDS,
        operator::COMMANDS,
        watch::COMMANDS,
    ];
    tables.into_iter().chain(acl::COMMANDS).flatten()
}

impl Command {
    /// The command's own flags, followed by the connection flags.
    pub fn all_flags(&self) -> Vec<Flag> {
        self.flags.concat().into_iter().chain(api::FLAGS).collect()
    }

    /// Runs the command, or prints its help. `words` begin after the command's name.
    pub fn call(&self, words: &[String]) -> Result<()> {
        let flags = self.all_flags();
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
pub fn text(value: &Value) -> String {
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
    value.as_object().into_iter().flatten().map(|(key, value)| (key.as_str(), value)).collect_map()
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
    let mut shell =
        std::process::Command::new(cli_base::client::env_var("SHELL").unwrap_or_else(|| "/bin/sh".to_owned()));
    shell.arg("-c").arg(words.join(" "));
    Some(shell)
}

/// For commands that run until they are interrupted, which is no failure.
fn exit_successfully_on_signal() -> Result<()> {
    let termination = cli_services::store::lock::termination_signals(true)?;
    std::thread::spawn(move || termination.recv().map(|()| std::process::exit(0)));
    Ok(())
}
