//! Converts the settings of log sinks and of tracing.

use agent::IngressTracing;
use config::LogSink;
use log_shipper::SinkConfig;
use ordered::CollectMap;
use std::collections::BTreeMap;

pub(super) fn log_sinks(sinks: BTreeMap<String, LogSink>) -> BTreeMap<String, SinkConfig> {
    let convert = |sink| match sink {
        LogSink::Otlp(settings) => SinkConfig::Otlp(settings.into()),
        LogSink::Syslog { endpoint, facility, timeout } => {
            SinkConfig::Syslog { transport: endpoint.into(), facility, timeout }
        }
        LogSink::Journald { socket, timeout } => SinkConfig::Journald { socket, timeout },
    };
    sinks.into_iter().map(|(name, sink)| (name, convert(sink))).collect_map()
}

pub(super) fn tracing(settings: config::Tracing, node_name: &str) -> IngressTracing {
    let defaults = IngressTracing::default();
    IngressTracing {
        sample_ratio: settings.sample_ratio.unwrap_or(defaults.sample_ratio),
        parent_based: settings.parent_based.unwrap_or(defaults.parent_based),
        service_name: settings.service_name.unwrap_or(defaults.service_name),
        host_name: node_name.to_owned(),
        collector: settings.collector.map(Into::into),
    }
}
