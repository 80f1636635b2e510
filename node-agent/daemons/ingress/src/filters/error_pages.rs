//! The operator's pages for the errors that the ingress reports itself. Instances' own responses are never replaced.

use crate::http::exchange::is_grpc;
use crate::http::reply::Reply;
use crate::watched_files::WatchedFiles;
use bytes::Bytes;
use http_codec::{RequestHead, name};
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, Read};
use std::path::{Path, PathBuf};

const PAGE_BYTES_MAX: u64 = 256 << 10;

pub struct ErrorPages {
    files: BTreeMap<u16, PathBuf>,
    watched: Mutex<WatchedFiles>,
    pages: Mutex<BTreeMap<u16, Bytes>>,
}

impl ErrorPages {
    pub fn new(files: &BTreeMap<u16, PathBuf>) -> io::Result<Self> {
        let watched = Mutex::new(WatchedFiles::of(files.values()));
        let pages = files.iter().map(|(status, file)| Ok((*status, read(file)?))).collect::<io::Result<_>>()?;
        Ok(Self { files: files.clone(), watched, pages: Mutex::new(pages) })
    }

    /// Reads the files again if one has changed. A page that cannot be read stays as it was.
    pub fn reload(&self) {
        if !self.watched.lock().update(self.files.values()) {
            return;
        }
        for (status, file) in &self.files {
            match read(file) {
                Ok(page) => drop(self.pages.lock().insert(*status, page)),
                Err(error) => daemon::log_warning!("{error}; the earlier page stays in use"),
            }
        }
    }

    /// Replaces the reply's body by the page for its status, if there is one and the client accepts HTML.
    pub fn apply(&self, request: &RequestHead, reply: &mut Reply) {
        if !self.files.contains_key(&reply.status) || !accepts_html(request) {
            return;
        }
        let Some(page) = self.pages.lock().get(&reply.status).cloned() else { return };
        reply.body = page;
        reply.headers.set(name::CONTENT_TYPE, "text/html; charset=utf-8");
        reply.headers.remove("content-encoding");
        reply.headers.set("cache-control", "no-store");
    }
}

fn accepts_html(request: &RequestHead) -> bool {
    let mut ranges = request.headers.list("accept").peekable();
    let is_html = |range: &[u8]| [&b"text/html"[..], b"text/*", b"*/*"].iter().any(|known| range.starts_with(known));
    !is_grpc(request) && (ranges.peek().is_none() || ranges.any(is_html))
}

/// Returns the page in UTF-8, also if its file is in UTF-16.
fn read(path: &Path) -> io::Result<Bytes> {
    let failed = |reason: &dyn std::fmt::Display| io::Error::other(format!("error page {}: {reason}", path.display()));
    // Opening a named pipe would block.
    if !path.metadata().map_err(|error| failed(&error))?.is_file() {
        return Err(failed(&"it is not a regular file"));
    }
    let mut bytes = Vec::new();
    let read = File::open(path).and_then(|file| file.take(PAGE_BYTES_MAX + 1).read_to_end(&mut bytes));
    if read.map_err(|error| failed(&error))? as u64 > PAGE_BYTES_MAX {
        return Err(failed(&"it has more than 256 KiB; shorten it"));
    }
    Ok(Bytes::from(usertext::encoding::decode(&bytes).map_err(|error| failed(&error))?))
}
