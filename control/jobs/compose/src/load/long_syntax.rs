//! Rewrites a service's short forms into the long ones, and makes its paths absolute. Files are merged in this form.

use crate::files::join;
use crate::node::{Map, Node, Value};
use crate::problem::Result;
use std::ops::RangeInclusive;
use std::path::Path;

/// Marks a bind mount whose source was a relative path, and is therefore on the user's machine.
pub(crate) const IS_LOCAL: &str = "x-local";

/// Each is a service in the catalog.
const PORTS_MAX: usize = 128;

/// What a file's paths are relative to.
#[derive(Clone, Copy)]
pub(super) struct Base<'a> {
    pub directory: &'a Path,
    pub home: &'a Path,
}

impl Base<'_> {
    pub fn resolve(self, parent: &mut Node, key: &str) -> Result<()> {
        let Some(node) = parent.get_mut(key) else { return Ok(()) };
        let path = Path::new(node.text()?);
        let path = path.strip_prefix("~").map_or_else(|_| join(self.directory, path), |rest| join(self.home, rest));
        node.value = Value::Text(path.display().to_string());
        Ok(())
    }
}

pub(super) fn service(service: &mut Node, base: Base<'_>) -> Result<()> {
    for (key, node) in service.map_mut()?.iter_mut().filter(|(_, node)| node.is_set()) {
        node.value = match key.as_str() {
            "environment" | "labels" | "sysctls" | "annotations" => assignments(node)?,
            "command" | "entrypoint" => words(node)?,
            "depends_on" => named(node, &[("condition", "service_started")])?,
            "networks" => named(node, &[])?,
            "dns" | "dns_search" | "tmpfs" => Value::List(node.items().to_vec()),
            "extra_hosts" => hosts(node)?,
            "build" => build(node, base)?,
            "ports" => ports(node)?,
            "volumes" => each(node, |item| volume(item, base))?,
            "devices" => each(node, |item| Ok(device(item)))?,
            "secrets" | "configs" => each(node, |item| Ok(expand(item, "source")))?,
            "env_file" => each(node, |item| {
                let mut file = expand(item, "path");
                base.resolve(&mut file, "path")?;
                Ok(file)
            })?,
            _ => continue,
        };
    }
    if let Some(test) = service.get_mut("healthcheck").and_then(|check| check.get_mut("test"))
        && let Some(script) = test.as_text()
    {
        let shell = Node { is_private: false, ..test.with_text("CMD-SHELL") };
        test.value = Value::List(vec![shell, test.with_text(script)]);
    }
    Ok(())
}

/// A text is short for a mapping with this one key.
pub(crate) fn expand(node: &Node, key: &str) -> Node {
    node.as_text().map_or_else(|| node.clone(), |text| node.with_fields(&[(key, text)]))
}

fn each(list: &Node, rewrite: impl Fn(&Node) -> Result<Node>) -> Result<Value> {
    list.items().iter().map(rewrite).collect::<Result<_>>().map(Value::List)
}

fn assignments(node: &Node) -> Result<Value> {
    let Value::List(items) = &node.value else { return Ok(Value::Map(node.map()?.clone())) };
    let mut map = Map::new();
    for item in items {
        match item.text()?.split_once('=') {
            Some((name, value)) => map.insert(name.to_owned(), item.with_text(value)),
            None => map.insert(item.text()?.to_owned(), item.with(Value::Null)),
        };
    }
    Ok(Value::Map(map))
}

fn named(node: &Node, fields: &[(&str, &str)]) -> Result<Value> {
    let Value::List(names) = &node.value else { return Ok(Value::Map(node.map()?.clone())) };
    let entries = names.iter().map(|name| Ok((name.text()?.to_owned(), name.with_fields(fields))));
    entries.collect::<Result<_>>().map(Value::Map)
}

/// Splits a command as Compose does. Unlike a shell, it knows no comments, and outside single quotes drops every
/// backslash but those of `\n` and `\t`.
pub(crate) fn words(node: &Node) -> Result<Value> {
    let Some(text) = node.as_text() else { return Ok(node.value.clone()) };
    let mut words = Vec::new();
    let mut word: Option<String> = None;
    let mut quote = None;
    let mut letters = text.chars();
    while let Some(letter) = letters.next() {
        match (quote, letter) {
            (Some(open), _) if letter == open => quote = None,
            (None | Some('"'), '\\') => {
                word.get_or_insert_default().extend(letters.next().map(|escaped| match escaped {
                    'n' => '\n',
                    't' => '\t',
                    other => other,
                }))
            }
            (None, '"' | '\'') => {
                quote = Some(letter);
                word.get_or_insert_default();
            }
            (None, ' ' | '\t' | '\n' | '\r') => words.extend(word.take()),
            (None, ';' | '&' | '|' | '<' | '>') => {
                let reason = "no shell runs this command, and Docker drops the rest of it";
                return Err(node.problem(format!("`{letter}` has no effect: {reason}; write `sh -c '…'`")));
            }
            _ => word.get_or_insert_default().push(letter),
        }
    }
    if quote.is_some() {
        return Err(node.problem("the command has no closing quote"));
    }
    Ok(Value::List(words.into_iter().chain(word).map(|word| node.with_text(word)).collect()))
}

