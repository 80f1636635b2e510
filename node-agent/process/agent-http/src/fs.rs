//! Nomad's `client/fs/` routes: files of an allocation and output of its tasks.

use super::params::{HttpResult, QueryParams, alloc_id, json};
use crate::ApiState;
use agent_allocs::fs::browse::{AllocFs, BrowseError, Entry};
use agent_allocs::fs::logs::{Chunk, Extent, Origin, PlainFile, Source, TaskLog, UntilEnd, body};
use agent_allocs::migrated_dirs_in;
use axum::body::{Body, Bytes};
use axum::extract::{Path, State};
use axum::http::{StatusCode, header};
use axum::response::{IntoResponse, Response};
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use http_util::HttpError;
use model::{AllocId, Timestamp};
use serde_json::{Value, json as json_value};
use std::io::{self, BufWriter, Read};
use tokio::sync::{OwnedSemaphorePermit, mpsc};
use tokio_stream::wrappers::ReceiverStream;

type Shared = State<ApiState>;

pub async fn list(State(agent): Shared, Path(id): Path<String>, params: QueryParams) -> HttpResult {
    let path = params.get("path").unwrap_or("/").to_owned();
    let entries = with_alloc_dir(&agent, &id, move |tree| tree.list(&path)).await?;
    json(&entries.iter().map(entry_json).collect::<Vec<_>>())
}

pub async fn stat(State(agent): Shared, Path(id): Path<String>, params: QueryParams) -> HttpResult {
    let path = path_of(&params)?;
    let described = with_alloc_dir(&agent, &id, move |tree| {
        let mut entry = entry_json(&tree.stat(&path)?);
        let mut start = Vec::new();
        let is_read = tree.file(&path).is_ok_and(|file| file.take(SNIFFED_BYTES).read_to_end(&mut start).is_ok());
        entry["ContentType"] = content_type(&path, is_read.then_some(&start)).into();
        Ok(entry)
    });
    json(&described.await?)
}

const SNIFFED_BYTES: u64 = 512;

/// Guesses whether a file can be shown as text, from its first bytes if they can be read.
fn content_type(path: &str, start: Option<&[u8]>) -> &'static str {
    let is_binary = |byte: &u8| byte.is_ascii_control() && !byte.is_ascii_whitespace() && *byte != b'\x1b';
    match start {
        Some(_) if path.ends_with(".json") => "application/json",
        Some(start) if !start.iter().any(is_binary) => "text/plain; charset=utf-8",
        _ => "application/octet-stream",
    }
}

pub async fn cat(State(agent): Shared, Path(id): Path<String>, params: QueryParams) -> HttpResult {
    let extent = Extent { bytes_max: u64::MAX, follow: false };
    let file = open(&agent, &id, path_of(&params)?, Origin::Start(0)).await?;
    Ok(respond(file, extent, Format::Plain, agent.acquire_reader_permit()?))
}

pub async fn read_at(State(agent): Shared, Path(id): Path<String>, params: QueryParams) -> HttpResult {
    let extent = Extent { bytes_max: params.limit()?, follow: false };
    let origin = Origin::Start(params.number("offset")?.unwrap_or(0));
    let file = open(&agent, &id, path_of(&params)?, origin).await?;
    Ok(respond(file, extent, Format::Plain, agent.acquire_reader_permit()?))
}

pub async fn stream(State(agent): Shared, Path(id): Path<String>, params: QueryParams) -> HttpResult {
    let extent = Extent { bytes_max: params.limit()?, follow: params.flag("follow", true)? };
    let file = open(&agent, &id, path_of(&params)?, params.origin()?).await.map_err(|error| {
        // Nomad keeps 404 for a missing allocation.
        let is_missing_file = error.status() == axum::http::StatusCode::NOT_FOUND && agent.has_alloc(&id);
        if is_missing_file && agent.config().compatibility_mode { HttpError::bad_request(error.text()) } else { error }
    })?;
    Ok(respond(file, extent, Format::of(&params, "")?, agent.acquire_reader_permit()?))
}

