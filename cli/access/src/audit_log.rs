//! `meshctl audit`: searches and verifies the servers' audit logs.

use anyhow::Result;
use audit::{Entry, Identity, Line, SEARCH_PATH, SearchReply, Unanswered, VERIFY_PATH, Verification, VerifyReply};
use clap::{Args, Subcommand};
use cli_base::client::{Endpoint, with_query};
use cli_base::output::{self, Reply, or_placeholder, short_id, table};
use std::process::ExitCode;
use usertext::escape::single_line;

#[derive(Args)]
#[command(args_conflicts_with_subcommands = true)]
pub struct Options {
    #[command(subcommand)]
    command: Option<Command>,
    /// Only lines from this time on: a duration before now such as 2h, or a UTC time such as 2026-01-31T12:00:00Z
    #[arg(long, value_name = "TIME")]
    since: Option<String>,
    /// Only lines before this time
    #[arg(long, value_name = "TIME")]
    until: Option<String>,
    /// Only requests of this kind
    #[arg(long, value_parser = audit::Kind::ALL.map(audit::Kind::as_str))]
    kind: Option<String>,
    /// Only requests with this result
    #[arg(long, value_parser = audit::AuditOutcome::ALL.map(audit::AuditOutcome::as_str))]
    result: Option<String>,
    /// Only callers whose name, accessor ID or auth method contains this text
    #[arg(long, value_name = "TEXT")]
    identity: Option<String>,
    /// Only objects whose name contains this text
    #[arg(long, value_name = "TEXT")]
    object: Option<String>,
    /// Only requests from this IP address
    #[arg(long, value_name = "ADDRESS")]
    source: Option<String>,
    /// Search only this server's log
    #[arg(long, value_name = "NAME")]
    server: Option<String>,
    /// How many of the newest lines to show; at most 1000
    #[arg(long, default_value_t = 50)]
    limit: u32,
    /// Print JSON
    #[arg(long)]
    json: bool,
    /// Only lines with this text in their identity, route, object or reason
    text: Option<String>,
}

#[derive(Subcommand)]
enum Command {
    /// Check that no line of the servers' logs was edited, moved or removed
    Verify {
        /// Verify only this server's log
        #[arg(long, value_name = "NAME")]
        server: Option<String>,
        /// Print JSON
        #[arg(long)]
        json: bool,
    },
}

pub fn run(endpoint: &Endpoint, options: &Options) -> Result<ExitCode> {
    // A namespace in the environment must not hide lines unnoticed.
    let endpoint = endpoint.with_namespace(&endpoint.namespace_flag().unwrap_or_else(|| "*".to_owned()));
    let is_complete = match &options.command {
        Some(Command::Verify { server, json }) => verify(&endpoint, server.as_deref(), *json)?,
        None => search(&endpoint, options)?,
    };
    Ok(if is_complete { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

/// Returns whether every server has answered.
fn search(endpoint: &Endpoint, options: &Options) -> Result<bool> {
    let limit = Some(options.limit.to_string());
    let parameters = [
        ("since", &options.since),
        ("until", &options.until),
        ("kind", &options.kind),
        ("result", &options.result),
        ("identity", &options.identity),
        ("object", &options.object),
        ("source", &options.source),
        ("server", &options.server),
        ("text", &options.text),
        ("limit", &limit),
    ];
    let path = with_query(SEARCH_PATH, parameters.map(|(name, value)| (name, value.as_deref())));
    let reply: Reply<SearchReply> = endpoint.get(&path)?;
    reply.print(options.json, |reply| render_lines(&reply.lines))?;
    let SearchReply { next, unanswered, .. } = reply.decode()?;
    if let Some(next) = next.filter(|_| !options.json) {
        eprintln!("There may be older lines: add -until {next}");
    }
    Ok(warn_of(&unanswered))
}

/// Returns whether every log is intact.
fn verify(endpoint: &Endpoint, server: Option<&str>, json: bool) -> Result<bool> {
    let reply: Reply<VerifyReply> = endpoint.get(&with_query(VERIFY_PATH, [("server", server)]))?;
    reply.print(json, |reply| render_verifications(&reply.servers))?;
    let VerifyReply { servers, unanswered } = reply.decode()?;
    Ok(warn_of(&unanswered) && servers.iter().all(|server| server.problems.is_empty()))
}

fn warn_of(unanswered: &[Unanswered]) -> bool {
    for Unanswered { server, reason } in unanswered {
        eprintln!("warning: the log of server {server} was not read: {}", single_line(reason));
    }
    unanswered.is_empty()
}

/// Oldest first, as in a file.
fn render_lines(lines: &[Line]) -> String {
    if lines.is_empty() {
        return "No lines found".to_owned();
    }
    let row = |Line { time, entry, .. }: &Line| {
        let source =
            if entry.via.is_empty() { entry.source.clone() } else { format!("{} via {}", entry.source, entry.via) };
        let request = if entry.route.is_empty() {
            entry.kind.as_str().to_owned()
        } else {
            format!("{} {}", entry.method, entry.route)
        };
        let object = [&entry.object, &entry.parameters].map(String::as_str).join(" ");
        let cells = [identity(&entry.identity), source, request, entry.namespace.clone(), object.trim().to_owned()];
        let [identity, source, request, namespace, object] = cells.map(|cell| or_placeholder(cell, "-"));
        [output::time(time.0.saturating_mul(1000)), identity, source, request, namespace, object, result(entry)]
    };
    table(["Time", "Identity", "Source", "Request", "Namespace", "Object", "Result"], lines.iter().rev().map(row))
}

/// Whoever creates a token chooses its name, so its ID is shown too.
fn identity(Identity { kind, name, id, auth_method }: &Identity) -> String {
    let holder = format!("{kind} {}", short_id(id));
    match (name.as_str(), auth_method.as_str()) {
        ("", _) => holder.trim().to_owned(),
        (_, "") => format!("{name} ({})", holder.trim()),
        _ => format!("{name} (via {auth_method}, {})", holder.trim()),
    }
}

fn result(Entry { result, status, count, reason, .. }: &Entry) -> String {
    let mut text = result.as_str().to_owned();
    text.extend((*status >= 400).then(|| format!(" ({status})")));
    text.extend((*count > 0).then(|| format!(" ({count} times)")));
    text.extend((!reason.is_empty()).then(|| format!(": {reason}")));
    text
}

fn render_verifications(servers: &[Verification]) -> String {
    let row = |server: &Verification| {
        let entries =
            if server.lines == 0 { "none".to_owned() } else { format!("{} to {}", server.first, server.last) };
        let checkpoint = server.checkpoint_time.map_or_else(
            || "none yet".to_owned(),
            |time| format!("entry {} at {}", server.checkpoint, output::time(time.0.saturating_mul(1000))),
        );
        cells![server.server, if server.problems.is_empty() { "intact" } else { "CHANGED" }, entries, checkpoint]
    };
    let mut findings = Vec::new();
    for Verification { server, problems, omitted, notes, .. } in servers {
        findings.extend(problems.iter().map(|problem| format!("{server}: {problem}")));
        findings.extend((*omitted > 0).then(|| format!("{server}: and {omitted} more problems")));
        findings.extend(notes.iter().map(|note| format!("{server}: note: {note}")));
    }
    let summary = table(["Server", "Log", "Entries", "Checkpoint"], servers.iter().map(row));
    if findings.is_empty() { summary } else { format!("{summary}\n\n{}", output::lines(&findings)) }
}
