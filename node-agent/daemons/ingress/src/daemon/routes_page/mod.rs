//! The page at fabio's `/routes`: this node's routes with their shares, options, overrides and traffic. It has no
//! script and loads nothing, so it also works while the agent and the servers are down.

#[cfg(test)]
mod tests;

use crate::daemon::ledger::Recent;
use crate::daemon::protocol::OverrideList;
use percent_encoding::percent_decode_str;
use route_tags::{OverrideLine, RouteSummary};
use std::fmt::{self, Display, Formatter, Write};
use traffic::Stats;

pub const POLICY: &str = "default-src 'none'; style-src 'unsafe-inline'; form-action 'self'; frame-ancestors 'none'";
/// Rows beyond which no further route is listed.
const ROWS_MAX: usize = 2000;
const PROBLEMS_MAX: usize = 10;

pub struct RoutesPage {
    pub routes: Vec<RouteSummary>,
    /// Why tags are not served as they are written.
    pub problems: Vec<String>,
    pub overrides: OverrideList,
    pub traffic: Recent,
    /// Words that a listed route must all have, in its name, services, instances or options.
    pub filter: String,
}

/// The parameter `filter` of a query.
pub fn filter(query: &str) -> String {
    let value = query.split('&').find_map(|pair| pair.strip_prefix("filter=")).unwrap_or_default();
    percent_decode_str(&value.replace('+', " ")).decode_utf8_lossy().chars().take(256).collect()
}

impl Display for RoutesPage {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        write!(
            f,
            r#"<!doctype html><html lang="en"><meta charset="utf-8"><title>Routes · meshctl</title>
<meta name="viewport" content="width=device-width, initial-scale=1"><style>{style}</style>
<header>{mark}<b>meshctl</b><span class="quiet">ingress</span>
<nav><a href="/api/routes">JSON</a><a href="/metrics">Metrics</a><a href="/health">Health</a></nav></header>
<main><h1>Routes</h1>
<p class="quiet">This node's routes, with its traffic of the last {seconds} s. <code>meshctl route</code> shows the cluster's.</p>
<form><input type="search" name="filter" value="{filter}" placeholder="Route, service, instance or option" aria-label="Filter">
<button>Filter</button></form>"#,
            style = include_str!("style.css"),
            mark = include_str!("mark.svg"),
            seconds = self.traffic.window.as_secs(),
            filter = Text(&self.filter),
        )?;
        write_problems(&self.problems, f)?;
        self.write_routes(f)?;
        self.write_overrides(f)?;
        f.write_str("</main></html>\n")
    }
}

