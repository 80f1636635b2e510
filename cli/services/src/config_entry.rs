//! `meshctl config write|read|list|delete`: the config entries of the service mesh.

use anyhow::{Context, Result, bail, ensure};
use clap::builder::{PossibleValuesParser, TypedValueParser};
use clap::{Args, Subcommand};
use cli_base::client::{Endpoint, encode, with_query};
use cli_base::input::read_file;
use cli_base::output::{Reply, print_json, table};
use mesh_config::{Entry, Kind};
use serde::Deserialize;
use serde_json::Value;
use std::path::{Path, PathBuf};

#[derive(Subcommand)]
pub enum Command {
    /// Create or replace a config entry of the service mesh
    Write {
        /// The entry in HCL or JSON, or `-` for standard input
        file: PathBuf,
        #[command(flatten)]
        condition: Condition,
    },
    /// Print a config entry as JSON
    Read {
        #[command(flatten)]
        entry: EntryName,
    },
    /// List config entries
    List {
        /// Only entries of this kind
        #[arg(long, value_parser = kinds())]
        kind: Option<Kind>,
        /// Print JSON
        #[arg(long)]
        json: bool,
    },
    /// Delete a config entry
    Delete {
        /// The entry's kind
        #[arg(long, value_parser = kinds(), required_unless_present = "filename")]
        kind: Option<Kind>,
        /// The entry's name; `proxy-defaults` and `mesh` need none
        #[arg(long)]
        name: Option<String>,
        /// Delete the entry that this file describes
        #[arg(long, value_name = "FILE", conflicts_with_all = ["kind", "name"])]
        filename: Option<PathBuf>,
        #[command(flatten)]
        condition: Condition,
    },
}

#[derive(Args)]
pub struct EntryName {
    /// The entry's kind
    #[arg(long, value_parser = kinds())]
    kind: Kind,
    /// The entry's name; `proxy-defaults` and `mesh` need none
    #[arg(long)]
    name: Option<String>,
}

#[derive(Args)]
pub struct Condition {
    /// Only if the entry still has the index of -modify-index; without that, only if it does not exist
    #[arg(long)]
    cas: bool,
    /// The `ModifyIndex` that `config read` has shown
    #[arg(long, value_name = "INDEX", requires = "cas")]
    modify_index: Option<u64>,
}

/// The fields that entries of all kinds have.
#[derive(Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
struct Summary {
    kind: String,
    name: Option<String>,
    namespace: Option<String>,
    modify_index: u64,
}

pub fn run(endpoint: &Endpoint, command: Command) -> Result<()> {
    let endpoint = &endpoint.for_kv();
    match command {
        Command::Write { file, condition } => {
            let entry = read_entry(&file, endpoint.namespace_flag().as_deref(), endpoint.namespace().as_deref())?;
            let label = format!("{}/{}", entry.kind(), entry.name());
            let written =
                endpoint.with_namespace(entry.namespace()).put(&condition.add_to("/v1/config"), &entry.to_value());
            condition.check(&written.with_context(|| format!("failed to write config entry {label}"))?, &label)?;
            print_warnings(&entry);
            println!("Config entry written: {label}");
        }
        Command::Read { entry } => print_json(&endpoint.get(&entry.path()?)?),
        Command::List { kind, json } => {
            let mut all = Vec::new();
            for kind in Kind::ALL.into_iter().filter(|listed| kind.is_none_or(|wanted| wanted == *listed)) {
                all.extend(endpoint.get::<Vec<Value>>(&format!("/v1/config/{kind}"))?);
            }
            Reply::<Vec<Summary>>::deserialize(Value::Array(all))?.print(json, entry_table)?;
        }
        Command::Delete { filename: Some(file), condition, .. } => {
            let entry = read_entry(&file, endpoint.namespace_flag().as_deref(), endpoint.namespace().as_deref())?;
            let name = EntryName { kind: entry.kind(), name: Some(entry.name().to_owned()) };
            delete(&endpoint.with_namespace(entry.namespace()), &name, &condition)?;
        }
        Command::Delete { kind, name, condition, .. } => {
            delete(endpoint, &EntryName { kind: kind.context("pass -kind or -filename")?, name }, &condition)?;
        }
    }
    Ok(())
}

/// A file's `Namespace` must agree with the flag, and wins over the environment.
pub fn read_entry(file: &Path, of_flag: Option<&str>, of_environment: Option<&str>) -> Result<Entry> {
    let (name, text) = read_file(file)?;
    let entry = match of_flag {
        Some(_) => Entry::parse(&text, of_flag),
        None => Entry::parse_with_default(&text, of_environment),
    };
    entry.with_context(|| format!("invalid config entry in {name}"))
}

pub fn print_warnings(entry: &Entry) {
    entry.warnings().iter().for_each(|warning| eprintln!("Warning: {warning}"));
}

fn delete(endpoint: &Endpoint, entry: &EntryName, condition: &Condition) -> Result<()> {
    let label = format!("{}/{}", entry.kind, entry.name()?);
    ensure!(!condition.cas || condition.modify_index.is_some(), "-cas needs -modify-index to delete an entry");
    let deleted = endpoint.delete(&condition.add_to(&entry.path()?));
    condition.check(&deleted.with_context(|| format!("failed to delete config entry {label}"))?, &label)?;
    println!("Config entry deleted: {label}");
    Ok(())
}

impl EntryName {
    fn name(&self) -> Result<&str> {
        let given = self.name.as_deref().filter(|name| !name.is_empty());
        given
            .or(self.kind.only_name())
            .with_context(|| format!("pass -name; `meshctl config list -kind {}` shows the names", self.kind))
    }

    fn path(&self) -> Result<String> {
        Ok(format!("/v1/config/{}/{}", self.kind, encode(self.name()?)))
    }
}

impl Condition {
    fn add_to(&self, path: &str) -> String {
        with_query(path, [("cas", self.cas.then(|| self.modify_index.unwrap_or(0).to_string()).as_deref())])
    }

    fn check(&self, reply: &Value, label: &str) -> Result<()> {
        match (reply, self.modify_index.unwrap_or(0)) {
            (Value::Bool(false), 0) => {
                bail!("config entry {label} exists already; pass its -modify-index to replace it")
            }
            (Value::Bool(false), index) => {
                bail!("config entry {label} no longer has the modify index {index}; read it again and retry")
            }
            _ => Ok(()),
        }
    }
}

fn kinds() -> impl TypedValueParser<Value = Kind> {
    PossibleValuesParser::new(Kind::ALL.map(Kind::as_str)).try_map(|text| text.parse::<Kind>())
}

fn entry_table(entries: Vec<Summary>) -> String {
    if entries.is_empty() {
        return "No config entries".to_owned();
    }
    let rows = entries.iter().map(|entry| {
        let namespace = entry.namespace.as_deref().unwrap_or(model::namespace::DEFAULT);
        cells![entry.kind, entry.name.as_ref().unwrap_or(&entry.kind), namespace, entry.modify_index]
    });
    table(["Kind", "Name", "Namespace", "Modify Index"], rows)
}
