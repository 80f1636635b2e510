//! `meshctl intention suggest`: the intentions that observed traffic needs, as a script or as config entries.

use super::route::{caller_name, widest};
use super::service_name::ServiceName;
use anyhow::{Context, Result};
use clap::{Args, ValueEnum};
use cli_base::client::{Endpoint, encode, with_query};
use cli_base::output::{Reply, print_json, table};
use model::namespace::DEFAULT;
use serde_json::{Value, json};
use std::time::Duration;
use traffic::api::{IntentionSuggestions, ObservedCalls, Peer, PeerKind};

#[derive(Args)]
pub struct Options {
    /// Only calls to this service, as `service` or `namespace/service`
    destination: Option<String>,
    /// How far to look back, up to 24h
    #[arg(long, value_name = "DURATION", default_value = "24h")]
    window: String,
    /// What to print
    #[arg(long, value_enum, default_value = "commands", conflicts_with = "json")]
    format: Format,
    /// Print JSON
    #[arg(long)]
    json: bool,
}

#[derive(Clone, Copy, ValueEnum)]
enum Format {
    /// A script of `meshctl intention create`, with the counts as comments
    Commands,
    /// A `service-intentions` entry for each destination, with the sources that it has already
    Config,
}

pub fn run(endpoint: &Endpoint, options: &Options) -> Result<()> {
    let (scoped, service) = match options.destination.as_deref().map(parse_destination) {
        Some(ServiceName { name, namespace }) => {
            (namespace.map_or_else(|| endpoint.clone(), |namespace| endpoint.with_namespace(&namespace)), Some(name))
        }
        None => (widest(endpoint), None),
    };
    let parameters = [("service", service.as_deref()), ("window", Some(&options.window))];
    let reply: Reply<IntentionSuggestions> = scoped.get(&with_query("/v1/mesh/traffic/intentions", parameters))?;
    let Format::Config = options.format else { return reply.print(options.json, |found| script(&found)) };
    let found = reply.decode()?;
    eprintln!("{}", comments(&found));
    for calls in found.missing.chunk_by(|one, other| one.destination == other.destination) {
        let Peer { name, namespace, .. } = &calls[0].destination;
        let path = format!("/v1/config/service-intentions/{}?ns={}", encode(name), encode(namespace));
        let stored = endpoint.with_namespace(namespace).get_optional(&path);
        print_json(&entry(stored.with_context(|| format!("failed to read the intentions of {name}"))?, calls));
    }
    Ok(())
}

fn parse_destination(text: &str) -> ServiceName {
    let split = text.split_once('/').or_else(|| text.split_once('@').map(|(name, namespace)| (namespace, name)));
    let (namespace, name) = split.map_or((None, text), |(namespace, name)| (Some(namespace.to_owned()), name));
    ServiceName { name: name.to_owned(), namespace }
}

fn script(found: &IntentionSuggestions) -> String {
    let command = |calls: &ObservedCalls| {
        format!("\nmeshctl intention create {} {}", argument(&calls.source), argument(&calls.destination))
    };
    comments(found) + &found.missing.iter().map(command).collect::<String>()
}

/// Servers suggest only DNS labels, which need no quotes.
fn argument(Peer { name, namespace, .. }: &Peer) -> String {
    if namespace == DEFAULT { name.clone() } else { format!("{namespace}/{name}") }
}

/// Writing an entry replaces all intentions of its destination, so those that exist stay in it.
fn entry(stored: Option<Value>, missing: &[ObservedCalls]) -> Value {
    let named = |Peer { name, namespace, .. }: &Peer, mut object: Value| {
        object["Name"] = json!(name);
        if namespace != DEFAULT || missing[0].destination.namespace != DEFAULT {
            object["Namespace"] = json!(namespace);
        }
        object
    };
    let blank = || named(&missing[0].destination, json!({ "Kind": "service-intentions" }));
    let mut entry = stored.filter(Value::is_object).unwrap_or_else(blank);
    let mut sources = entry["Sources"].as_array().cloned().unwrap_or_default();
    sources.extend(missing.iter().map(|calls| named(&calls.source, json!({ "Action": "allow" }))));
    entry["Sources"] = Value::Array(sources);
    entry
}

