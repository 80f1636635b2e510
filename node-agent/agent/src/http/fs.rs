//! Nomad's `client/fs/` routes: files of an allocation and output of its tasks.

use super::params::{HttpResult, QueryParams, alloc_id, json};
use crate::allocs::fs::browse::{AllocFs, BrowseError, Entry};
use crate::allocs::fs::logs::{Chunk, Extent, Origin, PlainFile, Source, TaskLog, body};
use crate::allocs::migrated_dirs_in;
use crate::http::ApiState;
use axum::body::{Body, Bytes};
use axum::extract::{Path, State};
use axum::http::{StatusCode, header};
use axum::response::{IntoResponse, Response};
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use http_util::HttpError;
use model::{AllocId, Timestamp};
use serde_json::{Value, json as json_value};
use std::io::{self, BufWriter};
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
    json(&entry_json(&with_alloc_dir(&agent, &id, move |tree| tree.stat(&path)).await?))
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
    let file = open(&agent, &id, path_of(&params)?, params.origin()?).await?;
    Ok(respond(file, extent, Format::of(&params)?, agent.acquire_reader_permit()?))
}

pub async fn logs(State(agent): Shared, Path(id): Path<String>, params: QueryParams) -> HttpResult {
    let id = alloc_id(&id)?;
    let kind = match params.get("type").unwrap_or("stdout") {
        kind @ ("stdout" | "stderr") => kind.to_owned(),
        other => return Err(HttpError::bad_request(format!("invalid type `{other}`: expected stdout or stderr"))),
    };
    let task = task_of(&agent, id, params.get("task"))?;
    let (origin, follow) = (params.origin()?, params.flag("follow", false)?);
    let dir = agent.data_dir.logs(id);
    let log = blocking(move || TaskLog::open(&dir, &task, &kind, origin, follow)).await?;
    let log = log.map_err(|error| match error.kind() {
        io::ErrorKind::NotFound => HttpError::not_found(error.to_string()),
        _ => HttpError::internal(format!("failed to read the log: {error}")),
    })?;
    let extent = Extent { bytes_max: params.limit()?, follow };
    Ok(respond(log, extent, Format::of(&params)?, agent.acquire_reader_permit()?))
}

/// Streams the allocation's disk to its successor on another node.
pub async fn snapshot(State(agent): Shared, Path(id): Path<String>) -> HttpResult {
    let id = alloc_id(&id)?;
    let (root, permit) = (agent.data_dir.alloc(id), agent.acquire_reader_permit()?);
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
    Framed,
}

impl Format {
    fn of(params: &QueryParams) -> Result<Self, HttpError> {
        Ok(if params.flag("plain", false)? { Format::Plain } else { Format::Framed })
    }

    fn write(self, chunk: Chunk) -> Bytes {
        match self {
            Format::Plain => Bytes::from(chunk.data),
            Format::Framed => Bytes::from(frame(&chunk).to_string()),
        }
    }
}

fn frame(chunk: &Chunk) -> Value {
    let mut frame = json_value!({ "File": chunk.file, "Offset": chunk.offset });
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
        Format::Framed => "application/json",
    };
    let body = body(source, extent, move |chunk| format.write(chunk), permit);
    ([(header::CONTENT_TYPE, content_type)], body).into_response()
}

fn path_of(params: &QueryParams) -> Result<String, HttpError> {
    params
        .get("path")
        .map(str::to_owned)
        .ok_or_else(|| HttpError::bad_request("missing path: expected a file of the allocation"))
}

/// The named task, or the only one of the allocation.
fn task_of(agent: &ApiState, id: AllocId, requested: Option<&str>) -> Result<String, HttpError> {
    let latest = agent.reports.borrow().get(&id).cloned();
    let tasks: Vec<&String> = latest.iter().flat_map(|report| report.task_states.keys()).collect();
    match (requested, tasks.as_slice()) {
        // Only files are left of an allocation that ended long ago, so any name is accepted.
        (Some(name), []) => Ok(name.to_owned()),
        (Some(name), tasks) if tasks.iter().any(|task| *task == name) => Ok(name.to_owned()),
        (Some(name), _) => Err(HttpError::not_found(format!("task `{name}` not found in this allocation"))),
        (None, [only]) => Ok((*only).clone()),
        (None, _) => Err(HttpError::bad_request("missing task: expected the name of one of the allocation's tasks")),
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

impl From<BrowseError> for HttpError {
    fn from(error: BrowseError) -> Self {
        let status = match &error {
            BrowseError::NotFound(_) => StatusCode::NOT_FOUND,
            BrowseError::EscapesRoot(_) | BrowseError::Secret(_) => StatusCode::FORBIDDEN,
            BrowseError::Directory(_)
            | BrowseError::NotDirectory(_)
            | BrowseError::Special(_)
            | BrowseError::TooMany(_) => StatusCode::BAD_REQUEST,
            BrowseError::Io { .. } => StatusCode::INTERNAL_SERVER_ERROR,
        };
        Self::new(status, error.to_string())
    }
}

/// Formats as Nomad's `AllocFileInfo`.
fn entry_json(entry: &Entry) -> Value {
    let modified = Timestamp(u64::try_from(entry.modified_at_ns).unwrap_or(0));
    json_value!({
        "Name": entry.name,
        "IsDir": entry.is_dir,
        "Size": entry.size,
        "FileMode": entry.mode,
        "ModTime": nomad_api::rfc3339(modified).unwrap_or_else(|| "0001-01-01T00:00:00Z".to_owned()),
    })
}
