//! Operators' changes to the routes from tags, in fabio's language, from the keys below `fabio/config`:
//!
//! ```text
//! route add <service> <host/path> <url> [weight <w>] [tags "a,b"] [opts "strip=/x proto=https"]
//! route del <service> [<host/path> [<url>]]            route del [<service>] tags "a,b"
//! route weight <service> <host/path> weight <w> [tags "a,b"]
//! route weight <host/path> weight <w> tags "a,b"
//! ```
//!
//! Commands are applied in order, after the tags. An invalid command is reported and skipped.

use crate::redirect::Redirect;
use crate::route::{Route, parse_weight};
use crate::service_tags::{Entry, Instance};
use crate::tag::{Excerpt, Tag};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;

#[derive(Clone, Debug, Default, PartialEq)]
pub struct Overrides {
    commands: Vec<Command>,
    /// The source of each command.
    lines: Vec<OverrideLine>,
    /// Lines that are not valid commands, with the reason.
    pub problems: Vec<String>,
}

/// A valid command as it was written.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct OverrideLine {
    pub key: String,
    /// Counted from 1.
    pub line: usize,
    pub command: String,
}

#[derive(Clone, Debug, PartialEq)]
enum Command {
    Add { service: String, entry: Entry },
    Remove { selector: Selector, to: Option<Destination> },
    Weight { selector: Selector, weight: f64 },
}

#[derive(Clone, Debug, PartialEq)]
enum Destination {
    Instance(SocketAddr),
    /// The URL of a redirect.
    Redirect(String),
}

/// Selects routes; missing criteria match everything.
#[derive(Clone, Debug, Default, PartialEq)]
struct Selector {
    service: Option<String>,
    /// Host and path as written in a tag.
    location: Option<(String, String)>,
    /// Tags that the instance must have, all of them.
    tags: Vec<String>,
}

/// Why a line is not a valid command.
#[derive(Clone, Copy, Debug, thiserror::Error)]
enum CommandError {
    #[error("unterminated quote")]
    UnterminatedQuote,
    #[error("invalid weight: expected a share of all requests, such as 0.1")]
    Weight,
    #[error("invalid clause: expected `weight 0.5`, `tags \"a,b\"` or `opts \"strip=/x\"`")]
    Clause,
    #[error("invalid source: expected `host/path` or `/path`")]
    Source,
    #[error("missing weight: write `weight 0.5`")]
    MissingWeight,
    #[error(
        "invalid command: expected `route add SERVICE HOST/PATH URL`, `route del SERVICE` or `route weight SERVICE \
         HOST/PATH weight 0.5`"
    )]
    Command,
    #[error("invalid options for an HTTP route")]
    Options,
    #[error(
        "invalid destination: expected an http, https or tcp URL with an IP address, such as \
         `http://10.0.0.1:8080/`"
    )]
    Destination,
}

impl Overrides {
    /// The key in which, and below which, operators override routes.
    pub const KEY: &str = "fabio/config";

    pub fn is_key(key: &str) -> bool {
        key.strip_prefix(Self::KEY).is_some_and(|rest| rest.is_empty() || rest.starts_with('/'))
    }

    /// Parses the texts, which must be sorted by their keys.
    pub fn parse<'a>(texts: impl IntoIterator<Item = (&'a str, &'a str)>) -> Self {
        let mut overrides = Self::default();
        for (key, text) in texts {
            for (number, line) in text.lines().enumerate().map(|(index, line)| (index + 1, line.trim())) {
                if line.is_empty() || line.starts_with('#') || line.starts_with("//") {
                    continue;
                }
                match command(line) {
                    Ok(command) => {
                        overrides.commands.push(command);
                        overrides.lines.push(OverrideLine {
                            key: key.to_owned(),
                            line: number,
                            command: line.to_owned(),
                        });
                    }
                    Err(reason) => {
                        overrides.problems.push(format!("{key}, line {number}: `{}`: {reason}", Excerpt::of(line)))
                    }
                }
            }
        }
        overrides
    }

    pub fn lines(&self) -> &[OverrideLine] {
        &self.lines
    }

    /// Services to which commands add routes, whether or not they have instances.
    pub fn services(&self) -> impl Iterator<Item = &str> {
        self.commands.iter().filter_map(|command| match command {
            Command::Add { service, .. } => Some(service.as_str()),
            _ => None,
        })
    }

    /// Returns the commands that have had an effect, by the name of the route.
    pub(crate) fn apply(&self, service: &str, entries: &mut Vec<Entry>) -> BTreeMap<String, Vec<String>> {
        let mut applied: BTreeMap<String, Vec<String>> = BTreeMap::new();
        for (number, (command, line)) in self.commands.iter().zip(&self.lines).enumerate() {
            let changed = command.apply(number, service, entries);
            for route in changed.iter().filter_map(|tag| Route::parse(tag)?.ok()) {
                let commands = applied.entry(route.name()).or_default();
                if commands.last() != Some(&line.command) {
                    commands.push(line.command.clone());
                }
            }
        }
        applied
    }
}

