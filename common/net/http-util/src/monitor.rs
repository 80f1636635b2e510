//! Streams this process's log to API clients, at the level that each asks for. Costs nothing while nobody
//! reads it.

use crate::HttpError;
use axum::body::{Body, Bytes};
use axum::extract::Query;
use axum::http::{Uri, header};
use axum::response::{IntoResponse, Response};
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use futures::stream;
use parking_lot::Mutex;
use std::collections::HashMap;
use std::convert::Infallible;
use std::io;
use std::sync::OnceLock;
use tokio::sync::broadcast;
use tokio::sync::broadcast::error::RecvError;
use tracing::{Level, Metadata, Subscriber};
use tracing_subscriber::filter::{FilterExt, LevelFilter, Targets, filter_fn};
use tracing_subscriber::fmt::{self, MakeWriter};
use tracing_subscriber::layer::Layer;
use tracing_subscriber::registry::LookupSpan;
use tracing_subscriber::reload;

/// How many lines are buffered for a slow reader. Further lines are dropped, and the reader gets their count.
const LINES_MAX: usize = 512;

/// Global, as a process has one log.
static MONITOR: OnceLock<Monitor> = OnceLock::new();

struct Monitor {
    lines: broadcast::Sender<(Level, Bytes)>,
    /// The levels of all current readers.
    levels: Mutex<Vec<LevelFilter>>,
    set_level: Box<dyn Fn(LevelFilter) + Send + Sync>,
}

/// The `tracing` layer that feeds the readers. Add it to the process's subscriber.
pub fn layer<S>() -> impl Layer<S>
where
    S: Subscriber + for<'a> LookupSpan<'a>,
{
    let (lines, _) = broadcast::channel(LINES_MAX);
    let (filter, handle) = reload::Layer::new(up_to(LevelFilter::OFF));
    let to = lines.clone();
    let set = Box::new(move |level| drop(handle.reload(up_to(level))));
    let _ = MONITOR.set(Monitor { lines, levels: Mutex::default(), set_level: set });
    // Long-lived spans have this level. A span that is created while nobody reads would never be visible to this layer.
    let context_spans = filter_fn(|metadata| metadata.is_span() && *metadata.level() == Level::ERROR);
    let filter = filter.or(context_spans.with_max_level_hint(LevelFilter::ERROR));
    fmt::layer().with_ansi(false).with_writer(Lines(to)).with_filter(filter)
}

/// Limits the libraries that carry the lines to warnings: they log something about every line, and sending
/// that to the reader would never end.
fn up_to(level: LevelFilter) -> Targets {
    let carriers = ["h2", "hyper", "rustls", "tonic", "tower"].map(|name| (name, level.min(LevelFilter::WARN)));
    Targets::new().with_default(level).with_targets(carriers)
}

struct Lines(broadcast::Sender<(Level, Bytes)>);

struct Line {
    to: broadcast::Sender<(Level, Bytes)>,
    level: Level,
}

impl<'a> MakeWriter<'a> for Lines {
    type Writer = Line;

    fn make_writer(&'a self) -> Line {
        Line { to: self.0.clone(), level: Level::ERROR }
    }

    fn make_writer_for(&'a self, of: &Metadata<'_>) -> Line {
        Line { to: self.0.clone(), level: *of.level() }
    }
}

