//! `meshctl alloc fs` and `meshctl alloc logs`: show files in an allocation's directory, and its tasks'
//! output.

use crate::client::{Endpoint, encode};
use crate::commands::workloads::alloc::{resolve_alloc_or_job, single_task};
use crate::output::json::{list, number, text};
use crate::output::table::{columns, row};
use anyhow::{Context, Result, bail};
use clap::Args;
use serde_json::Value;
use std::io::{ErrorKind, Read, Write};
use std::thread;

/// The assumed length of a line, for servers that cannot count lines.
const LINE_BYTES: u64 = 120;

/// Which part of a growing file to print.
#[derive(Args)]
pub struct TailOptions {
    /// Keep printing what is added
    #[arg(short)]
    follow: bool,
    /// Start near the end
    #[arg(long)]
    tail: bool,
    /// With -tail: the number of lines
    #[arg(short, value_name = "LINES", default_value_t = 10)]
    n: u64,
    /// With -tail: the number of bytes, instead of lines
    #[arg(short, value_name = "BYTES")]
    c: Option<u64>,
}

#[derive(Args)]
pub struct LogOptions {
    #[command(flatten)]
    part: TailOptions,
    /// Standard error
    #[arg(long)]
    stderr: bool,
    /// Standard output; with -f both, unless one is chosen
    #[arg(long)]
    stdout: bool,
    /// The name is a job's: read one of its allocations
    #[arg(long)]
    job: bool,
    /// The task, as an alternative to the last argument
    #[arg(long = "task", value_name = "NAME")]
    named: Option<String>,
    /// The id, or its first characters
    id: String,
    /// The task; needed when the group has several
    task: Option<String>,
}

#[derive(Args)]
pub struct FsOptions {
    #[command(flatten)]
    part: TailOptions,
    /// Show a file's size, mode and time instead of its contents
    #[arg(long)]
    stat: bool,
    /// Print sizes and times in a form for programs
    #[arg(short = 'H')]
    plain: bool,
    /// The name is a job's: look into one of its allocations
    #[arg(long)]
    job: bool,
    /// The id, or its first characters
    id: String,
    /// Path from the allocation's directory: alloc/ is shared, and each task has a directory of its own
    #[arg(default_value = "/")]
    path: String,
}

impl TailOptions {
    fn query(&self) -> String {
        let follow = self.follow;
        match (self.tail, self.c) {
            (false, _) => format!("follow={follow}"),
            (true, Some(bytes)) => format!("follow={follow}&origin=end&offset={bytes}"),
            (true, None) => format!("follow={follow}&origin=end&lines={}&offset={}", self.n, self.n * LINE_BYTES),
        }
    }
}

pub fn logs(endpoint: &Endpoint, options: &LogOptions) -> Result<()> {
    let alloc = resolve_alloc_or_job(endpoint, &options.id, options.job)?;
    let requested = options.named.clone().or_else(|| options.task.clone());
    let task = requested.map_or_else(|| single_task(&alloc), Ok)?;
    let path = |kind: &str| {
        let (id, task) = (text(&alloc, "ID"), encode(&task));
        format!("/v1/client/fs/logs/{id}?task={task}&type={kind}&plain=true&{}", options.part.query())
    };
    let both = match (options.stdout, options.stderr) {
        (false, false) => options.part.follow,
        (stdout, stderr) => stdout && stderr,
    };
    if !both {
        let kind = if options.stderr { "stderr" } else { "stdout" };
        return copy(endpoint.open(&path(kind))?, std::io::stdout()).map(drop);
    }
    let (own, errors) = (endpoint.clone(), path("stderr"));
    let errors = thread::spawn(move || copy(own.open(&errors)?, std::io::stderr()));
    if copy(endpoint.open(&path("stdout"))?, std::io::stdout())? == CopyEnd::OutputClosed {
        return Ok(());
    }
    let errors = errors.join().map(|copied| copied.map(drop));
    errors.unwrap_or_else(|_| bail!("reading standard error failed"))
}

pub fn show(endpoint: &Endpoint, options: &FsOptions) -> Result<()> {
    let id = text(&resolve_alloc_or_job(endpoint, &options.id, options.job)?, "ID");
    let path = encode(&options.path);
    let found: Value = endpoint.get(&format!("/v1/client/fs/stat/{id}?path={path}"))?;
    if options.stat {
        println!("{}", listing(std::slice::from_ref(&found), options.plain));
        return Ok(());
    }
    if found["IsDir"] == true {
        let entries: Value = endpoint.get(&format!("/v1/client/fs/ls/{id}?path={path}"))?;
        println!("{}", listing(list(&entries), options.plain));
        return Ok(());
    }
    let query = options.part.query();
    copy(endpoint.open(&format!("/v1/client/fs/stream/{id}?path={path}&plain=true&{query}"))?, std::io::stdout())
        .map(drop)
}

fn listing(entries: &[Value], plain: bool) -> String {
    let mut rows = vec![row(["Mode", "Size", "Modified Time", "Name"])];
    for entry in entries {
        let size = number(entry, "Size");
        let slash = if entry["IsDir"] == true { "/" } else { "" };
        let name = format!("{}{slash}", text(entry, "Name").trim_end_matches('/'));
        let size = if plain { size.to_string() } else { human_bytes(size) };
        rows.push(vec![text(entry, "FileMode"), size, text(entry, "ModTime"), name]);
    }
    columns(&rows)
}

/// `5 B`, `1.5 KiB`.
pub fn human_bytes(bytes: u64) -> String {
    let (mut size, mut unit) = (bytes as f64, "B");
    for larger in ["KiB", "MiB", "GiB", "TiB"] {
        if size < 1024.0 {
            break;
        }
        (size, unit) = (size / 1024.0, larger);
    }
    if unit == "B" { format!("{bytes} B") } else { format!("{size:.1} {unit}") }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CopyEnd {
    Complete,
    /// The reader of our output, such as `head`, has closed it.
    OutputClosed,
}

pub fn copy(mut from: Box<dyn Read>, mut to: impl Write) -> Result<CopyEnd> {
    let mut buffer = [0; 16 << 10];
    loop {
        let count = from.read(&mut buffer).context("the node stopped answering before the end; try again")?;
        if count == 0 {
            return Ok(CopyEnd::Complete);
        }
        match to.write_all(&buffer[..count]).and_then(|()| to.flush()) {
            Err(error) if error.kind() == ErrorKind::BrokenPipe => return Ok(CopyEnd::OutputClosed),
            written => written?,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sizes_use_binary_units() {
        let sizes = [0, 1023, 1024, 1536, 5 << 20, 3 << 40, 2000 << 40].map(human_bytes);
        assert_eq!(sizes, ["0 B", "1023 B", "1.0 KiB", "1.5 KiB", "5.0 MiB", "3.0 TiB", "2000.0 TiB"]);
    }
}