pub async fn logs(State(agent): Shared, Path(id): Path<String>, params: QueryParams) -> HttpResult {
    let id = alloc_id(&id)?;
    let kind = match params.get("type").unwrap_or("stdout") {
        kind @ ("stdout" | "stderr") => kind.to_owned(),
        other => return Err(HttpError::bad_request(format!("must provide log type (stdout/stderr), not `{other}`"))),
    };
    let task = task_of(&agent, id, params.get("task"))?;
    let origin = params.origin()?;
    let follow = params.flag("follow", false)?;
    // Nomad treats the offset 0 like this, and its `alloc logs -f` depends on it.
    let is_whole_file = origin == Origin::End(0) && agent.config().compatibility_mode;
    let origin = if is_whole_file { Origin::NewestFile } else { origin };
    let dir = agent.data_dir.logs(id);
    let resume = params.resume()?;
    let is_until_end = params.flag("until_end", false)?;
    let log = blocking(move || {
        let mut log = TaskLog::open(&dir, &task, &kind, origin, follow)?;
        resume.map_or(Ok(()), |(file, offset)| log.resume(file, offset)).map(|()| log)
    });
    let log = log.await?.map_err(|error| match error.kind() {
        io::ErrorKind::NotFound => HttpError::not_found(error.to_string()),
        _ => HttpError::internal(format!("failed to read the log: {error}")),
    })?;
    let extent = Extent { bytes_max: params.limit()?, follow };
    let directory = if agent.config().compatibility_mode { "alloc/logs/" } else { "" };
    let reports = agent.reports.clone();
    let has_ended = move || is_until_end && reports.borrow().get(&id).is_none_or(|report| report.client.is_terminal());
    Ok(respond(UntilEnd::new(log, has_ended), extent, Format::of(&params, directory)?, agent.acquire_reader_permit()?))
}

/// Streams the allocation's disk to its successor on another node.
pub async fn snapshot(State(agent): Shared, Path(id): Path<String>) -> HttpResult {
    let id = alloc_id(&id)?;
    let root = agent.data_dir.alloc(id);
    let permit = agent.acquire_reader_permit()?;
    if !root.is_dir() {
        return Err(HttpError::not_found(format!("files of allocation {id} not found on this node")));
    }
    let (sender, chunks) = mpsc::channel(CHUNKS_MAX);
    // The response body ends with this job.
    drop(tokio::task::spawn_blocking(move || {
        let _permit = permit;
        let archive = BufWriter::with_capacity(CHUNK_BYTES, ChannelWriter(sender.clone()));
        if let Err(error) =
            migrated_dirs_in(&root).and_then(|dirs| artifact::disk_migration::pack(&root, &dirs, archive))
        {
            tracing::warn!(alloc = %id, %error, "failed to send the ephemeral disk");
            let _ = sender.blocking_send(Err(error));
        }
    }));
    Ok(([(header::CONTENT_TYPE, "application/x-tar")], Body::from_stream(ReceiverStream::new(chunks))).into_response())
}

const CHUNK_BYTES: usize = 64 << 10;
/// Chunks that may wait for a slow reader.
const CHUNKS_MAX: usize = 4;

/// A writer that blocks while its reader is slow, and fails once the reader is gone.
struct ChannelWriter(mpsc::Sender<io::Result<Bytes>>);