impl io::Write for Line {
    /// `tracing` calls this once per event.
    fn write(&mut self, text: &[u8]) -> io::Result<usize> {
        let record = String::from_utf8_lossy(text);
        let line = format!("{}\n", usertext::escape::single_line(record.trim_end_matches('\n')));
        // An error only means that there are no readers.
        let _ = self.to.send((self.level, line.into()));
        Ok(text.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// One reader. Dropping it sets the log's level back to what the other readers need.
struct Reader {
    lines: broadcast::Receiver<(Level, Bytes)>,
    level: LevelFilter,
    monitor: &'static Monitor,
}

impl Monitor {
    fn subscribe(&'static self, level: LevelFilter) -> Reader {
        let lines = self.lines.subscribe();
        self.update_levels(|levels| levels.push(level));
        Reader { lines, level, monitor: self }
    }

    fn update_levels(&self, change: impl FnOnce(&mut Vec<LevelFilter>)) {
        let mut levels = self.levels.lock();
        change(&mut levels);
        (self.set_level)(levels.iter().copied().max().unwrap_or(LevelFilter::OFF));
    }
}

impl Drop for Reader {
    fn drop(&mut self) {
        let own = self.level;
        self.monitor.update_levels(|levels| {
            if let Some(at) = levels.iter().position(|level| *level == own) {
                levels.swap_remove(at);
            }
        });
    }
}

impl Reader {
    async fn next(&mut self, format: Format) -> Option<Bytes> {
        loop {
            match self.lines.recv().await {
                Ok((level, line)) if level <= self.level => return Some(format.render(level, line)),
                Ok(_) => {}
                Err(RecvError::Lagged(count)) if format == Format::Json => {
                    return Some(json_line("", Level::WARN, &format!("{count} log lines dropped")));
                }
                Err(RecvError::Lagged(count)) => return Some(format!("({count} log lines dropped)\n").into()),
                Err(RecvError::Closed) => return None,
            }
        }
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Format {
    /// `TIME LEVEL message`, as in this process's own log.
    Native,
    /// `TIME [LEVEL] message`, as Nomad and Consul write it.
    Bracketed,
    Json,
}

impl Format {
    fn render(self, level: Level, line: Bytes) -> Bytes {
        let text = String::from_utf8_lossy(&line);
        let (time, message) = text.split_once(level.as_str()).unwrap_or(("", &text));
        match self {
            Format::Native => line.clone(),
            Format::Bracketed => format!("{} {:<7}{message}", time.trim(), format!("[{level}]")).into(),
            Format::Json => json_line(time.trim(), level, message.trim()),
        }
    }
}

fn json_line(time: &str, level: Level, message: &str) -> Bytes {
    let level = level.as_str().to_ascii_lowercase();
    format!("{}\n", serde_json::json!({ "@timestamp": time, "@level": level, "@message": message })).into()
}

/// Serves Nomad's `agent/monitor`: streams the log from now on, until the client disconnects.
pub fn nomad(uri: &Uri, compatibility_mode: bool) -> Result<Response, HttpError> {
    let query = parse_query(uri)?;
    let flag = |name: &str| match query.get(name).filter(|text| !text.is_empty()) {
        Some(text) => crate::parse_bool(text).ok_or_else(|| {
            HttpError::bad_request(format!("Unknown option for {name}: expected true or false, not `{text}`"))
        }),
        None => Ok(false),
    };
    let text = if compatibility_mode { Format::Bracketed } else { Format::Native };
    let format = if flag("log_json")? { Format::Json } else { text };
    stream_log(query.get("log_level"), format, flag("plain")?)
}

/// The same for Consul's API.
pub fn consul(uri: &Uri) -> Result<Response, HttpError> {
    let query = parse_query(uri)?;
    let format = if query.contains_key("logjson") { Format::Json } else { Format::Bracketed };
    stream_log(query.get("loglevel"), format, true)
}

fn parse_query(uri: &Uri) -> Result<HashMap<String, String>, HttpError> {
    Query::try_from_uri(uri).map(|Query(pairs)| pairs).map_err(|error| HttpError::bad_request(error.body_text()))
}

fn stream_log(level: Option<&String>, format: Format, is_plain: bool) -> Result<Response, HttpError> {
    let level = match level.map_or("", String::as_str).to_ascii_lowercase().as_str() {
        "trace" => LevelFilter::TRACE,
        "debug" => LevelFilter::DEBUG,
        "info" | "" => LevelFilter::INFO,
        "warn" => LevelFilter::WARN,
        "error" | "err" => LevelFilter::ERROR,
        other => {
            let text = format!("Unknown log level: {other}; expected trace, debug, info, warn or error");
            return Err(HttpError::bad_request(text));
        }
    };
    let monitor = MONITOR.get().ok_or_else(|| HttpError::internal("log streaming is not available in this process"))?;
    let lines = stream::unfold(monitor.subscribe(level), move |mut reader| async move {
        let line = reader.next(format).await?;
        let item = if is_plain { line } else { format!("{{\"Data\":\"{}\"}}", STANDARD.encode(&line)).into() };
        Some((Ok::<_, Infallible>(item), reader))
    });
    // Also shows the reader that the stream works.
    tracing::debug!(%level, "streaming the log to a client");
    let kind = if is_plain { "text/plain; charset=utf-8" } else { "application/json" };
    Ok(([(header::CONTENT_TYPE, kind)], Body::from_stream(lines)).into_response())
}

#[cfg(test)]
mod tests {
    use super::*;
    use http_body_util::BodyExt;
    use tracing_subscriber::layer::SubscriberExt;

    fn monitor(level: &str) -> Result<Response, HttpError> {
        nomad(&format!("/?plain=true&log_level={level}").parse().expect("a URI"), false)
    }

    #[test]
    fn lines_have_the_level_where_clients_look_for_it() {
        let line = Bytes::from("2026-01-02T03:04:05Z  INFO server: an INFO line\n");
        let render = |format: Format| format.render(Level::INFO, line.clone());
        assert_eq!(render(Format::Bracketed), "2026-01-02T03:04:05Z [INFO]  server: an INFO line\n");
        let json: serde_json::Value = serde_json::from_slice(&render(Format::Json)).expect("JSON");
        assert_eq!((&json["@level"], &json["@message"]), (&"info".into(), &"server: an INFO line".into()));
    }

    #[tokio::test]
    async fn a_reader_gets_its_level_and_costs_nothing_when_gone() {
        let _log = tracing::subscriber::set_default(tracing_subscriber::registry().with(layer()));
        assert!(!tracing::enabled!(Level::ERROR), "there are no readers");
        let _span = tracing::error_span!("alloc_runner", alloc = "a1").entered();
        let mut response = monitor("warn").expect("a response");
        let others = monitor("debug").expect("a response");
        assert!(tracing::enabled!(Level::DEBUG));
        assert!(!tracing::enabled!(target: "h2::codec", Level::DEBUG), "h2 logs each line that is sent");
        tracing::info!("not for this reader");
        tracing::warn!("careful\nERROR forged");
        let line = response.body_mut().frame().await.expect("a line").expect("no error").into_data().expect("data");
        assert!(String::from_utf8_lossy(&line).ends_with("careful\\nERROR forged\n"), "{line:?}");
        assert!(String::from_utf8_lossy(&line).contains("alloc_runner{alloc=\"a1\"}"), "{line:?}");
        drop((response, others));
        assert!(!tracing::enabled!(Level::ERROR), "all readers are gone");
        assert!(monitor("loud").is_err());
    }
}