impl Command {
    /// Returns the tags that it has added, removed or changed. `number` is its position among all commands.
    fn apply(&self, number: usize, service: &str, entries: &mut Vec<Entry>) -> BTreeSet<String> {
        match self {
            Self::Add { service: of, entry } if of == service && !entries.contains(entry) => {
                entries.push(entry.clone());
                [entry.tag.clone()].into()
            }
            Self::Add { .. } => BTreeSet::new(),
            Self::Remove { selector, to } => {
                let removed = entries.extract_if(.., |entry| {
                    selector.matches(service, entry) && to.as_ref().is_none_or(|to| to.matches(entry))
                });
                removed.map(|entry| entry.tag).collect()
            }
            Self::Weight { selector, weight } => {
                let count =
                    entries.iter().filter(|entry| selector.matches(service, entry) && entry.instance.is_some()).count();
                let value = match selector.service {
                    Some(_) => (weight / count.max(1) as f64).to_string(),
                    // Only the table knows how many instances of other services share the weight.
                    None => format!("{weight},pool:{number}"),
                };
                let mut changed = BTreeSet::new();
                for entry in entries.iter_mut().filter(|entry| selector.matches(service, entry)) {
                    set_weight(entry, &value);
                    changed.insert(entry.tag.clone());
                }
                changed
            }
        }
    }
}

fn set_weight(entry: &mut Entry, value: &str) {
    let words: Vec<&str> = entry.tag.split_whitespace().filter(|word| !word.starts_with("weight=")).collect();
    entry.tag = format!("{} weight={value}", words.join(" "));
}

impl Destination {
    fn matches(&self, entry: &Entry) -> bool {
        match (self, redirect_url(&entry.tag)) {
            (Self::Redirect(wanted), Some(url)) => wanted == url,
            (Self::Instance(wanted), Some(url)) => target(url).is_ok_and(|(_, address)| address == *wanted),
            (Self::Instance(wanted), None) => entry.instance.as_ref().is_some_and(|one| one.address == *wanted),
            (Self::Redirect(_), None) => false,
        }
    }

    fn parse(url: &str) -> Result<Self, CommandError> {
        match target(url) {
            Ok((_, address)) => Ok(Self::Instance(address)),
            Err(_) if Redirect::parse(&format!("301,{url}")).is_some() => Ok(Self::Redirect(url.to_owned())),
            Err(error) => Err(error),
        }
    }
}

/// The URL of the tag's last `redirect=STATUS,URL` option.
fn redirect_url(tag: &str) -> Option<&str> {
    let options = Tag::parse(tag)?.options;
    let (_, url) = options.into_iter().rev().find_map(|option| option.strip_prefix("redirect=")?.split_once(','))?;
    Some(url)
}

impl Selector {
    fn matches(&self, service: &str, entry: &Entry) -> bool {
        let location = || parse_location(entry.tag.strip_prefix("urlprefix-")?.split_whitespace().next()?);
        self.service.as_ref().is_none_or(|wanted| wanted == service)
            && (self.location.is_none() || self.location == location())
            && self.tags.iter().all(|tag| entry.labels.contains(tag))
    }
}

fn parse_location(target: &str) -> Option<(String, String)> {
    let Route { host, path, .. } = Route::parse(&format!("urlprefix-{target}"))?.ok()?;
    Some((host, path))
}

/// Splits a line into words; quotes group several of them.
fn words(line: &str) -> Result<Vec<String>, CommandError> {
    let mut words = Vec::new();
    for (index, part) in line.split('"').enumerate() {
        match index % 2 {
            0 => words.extend(part.split_whitespace().map(str::to_owned)),
            _ => words.push(part.to_owned()),
        }
    }
    if line.matches('"').count().is_multiple_of(2) { Ok(words) } else { Err(CommandError::UnterminatedQuote) }
}

/// Optional clauses at the end of a command: `weight 0.5 tags "a,b" opts "strip=/x"`.
#[derive(Default)]
struct Clauses {
    weight: Option<f64>,
    tags: Vec<String>,
    options: String,
}

