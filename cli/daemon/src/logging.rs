//! The log of servers and agents.

use super::log_file::LogFile;
use anyhow::Result;
use cli_base::program::Program;
use serde_json::{Map, Value};
use std::fmt;
use std::io::IsTerminal;
use std::time::SystemTime;
use tracing::field::{Field, Visit};
use tracing::{Event, Subscriber};
use tracing_subscriber::field::RecordFields;
use tracing_subscriber::fmt::format::{DefaultFields, Writer};
use tracing_subscriber::fmt::writer::{BoxMakeWriter, MakeWriterExt};
use tracing_subscriber::fmt::{FmtContext, FormatEvent, FormatFields, FormattedFields};
use tracing_subscriber::layer::SubscriberExt;
use tracing_subscriber::registry::LookupSpan;
use tracing_subscriber::util::SubscriberInitExt;
use tracing_subscriber::{EnvFilter, Layer};

/// The default log level.
pub const DEFAULT_LEVEL: &str = "info";

/// Changes the log level.
pub type SetLevel = Box<dyn Fn(&str) + Send + Sync>;

/// At `debug`, keeps libraries that log every frame of a connection at `info`, as they would drown out everything else.
/// `trace` shows them.
fn level_filter(level: &str) -> EnvFilter {
    const OTHERS: [&str; 6] = ["h2", "hyper", "netlink_proto", "rustls", "tonic", "tower"];
    if level.eq_ignore_ascii_case("debug") {
        EnvFilter::new(OTHERS.iter().fold("debug".to_owned(), |all, name| format!("{all},{name}=info")))
    } else {
        EnvFilter::new(level)
    }
}

/// Logs text from `level` on. If RUST_LOG is set, it decides alone.
pub fn log_to_stderr(level: Option<&str>) -> SetLevel {
    install_text(level, BoxMakeWriter::new(std::io::stderr), std::io::stderr().is_terminal())
}

/// Logs as the configuration says: in text or in JSON, and also to a file. Under the names of Nomad and Consul the log
/// goes to standard output, as theirs does.
pub fn init_from_config(settings: &config::Settings) -> Result<SetLevel> {
    let (console, is_terminal) = match Program::current() {
        Program::Meshctl => (BoxMakeWriter::new(std::io::stderr), std::io::stderr().is_terminal()),
        Program::Nomad | Program::Consul => (BoxMakeWriter::new(std::io::stdout), std::io::stdout().is_terminal()),
    };
    let (writer, is_colored) = match settings.log_file.as_ref().map(LogFile::open).transpose()? {
        Some(file) => (BoxMakeWriter::new(console.and(move || file.clone())), false),
        None => (console, is_terminal),
    };
    let level = settings.log_level.as_deref();
    Ok(if settings.log_json == Some(true) {
        install(
            level,
            tracing_subscriber::fmt::layer().fmt_fields(JsonFormat).event_format(JsonFormat).with_writer(writer),
        )
    } else {
        install_text(level, writer, is_colored)
    })
}

fn install_text(level: Option<&str>, writer: BoxMakeWriter, is_colored: bool) -> SetLevel {
    install(level, tracing_subscriber::fmt::layer().fmt_fields(EscapedFields).with_ansi(is_colored).with_writer(writer))
}

fn install(level: Option<&str>, layer: impl Layer<tracing_subscriber::Registry> + Send + Sync) -> SetLevel {
    let fixed = EnvFilter::try_from_default_env().ok();
    let is_fixed = fixed.is_some();
    let filter = fixed.unwrap_or_else(|| level_filter(level.unwrap_or(DEFAULT_LEVEL)));
    let (filter, handle) = tracing_subscriber::reload::Layer::new(filter);
    tracing_subscriber::registry().with(layer.with_filter(filter)).with(http_util::monitor::layer()).init();
    Box::new(move |level| {
        if !is_fixed {
            let _ = handle.reload(level_filter(level));
        }
    })
}

/// The usual `message key=value`, with control characters escaped: messages and fields quote users' text, which must
/// not start a record of its own.
struct EscapedFields;

impl<'w> FormatFields<'w> for EscapedFields {
    fn format_fields<R: RecordFields>(&self, mut writer: Writer<'w>, fields: R) -> fmt::Result {
        let mut plain = String::new();
        DefaultFields::new().format_fields(Writer::new(&mut plain), fields)?;
        writer.write_str(&usertext::escape::single_line(&plain))
    }
}

/// One JSON object per line, with the field names of Nomad's and Consul's logs, so that whatever reads those reads
/// these.
struct JsonFormat;

/// Stores a span's fields as a JSON object, from which its events take them.
impl<'w> FormatFields<'w> for JsonFormat {
    fn format_fields<R: RecordFields>(&self, mut writer: Writer<'w>, values: R) -> fmt::Result {
        let mut fields = Fields(Map::new());
        values.record(&mut fields);
        write!(writer, "{}", Value::Object(fields.0))
    }
}

