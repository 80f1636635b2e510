//! Sends a container's output to journald or syslog, line by line. The task never waits for the receiver: lines that
//! do not fit into the queue are only in its log files.

use crate::task::image::{LogForward, SyslogReceiver};
use daemon::complain;
use std::collections::{BTreeMap, VecDeque};
use std::io;
use std::sync::mpsc::{Receiver, SyncSender, sync_channel};
use std::thread::{self, JoinHandle};
use std::time::{Duration, SystemTime};
use syslog::{Message, Sender, Severity, Transport};

const JOURNAL_SOCKET: &str = "/run/systemd/journal/socket";
const SYSLOG_SOCKET: &str = "/dev/log";
/// Longer lines are split, as by Docker.
const LINE_BYTES_MAX: usize = 16 << 10;
const LINES_QUEUED_MAX: usize = 1024;
const SEND_TIMEOUT: Duration = Duration::from_secs(5);

struct Line {
    severity: Severity,
    text: Vec<u8>,
}

/// Splits one stream into lines and queues them. The sending thread ends when both streams' splitters are gone.
pub(crate) struct LineSplitter {
    queue: SyncSender<Line>,
    severity: Severity,
    unfinished: Vec<u8>,
    has_dropped: bool,
}

/// Returns the splitters for stdout and stderr, and the sending thread.
pub(crate) fn start(target: LogForward) -> io::Result<([LineSplitter; 2], JoinHandle<()>)> {
    let (queue, lines) = sync_channel(LINES_QUEUED_MAX);
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let thread = thread::Builder::new().spawn(move || runtime.block_on(send_all(&target, lines)))?;
    let splitter =
        |severity| LineSplitter { queue: queue.clone(), severity, unfinished: Vec::new(), has_dropped: false };
    Ok(([Severity::Info, Severity::Error].map(splitter), thread))
}

impl LineSplitter {
    pub fn write(&mut self, output: &[u8]) {
        for piece in output.split_inclusive(|byte| *byte == b'\n').flat_map(|line| line.chunks(LINE_BYTES_MAX)) {
            let line = piece.strip_suffix(b"\n");
            self.unfinished.extend_from_slice(line.unwrap_or(piece));
            if line.is_some() || self.unfinished.len() >= LINE_BYTES_MAX {
                self.queue_line();
            }
        }
    }

    fn queue_line(&mut self) {
        let line = Line { severity: self.severity, text: std::mem::take(&mut self.unfinished) };
        if self.queue.try_send(line).is_err() && !std::mem::replace(&mut self.has_dropped, true) {
            complain!("the receiver of `logging` is too slow; some lines are only in the task's log files");
        }
    }
}

impl Drop for LineSplitter {
    fn drop(&mut self) {
        if !self.unfinished.is_empty() {
            self.queue_line();
        }
    }
}

/// Blocks the runtime while it waits for a line, which has nothing else to do.
async fn send_all(target: &LogForward, lines: Receiver<Line>) {
    let transport = transport(target);
    let bytes_max = transport.message_bytes_max();
    let hostname = nix::unistd::gethostname().unwrap_or_default().to_string_lossy().into_owned();
    let mut sender = Sender::new(transport, SEND_TIMEOUT);
    let mut has_failed = false;
    while let Ok(first) = lines.recv() {
        let batch = [first].into_iter().chain(lines.try_iter().take(LINES_QUEUED_MAX));
        let mut messages: VecDeque<Vec<u8>> =
            batch.flat_map(|line| encode(target, &line, &hostname, bytes_max)).collect();
        let sent = sender.send(&mut messages).await;
        if let Some(error) = sent.as_ref().err().filter(|_| !has_failed) {
            complain!("failed to forward the task's output, which is only in its log files for now: {error}");
        }
        has_failed = sent.is_err();
    }
}

fn transport(target: &LogForward) -> Transport {
    match target.clone() {
        LogForward::Journald(_) => Transport::Unix(JOURNAL_SOCKET.into()),
        LogForward::Syslog { receiver: None, .. } => Transport::Unix(SYSLOG_SOCKET.into()),
        LogForward::Syslog { receiver: Some(SyslogReceiver { host, port, is_tcp }), .. } => {
            if is_tcp {
                Transport::Tcp { host, port, tls: None }
            } else {
                Transport::Udp { host, port }
            }
        }
    }
}

fn encode(target: &LogForward, line: &Line, hostname: &str, bytes_max: usize) -> Vec<Vec<u8>> {
    let text = String::from_utf8_lossy(&line.text);
    match target {
        LogForward::Journald(fields) => vec![journal_entry(fields, line)],
        // Local daemons expect the format of syslog(3).
        LogForward::Syslog { tag, facility, receiver: None } => {
            vec![format!("<{}>{tag}: {text}", facility * 8 + line.severity as u8).into_bytes()]
        }
        LogForward::Syslog { tag, facility, receiver: Some(_) } => {
            let message = Message {
                facility: *facility,
                severity: line.severity,
                time: SystemTime::now(),
                hostname,
                app_name: tag,
                proc_id: "",
                msg_id: "",
                parameters: &[],
                text: &text,
                is_partial: false,
            };
            message.encode(bytes_max)
        }
    }
}

/// The journal's native protocol, in the form that allows any bytes in a value.
fn journal_entry(fields: &BTreeMap<String, String>, line: &Line) -> Vec<u8> {
    let priority = [b'0' + line.severity as u8];
    let own = [("PRIORITY", &priority[..]), ("MESSAGE", &line.text[..])];
    let mut entry = Vec::new();
    for (name, value) in fields.iter().map(|(name, value)| (name.as_str(), value.as_bytes())).chain(own) {
        entry.extend([name.as_bytes(), b"\n", &(value.len() as u64).to_le_bytes(), value, b"\n"].concat());
    }
    entry
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn output_is_split_into_lines_however_it_arrives() {
        let (queue, lines) = sync_channel(8);
        let mut splitter = LineSplitter { queue, severity: Severity::Info, unfinished: Vec::new(), has_dropped: false };
        for output in [&b"one\ntw"[..], b"o\n\n", &[b'x'; LINE_BYTES_MAX + 1]] {
            splitter.write(output);
        }
        drop(splitter);
        let lengths: Vec<usize> = lines.iter().map(|line| line.text.len()).collect();
        assert_eq!(lengths, [3, 3, 0, LINE_BYTES_MAX, 1]);
    }

    #[test]
    fn a_value_cannot_add_fields_to_a_journal_entry() {
        let fields = BTreeMap::from([("A".to_owned(), "x\nB=y".to_owned())]);
        let entry = journal_entry(&fields, &Line { severity: Severity::Error, text: b"hi".to_vec() });
        assert_eq!(
            entry,
            b"A\n\x05\0\0\0\0\0\0\0x\nB=y\nPRIORITY\n\x01\0\0\0\0\0\0\x003\nMESSAGE\n\x02\0\0\0\0\0\0\0hi\n"
        );
    }
}