impl Clauses {
    /// Removes the clauses from the end of the words. They are preceded by `route`, a verb and a service,
    /// whose name may be any word. `tags` in its place means all services.
    fn take(words: &mut Vec<String>) -> Result<Self, CommandError> {
        let mut clauses = Self::default();
        let first = if words.get(2).is_some_and(|word| word == "tags") { 2 } else { 3 };
        let is_clause = |word: &String| ["weight", "tags", "opts"].contains(&word.as_str());
        let start = words.iter().skip(first).position(is_clause).map_or(words.len(), |index| first + index);
        let rest = words.split_off(start);
        for pair in rest.chunks(2) {
            match pair {
                [key, value] if key == "weight" => {
                    clauses.weight = Some(parse_weight(value).ok_or(CommandError::Weight)?);
                }
                [key, value] if key == "tags" && value.is_empty() => {}
                [key, value] if key == "tags" => {
                    clauses.tags = value.split(',').map(|tag| tag.trim().to_owned()).collect()
                }
                [key, value] if key == "opts" => clauses.options.clone_from(value),
                _ => return Err(CommandError::Clause),
            }
        }
        Ok(clauses)
    }
}

fn command(line: &str) -> Result<Command, CommandError> {
    let mut words = words(line)?;
    let clauses = Clauses::take(&mut words)?;
    let args: Vec<&str> = words.iter().map(String::as_str).collect();
    match args.as_slice() {
        ["route", "add", service, src, dst] => add(service, src, dst, &clauses),
        ["route", "del", args @ ..] if args.len() <= 3 && !(args.is_empty() && clauses.tags.is_empty()) => {
            let to = match args.get(2) {
                Some(dst) => Some(Destination::parse(dst)?),
                None => None,
            };
            Ok(Command::Remove { selector: selector(args.first().copied(), args.get(1).copied(), &clauses)?, to })
        }
        ["route", "weight", service, src] => {
            let weight = clauses.weight.ok_or(CommandError::MissingWeight)?;
            Ok(Command::Weight { selector: selector(Some(service), Some(src), &clauses)?, weight })
        }
        ["route", "weight", src] if !clauses.tags.is_empty() => {
            let weight = clauses.weight.ok_or(CommandError::MissingWeight)?;
            Ok(Command::Weight { selector: selector(None, Some(src), &clauses)?, weight })
        }
        _ => Err(CommandError::Command),
    }
}

fn selector(service: Option<&str>, src: Option<&str>, clauses: &Clauses) -> Result<Selector, CommandError> {
    let location = match src {
        Some(src) => Some(parse_location(src).ok_or(CommandError::Source)?),
        None => None,
    };
    Ok(Selector { service: service.map(str::to_owned), location, tags: clauses.tags.clone() })
}

fn add(service: &str, src: &str, dst: &str, clauses: &Clauses) -> Result<Command, CommandError> {
    parse_location(src).ok_or(CommandError::Source)?;
    let redirect = clauses.options.split_whitespace().find_map(|option| option.strip_prefix("redirect="));
    let mut words = vec![format!("urlprefix-{src}")];
    words.extend(
        clauses.options.split_whitespace().filter(|option| !option.starts_with("redirect=")).map(str::to_owned),
    );
    words.extend(clauses.weight.map(|weight| format!("weight={weight}")));
    let instance = match redirect {
        Some(status) => {
            words.push(format!("redirect={status},{dst}"));
            None
        }
        None => {
            let (scheme, address) = target(dst)?;
            if !clauses.options.contains("proto=") {
                words.push(format!("proto={scheme}"));
            }
            Some(Instance { address, weight: 1 })
        }
    };
    let tag = words.join(" ");
    match Route::parse(&tag) {
        Some(Ok(Route { rules: Ok(_), .. })) => Ok(Command::Add {
            service: service.to_owned(),
            entry: Entry { tag, instance, labels: clauses.tags.clone(), is_starting: false },
        }),
        _ => Err(CommandError::Options),
    }
}

/// Scheme and address of a destination. As in fabio, its path has no meaning.
fn target(url: &str) -> Result<(&str, SocketAddr), CommandError> {
    let invalid = CommandError::Destination;
    let (scheme, rest) = url.split_once("://").filter(|(_, rest)| !rest.contains(['?', '$'])).ok_or(invalid)?;
    let authority = rest.split('/').next().unwrap_or_default();
    let default_port = match scheme {
        "http" => ":80",
        "https" => ":443",
        "grpc" | "grpcs" | "tcp" => "",
        _ => return Err(invalid),
    };
    let address = authority.parse().or_else(|_| [authority, default_port].concat().parse());
    Ok((scheme, address.map_err(|_| invalid)?))
}