/// As a list of `NAME=ADDRESS`.
fn hosts(node: &Node) -> Result<Value> {
    let mut entries = Vec::new();
    if let Value::Map(names) = &node.value {
        for (name, addresses) in names {
            for address in addresses.texts()? {
                entries.push(host_entry(addresses, name, address));
            }
        }
    } else {
        for item in node.items() {
            let (name, address) = item.text()?.split_once(['=', ':']).ok_or_else(|| item.invalid("NAME=ADDRESS"))?;
            entries.push(host_entry(item, name, address));
        }
    }
    Ok(Value::List(entries))
}

fn host_entry(origin: &Node, name: &str, address: &str) -> Node {
    origin.with_text(format!("{name}={}", address.trim_matches(['[', ']'])))
}

fn build(node: &Node, base: Base<'_>) -> Result<Value> {
    let mut build = expand(node, "context");
    if !is_remote(build["context"].text()?) {
        base.resolve(&mut build, "context")?;
    }
    for (key, node) in build.map_mut()? {
        match key.as_str() {
            "args" | "labels" | "additional_contexts" | "ssh" => node.value = assignments(node)?,
            "extra_hosts" => node.value = hosts(node)?,
            _ => {}
        }
    }
    Ok(build.value)
}

pub(crate) fn is_remote(context: &str) -> bool {
    context.contains("://") || context.starts_with("git@") || context.starts_with("github.com/")
}

/// `[[ADDRESS:]PUBLISHED:]TARGET[/PROTOCOL]`, where ports may be ranges.
fn ports(node: &Node) -> Result<Value> {
    let mut ports = Vec::new();
    for item in node.items() {
        let Some(text) = item.as_text() else {
            let mut port = item.clone();
            port.map_mut()?.entry("protocol".to_owned()).or_insert_with(|| item.with_text("tcp"));
            ports.push(port);
            continue;
        };
        let invalid = || item.invalid("a port such as 8080:80 or 127.0.0.1:53:53/udp");
        let (mapping, protocol) = text.split_once('/').unwrap_or((text, "tcp"));
        let (host, targets) = mapping.rsplit_once(':').unwrap_or(("", mapping));
        let (address, published) = host.rsplit_once(':').unwrap_or(("", host));
        let targets = port_range(targets).ok_or_else(invalid)?;
        if ports.len() + targets.len() > PORTS_MAX {
            return Err(
                item.problem(format!("a service can publish {PORTS_MAX} ports; use `network_mode: host` for more"))
            );
        }
        let published: Vec<String> = match port_range(published) {
            _ if published.is_empty() || targets.len() == 1 => vec![published.to_owned(); targets.len()],
            Some(range) if range.len() == targets.len() => range.map(|port| port.to_string()).collect(),
            _ => return Err(invalid()),
        };
        for (target, published) in targets.zip(published) {
            ports.push(item.with_fields(&[
                ("host_ip", address.trim_matches(['[', ']'])),
                ("published", &published),
                ("target", &target.to_string()),
                ("protocol", &protocol.to_lowercase()),
            ]));
        }
    }
    Ok(Value::List(ports))
}

pub(crate) fn port_range(text: &str) -> Option<RangeInclusive<u16>> {
    let (first, last) = text.split_once('-').unwrap_or((text, text));
    Some(first.parse().ok()?..=last.parse().ok()?).filter(|range| !range.is_empty())
}

fn volume(item: &Node, base: Base<'_>) -> Result<Node> {
    let mut mount = item.as_text().map_or_else(|| Ok(item.clone()), |text| short_volume(item, text))?;
    if mount["type"].text()? == "bind" && !mount.required("source")?.starts_with('/') {
        mount.map_mut()?.insert(IS_LOCAL.to_owned(), item.with_text("true"));
        base.resolve(&mut mount, "source")?;
    }
    Base { directory: Path::new("/"), home: Path::new("/~") }.resolve(&mut mount, "target")?;
    Ok(mount)
}

fn short_volume(item: &Node, text: &str) -> Result<Node> {
    let (source, target, options) = match text.split(':').collect::<Vec<_>>()[..] {
        [target] => ("", target, ""),
        [source, target] if !source.is_empty() && target.starts_with('/') => (source, target, ""),
        [source, target, options] if !source.is_empty() && target.starts_with('/') => (source, target, options),
        _ => return Err(item.invalid("SOURCE:/TARGET or SOURCE:/TARGET:ro")),
    };
    let kind = if source.starts_with(['.', '/', '~']) { "bind" } else { "volume" };
    let mut mount = item.with_fields(&[("type", kind), ("source", source), ("target", target)]);
    for option in options.split(',') {
        let (key, value) = match option {
            "ro" => ("read_only", item.with_text("true")),
            "nocopy" => ("volume", item.with_fields(&[("nocopy", "true")])),
            "shared" | "rshared" | "slave" | "rslave" | "private" | "rprivate" => {
                ("bind", item.with_fields(&[("propagation", option)]))
            }
            // Containers have no SELinux label, and a mount on Linux is always consistent.
            "" | "rw" | "z" | "Z" | "cached" | "delegated" | "consistent" => continue,
            _ => return Err(item.problem(format!("unknown mount option `{option}`: expected ro, rw or nocopy"))),
        };
        mount.map_mut()?.insert(key.to_owned(), value);
    }
    Ok(mount)
}

fn device(item: &Node) -> Node {
    let Some(text) = item.as_text() else { return item.clone() };
    let (source, rest) = text.split_once(':').unwrap_or((text, text));
    let (target, permissions) = rest.split_once(':').unwrap_or((rest, "rwm"));
    item.with_fields(&[("source", source), ("target", target), ("permissions", permissions)])
}
