//! A real Prometheus on a lab machine, and checks of whether queries fit what it has scraped.

use crate::wait_for;
use crate::{Lab, Machine, Process, artifacts};
use anyhow::{Context, Result, ensure};
use serde_json::Value;
use std::collections::BTreeSet;
use std::io::{Read, Write};
use std::net::TcpStream;
use std::path::Path;
use std::time::Duration;

const ADDRESS: &str = "127.0.0.1:9090";
const DATA_TIMEOUT: Duration = Duration::from_secs(90);
/// The beginnings of our metrics' names.
const PREFIXES: [&str; 2] = ["meshctl_", "nomad_"];

pub struct Prometheus<'a> {
    machine: &'a Machine,
    _process: Process,
}

impl<'a> Prometheus<'a> {
    pub fn start(lab: &Lab, machine: &'a Machine, config: &Path) -> Result<Self> {
        let command = [
            artifacts::prometheus().unwrap_or_else(|| "prometheus".to_owned()),
            format!("--config.file={}", config.display()),
            format!("--storage.tsdb.path={}", lab.dir().join("prometheus-data").display()),
            format!("--web.listen-address={ADDRESS}"),
        ];
        let words = command.each_ref().map(String::as_str);
        Ok(Self { machine, _process: lab.spawn(machine, "prometheus", &words)? })
    }

    /// The `data` of a reply of its API.
    pub fn get(&self, path: &str) -> Result<Value> {
        let request = format!("GET /api/v1/{path} HTTP/1.0\r\n\r\n");
        let exchange = move || {
            let mut stream = TcpStream::connect(ADDRESS)?;
            stream.set_read_timeout(Some(Duration::from_secs(30)))?;
            stream.write_all(request.as_bytes())?;
            let mut response = String::new();
            stream.read_to_string(&mut response).map(|_| response)
        };
        let response = self.machine.enter(exchange)?.join().ok().flatten().context("the client's thread failed")??;
        let (_, body) = response.split_once("\r\n\r\n").context("invalid HTTP response")?;
        let mut reply: Value = serde_json::from_str(body).with_context(|| format!("invalid JSON: {body}"))?;
        ensure!(reply["status"] == "success", "{}", reply["error"]);
        Ok(reply["data"].take())
    }

    /// The series of an instant query.
    pub fn query(&self, expression: &str) -> Result<Vec<Value>> {
        let encoded: String = expression.bytes().map(|byte| format!("%{byte:02X}")).collect();
        let data = self.get(&format!("query?query={encoded}")).with_context(|| expression.to_owned())?;
        Ok(data["result"].as_array().cloned().unwrap_or_default())
    }

    /// Waits until a query yields at least one number, and returns its series. After a scrape that has timed out, a
    /// target has none until the next.
    pub fn require_data(&self, expression: &str) -> Result<Vec<Value>> {
        wait_for(&format!("data for {expression}"), DATA_TIMEOUT, || {
            let series = self.query(expression)?;
            Ok(series.iter().any(|series| series["value"][1] != "NaN").then_some(series))
        })
    }

    /// Fails unless each metric that the expression names has series, with the labels that it selects or groups by. A
    /// result does not prove that: `or` hides a wrong name, and most alerts have no result in a healthy cluster.
    pub fn require_inputs(&self, expression: &str) -> Result<()> {
        wait_for("the inputs of a query", DATA_TIMEOUT, || self.check_inputs(expression).map(Some))
    }

    fn check_inputs(&self, expression: &str) -> Result<()> {
        let mut known = BTreeSet::new();
        for (metric, matchers) in selectors(expression) {
            let series = self.query(metric)?;
            ensure!(!series.is_empty(), "{metric} has no series, in {expression}");
            let labels =
                series.iter().filter_map(|series| series["metric"].as_object()).flat_map(|labels| labels.keys());
            let labels: BTreeSet<String> = labels.cloned().collect();
            let unknown = matchers.iter().find(|label| !labels.contains(**label));
            ensure!(unknown.is_none(), "{metric} has no label {unknown:?}, in {expression}");
            known.extend(labels);
        }
        let unknown = grouping_labels(expression).find(|label| !known.contains(*label));
        ensure!(unknown.is_none(), "no metric has the label {unknown:?}, in {expression}");
        Ok(())
    }
}

/// Our metrics in an expression, each with the labels of its matchers.
fn selectors(expression: &str) -> Vec<(&str, Vec<&str>)> {
    let is_in_name = |c: char| c.is_ascii_alphanumeric() || c == '_';
    let starts = PREFIXES.iter().flat_map(|prefix| expression.match_indices(prefix)).map(|(at, _)| at);
    let starts = starts.filter(|at| !expression[..*at].ends_with(is_in_name));
    let selector = |at: usize| {
        let rest = &expression[at..];
        let (metric, rest) = rest.split_at(rest.find(|c| !is_in_name(c)).unwrap_or(rest.len()));
        let matchers = rest.strip_prefix('{').and_then(|rest| rest.split('}').next()).unwrap_or_default();
        let labels = matchers.split(',').filter_map(|matcher| matcher.trim().split(['=', '!']).next());
        (metric, labels.filter(|label| !label.is_empty()).collect())
    };
    starts.map(selector).collect()
}

/// The labels in `by (…)` and `on (…)`.
fn grouping_labels(expression: &str) -> impl Iterator<Item = &str> {
    let lists = [" by (", " on ("].into_iter().flat_map(|keyword| expression.split(keyword).skip(1));
    let labels = lists.filter_map(|rest| rest.split(')').next()).flat_map(|list| list.split(','));
    labels.map(str::trim).filter(|label| !label.is_empty())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn metrics_and_labels_are_found_in_an_expression() {
        let expression = r#"sum by (a, b) (rate(meshctl_x{c=~"5..", d!=""}[5m])) / on (a) nomad_nomad_y"#;
        assert_eq!(selectors(expression), [("meshctl_x", vec!["c", "d"]), ("nomad_nomad_y", vec![])]);
        assert_eq!(grouping_labels(expression).collect::<Vec<_>>(), ["a", "b", "a"]);
    }
}