impl io::Write for ChannelWriter {
    fn write(&mut self, chunk: &[u8]) -> io::Result<usize> {
        let sent = self.0.blocking_send(Ok(Bytes::copy_from_slice(chunk)));
        sent.map(|()| chunk.len()).map_err(|_| io::ErrorKind::BrokenPipe.into())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Format of a file's content: plain bytes or Nomad's JSON frames.
#[derive(Clone, Copy)]
enum Format {
    Plain,
    /// Contains what precedes the names of the files.
    Framed(&'static str),
}

impl Format {
    fn of(params: &QueryParams, directory: &'static str) -> Result<Self, HttpError> {
        Ok(if params.flag("plain", false)? { Format::Plain } else { Format::Framed(directory) })
    }

    fn write(self, chunk: Chunk) -> Bytes {
        match self {
            Format::Plain => Bytes::from(chunk.data),
            Format::Framed(_) if chunk == Chunk::default() => Bytes::from_static(b"{}"),
            Format::Framed(directory) => Bytes::from(frame(&chunk, directory).to_string()),
        }
    }
}

fn frame(chunk: &Chunk, directory: &str) -> Value {
    let mut frame = json_value!({ "File": format!("{directory}{}", chunk.file), "Offset": chunk.offset });
    if !chunk.data.is_empty() {
        frame["Data"] = STANDARD.encode(&chunk.data).into();
    }
    if let Some(event) = chunk.event {
        frame["FileEvent"] = event.into();
    }
    frame
}

fn respond(source: impl Source, extent: Extent, format: Format, permit: OwnedSemaphorePermit) -> Response {
    let content_type = match format {
        Format::Plain => "text/plain; charset=utf-8",
        Format::Framed(_) => "application/json",
    };
    let body = body(source, extent, move |chunk| format.write(chunk), permit);
    ([(header::CONTENT_TYPE, content_type)], body).into_response()
}

fn path_of(params: &QueryParams) -> Result<String, HttpError> {
    params
        .get("path")
        .map(str::to_owned)
        .ok_or_else(|| HttpError::bad_request("must provide a file name: set `path` to a file of the allocation"))
}

/// The named task, or the only one of the allocation.
fn task_of(agent: &ApiState, id: AllocId, requested: Option<&str>) -> Result<String, HttpError> {
    let latest = agent.reports.borrow().get(&id).cloned();
    let tasks: Vec<&String> = latest.iter().flat_map(|report| report.task_states.keys()).collect();
    match (requested, tasks.as_slice()) {
        // Only files are left of an allocation that ended long ago, so any name is accepted.
        (Some(name), []) => Ok(name.to_owned()),
        (Some(name), tasks) if tasks.iter().any(|task| *task == name) => Ok(name.to_owned()),
        (Some(name), _) => {
            let status =
                if agent.config().compatibility_mode { StatusCode::BAD_REQUEST } else { StatusCode::NOT_FOUND };
            Err(HttpError::new(status, format!("unknown task name {name:?}: task not found in this allocation")))
        }
        (None, [only]) => Ok((*only).clone()),
        (None, _) => Err(HttpError::bad_request("must provide task name: set `task` to one of the allocation's tasks")),
    }
}

async fn open(agent: &ApiState, id: &str, path: String, origin: Origin) -> Result<PlainFile, HttpError> {
    let opened = with_alloc_dir(agent, id, move |tree| {
        let file = tree.file(&path)?;
        PlainFile::open(file, &path, origin).map_err(|source| BrowseError::Io { path: path.clone(), source })
    });
    opened.await
}

/// Accesses the allocation's directory on a thread that may block.
async fn with_alloc_dir<T: Send + 'static>(
    agent: &ApiState,
    id: &str,
    view: impl FnOnce(&AllocFs) -> Result<T, BrowseError> + Send + 'static,
) -> Result<T, HttpError> {
    let id = alloc_id(id)?;
    let root = agent.data_dir.alloc(id);
    let result = blocking(move || {
        let tree = AllocFs::open(&root).map_err(|error| match error.kind() {
            io::ErrorKind::NotFound => HttpError::not_found(format!("files of allocation {id} not found on this node")),
            _ => HttpError::internal(format!("failed to open the allocation's directory: {error}")),
        })?;
        view(&tree).map_err(HttpError::from)
    });
    result.await?
}

async fn blocking<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> Result<T, HttpError> {
    tokio::task::spawn_blocking(work).await.map_err(|error| HttpError::internal(error.to_string()))
}

/// Formats as Nomad's `AllocFileInfo`.
fn entry_json(entry: &Entry) -> Value {
    let modified = Timestamp(u64::try_from(entry.modified_at_ns).unwrap_or(0));
    json_value!({
        "Name": entry.name,
        "IsDir": entry.is_dir,
        "Size": entry.size,
        "FileMode": entry.mode,
        "ContentType": "",
        "ModTime": nomad_api::rfc3339(modified).unwrap_or_else(|| "0001-01-01T00:00:00Z".to_owned()),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn text_is_told_from_binary_content() {
        assert_eq!(content_type("a.log", Some(b"\x1b[1mok\n")), "text/plain; charset=utf-8");
        assert_eq!(content_type("a.json", Some(b"{}")), "application/json");
        assert_eq!([content_type("a", Some(b"\x7fELF\0")), content_type("dir", None)], ["application/octet-stream"; 2]);
    }
}
