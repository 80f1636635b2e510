//! The access log, with one line of JSON per answered request, or per passthrough connection. Each thread
//! buffers its lines and appends them to a shared file. If the file is moved away, a new one is created.

use hyper::Request;
use serde::Serialize;
use std::cell::RefCell;
use std::fs::{self, File, OpenOptions};
use std::io::{self, Write};
use std::net::IpAddr;
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

/// Buffered bytes after which lines are written; otherwise they are written periodically.
const BUFFER_BYTES_MAX: usize = 32 << 10;

pub struct AccessLog {
    path: PathBuf,
    file: RefCell<File>,
    buffer: RefCell<Vec<u8>>,
}

/// Data of a request that is known before it is answered.
#[derive(Serialize)]
pub struct LogEntry {
    time: String,
    client: IpAddr,
    method: String,
    host: String,
    path: String,
}

#[derive(Serialize)]
struct LogRecord<'a> {
    #[serde(flatten)]
    line: &'a LogEntry,
    route: &'a str,
    status: u16,
    ms: f64,
}

impl LogEntry {
    /// The entry for a passthrough connection, whose requests are not visible.
    pub fn of_connection(client: IpAddr, host: &str) -> Self {
        let (time, host) = (humantime::format_rfc3339_millis(SystemTime::now()).to_string(), host.to_owned());
        Self { time, client, method: String::new(), host, path: String::new() }
    }

    pub fn new<B>(client: IpAddr, host: &str, request: &Request<B>) -> Self {
        Self {
            time: humantime::format_rfc3339_millis(SystemTime::now()).to_string(),
            client,
            method: request.method().to_string(),
            host: host.to_owned(),
            path: request.uri().path_and_query().map(ToString::to_string).unwrap_or_default(),
        }
    }
}

impl AccessLog {
    pub fn open(path: &Path) -> io::Result<Self> {
        Ok(Self { path: path.to_owned(), file: RefCell::new(append_to(path)?), buffer: RefCell::default() })
    }

    pub fn write(&self, entry: &LogEntry, route: &str, status: u16, took: Duration) {
        let record = LogRecord { line: entry, route, status, ms: (took.as_secs_f64() * 1e6).round() / 1000.0 };
        let mut buffer = self.buffer.borrow_mut();
        // Serializing plain values into memory cannot fail.
        let _ = serde_json::to_writer(&mut *buffer, &record);
        buffer.push(b'\n');
        if buffer.len() > BUFFER_BYTES_MAX {
            self.append(&mut buffer);
        }
    }

    /// Appends complete lines to the file. If the disk is full, they are lost, but requests continue.
    fn append(&self, buffer: &mut Vec<u8>) {
        let _ = self.file.borrow_mut().write_all(buffer);
        buffer.clear();
    }

    pub fn flush(&self) {
        self.append(&mut self.buffer.borrow_mut());
        let inode = |file: io::Result<fs::Metadata>| file.map(|file| (file.dev(), file.ino())).ok();
        let is_same = inode(fs::metadata(&self.path)) == inode(self.file.borrow().metadata());
        if !is_same && let Ok(fresh) = append_to(&self.path) {
            *self.file.borrow_mut() = fresh;
        }
    }
}

fn append_to(path: &Path) -> io::Result<File> {
    OpenOptions::new().create(true).append(true).mode(0o640).open(path)
}
