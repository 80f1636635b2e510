//! `meshctl event stream`: shows what changes in the cluster, as it happens.

use anyhow::{Context, Result, bail};
use clap::{Args, Subcommand};
use cli_base::client::{Endpoint, encode, is_transient};
use cli_base::output::Reply;
use nomad_api::replies::Event;
use serde::Deserialize;
use std::io::{BufRead, BufReader, Read};
use std::sync::mpsc::sync_channel;
use std::thread::{self, sleep};
use std::time::Duration;

/// The delay before reconnecting an interrupted stream.
const RECONNECT_DELAY: Duration = Duration::from_secs(1);

/// Servers send a heartbeat every ten seconds, so a longer silence means that the connection is lost.
const IDLE_TIMEOUT: Duration = Duration::from_secs(30);

#[derive(Subcommand)]
pub enum Command {
    /// Stream events of jobs, allocations, nodes, services and other objects
    Stream(StreamOptions),
}

#[derive(Args)]
pub struct StreamOptions {
    /// Only this topic, such as Job or Node, or one object of it, such as `Job:web`; may be repeated [default: all of
    /// Nomad's topics]
    #[arg(long = "topic", value_name = "TOPIC[:KEY]")]
    topics: Vec<String>,
    /// Start after this index, if the servers still have its events [default: now]
    #[arg(long)]
    index: Option<u64>,
    /// Exit after this many events
    #[arg(long)]
    count: Option<usize>,
    /// Print each event as a line of JSON, with the whole object
    #[arg(long)]
    json: bool,
}

/// Why reading a stream stopped.
enum StreamEnd {
    /// `-count` events were printed.
    CountReached,
    Disconnected,
}

/// A [`nomad_api::replies::EventBatch`] whose events are left as the server sent them.
#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Batch {
    index: Option<u64>,
    events: Option<Vec<Reply<Event>>>,
    error: Option<String>,
}

struct Reader<'a> {
    options: &'a StreamOptions,
    /// The last index whose events were printed.
    last_index: Option<u64>,
    printed: usize,
}

pub fn run(endpoint: &Endpoint, command: &Command) -> Result<()> {
    let Command::Stream(options) = command;
    let mut reader = Reader { options, last_index: options.index, printed: 0 };
    let (index, mut stream) = endpoint.open_with_index(&reader.path())?;
    // The stream may be interrupted before its first line.
    reader.last_index = reader.last_index.or(index);
    while let StreamEnd::Disconnected = reader
        .read(lines_until_idle(stream, IDLE_TIMEOUT), |line| println!("{}", usertext::escape::single_line(&line)))?
    {
        eprintln!("The stream was interrupted; reconnecting");
        stream = loop {
            sleep(RECONNECT_DELAY);
            match endpoint.open(&reader.path()) {
                Err(error) if is_transient(&error) => eprintln!("{error:#}"),
                stream => break stream?,
            }
        };
    }
    Ok(())
}

/// The lines of a stream until it ends or is idle for too long: a connection to a vanished machine never closes.
fn lines_until_idle(stream: impl Read + Send + 'static, idle_timeout: Duration) -> impl Iterator<Item = String> {
    let (sender, lines) = sync_channel(0);
    // After a silence, this thread is left behind with its connection, until that breaks or the program ends.
    thread::spawn(move || {
        let mut lines = BufReader::new(stream).lines().map_while(Result::ok);
        lines.try_for_each(|line| sender.send(line))
    });
    std::iter::from_fn(move || lines.recv_timeout(idle_timeout).ok())
}

impl Reader<'_> {
    /// Resumes after the last printed event, so that none is missed.
    fn path(&self) -> String {
        let after = self.last_index.map(|seen| seen.to_string()).unwrap_or_default();
        let topics: String = self.options.topics.iter().map(|topic| format!("&topic={}", encode(topic))).collect();
        format!("/v1/event/stream?after={after}{topics}")
    }

    fn read(&mut self, lines: impl Iterator<Item = String>, mut show: impl FnMut(String)) -> Result<StreamEnd> {
        for line in lines {
            let batch: Batch =
                serde_json::from_str(&line).with_context(|| format!("failed to decode the event batch {line}"))?;
            if let Some(reason) = batch.error {
                bail!("{reason}");
            }
            for event in batch.events.into_iter().flatten() {
                show(if self.options.json { event.json().to_string() } else { summary(&event.decode()?) });
                self.printed += 1;
                if self.options.count.is_some_and(|count| self.printed >= count) {
                    return Ok(StreamEnd::CountReached);
                }
            }
            self.last_index = batch.index.or(self.last_index);
        }
        Ok(StreamEnd::Disconnected)
    }
}

/// `1234  Job  JobRegistered  web`, with the namespace if it is not the default one.
fn summary(Event { index, topic, kind, key, namespace, .. }: &Event) -> String {
    let namespace =
        if ["", "default"].contains(&namespace.as_str()) { String::new() } else { format!("  in {namespace}") };
    format!("{index:<8}  {topic:<12}  {kind:<30}  {key}{namespace}")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_disconnected_stream_resumes_at_the_last_index() {
        let options = StreamOptions { topics: vec!["Job:a b".to_owned()], index: None, count: Some(3), json: false };
        let mut reader = Reader { options: &options, last_index: None, printed: 0 };
        assert_eq!(reader.path(), "/v1/event/stream?after=&topic=Job%3Aa%20b");
        let event =
            |key: &str| format!("{{\"Index\":7,\"Topic\":\"Job\",\"Type\":\"JobRegistered\",\"Key\":\"{key}\"}}");
        let batch = format!("{{}}\n{{\"Index\":7,\"Events\":[{},{}]}}\n{{\"Index\":9}}\n", event("a"), event("b"));
        let lines = || batch.lines().map(str::to_owned);
        let mut printed = Vec::new();
        assert!(matches!(reader.read(lines(), |line| printed.push(line)).unwrap(), StreamEnd::Disconnected));
        assert!(reader.path().contains("after=9&"));
        assert!(matches!(reader.read(lines(), |line| printed.push(line)).unwrap(), StreamEnd::CountReached));
        assert_eq!(printed[1], "7         Job           JobRegistered                   b");
        assert_eq!(printed.len(), 3);
        let failed = reader.read(["{\"Error\":\"too slow\"}".to_owned()].into_iter(), drop);
        assert!(failed.is_err_and(|error| error.to_string() == "too slow"));
    }

    #[test]
    fn an_idle_stream_times_out() {
        use std::io::Write;
        let (mut near, far) = std::os::unix::net::UnixStream::pair().unwrap();
        near.write_all(b"a\nb\n").unwrap();
        let lines: Vec<String> = lines_until_idle(far, Duration::from_millis(200)).collect();
        assert_eq!(lines, ["a", "b"]);
        drop(near);
    }
}
