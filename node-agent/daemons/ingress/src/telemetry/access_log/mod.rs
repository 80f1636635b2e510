//! The access log, with one line per answered request, or per passthrough connection: JSON, or one of fabio's formats.
//! Each thread buffers its lines and appends them to a shared file. If the file is moved away, a new one is created.

mod text;

use crate::options::{LogFormat, Options};
use crate::telemetry::record::Record;
use serde::Serialize;
use std::cell::RefCell;
use std::fs::{self, File, OpenOptions};
use std::io::{self, Write};
use std::net::IpAddr;
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::time::SystemTime;

/// Buffered bytes after which lines are written; otherwise they are written periodically.
const BUFFER_BYTES_MAX: usize = 32 << 10;

pub struct AccessLog {
    path: PathBuf,
    format: LogFormat,
    file: RefCell<File>,
    buffer: RefCell<Vec<u8>>,
}

#[derive(Serialize)]
struct JsonLine<'a> {
    /// When the request arrived.
    time: String,
    client: IpAddr,
    method: &'a str,
    host: &'a str,
    path: &'a str,
    route: &'a str,
    status: u16,
    ms: f64,
    #[serde(skip_serializing_if = "Option::is_none")]
    trace_id: Option<String>,
}

impl AccessLog {
    /// Returns `None` if the node has no access log.
    pub fn open(options: &Options) -> io::Result<Option<Self>> {
        let Some(path) = options.access_log.clone() else { return Ok(None) };
        let file = RefCell::new(append_to(&path)?);
        let format = options.access_log_format.clone();
        Ok(Some(Self { path, format, file, buffer: RefCell::default() }))
    }

    pub fn write(&self, record: &Record<'_>) {
        let mut buffer = self.buffer.borrow_mut();
        // Writing plain values into memory cannot fail.
        let _ = write_line(&self.format, record, SystemTime::now(), &mut buffer);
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

fn write_line(format: &LogFormat, record: &Record<'_>, now: SystemTime, to: &mut Vec<u8>) -> io::Result<()> {
    match format {
        LogFormat::Json => serde_json::to_writer(&mut *to, &JsonLine::new(record, now))?,
        LogFormat::Text(pattern) => text::write(pattern.parts(), record, now, to)?,
    }
    to.write_all(b"\n")
}

impl<'a> JsonLine<'a> {
    fn new(record: &Record<'a>, now: SystemTime) -> Self {
        Self {
            // The clock may have been set back meanwhile.
            time: humantime::format_rfc3339_millis((now - record.took).max(SystemTime::UNIX_EPOCH)).to_string(),
            client: record.peer.ip().to_canonical(),
            method: record.request.map_or("", |request| &request.method),
            host: record.host,
            path: record.request.map_or("", |request| &request.target),
            route: record.edge.route,
            status: record.status,
            ms: (record.took.as_secs_f64() * 1e6).round() / 1000.0,
            trace_id: record.trace_id().map(|id| id.to_string()),
        }
    }
}

#[cfg(test)]
mod tests;
