//! `meshctl kv` and `meshctl var`: keys and variables that the cluster stores.

use crate::client::{Endpoint, encode, is_not_found};
use crate::commands::store::var_spec::{Format, VariableSpec};
use crate::output::json::{entries, list, number, print_json, text};
use crate::output::table::{columns, key_values, row};
use anyhow::{Context, Result, bail, ensure};
use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use clap::{Subcommand, ValueEnum};
use serde::Serializer;
use serde::ser::SerializeSeq;
use serde_json::{Map, Value, json};
use std::io::{IsTerminal, Read, Write, stdout};
use usertext::json::Fields;

#[derive(Subcommand)]
pub enum KvCommand {
    /// Print a key's value, unchanged
    Get {
        /// Print every key that starts with it, as lines of `key:value`
        #[arg(long)]
        recurse: bool,
        /// Print only the names of the keys that start with it, each cut off after the next separator
        #[arg(long, conflicts_with = "recurse")]
        keys: bool,
        /// Where -keys cuts names off; with an empty one, it prints all of them whole
        #[arg(long, value_name = "TEXT", default_value = "/", requires = "keys")]
        separator: String,
        /// Print the value in base64
        #[arg(long, conflicts_with_all = ["recurse", "keys"])]
        base64: bool,
        /// The key
        #[arg(default_value = "")]
        key: String,
    },
    /// Set a key; `-` reads the value from standard input, `@file` from a file
    Put {
        /// The key
        key: String,
        /// The value, or `-` for standard input
        #[arg(default_value = "")]
        value: String,
        /// Only if the key last changed at this index; 0: only if it does not exist
        #[arg(long, value_name = "INDEX", num_args = 0..=1, require_equals = true)]
        cas: Option<Option<u64>>,
        /// The index for a -cas without one, as Consul's command takes it
        #[arg(long, value_name = "INDEX", requires = "cas")]
        modify_index: Option<u64>,
        /// A number to store with the value
        #[arg(long, default_value_t = 0)]
        flags: u64,
        /// The value is given in base64
        #[arg(long)]
        base64: bool,
    },
    /// Delete a key
    Delete {
        /// The key
        #[arg(default_value = "")]
        key: String,
        /// Delete every key that starts with it
        #[arg(long)]
        recurse: bool,
        /// Only if the key last changed at this index
        #[arg(long, value_name = "INDEX", num_args = 0..=1, require_equals = true, conflicts_with = "recurse")]
        cas: Option<Option<u64>>,
        /// The index for a -cas without one, as Consul's command takes it
        #[arg(long, value_name = "INDEX", requires = "cas")]
        modify_index: Option<u64>,
    },
    /// List keys
    List {
        /// Only what starts with this prefix
        #[arg(default_value = "")]
        prefix: String,
        /// Also print indices and flags
        #[arg(long)]
        detailed: bool,
        /// Print JSON
        #[arg(long)]
        json: bool,
    },
    /// Print keys with their values and flags as JSON, as `consul kv export` does
    Export {
        /// Only what starts with this prefix
        #[arg(default_value = "")]
        prefix: String,
    },
    /// Set the keys from an export; `-` reads it from standard input, `@file` from a file
    Import {
        /// The directory to put them in
        #[arg(long, default_value = "")]
        prefix: String,
        /// The exported JSON, or `-` for standard input
        data: String,
    },
}