impl RoutesPage {
    fn write_routes(&self, f: &mut Formatter<'_>) -> fmt::Result {
        let mut matching = self.routes.iter().filter(|route| matches(route, &self.filter)).peekable();
        if matching.peek().is_none() {
            let text = if self.routes.is_empty() {
                "No routes yet. Give a service a tag such as <code>urlprefix-example.com/</code>."
            } else {
                "No route matches the filter."
            };
            return write!(f, r#"<div class="box empty quiet">{text}</div>"#);
        }
        f.write_str(r#"<div class="box"><table><thead><tr><th>Route and instances<th>Service<th>Weight<th>Options"#)?;
        ["Rate", "Errors", "p50", "p99"].iter().try_for_each(|title| write!(f, r#"<th class="number">{title}"#))?;
        let mut rows = 0;
        while let Some(route) = matching.next_if(|_| rows < ROWS_MAX) {
            self.write_route(route, f)?;
            rows += 1 + route.targets.len();
        }
        f.write_str("</table></div>")?;
        match matching.count() {
            0 => Ok(()),
            more => write!(f, r#"<p class="quiet">{more} more routes are not shown; use the filter.</p>"#),
        }
    }

    fn write_route(&self, route: &RouteSummary, f: &mut Formatter<'_>) -> fmt::Result {
        let by_instance = self.traffic.stats.get(&route.route);
        let mut total = Stats::default();
        for (_, stats) in by_instance.into_iter().flatten() {
            total.add(stats);
        }
        let name = Text(&route.route);
        let services = route.services.join(", ");
        write!(f, r#"<tbody><tr class="total"><th><code>{name}</code><td>{}<td colspan="2">"#, Text(&services))?;
        if route.redirects.is_empty() && route.targets.iter().all(|target| target.share == 0.0) {
            f.write_str(r#"<span class="badge bad">no instance</span>"#)?;
        }
        self.write_metrics(Some(&total), f)?;
        for target in &route.targets {
            write!(f, "<tr><td><code>{}://{}</code>", Text(&target.protocol), target.address)?;
            write!(f, r#"<td class="quiet">{}<td class="share">{}"#, Text(&target.service), Share(target.share))?;
            write!(f, "<td><code>{}</code>", Text(&target.options))?;
            self.write_metrics(by_instance.and_then(|stats| stats.get(&Some(target.address))), f)?;
        }
        for redirect in &route.redirects {
            write!(f, "<tr><td>{} to <code>{}</code>", redirect.status, Text(&redirect.url))?;
            write!(
                f,
                r#"<td class="quiet">{}<td><td><code>{}</code>"#,
                Text(&redirect.service),
                Text(&redirect.options)
            )?;
            f.write_str(r#"<td colspan="4">"#)?;
        }
        route.overrides.iter().try_for_each(|command| {
            write!(f, r#"<tr><td colspan="8"><span class="badge">override</span> <code>{}</code>"#, Text(command))
        })
    }

    fn write_metrics(&self, stats: Option<&Stats>, f: &mut Formatter<'_>) -> fmt::Result {
        const NONE: &str = r#"<td class="number quiet">–"#;
        let Some(Stats { counters, latency }) = stats.filter(|stats| stats.counters.calls() > 0) else {
            return f.write_str(&NONE.repeat(4));
        };
        let calls = counters.calls() as f64;
        let tone = if counters.errors() > 0 { "bad" } else { "quiet" };
        write!(f, r#"<td class="number">{}/s"#, Rounded(calls / self.traffic.window.as_secs_f64().max(1.0)))?;
        write!(f, r#"<td class="number {tone}">{} %"#, Rounded(100.0 * counters.errors() as f64 / calls))?;
        [0.5, 0.99].into_iter().try_for_each(|quantile| match latency.quantile(quantile) {
            Some(took) => write!(f, r#"<td class="number">{} ms"#, Rounded(took.as_secs_f64() * 1000.0)),
            None => f.write_str(NONE),
        })
    }

    fn write_overrides(&self, f: &mut Formatter<'_>) -> fmt::Result {
        let OverrideList { lines, problems } = &self.overrides;
        f.write_str("<h2>Overrides</h2>")?;
        write_problems(problems, f)?;
        if lines.is_empty() {
            return f.write_str(
                r#"<p class="quiet">None in effect. They are read from the keys below <code>fabio/config</code>.</p>"#,
            );
        }
        f.write_str(r#"<div class="box"><table><thead><tr><th>Command<th>Key<th class="number">Line<tbody>"#)?;
        for OverrideLine { key, line, command } in lines {
            write!(
                f,
                r#"<tr><td><code>{}</code><td class="quiet">{}<td class="number quiet">{line}"#,
                Text(command),
                Text(key)
            )?;
        }
        f.write_str("</table></div>")
    }
}

fn write_problems(problems: &[String], f: &mut Formatter<'_>) -> fmt::Result {
    let (shown, rest) = problems.split_at(problems.len().min(PROBLEMS_MAX));
    shown.iter().try_for_each(|problem| write!(f, r#"<p class="notice">{}</p>"#, Text(problem)))?;
    match rest.len() {
        0 => Ok(()),
        more => write!(f, r#"<p class="notice">{more} more problems; <code>meshctl route</code> lists them.</p>"#),
    }
}

fn matches(route: &RouteSummary, filter: &str) -> bool {
    let targets = || route.targets.iter().map(|target| format!("{} {}", target.address, target.options));
    let redirects = || route.redirects.iter().map(|redirect| redirect.options.clone());
    let texts = || route.services.iter().chain([&route.route]).cloned().chain(targets()).chain(redirects());
    filter.to_lowercase().split_whitespace().all(|word| texts().any(|text| text.to_lowercase().contains(word)))
}

/// Users' text, for an element or a quoted attribute.
struct Text<'a>(&'a str);

impl Display for Text<'_> {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        usertext::escape::single_line(self.0).chars().try_for_each(|character| match character {
            '&' | '<' | '>' | '"' | '\'' => write!(f, "&#{};", u32::from(character)),
            _ => f.write_char(character),
        })
    }
}

/// A share from 0 to 1, as a bar and in percent.
struct Share(f64);

impl Display for Share {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        let percent = Rounded(self.0 * 100.0);
        write!(f, r#"<svg aria-hidden="true"><rect width="{percent}%" height="6"/></svg>{percent} %"#)
    }
}

/// A number with at most two decimals, and fewer the larger it is.
struct Rounded(f64);

impl Display for Rounded {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        let scale = match self.0 {
            ..1.0 => 100.0,
            ..100.0 => 10.0,
            _ => 1.0,
        };
        write!(f, "{}", (self.0 * scale).round() / scale)
    }
}