fn comments(found: &IntentionSuggestions) -> String {
    let IntentionSuggestions { missing, denied, unnamed, covered, withheld, .. } = found;
    let [window, measured] =
        [found.window_seconds, found.measured_seconds].map(|it| humantime::format_duration(Duration::from_secs(it)));
    let mut title = format!("Traffic of the last {window}");
    if found.measured_seconds < found.window_seconds {
        title += &format!(", of which the servers have {measured}");
    }
    let all = || [missing, denied, unnamed].into_iter().flatten();
    let would_deny: u64 = all().map(|calls| calls.would_deny).sum();
    let mut parts = vec![format!(
        "{title}. Rarer calls may be missing.\n\
         Intentions missing: {}. Edges allowed already: {covered}. Calls that audit mode would deny: {would_deny}.",
        missing.len()
    )];
    parts.extend(section("Missing", missing));
    parts.extend(section(
        "Not suggested: only ever refused, or denied by an intention for the source or the path",
        denied,
    ));
    parts.extend(section("Not suggested: no intention can name these", unnamed));
    let has = |kind| unnamed.iter().any(|calls| calls.source.kind == kind);
    let notes = [
        (has(PeerKind::Job), "A job needs a `service` block to have a name; otherwise only the source `*` allows it."),
        (has(PeerKind::Hidden), "<hidden> stands for callers that this token may not read."),
        (has(PeerKind::Other), "<other> stands for callers that nodes could not name, or that the servers folded."),
        (
            all().any(|calls| !calls.is_enforced),
            "Where Enforced is no, the service has no instance in the cluster, and only a terminating gateway applies intentions.",
        ),
    ];
    parts.extend(notes.into_iter().filter(|(applies, _)| *applies).map(|(_, note)| note.to_owned()));
    parts.extend(
        (*withheld > 0).then(|| format!("Services left out, as this token may not read their intentions: {withheld}.")),
    );
    parts.join("\n\n").lines().map(|line| format!("# {line}").trim_end().to_owned()).collect::<Vec<_>>().join("\n")
}

fn section(title: &str, edges: &[ObservedCalls]) -> Option<String> {
    let rows = edges.iter().map(|ObservedCalls { source, destination, calls, denied, would_deny, is_enforced }| {
        let enforced = if *is_enforced { "yes" } else { "no" };
        cells![caller_name(source), caller_name(destination), calls, would_deny, denied, enforced]
    });
    let heading = ["Source", "Destination", "Calls", "Would Deny", "Denied", "Enforced"];
    (!edges.is_empty()).then(|| format!("{title}\n{}", table(heading, rows)))
}

#[cfg(test)]
mod tests {
    use super::*;
    use model::JobId;
    use traffic::Caller;

    fn calls(source: Peer, destination: &str) -> ObservedCalls {
        let destination = Peer::of_service(destination);
        ObservedCalls { source, destination, calls: 7, denied: 0, would_deny: 2, is_enforced: true }
    }

    #[test]
    fn the_script_runs_only_the_missing_intentions_and_says_what_it_saw() {
        let job = Peer::of_caller(&Caller::Job(JobId::in_default("report\nreboot")));
        let text = script(&IntentionSuggestions {
            window_seconds: 86_400,
            measured_seconds: 600,
            missing: vec![calls(Peer::of_service("web"), "db@bank")],
            denied: vec![calls(Peer::of_service("spy"), "db@bank")],
            unnamed: vec![calls(job, "db@bank")],
            covered: 3,
            withheld: 1,
        });
        assert!(
            text.lines().filter(|line| !line.starts_with('#')).eq(["meshctl intention create web bank/db"]),
            "{text}"
        );
        for part in ["the servers have 10m", "would deny: 6", "needs a `service` block", "their intentions: 1"] {
            assert!(text.contains(part), "{part}: {text}");
        }
    }

    #[test]
    fn an_entry_keeps_the_sources_that_it_has() {
        let missing = [calls(Peer::of_service("web"), "db")];
        let added = json!({ "Name": "web", "Action": "allow" });
        assert_eq!(entry(None, &missing), json!({ "Kind": "service-intentions", "Name": "db", "Sources": [added] }));
        let by_path = json!({ "Name": "api", "Permissions": [{ "Action": "allow", "HTTP": { "PathPrefix": "/" } }] });
        let stored = json!({ "Kind": "service-intentions", "Name": "db", "Sources": [by_path] });
        assert_eq!(entry(Some(stored), &missing)["Sources"], json!([by_path, added]));
        let across = entry(None, &[calls(Peer::of_service("web"), "db@bank")]);
        assert_eq!([&across["Namespace"], &across["Sources"][0]["Namespace"]], ["bank", "default"]);
    }
}