#[derive(Subcommand)]
pub enum VarCommand {
    /// Show a variable with its items
    Get {
        /// The variable's path
        path: String,
        /// Print only this item's value
        #[arg(long, value_name = "NAME")]
        item: Option<String>,
        /// As `-out=json`
        #[arg(long)]
        json: bool,
        /// How to print it; `go-template` takes the one in -template [default: `table` in a terminal, else `json`]
        #[arg(long, value_name = "FORMAT", value_enum)]
        out: Option<Shown>,
    },
    /// Set a variable's items, which replace its current ones
    Put {
        /// The variable's path; or `@FILE` or `-` (standard input) with a description of it in HCL or JSON
        path: String,
        /// Items; `@FILE` and `-` as a value read it from there. A description may stand before them
        #[arg(value_name = "NAME=VALUE")]
        items: Vec<String>,
        /// Only if the variable last changed at this index; 0: only if it does not exist [default: the description's
        /// index, if it has one]
        #[arg(long, value_name = "INDEX")]
        check_index: Option<u64>,
        /// Whenever the variable last changed, whatever the description says
        #[arg(long, conflicts_with = "check_index")]
        force: bool,
        /// The format of a description whose file name does not tell
        #[arg(long = "in", value_name = "FORMAT", value_enum, default_value_t)]
        format: Format,
        /// Keep its other items
        #[arg(long)]
        merge: bool,
        /// As `-out=json`
        #[arg(long)]
        json: bool,
        /// How to print what is stored then [default: `table` in a terminal, else `json`]
        #[arg(long, value_name = "FORMAT", value_enum)]
        out: Option<Shown>,
    },
    /// List variables
    List {
        /// Only what starts with this prefix
        #[arg(default_value = "")]
        prefix: String,
        /// Print JSON
        #[arg(long)]
        json: bool,
    },
    /// Delete a variable
    Purge {
        /// The variable's path
        path: String,
        /// Only if the variable last changed at this index
        #[arg(long, value_name = "INDEX")]
        check_index: Option<u64>,
    },
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum Shown {
    Table,
    Json,
    GoTemplate,
    /// As `var put` reads it
    Hcl,
    None,
}

pub fn kv(endpoint: &Endpoint, command: KvCommand) -> Result<()> {
    match command {
        KvCommand::Get { recurse: true, key, .. } => {
            let mut out = std::io::stdout().lock();
            endpoint.for_each(&below(&key), |entry| Ok(out.write_all(&key_and_value(&entry)?)?))?;
        }
        KvCommand::Get { keys: true, separator, key, .. } => {
            let path = format!("{}?keys&separator={}", key_path(&key), encode(&separator));
            let keys = endpoint.get_optional::<Value>(&path)?.unwrap_or_default();
            list(&keys).iter().filter_map(Value::as_str).for_each(crate::output::print_name);
        }
        KvCommand::Get { key, base64, .. } => {
            ensure!(!key.is_empty(), "key: it is empty; -recurse prints every key");
            let mut value = Vec::new();
            let body = endpoint.open(&format!("{}?raw", key_path(&key)));
            let mut body = body.map_err(|error| match is_not_found(&error) {
                true => error.context(format!("no key {key:?}")),
                false => error,
            })?;
            body.read_to_end(&mut value).context("the answer broke off")?;
            print_whole(&if base64 { BASE64_STANDARD.encode(value).into_bytes() } else { value })?;
        }
        KvCommand::Put { key, value, cas, modify_index, flags, base64 } => {
            ensure!(!key.is_empty(), "key: it is empty");
            let query = query(last_change(cas, modify_index)?, "cas");
            let path = format!("{}?flags={flags}{}", key_path(&key), query.replacen('?', "&", 1));
            let value = if base64 {
                BASE64_STANDARD
                    .decode(read_text_argument(&value)?.trim_ascii())
                    .context("the value is not valid base64")?
            } else {
                read_argument(&value)?
            };
            let done: Value = endpoint.put_bytes(&path, &value)?;
            ensure!(done == true, "{key:?} has changed since that index; read it again");
            println!("Success! Data written to: {key}");
        }
        KvCommand::Delete { key, recurse, cas, modify_index } => {
            ensure!(recurse || !key.is_empty(), "key: it is empty; -recurse deletes every key");
            let query = if recurse { "?recurse".to_owned() } else { query(last_change(cas, modify_index)?, "cas") };
            let done: Value = endpoint.delete(&format!("{}{query}", key_path(&key)))?;
            ensure!(done == true, "{key:?} has changed since that index; read it again");
            println!("Success! Deleted {}: {key}", if recurse { "keys with prefix" } else { "key" });
        }
        KvCommand::List { prefix, detailed: false, json } => {
            let keys = endpoint.get_optional::<Value>(&format!("{}?keys", key_path(&prefix)))?.unwrap_or(json!([]));
            if json {
                print_json(&keys);
                return Ok(());
            }
            list(&keys).iter().filter_map(Value::as_str).for_each(crate::output::print_name);
        }
        KvCommand::List { prefix, detailed: true, json: true } => {
            print_json(&endpoint.get_optional(&below(&prefix))?.unwrap_or(json!([])));
        }
        KvCommand::List { prefix, detailed: true, json: false } => {
            let mut rows = vec![row(["Key", "Flags", "Create Index", "Modify Index"])];
            endpoint.for_each(&below(&prefix), |entry| {
                rows.push(["Key", "Flags", "CreateIndex", "ModifyIndex"].map(|field| text(&entry, field)).to_vec());
                Ok(())
            })?;
            println!("{}", columns(&rows));
        }
        KvCommand::Export { prefix } => {
            export(endpoint, &prefix, std::io::stdout().lock())?;
            println!();
        }
        KvCommand::Import { prefix, data } => {
            for (key, flags, value) in imported(&read_text_argument(&data)?)? {
                let key = match prefix.trim_end_matches('/') {
                    "" => key,
                    directory => format!("{directory}/{key}"),
                };
                let _: Value = endpoint.put_bytes(&format!("{}?flags={flags}", key_path(&key)), &value)?;
                println!("Imported: {}", usertext::escape::single_line(&key));
            }
        }
    }
    Ok(())
}

/// The index at which a key must have changed last, if -cas is given.
fn last_change(cas: Option<Option<u64>>, modify_index: Option<u64>) -> Result<Option<u64>> {
    let Some(index) = cas else { return Ok(None) };
    index.or(modify_index).map(Some).context("-cas needs the index of the key's last change: add -modify-index")
}

/// Prints a value unchanged, as it may go to a file. Only a terminal gets a line end after it.
fn print_whole(value: &[u8]) -> Result<()> {
    let mut out = stdout().lock();
    out.write_all(value)?;
    if out.is_terminal() {
        out.write_all(b"\n")?;
    }
    Ok(out.flush()?)
}

/// Where the entries are whose keys start with this.
fn below(prefix: &str) -> String {
    format!("{}?recurse", key_path(prefix))
}

/// Writes each entry as it arrives, as there may be more than fit into memory.
fn export(endpoint: &Endpoint, prefix: &str, to: impl Write) -> Result<()> {
    let mut json = serde_json::Serializer::pretty(to);
    let mut entries = json.serialize_seq(None)?;
    endpoint.for_each(&below(prefix), |entry: Value| {
        let exported = json!({ "key": entry["Key"], "flags": entry["Flags"], "value": text(&entry, "Value") });
        Ok(entries.serialize_element(&exported)?)
    })?;
    Ok(entries.end()?)
}

fn key_and_value(entry: &Value) -> Result<Vec<u8>> {
    let value = BASE64_STANDARD.decode(text(entry, "Value")).context("the answer holds a value that is no base64")?;
    Ok([text(entry, "Key").as_bytes(), b":", &value, b"\n"].concat())
}

/// Key, flags and value of each entry of an export. An error in one of them means that nothing is set.
fn imported(export: &str) -> Result<Vec<(String, u64, Vec<u8>)>> {
    let entries = usertext::json::parse(export).and_then(serde_json::from_value::<Vec<Value>>);
    let entries = entries.context("invalid import file: expected the output of `kv export`")?;
    let read = |(entry, number)| imported_entry(entry).with_context(|| format!("invalid entry {number}"));
    entries.into_iter().zip(1_usize..).map(read).collect()
}

fn imported_entry(entry: Value) -> Result<(String, u64, Vec<u8>)> {
    let mut fields = Fields::new(entry)?;
    // A key such as `1` may be written as a number.
    let key = match fields.take("key")? {
        Some(Value::String(key)) if !key.is_empty() => key,
        Some(Value::Number(key)) => key.to_string(),
        _ => bail!("it has no key"),
    };
    let (flags, value) = (fields.take("flags")?, fields.take::<String>("value")?);
    // These are in the answers of `/v1/kv` and in Consul's exports, and are not part of a key's content.
    let unknown = fields.unknown(&["CreateIndex", "ModifyIndex", "LockIndex", "Session", "Namespace", "Partition"]);
    if let Some(name) = unknown.first() {
        ensure!(value.is_some(), "{key} has no `value`, but the unknown field `{name}`");
        eprintln!("Warning: {key}: ignoring unknown fields: {}", unknown.join(", "));
    }
    let value = BASE64_STANDARD.decode(value.unwrap_or_default());
    let value = value.with_context(|| format!("{key}: the value is not valid base64"))?;
    Ok((key, flags.unwrap_or(0), value))
}

pub fn var(endpoint: &Endpoint, command: VarCommand) -> Result<()> {
    match command {
        VarCommand::Get { path, item, json, out } => {
            let found: Value = endpoint.get(&var_path(&path))?;
            match item {
                Some(name) => match &found["Items"][&name] {
                    Value::String(value) => print_whole(value.as_bytes())?,
                    _ => bail!("{path} has no item {name:?}"),
                },
                None => show(&found, out.or(json.then_some(Shown::Json))),
            }
        }
        VarCommand::Put { path, items, check_index, force, format, merge, json, out } => {
            let given = VariableSpec::from_arguments(&path, &items, format)?;
            let own = given.namespace.as_deref().filter(|_| endpoint.namespace().is_none());
            let endpoint = &own.map_or_else(|| endpoint.clone(), |namespace| endpoint.with_namespace(namespace));
            // The variable must not change between reading and writing it.
            let (mut all, read_at) = match merge {
                true => items_of(endpoint, &given.path).map(|(items, index)| (items, Some(index)))?,
                false => (Map::new(), None),
            };
            all.extend(given.items.into_iter().map(|(name, value)| (name, value.into())));
            let index = check_index.or(given.modify_index.filter(|_| !force)).or(read_at);
            let body = json!({ "Path": given.path, "Items": all });
            let set: Value = endpoint.put(&format!("{}{}", var_path(&given.path), query(index, "cas")), &body)?;
            show(&set, out.or(json.then_some(Shown::Json)));
        }
        VarCommand::List { prefix, json } => {
            let found: Value = endpoint.get(&format!("/v1/vars?prefix={}", encode(&prefix)))?;
            if json { print_json(&found) } else { println!("{}", variables(&found)) }
        }
        VarCommand::Purge { path, check_index } => {
            endpoint.delete_without_reply(&format!("{}{}", var_path(&path), query(check_index, "cas")))?;
            println!("Successfully purged variable \"{path}\"!");
        }
    }
    Ok(())
}

/// A variable's items, with the index of its last change; 0 if it does not exist.
fn items_of(endpoint: &Endpoint, path: &str) -> Result<(Map<String, Value>, u64)> {
    let found = endpoint.get_optional::<Value>(&var_path(path))?.unwrap_or_default();
    Ok((found["Items"].as_object().cloned().unwrap_or_default(), number(&found, "ModifyIndex")))
}

fn show(variable: &Value, shown: Option<Shown>) {
    let usual = if stdout().is_terminal() { Shown::Table } else { Shown::Json };
    match shown.unwrap_or(usual) {
        Shown::Json | Shown::GoTemplate => print_json(variable),
        Shown::Table => println!("{}", described(variable)),
        Shown::Hcl => print!("{}", in_hcl(variable)),
        Shown::None => {}
    }
}

fn in_hcl(variable: &Value) -> String {
    let [namespace, path] = ["Namespace", "Path"].map(|field| quoted(&text(variable, field)));
    let index = number(variable, "ModifyIndex");
    let items = entries(&variable["Items"]).map(|(name, _)| (quoted(name), quoted(&text(&variable["Items"], name))));
    let items: String = items.map(|(name, value)| format!("  {name} = {value}\n")).collect();
    format!("namespace = {namespace}\npath = {path}\nmodify_index = {index}\nitems = {{\n{items}}}\n")
}

/// A text as HCL has it.
fn quoted(text: &str) -> String {
    let escaped = |letter: char| match letter {
        '"' | '\\' => format!("\\{letter}"),
        '\n' => "\\n".to_owned(),
        letter if letter.is_control() => format!("\\u{:04x}", u32::from(letter)),
        letter => letter.to_string(),
    };
    let text: String = text.chars().map(escaped).collect();
    format!("\"{}\"", text.replace("${", "$${").replace("%{", "%%{"))
}

fn described(variable: &Value) -> String {
    let fields = ["Namespace", "Path", "CreateIndex", "ModifyIndex"];
    let head: Vec<(&str, String)> = fields.iter().map(|field| (*field, text(variable, field))).collect();
    let items: Vec<(&str, String)> =
        entries(&variable["Items"]).map(|(name, _)| (name.as_str(), text(&variable["Items"], name))).collect();
    format!("{}\n\nItems\n{}", key_values(&head), key_values(&items))
}

fn variables(found: &Value) -> String {
    let mut rows = vec![row(["Namespace", "Path", "Modify Index"])];
    for variable in list(found) {
        rows.push(["Namespace", "Path", "ModifyIndex"].map(|field| text(variable, field)).to_vec());
    }
    columns(&rows)
}

/// A key as a URL path: slashes stay, everything else is escaped.
pub fn key_path(key: &str) -> String {
    format!("/v1/kv/{}", segments(key))
}

fn var_path(path: &str) -> String {
    format!("/v1/var/{}", segments(path))
}

fn segments(path: &str) -> String {
    path.split('/').map(|segment| encode(segment).to_string()).collect::<Vec<_>>().join("/")
}

fn query(value: Option<u64>, name: &str) -> String {
    value.map(|value| format!("?{name}={value}")).unwrap_or_default()
}

/// The argument, or what it refers to: `@file` a file, `-` standard input.
pub fn read_argument(argument: &str) -> Result<Vec<u8>> {
    match argument.strip_prefix('@') {
        Some(file) => std::fs::read(file).with_context(|| format!("cannot read {file}")),
        None if argument == "-" => {
            let mut value = Vec::new();
            std::io::stdin().read_to_end(&mut value).context("cannot read standard input")?;
            Ok(value)
        }
        None => Ok(argument.as_bytes().to_vec()),
    }
}

/// Like [`read_argument`], for a text file that is parsed instead of stored.
pub fn read_text_argument(argument: &str) -> Result<String> {
    let name = argument.strip_prefix('@').unwrap_or("standard input");
    usertext::encoding::decode(&read_argument(argument)?).with_context(|| format!("failed to decode {name}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_are_printed_and_exported_with_their_values() {
        let answer =
            r#"[{ "Key": "app/a", "Flags": 7, "Value": "eA==" }, { "Key": "app/b", "Flags": 0, "Value": null }]"#;
        let found: Vec<Value> = serde_json::from_str(answer).expect("a list");
        let lines: Vec<Vec<u8>> = found.iter().map(key_and_value).collect::<Result<_>>().expect("values");
        assert_eq!(lines.concat(), b"app/a:x\napp/b:\n");
        let exported = |answer| {
            let mut written = Vec::new();
            export(&crate::client::mock_api("200 OK", answer), "app/", &mut written).expect("an export");
            String::from_utf8(written).expect("text")
        };
        let entries = [("app/a".to_owned(), 7, b"x".to_vec()), ("app/b".to_owned(), 0, Vec::new())];
        assert_eq!(imported(&exported(answer)).expect("an export"), entries);
        assert_eq!(exported("[]"), "[]");
        assert!(imported(r#"[{ "key": "a", "value": "eA==" }, { "key": "b", "value": "?" }]"#).is_err());
    }

    #[test]
    fn a_variable_in_hcl_is_read_again() {
        let items = json!({ "a.b": "${x} %{y} \\ \"z\"\r\n\tend", "c": "" });
        let variable = json!({ "Namespace": "prod", "Path": "app/db", "ModifyIndex": 7, "Items": items });
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("a.hcl");
        std::fs::write(&file, in_hcl(&variable)).unwrap();
        let read = VariableSpec::from_arguments(&format!("@{}", file.display()), &[], Format::Hcl).unwrap();
        assert_eq!((read.path.as_str(), read.modify_index, json!(read.items)), ("app/db", Some(7), items));
    }

    #[test]
    fn a_key_that_may_not_be_read_is_not_said_to_be_missing() {
        let said = |status: &str| {
            let (separator, key) = (String::new(), "a".to_owned());
            let command = KvCommand::Get { recurse: false, keys: false, separator, base64: false, key };
            format!("{:#}", kv(&crate::client::mock_api(status, ""), command).expect_err("a refusal"))
        };
        assert!(said("404 Not Found").starts_with("no key \"a\"") && !said("403 Forbidden").contains("no key"));
    }

    #[test]
    fn a_key_keeps_its_slashes_and_nothing_else_of_a_url() {
        assert_eq!(key_path("app/a b?c#d"), "/v1/kv/app/a%20b%3Fc%23d");
        assert_eq!(query(Some(7), "cas"), "?cas=7");
        assert_eq!(query(None, "cas"), "");
    }

    #[test]
    fn a_keys_last_change_is_given_in_either_way() {
        assert_eq!(last_change(None, None).expect("none"), None);
        assert_eq!(last_change(Some(Some(0)), None).expect("an index"), Some(0));
        assert_eq!(last_change(Some(None), Some(7)).expect("an index"), Some(7));
        assert!(last_change(Some(None), None).is_err());
    }

    #[test]
    fn an_imported_entry_is_stored_whole_or_refused() {
        let answer = r#"[{ "Key": "a", "Flags": 7, "Value": "bmV3", "LockIndex": 0, "ModifyIndex": 3 }]"#;
        assert_eq!(imported(answer).expect("valid"), [("a".to_owned(), 7, b"new".to_vec())]);
        for (entry, cause) in [
            (r#"{ "key": "a", "value": "bmV3", "flags": "7" }"#, "invalid field `flags`"),
            (r#"{ "key": "a", "value": ["bmV3"] }"#, "invalid field `value`"),
            (r#"{ "key": "a", "vaule": "bmV3" }"#, "unknown field `vaule`"),
            (r#"{ "value": "bmV3" }"#, "no key"),
        ] {
            let error = format!("{:#}", imported(&format!("[{entry}]")).expect_err("invalid"));
            assert!(error.starts_with("invalid entry 1") && error.contains(cause), "{error}");
        }
    }
}
