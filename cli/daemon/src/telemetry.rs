//! Converts the settings of log sinks and of tracing.

use agent::IngressTracing;
use config::{ClientTls, LogSink, OtlpCollector, SyslogEndpoint};
use log_shipper::SinkConfig;
use ordered::CollectMap;
use std::collections::BTreeMap;
use syslog::Transport;

pub(super) fn log_sinks(sinks: BTreeMap<String, LogSink>) -> BTreeMap<String, SinkConfig> {
    let convert = |sink| match sink {
        LogSink::Otlp(settings) => SinkConfig::Otlp(collector(settings)),
        LogSink::Syslog { endpoint, facility, timeout } => {
            SinkConfig::Syslog { transport: transport(endpoint), facility, timeout }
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
        collector: settings.collector.map(collector),
    }
}

fn collector(OtlpCollector { endpoint, headers, header_files, tls, timeout }: OtlpCollector) -> otlp::Collector {
    let ClientTls { ca_file, certificate, server_name } = tls;
    otlp::Collector {
        endpoint,
        headers,
        header_files,
        tls: otlp::TlsFiles { ca_file, certificate, server_name },
        timeout,
    }
}

fn transport(endpoint: SyslogEndpoint) -> Transport {
    let files =
        |ClientTls { ca_file, certificate, server_name }| syslog::TlsFiles { ca_file, certificate, server_name };
    match endpoint {
        SyslogEndpoint::Udp { host, port } => Transport::Udp { host, port },
        SyslogEndpoint::Tcp { host, port, tls } => Transport::Tcp { host, port, tls: tls.map(files) },
        SyslogEndpoint::Unix(path) => Transport::Unix(path),
    }
}
