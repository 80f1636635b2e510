//! Reads one log from its node, and remembers how far it got.

use super::lines::{Lines, Style};
use super::selection::Log;
use crate::alloc::frames::frames;
use anyhow::Result;
use cli_base::client::{Endpoint, encode, is_not_found};

/// The assumed length of a line, for Nomad, which cannot count lines.
const LINE_BYTES: u64 = 120;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Start {
    Beginning,
    /// This many lines before the end.
    Lines(u64),
    /// Where an earlier connection has ended.
    At {
        file: u64,
        offset: u64,
    },
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Until {
    Now,
    /// The node closes the stream when the allocation has ended.
    AllocEnds,
}

pub(super) struct Reader {
    pub log: Log,
    pub start: Start,
    lines: Lines,
}

impl Reader {
    pub fn new(log: Log, start: Start, style: Style) -> Self {
        Self { lines: Lines::new(&log.to_string(), style), log, start }
    }

    /// Passes the lines to `print`. After an error, another call continues where this one has stopped.
    pub fn read(
        &mut self,
        endpoint: &Endpoint,
        until: Until,
        print: &mut impl FnMut(String) -> Result<()>,
    ) -> Result<()> {
        let body = match endpoint.open(&self.path(until)) {
            // The task has not started, keeps no logs, or was garbage collected.
            Err(error) if is_not_found(&error) && until == Until::Now => return print(self.lines.finish()),
            body => body?,
        };
        for frame in frames(body) {
            let frame = frame?;
            let data = frame.data()?;
            if let Some(file) = frame.file.rsplit('.').next().and_then(|number| number.parse().ok()) {
                self.start = Start::At { file, offset: frame.offset };
            }
            print(self.lines.push(&data))?;
        }
        print(self.lines.finish())
    }

    fn path(&self, until: Until) -> String {
        let Log { alloc_id, task, stream, .. } = &self.log;
        let start = match self.start {
            Start::Beginning => "origin=start".to_owned(),
            Start::Lines(lines) => format!("origin=end&lines={lines}&offset={}", lines.saturating_mul(LINE_BYTES)),
            Start::At { file, offset } => format!("origin=end&lines=0&resume={file}.{offset}"),
        };
        let follow = if until == Until::AllocEnds { "&follow=true&until_end=true" } else { "" };
        format!("/v1/client/fs/logs/{alloc_id}?task={}&type={stream}&{start}{follow}", encode(task))
    }
}

#[cfg(test)]
mod tests {
    use super::super::selection::tests::{ALL, alloc};
    use super::*;
    use base64::Engine;
    use base64::engine::general_purpose::STANDARD;
    use cli_base::client::mock::recording_api_with;

    #[test]
    fn a_broken_connection_is_resumed_within_its_line() {
        let frame = |offset: u64, text: &str| {
            serde_json::json!({ "File": "app.stdout.7", "Offset": offset, "Data": STANDARD.encode(text) }).to_string()
        };
        let (endpoint, requests) =
            recording_api_with(&[("200 OK", &(frame(106, "one\ntw") + "{\"Fi")), ("200 OK", &frame(111, "o\nend"))]);
        let mut reader = Reader::new(ALL.logs(&alloc("a", "running")).remove(0), Start::Lines(2), Style::Plain);
        let mut printed = String::new();
        let mut print = |text: String| {
            printed += &text.replace("a web[0] app stdout | ", "> ");
            Ok(())
        };
        assert!(reader.read(&endpoint, Until::AllocEnds, &mut print).is_err());
        reader.read(&endpoint, Until::AllocEnds, &mut print).unwrap();
        assert_eq!(printed, "> one\n> two\n> end\n");
        assert!(requests.recv().unwrap().contains("&origin=end&lines=2&"));
        assert!(requests.recv().unwrap().contains("&resume=7.106&follow=true&until_end=true"));
    }
}
