//! The head of a response (RFC 9112 sections 4 and 6).

use crate::Version;
use crate::body::Framing;
use crate::error::ParseError;
use crate::fields::{self, Section, content_length, first_line, has_only_coding};
use crate::headers::Headers;
use crate::name::{self, NameSet};
use crate::syntax::{is_blank, is_field_value, number};

const FRAMING: NameSet = NameSet::of(&[name::CONTENT_LENGTH, name::TRANSFER_ENCODING]);

#[derive(Clone, Debug, Default, PartialEq)]
pub struct ResponseHead {
    /// From 100 to 999.
    pub status: u16,
    /// The text behind the status; may be empty.
    pub reason: Vec<u8>,
    pub headers: Headers,
    /// Decides about the framing headers that [`Self::encode`] writes.
    pub framing: Framing,
    /// Whether the server's HTTP/1 connection can be used again.
    pub keep_alive: bool,
}

impl ResponseHead {
    /// Reads the head of the response to a request with this method. Returns its length, or `None` if it is incomplete.
    /// Unless it returns a length, the headers are left empty.
    pub fn parse(&mut self, bytes: &[u8], method: &str) -> Result<Option<usize>, ParseError> {
        let parsed = self.try_parse(bytes, method);
        if !matches!(parsed, Ok(Some(_))) {
            self.headers.clear();
        }
        parsed
    }

    fn try_parse(&mut self, bytes: &[u8], method: &str) -> Result<Option<usize>, ParseError> {
        // Some servers send an empty line behind a body.
        let start = bytes.iter().take(4).take_while(|byte| matches!(byte, b'\r' | b'\n')).count();
        if !bytes[start..].iter().zip(b"HTTP/").all(|(found, expected)| found == expected) {
            return Err(ParseError::StartLine);
        }
        let Some((line, length)) = first_line(&bytes[start..]) else { return Ok(None) };
        let version = self.parse_status_line(line)?;
        let start = start + length;
        let Some(length) = fields::parse(&bytes[start..], Section::Response, &mut self.headers)? else {
            return Ok(None);
        };
        self.keep_alive = version.keeps_alive(&self.headers);
        self.framing = if self.has_body(method) { self.framing(version)? } else { Framing::Empty };
        let is_ambiguous = self.framing == Framing::Chunked && self.headers.contains(name::CONTENT_LENGTH);
        self.keep_alive &= self.framing != Framing::UntilClose && !is_ambiguous;
        Ok(Some(start + length))
    }

    fn parse_status_line(&mut self, line: &[u8]) -> Result<Version, ParseError> {
        let (version, rest) = line.split_at_checked(8).ok_or(ParseError::StartLine)?;
        let (status, reason) = rest.trim_ascii_start().split_at_checked(3).ok_or(ParseError::StartLine)?;
        let is_separated = rest.starts_with(b" ") && reason.first().is_none_or(is_blank) && is_field_value(rest);
        let status = number(status, 10).filter(|status| *status >= 100 && is_separated);
        self.status = status.ok_or(ParseError::StartLine)? as u16;
        self.reason.clear();
        self.reason.extend_from_slice(&reason.trim_ascii()[..reason.trim_ascii().len().min(256)]);
        Version::parse(version)
    }

    /// Whether a body follows the head, if only an empty one (RFC 9112 section 6.3).
    pub fn has_body(&self, method: &str) -> bool {
        method != "HEAD" && !matches!(self.status, 100..=199 | 204 | 304)
    }

    fn framing(&self, version: Version) -> Result<Framing, ParseError> {
        if !self.headers.contains(name::TRANSFER_ENCODING) || has_only_coding(&self.headers, b"identity") {
            return Ok(self.content_length()?.map_or(Framing::UntilClose, Framing::Length));
        }
        match (has_only_coding(&self.headers, b"chunked"), version) {
            (false, _) => Err(ParseError::TransferCoding),
            (true, Version::Http10) => Err(ParseError::AmbiguousLength),
            (true, _) => Ok(Framing::Chunked),
        }
    }

    pub fn content_length(&self) -> Result<Option<u64>, ParseError> {
        content_length(self.headers.list(name::CONTENT_LENGTH))
    }

    /// The value of `Content-Length` to send. Without a body, it is the length that one would have had.
    pub fn announced_length(&self) -> Option<u64> {
        match self.framing {
            Framing::Length(length) => Some(length),
            Framing::Empty if !matches!(self.status, 100..=199 | 204) => self.content_length().ok().flatten(),
            _ => None,
        }
    }

    /// Writes the head as HTTP/1.1, or as HTTP/1.0 for a client of that version.
    pub fn encode(&self, version: Version, to: &mut Vec<u8>) {
        to.extend_from_slice(if version == Version::Http10 { b"HTTP/1.0 " } else { b"HTTP/1.1 " });
        to.extend_from_slice(itoa::Buffer::new().format(self.status).as_bytes());
        to.push(b' ');
        to.extend_from_slice(&self.reason);
        to.extend_from_slice(b"\r\n");
        self.headers.encode(FRAMING, to);
        self.announced_length().map_or(self.framing, Framing::Length).encode(to);
        to.extend_from_slice(b"\r\n");
    }
}
