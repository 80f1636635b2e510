//! The last lines that a failing task has printed. Its node may be slow or gone, so reading them has a deadline.

use anyhow::Result;
use cli_base::client::{Endpoint, encode, is_forbidden, is_not_found};
use nomad_api::replies::Cause;
use std::io::Read;
use std::thread;
use std::time::Duration;

const TIMEOUT: Duration = Duration::from_secs(2);
const TASKS_MAX: usize = 3;
const LINES_MAX: usize = 5;
const LINE_CHARS_MAX: usize = 200;
const TAIL_BYTES: usize = 4096;
const STREAMS: [&str; 2] = ["stdout", "stderr"];

/// For each cause, the lines to print below it. All logs are read at the same time, and each task's only once.
pub fn read_all(endpoint: &Endpoint, causes: &[Cause]) -> Vec<Vec<String>> {
    let endpoint = &endpoint.with_timeout(TIMEOUT);
    let mut tasks = Vec::new();
    thread::scope(|scope| {
        let mut start = |cause: &'_ Cause| {
            let task = (cause.alloc_id.clone(), cause.task.clone());
            if !cause.has_logs || tasks.len() == TASKS_MAX || tasks.contains(&task) {
                return None;
            }
            tasks.push(task.clone());
            Some(STREAMS.map(|stream| {
                let (alloc_id, task) = task.clone();
                scope.spawn(move || read(endpoint, &alloc_id, &task, stream))
            }))
        };
        let readers: Vec<_> = causes.iter().map(&mut start).collect();
        let tails =
            readers.into_iter().map(|readers| readers.into_iter().flatten().filter_map(|reader| reader.join().ok()));
        tails.map(|tails| render(tails.collect())).collect()
    })
}

fn read(endpoint: &Endpoint, alloc_id: &str, task: &str, stream: &str) -> Result<Vec<u8>> {
    let query =
        format!("task={}&type={stream}&origin=end&offset={TAIL_BYTES}&limit={TAIL_BYTES}&plain=true", encode(task));
    let mut tail = Vec::new();
    let body = endpoint.open(&format!("/v1/client/fs/logs/{}?{query}", encode(alloc_id)))?;
    body.take(TAIL_BYTES as u64).read_to_end(&mut tail)?;
    Ok(tail)
}

/// `tails` are in the order of [`STREAMS`].
fn render(tails: Vec<Result<Vec<u8>>>) -> Vec<String> {
    let mut lines = Vec::new();
    for (stream, tail) in STREAMS.into_iter().zip(tails) {
        match tail {
            Ok(tail) => lines.extend(last_lines(&tail).into_iter().map(|line| format!("{stream} | {line}"))),
            // The node has removed the files, or is gone.
            Err(error) if is_not_found(&error) => {}
            Err(error) if is_forbidden(&error) => return vec!["(no log lines: not permitted to read logs)".to_owned()],
            Err(error) => return vec![format!("(no log lines: {})", error.root_cause())],
        }
    }
    lines
}

fn last_lines(tail: &[u8]) -> Vec<String> {
    let text = String::from_utf8_lossy(tail);
    let mut lines: Vec<&str> = text.lines().map(str::trim_end).filter(|line| !line.is_empty()).collect();
    // A full tail probably begins within a line.
    if tail.len() == TAIL_BYTES && lines.len() > 1 {
        lines.remove(0);
    }
    // A crash loop prints the same over and over.
    lines.dedup();
    let repeats = |length: &usize| lines[..lines.len() - length].ends_with(&lines[lines.len() - length..]);
    let shown = (2..LINES_MAX).take_while(|length| *length <= lines.len()).find(repeats).unwrap_or(LINES_MAX);
    let shown = lines[lines.len().saturating_sub(shown)..].iter();
    shown.map(|line| usertext::shorten(line, LINE_CHARS_MAX).replace('\t', "    ")).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use cli_base::client::mock::mock_api;

    #[test]
    fn only_the_last_whole_lines_are_kept_and_long_ones_are_cut() {
        assert_eq!(last_lines(b"1\n2\n3\n3\n\n4\r\n5\n\xff6"), ["2", "3", "4", "5", "\u{fffd}6"]);
        let full = format!("{}\nlast\n", "x".repeat(TAIL_BYTES - 6));
        assert_eq!(last_lines(full.as_bytes()), ["last"]);
        assert_eq!(last_lines("ü".repeat(300).as_bytes()), ["ü".repeat(66) + "…" + &"ü".repeat(134)]);
        let traceback = "Traceback:\n  File a.py\nKeyError: 1\n";
        assert_eq!(last_lines(traceback.repeat(3).as_bytes()), traceback.lines().collect::<Vec<_>>());
    }

    #[test]
    fn lines_name_their_stream_and_a_refusal_is_told_once() {
        let tail = |status, body| read(&mock_api(status, body), "a", "t", "stderr");
        assert_eq!(render(vec![tail("404 Not Found", "gone"), tail("200 OK", "boom\n")]), ["stderr | boom"]);
        let refused = vec![tail("403 Forbidden", "no"), tail("403 Forbidden", "no")];
        assert_eq!(render(refused), ["(no log lines: not permitted to read logs)"]);
    }
}
