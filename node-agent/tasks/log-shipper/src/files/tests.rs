//! Reads real files, with the time as an argument.

use super::LogFiles;
use super::cursor::UNFINISHED_LINE_WAIT;
use super::lines::LINE_BYTES_MAX;
use crate::record::{Line, LineKind};
use crate::tests::{ALLOC, Node};
use std::fs::{self, File};
use std::os::unix::fs::symlink;
use std::time::{Duration, Instant, SystemTime};

const NOTHING: [&str; 0] = [];

fn follow(node: &Node) -> LogFiles {
    let mut files = LogFiles::new("sink".to_owned(), node.allocs_dir());
    files.follow(node.alloc());
    files
}

/// Everything that is due at `now`, as if it were delivered.
fn drain_lines(files: &mut LogFiles, now: Instant) -> Vec<Line> {
    let mut lines = Vec::new();
    for _ in 0..1000 {
        files.refresh();
        lines.extend(files.read(now).into_iter().flat_map(|chunk| chunk.lines));
        files.commit(now);
        if files.due_at(now).is_none_or(|at| at > now) {
            return lines;
        }
    }
    panic!("there is always more to read");
}

fn drain_at(files: &mut LogFiles, now: Instant) -> Vec<String> {
    let describe = |line: Line| match line.kind {
        LineKind::Complete => line.text,
        LineKind::Partial => line.text + "…",
        LineKind::Gap { lost_bytes } => format!("[{lost_bytes} lost]"),
    };
    drain_lines(files, now).into_iter().map(describe).collect()
}

fn drain(files: &mut LogFiles) -> Vec<String> {
    drain_at(files, Instant::now())
}

#[tokio::test]
async fn a_line_that_rotation_splits_stays_whole() {
    let node = Node::new();
    let mut files = follow(&node);
    node.write("stdout.0", "one\ntwo\nth");
    assert_eq!(drain(&mut files), ["one", "two"]);
    node.write("stdout.1", "ree\nfour\n");
    node.remove("stdout.0");
    assert_eq!(drain(&mut files), ["three", "four"]);
    assert_eq!((files.due_at(Instant::now()), files.backlog_bytes()), (None, 0), "an idle task needs no timer");
}

#[tokio::test]
async fn an_unfinished_line_waits_a_while_or_until_the_end() {
    let node = Node::new();
    let now = Instant::now();
    let mut files = follow(&node);
    node.write("stdout.0", "working");
    assert_eq!(drain_at(&mut files, now), NOTHING);
    assert_eq!(files.due_at(now), Some(now + UNFINISHED_LINE_WAIT));
    assert_eq!(drain_at(&mut files, now + UNFINISHED_LINE_WAIT), ["working…"]);
    node.write("stdout.0", " done\nbye");
    files.finish(ALLOC);
    assert_eq!(drain_at(&mut files, now + UNFINISHED_LINE_WAIT), [" done", "bye"]);
    assert!(files.entries.is_empty());
}

#[tokio::test]
async fn much_output_arrives_complete_and_in_order() {
    let node = Node::new();
    let mut files = follow(&node);
    let huge = "€".repeat(5 * LINE_BYTES_MAX);
    let output = (0..9000).map(|number| format!("{number}\n")).collect::<String>() + &huge + "\n" + &"\n".repeat(5000);
    for (number, part) in output.as_bytes().chunks(100_000).enumerate() {
        node.write(&format!("stdout.{number}"), part);
    }
    let lines = drain_lines(&mut files, Instant::now());
    let end = |line: &Line| if line.kind == LineKind::Complete { "\n" } else { "" };
    assert!(lines.iter().flat_map(|line| [&line.text, end(line)]).collect::<String>() == output);
    assert!(lines.iter().all(|line| line.text.len() <= LINE_BYTES_MAX));
    assert!(lines.is_sorted_by(|earlier, later| earlier.time < later.time));
}

#[tokio::test]
async fn a_busy_stream_does_not_hold_up_another() {
    let node = Node::new();
    let mut files = follow(&node);
    node.write("stdout.0", "busy\n".repeat(100_000));
    node.write("stderr.0", "rare\n");
    files.refresh();
    let lines: Vec<_> = files.read(Instant::now()).into_iter().flat_map(|chunk| chunk.lines).collect();
    assert!(lines.len() < 3000 && lines.iter().any(|line| line.text == "rare"));
}

#[tokio::test]
async fn the_next_agent_continues_after_what_was_delivered() {
    let node = Node::new();
    let mut files = follow(&node);
    node.write("stdout.0", "one\ntw");
    assert_eq!(drain(&mut files), ["one"]);
    node.write("stdout.0", "o\n");
    files.refresh();
    assert_eq!(files.read(Instant::now()).len(), 1, "read, but not delivered");
    node.write("stdout.1", "three\n");
    assert_eq!(drain(&mut follow(&node)), ["two", "three"]);
    assert_eq!(drain(&mut follow(&node)), NOTHING);
}

