//! Copies the lines to syslog and OTLP receivers. A receiver that is slow or away loses lines, and delays nothing.

use config::LogSink;
use parking_lot::Mutex;
use std::collections::VecDeque;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, SystemTime};
use syslog::{Message, Sender, Severity, Transport};
use tokio::sync::mpsc;

const APP_NAME: &str = "meshctl-audit";
/// How many lines wait for a syslog receiver.
const QUEUE_LINES: usize = 8192;
const BATCH_LINES: usize = 256;
const RETRY_DELAY: Duration = Duration::from_secs(2);

#[derive(Default)]
pub(super) struct Exports {
    otlp: Vec<otlp::Exporter<otlp::LogRecord>>,
    syslog: Vec<mpsc::Sender<(SystemTime, String)>>,
    /// Until [`Exports::run`] takes them.
    workers: Mutex<Vec<SyslogWorker>>,
    is_dropping: AtomicBool,
}

struct SyslogWorker {
    name: String,
    hostname: String,
    facility: u8,
    bytes_max: usize,
    sender: Sender,
    lines: mpsc::Receiver<(SystemTime, String)>,
}

impl Exports {
    pub fn new(settings: &config::Audit, server: &str) -> Self {
        let mut exports = Self::default();
        if !settings.enabled {
            return exports;
        }
        for (name, sink) in settings.exports.clone() {
            match sink {
                LogSink::Otlp(settings) => {
                    let resource = vec![("service.name", APP_NAME.into()), ("host.name", server.into())];
                    match otlp::Exporter::start(settings.into(), resource) {
                        Ok(exporter) => exports.otlp.push(exporter),
                        Err(error) => {
                            tracing::error!(sink = name, %error, "failed to start the export of the audit log")
                        }
                    }
                }
                LogSink::Syslog { endpoint, facility, timeout } => {
                    let transport = Transport::from(endpoint);
                    let (queue, lines) = mpsc::channel(QUEUE_LINES);
                    let hostname = server.to_owned();
                    let bytes_max = transport.message_bytes_max();
                    let sender = Sender::new(transport, timeout);
                    exports.workers.get_mut().push(SyslogWorker { name, hostname, facility, bytes_max, sender, lines });
                    exports.syslog.push(queue);
                }
                LogSink::Journald { .. } => tracing::error!(sink = name, "the audit log cannot be sent to journald"),
            }
        }
        exports
    }

    /// Takes whole lines, and never waits.
    pub fn send(&self, lines: &[u8]) {
        if self.otlp.is_empty() && self.syslog.is_empty() {
            return;
        }
        let time = SystemTime::now();
        let mut is_dropping = false;
        for line in String::from_utf8_lossy(lines).lines() {
            for exporter in &self.otlp {
                exporter.send(otlp::LogRecord { time, body: line.to_owned(), attributes: Vec::new() });
            }
            for queue in &self.syslog {
                is_dropping |= queue.try_send((time, line.to_owned())).is_err();
            }
        }
        if !self.is_dropping.swap(is_dropping, Ordering::Relaxed) && is_dropping {
            tracing::warn!("a syslog receiver does not keep up with the audit log; lines are only in the file");
        }
    }

    pub async fn run(&self) {
        let workers = std::mem::take(&mut *self.workers.lock());
        futures::future::join_all(workers.into_iter().map(SyslogWorker::run)).await;
    }
}

impl SyslogWorker {
    async fn run(mut self) {
        let mut lines = Vec::new();
        let mut is_failing = false;
        while self.lines.recv_many(&mut lines, BATCH_LINES).await > 0 {
            let mut messages: VecDeque<_> = lines.drain(..).flat_map(|(time, text)| self.encode(time, &text)).collect();
            while let Err(error) = self.sender.send(&mut messages).await {
                if !std::mem::replace(&mut is_failing, true) {
                    tracing::warn!(sink = self.name, %error, "failed to send the audit log to syslog; will retry");
                }
                tokio::time::sleep(RETRY_DELAY).await;
            }
            is_failing = false;
        }
    }

    fn encode(&self, time: SystemTime, text: &str) -> Vec<Vec<u8>> {
        let message = Message {
            facility: self.facility,
            severity: Severity::Info,
            time,
            hostname: &self.hostname,
            app_name: APP_NAME,
            proc_id: "",
            msg_id: "",
            parameters: &[],
            text,
            is_partial: false,
        };
        message.encode(self.bytes_max)
    }
}