impl<S: Subscriber + for<'a> LookupSpan<'a>> FormatEvent<S, Self> for JsonFormat {
    fn format_event(
        &self,
        context: &FmtContext<'_, S, Self>,
        mut writer: Writer<'_>,
        event: &Event<'_>,
    ) -> fmt::Result {
        let mut fields = Fields(Map::new());
        for span in context.event_scope().into_iter().flat_map(|scope| scope.from_root()) {
            let extensions = span.extensions();
            let Some(stored) = extensions.get::<FormattedFields<Self>>() else { continue };
            // Values that were recorded after the span's creation follow as further objects.
            let objects = serde_json::Deserializer::from_str(stored).into_iter::<Map<String, Value>>();
            fields.0.extend(objects.map_while(Result::ok).flatten());
        }
        event.record(&mut fields);
        let meta = event.metadata();
        let standard = [
            ("@timestamp", humantime::format_rfc3339_micros(SystemTime::now()).to_string()),
            ("@level", meta.level().as_str().to_ascii_lowercase()),
            ("@module", meta.target().to_owned()),
        ];
        fields.0.extend(standard.map(|(name, value)| (name.to_owned(), value.into())));
        writeln!(writer, "{}", usertext::escape::single_line(&Value::Object(fields.0).to_string()))
    }
}

struct Fields(Map<String, Value>);

impl Fields {
    fn add(&mut self, field: &Field, value: impl Into<Value>) {
        let name = if field.name() == "message" { "@message" } else { field.name() };
        self.0.insert(name.to_owned(), value.into());
    }
}

impl Visit for Fields {
    fn record_f64(&mut self, field: &Field, value: f64) {
        self.add(field, value);
    }

    fn record_i64(&mut self, field: &Field, value: i64) {
        self.add(field, value);
    }

    fn record_u64(&mut self, field: &Field, value: u64) {
        self.add(field, value);
    }

    fn record_bool(&mut self, field: &Field, value: bool) {
        self.add(field, value);
    }

    fn record_str(&mut self, field: &Field, value: &str) {
        self.add(field, value);
    }

    fn record_debug(&mut self, field: &Field, value: &dyn fmt::Debug) {
        self.add(field, format!("{value:?}"));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use parking_lot::Mutex;
    use std::io::Write;
    use std::sync::Arc;
    use tracing::Level;

    #[test]
    fn debug_level_excludes_noisy_libraries() {
        let shown = |level: &str| {
            let log = tracing_subscriber::registry().with(level_filter(level));
            tracing::subscriber::with_default(log, || {
                (tracing::enabled!(target: "h2::codec", Level::DEBUG), tracing::enabled!(target: "agent", Level::DEBUG))
            })
        };
        assert_eq!([shown("info"), shown("debug"), shown("trace")], [(false, false), (false, true), (true, true)]);
    }

    #[test]
    fn a_json_line_has_the_message_and_the_fields_of_the_event_and_its_spans() {
        let written = Arc::new(Mutex::new(Vec::new()));
        let to = Arc::clone(&written);
        let layer = tracing_subscriber::fmt::layer()
            .fmt_fields(JsonFormat)
            .event_format(JsonFormat)
            .with_writer(move || Shared(Arc::clone(&to)));
        tracing::subscriber::with_default(tracing_subscriber::registry().with(layer), || {
            let _task = tracing::error_span!("task_runner", task = "web").entered();
            tracing::warn!(target: "agent", node = %"n\"1", count = 2, "no \"session\"");
        });
        let line: Value = serde_json::from_slice(&written.lock()).expect("one object");
        assert_eq!(line["task"], "web");
        assert_eq!(line["@message"], "no \"session\"");
        assert_eq!((&line["@level"], &line["@module"]), (&"warn".into(), &"agent".into()));
        assert_eq!((&line["node"], &line["count"]), (&"n\"1".into(), &2.into()));
        assert!(line["@timestamp"].as_str().is_some_and(|time| humantime::parse_rfc3339(time).is_ok()));
    }

    #[test]
    fn a_record_in_text_is_one_line() {
        let written = Arc::new(Mutex::new(Vec::new()));
        let to = Arc::clone(&written);
        let layer = tracing_subscriber::fmt::layer().fmt_fields(EscapedFields).with_ansi(false).without_time();
        let layer = layer.with_writer(move || Shared(Arc::clone(&to)));
        tracing::subscriber::with_default(tracing_subscriber::registry().with(layer), || {
            tracing::warn!(target: "agent", tag = %"a\nERROR b\u{202e}", "invalid\ntag");
        });
        let line = String::from_utf8(written.lock().clone()).unwrap();
        assert_eq!(line, " WARN agent: invalid\\ntag tag=a\\nERROR b\\u202e\n");
    }

    struct Shared(Arc<Mutex<Vec<u8>>>);

    impl Write for Shared {
        fn write(&mut self, text: &[u8]) -> std::io::Result<usize> {
            self.0.lock().write(text)
        }

        fn flush(&mut self) -> std::io::Result<()> {
            Ok(())
        }
    }
}