#[tokio::test]
async fn an_allocation_that_the_next_agent_has_forgotten_is_finished() {
    let node = Node::new();
    node.write("stdout.0", "last words");
    follow(&node).refresh();
    let mut files = LogFiles::new("sink".to_owned(), node.allocs_dir());
    files.finish_forgotten();
    assert_eq!(drain(&mut files), ["last words"]);
    files.finish_forgotten();
    assert_eq!(drain(&mut files), NOTHING);
}

#[tokio::test]
async fn a_damaged_checkpoint_repeats_lines() {
    let node = Node::new();
    node.write("stdout.0", "one\n");
    assert_eq!(drain(&mut follow(&node)), ["one"]);
    let path = node.allocs_dir().join(ALLOC).join(".log-sinks/sink.json");
    let saved = fs::read_to_string(&path).unwrap();
    let beyond = |field: &str| saved.replace(field, &format!("{}:{}", field.split(':').next().unwrap(), u64::MAX));
    for damaged in
        [String::new(), "\0".repeat(99), saved[..40].to_owned(), beyond("\"file\":0"), beyond("\"offset\":4")]
    {
        fs::write(&path, &damaged).unwrap();
        assert_eq!(drain(&mut follow(&node)), ["one"], "{damaged}");
    }
    fs::write(&path, saved + "23}}}").unwrap();
    assert_eq!(drain(&mut follow(&node)), NOTHING, "the agent was killed before it cut off the older version");
}

#[tokio::test]
async fn what_rotation_has_deleted_is_reported_in_its_place() {
    let node = Node::new();
    let mut files = follow(&node);
    node.write("stdout.0", "one\n");
    assert_eq!(drain(&mut files), ["one"]);
    node.write("stdout.0", "two\ncu");
    node.remove("stdout.0");
    node.write("stdout.3", "later\n");
    assert_eq!(drain(&mut files), ["two", "cu", "[20 lost]", "later"]);

    node.remove("stdout.3");
    node.write("stdout.4", "next\n");
    assert_eq!(drain(&mut follow(&node)), ["[4 lost]", "next"], "while the agent was down");
}

#[tokio::test]
async fn what_garbage_collection_has_deleted_is_reported() {
    let node = Node::new();
    let mut files = follow(&node);
    node.write("stdout.0", "unread\n");
    files.finish(ALLOC);
    files.refresh();
    assert_eq!(files.backlog_bytes(), 7);
    fs::remove_dir_all(node.allocs_dir().join(ALLOC)).unwrap();
    assert_eq!(drain(&mut files), ["[7 lost]"]);
    assert!(files.entries.is_empty() && !node.allocs_dir().join(ALLOC).exists());
}

#[tokio::test]
async fn a_new_sink_begins_with_the_oldest_file() {
    let node = Node::new();
    node.write("stdout.7", "old\n");
    let written = SystemTime::UNIX_EPOCH + Duration::from_secs(1000);
    File::open(node.path("stdout.7")).unwrap().set_modified(written).unwrap();
    let expected = Line { time: written, text: "old".to_owned(), kind: LineKind::Complete };
    assert_eq!(drain_lines(&mut follow(&node), Instant::now()), [expected]);
}

#[tokio::test]
async fn files_that_an_operator_empties_or_deletes_are_read_anew() {
    let node = Node::new();
    node.write("stdout.2", "a long line\n");
    let mut files = follow(&node);
    assert_eq!(drain(&mut files), ["a long line"]);
    fs::write(node.path("stdout.2"), "short\n").unwrap();
    assert_eq!(drain(&mut files), ["short"]);
    node.remove("stdout.2");
    node.write("stdout.0", "restarted\n");
    File::open(node.path("stdout.0")).unwrap().set_modified(SystemTime::now() + Duration::from_secs(1)).unwrap();
    assert_eq!(drain(&mut files), ["restarted"]);
}

#[tokio::test]
async fn links_and_pipes_are_not_read() {
    let node = Node::new();
    let secret = node.allocs_dir().join("server.stdout.0");
    fs::write(&secret, "secret\n").unwrap();
    let mut files = follow(&node);
    node.write("stderr.0", "own\n");
    symlink(&secret, node.path("stdout.0")).unwrap();
    fs::hard_link(&secret, node.path("stdout.1")).unwrap();
    rustix::fs::mkfifoat(rustix::fs::CWD, node.path("stdout.2"), rustix::fs::Mode::RUSR).unwrap();
    fs::create_dir(node.path("stdout.3")).unwrap();
    assert_eq!(drain(&mut files), ["own"]);

    fs::remove_file(node.path("stdout.1")).unwrap();
    let logs = node.allocs_dir().join(ALLOC).join("alloc/logs");
    fs::rename(&logs, logs.with_file_name("moved")).unwrap();
    symlink(node.allocs_dir(), &logs).unwrap();
    files.finish(ALLOC);
    assert_eq!(drain(&mut files), NOTHING);
    assert_eq!(drain(&mut follow(&node)), NOTHING);
}
