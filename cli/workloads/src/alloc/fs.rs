//! `meshctl alloc fs` and `meshctl alloc logs`: files in an allocation's directory, and its tasks' output.

use super::frames::frames;
use super::{Access, resolve_alloc_or_job, single_task};
use anyhow::Result;
use clap::Args;
use cli_base::client::{Endpoint, encode};
use cli_base::output::{CopyEnd, api_time, copy, human_bytes, table};
use nomad_api::replies::AllocFileInfo;
use std::io::{Cursor, Write};
use std::sync::mpsc;
use std::thread;

/// The assumed length of a line, for servers that cannot count lines.
const LINE_BYTES: u64 = 120;

/// Which part of a growing file to print.
#[derive(Args)]
pub struct TailOptions {
    /// Follow: keep printing new output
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
    window: TailOptions,
    /// Print standard error
    #[arg(long)]
    stderr: bool,
    /// Print standard output; -f prints both streams unless one is selected
    #[arg(long)]
    stdout: bool,
    /// Treat the ID as a job ID, and pick one of its allocations
    #[arg(long)]
    job: bool,
    /// The task, as an alternative to the last argument
    #[arg(long = "task", value_name = "NAME")]
    named: Option<String>,
    /// The ID or a prefix of it
    id: String,
    /// The task; required if the group has several
    task: Option<String>,
}

#[derive(Args)]
pub struct FsOptions {
    #[command(flatten)]
    window: TailOptions,
    /// Show a file's size, mode and time instead of its contents
    #[arg(long)]
    stat: bool,
    /// Print sizes in bytes
    #[arg(short = 'H')]
    plain: bool,
    /// Treat the ID as a job ID, and pick one of its allocations
    #[arg(long)]
    job: bool,
    /// The ID or a prefix of it
    id: String,
    /// Path from the allocation's directory: alloc/ is shared, and each task has a directory of its own
    #[arg(default_value = "/")]
    path: String,
}

impl TailOptions {
    fn query(&self) -> String {
        let form = if self.follow { "follow=true" } else { "follow=false&plain=true" };
        match (self.tail, self.c) {
            (false, _) => form.to_owned(),
            (true, Some(bytes)) => format!("{form}&origin=end&offset={bytes}"),
            (true, None) => format!("{form}&origin=end&lines={}&offset={}", self.n, self.n * LINE_BYTES),
        }
    }
}

pub fn logs(endpoint: &Endpoint, options: &LogOptions) -> Result<()> {
    let alloc = resolve_alloc_or_job(endpoint, &options.id, options.job, Access::Read)?;
    let requested = options.named.clone().or_else(|| options.task.clone());
    let task = requested.map_or_else(|| single_task(&alloc), Ok)?;
    let path = |kind: &str| {
        let id = &alloc.id;
        let task = encode(&task);
        format!("/v1/client/fs/logs/{id}?task={task}&type={kind}&{}", options.window.query())
    };
    let both = match (options.stdout, options.stderr) {
        (false, false) => options.window.follow,
        (stdout, stderr) => stdout && stderr,
    };
    let follow = options.window.follow;
    if !both {
        let kind = if options.stderr { "stderr" } else { "stdout" };
        return print(endpoint, &path(kind), follow, std::io::stdout()).map(drop);
    }

    // If either stream breaks, the command fails at once, and does not seem to go on following both.
    let (ended, ends) = mpsc::channel();
    let outputs: [(&str, Box<dyn Write + Send>); 2] =
        [("stdout", Box::new(std::io::stdout())), ("stderr", Box::new(std::io::stderr()))];
    for (kind, output) in outputs {
        let endpoint = endpoint.clone();
        let path = path(kind);
        let ended = ended.clone();
        thread::spawn(move || ended.send((kind, print(&endpoint, &path, follow, output))));
    }
    drop(ended);
    for (kind, end) in ends {
        if end? == CopyEnd::OutputClosed && kind == "stdout" {
            break;
        }
    }
    Ok(())
}

/// A stream that is followed comes in frames.
fn print(endpoint: &Endpoint, path: &str, follow: bool, mut output: impl Write) -> Result<CopyEnd> {
    let body = endpoint.open(path)?;
    if !follow {
        return copy(body, output);
    }
    for frame in frames(body) {
        if copy(Box::new(Cursor::new(frame?.data()?)), &mut output)? == CopyEnd::OutputClosed {
            return Ok(CopyEnd::OutputClosed);
        }
    }
    Ok(CopyEnd::Complete)
}

pub fn show(endpoint: &Endpoint, options: &FsOptions) -> Result<()> {
    let id = resolve_alloc_or_job(endpoint, &options.id, options.job, Access::Read)?.id;
    let path = encode(&options.path);
    let file: AllocFileInfo = endpoint.get(&format!("/v1/client/fs/stat/{id}?path={path}"))?;
    if options.stat {
        println!("{}", listing(&[file], options.plain));
    } else if file.is_dir {
        let files: Vec<AllocFileInfo> = endpoint.get(&format!("/v1/client/fs/ls/{id}?path={path}"))?;
        println!("{}", listing(&files, options.plain));
    } else {
        let stream = format!("/v1/client/fs/stream/{id}?path={path}&{}", options.window.query());
        print(endpoint, &stream, options.window.follow, std::io::stdout())?;
    }
    Ok(())
}

fn listing(files: &[AllocFileInfo], plain: bool) -> String {
    let rows = files.iter().map(|file| {
        let name = format!("{}{}", file.name.trim_end_matches('/'), if file.is_dir { "/" } else { "" });
        let size = if plain { file.size.to_string() } else { human_bytes(file.size) };
        cells![file.file_mode, size, api_time(Some(&file.mod_time)), name]
    });
    table(["Mode", "Size", "Modified Time", "Name"], rows)
}

#[cfg(test)]
mod tests {
    use super::*;
    use cli_base::client::mock::recording_api_with;

    #[test]
    fn a_followed_stream_prints_its_data_and_no_heartbeats() {
        let frames = r#"{}{"File":"a","Offset":4,"Data":"b25lCg=="}{}{"File":"a","FileEvent":"file truncated"}"#;
        let (endpoint, _requests) = recording_api_with(&[("200 OK", frames)]);
        let mut printed = Vec::new();
        print(&endpoint, "/", true, &mut printed).unwrap();
        assert_eq!(printed, b"one\n");
    }
}
