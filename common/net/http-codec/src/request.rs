//! The head of a request (RFC 9112 sections 3 and 6).

use crate::Version;
use crate::body::Framing;
use crate::error::ParseError;
use crate::fields::{self, Section, content_length, first_line, has_only_coding};
use crate::headers::Headers;
use crate::name::{self, NameSet};
use crate::syntax::{is_host, token_length};
use memchr::{memchr, memrchr};

#[derive(Clone, Debug, Default, PartialEq)]
pub struct RequestHead {
    pub method: String,
    /// From the request target or else the `Host` header. Empty if a client of HTTP/1.0 sent none.
    pub host: String,
    /// Path and query; `*` for a request to the server as a whole, and empty for `CONNECT`.
    pub target: String,
    pub version: Version,
    pub headers: Headers,
    pub framing: Framing,
    /// Whether the client wants to keep its HTTP/1 connection.
    pub keep_alive: bool,
}

impl RequestHead {
    /// Reads a head from the beginning of `bytes`. Returns its length, or `None` if it is incomplete. Unless it returns
    /// a length, the headers are left empty.
    pub fn parse(&mut self, bytes: &[u8]) -> Result<Option<usize>, ParseError> {
        let parsed = self.try_parse(bytes);
        if !matches!(parsed, Ok(Some(_))) {
            self.headers.clear();
        }
        parsed
    }

    fn try_parse(&mut self, bytes: &[u8]) -> Result<Option<usize>, ParseError> {
        // Some clients send an empty line behind a body (RFC 9112 section 2.2).
        let start = bytes.iter().take(4).take_while(|byte| matches!(byte, b'\r' | b'\n')).count();
        let (method, rest) = bytes[start..].split_at(token_length(&bytes[start..]));
        match rest.first() {
            None => return Ok(None),
            Some(b' ') if !method.is_empty() => {}
            Some(_) => return Err(ParseError::StartLine),
        }
        let Some((line, length)) = first_line(&rest[1..]) else { return Ok(None) };
        let (target, version) = line.split_at(memrchr(b' ', line).ok_or(ParseError::StartLine)?);
        self.version = Version::parse(&version[1..])?;
        let start = start + method.len() + 1 + length;
        let Some(length) = fields::parse(&bytes[start..], Section::Request, &mut self.headers)? else {
            return Ok(None);
        };
        self.keep_alive = self.version.keeps_alive(&self.headers);
        self.framing = self.framing()?;
        replace(&mut self.method, method);
        let (authority, target) = split_target(&self.method, target)?;
        self.set_target(authority, target)?;
        Ok(Some(start + length))
    }

    fn framing(&self) -> Result<Framing, ParseError> {
        let length = self.content_length()?;
        if !self.headers.contains(name::TRANSFER_ENCODING) {
            return Ok(length.map_or(Framing::Empty, Framing::Length));
        }
        if length.is_some() || self.version == Version::Http10 {
            return Err(ParseError::AmbiguousLength);
        }
        if has_only_coding(&self.headers, b"chunked") { Ok(Framing::Chunked) } else { Err(ParseError::TransferCoding) }
    }

    pub fn content_length(&self) -> Result<Option<u64>, ParseError> {
        content_length(self.headers.get_all(name::CONTENT_LENGTH))
    }

    /// Sets and checks host and target, once version and headers are set. The authority takes precedence over the `Host`
    /// header (RFC 9112 section 3.2.2, RFC 9113 section 8.3.1).
    pub fn set_target(&mut self, authority: Option<&[u8]>, target: &[u8]) -> Result<(), ParseError> {
        let mut hosts = self.headers.get_all(name::HOST);
        let without_user = authority.and_then(|authority| authority.rsplit(|byte| *byte == b'@').next());
        let host = without_user.or(hosts.next()).or((self.version == Version::Http10).then_some(&[]));
        let host = host.ok_or(ParseError::MissingHost)?;
        if hosts.next().is_some() || !is_host(host) {
            return Err(ParseError::Host);
        }
        if target.iter().fold(false, |found, byte| found | (*byte <= b' ') | (*byte == 0x7f)) {
            return Err(ParseError::Target);
        }
        replace(&mut self.host, host);
        // Servers disagree about a fragment, which clients must not send.
        replace(&mut self.target, &target[..memchr(b'#', target).unwrap_or(target.len())]);
        if !self.target.starts_with('/') && self.target != "*" && self.method != "CONNECT" {
            self.target.insert(0, '/');
        }
        Ok(())
    }

    pub fn path(&self) -> &str {
        self.path_and_query().0
    }

    pub fn query(&self) -> Option<&str> {
        self.path_and_query().1
    }

    pub fn path_and_query(&self) -> (&str, Option<&str>) {
        match memchr(b'?', self.target.as_bytes()) {
            Some(at) => (&self.target[..at], Some(&self.target[at + 1..])),
            None => (&self.target, None),
        }
    }

    /// Whether sending the request twice has the same effect as sending it once (RFC 9110 section 9.2.2).
    pub fn is_idempotent(&self) -> bool {
        matches!(self.method.as_str(), "GET" | "HEAD" | "OPTIONS" | "TRACE" | "PUT" | "DELETE")
    }
}

/// Separates the authority from a target in absolute form (RFC 9112 section 3.2).
fn split_target<'a>(method: &str, target: &'a [u8]) -> Result<(Option<&'a [u8]>, &'a [u8]), ParseError> {
    if target.starts_with(b"/") || target == b"*" {
        return Ok((None, target));
    }
    if method == "CONNECT" {
        return Ok((Some(target), &[]));
    }
    let (scheme, rest) = target.split_at(token_length(target));
    let rest = rest.strip_prefix(b"://").filter(|_| !scheme.is_empty()).ok_or(ParseError::Target)?;
    let (authority, target) = rest.split_at(rest.iter().position(|byte| b"/?#".contains(byte)).unwrap_or(rest.len()));
    if authority.is_empty() || !authority.iter().all(u8::is_ascii_graphic) {
        return Err(ParseError::Target);
    }
    Ok((Some(authority), target))
}

/// Replaces the text. Bytes that are not UTF-8 are percent-encoded.
fn replace(text: &mut String, bytes: &[u8]) {
    text.clear();
    for chunk in bytes.utf8_chunks() {
        text.push_str(chunk.valid());
        text.extend(chunk.invalid().iter().map(|byte| format!("%{byte:02X}")));
    }
}

/// A request as it is sent on.
#[derive(Clone, Copy, Debug)]
pub struct OutgoingRequest<'a> {
    pub method: &'a str,
    pub host: &'a str,
    pub path: &'a str,
    pub query: Option<&'a str>,
    /// Those in [`Self::REPLACED`] are left out.
    pub headers: &'a Headers,
    pub framing: Framing,
}

impl OutgoingRequest<'_> {
    /// The headers that follow from the other fields.
    pub const REPLACED: NameSet = NameSet::of(&[name::HOST, name::CONTENT_LENGTH, name::TRANSFER_ENCODING]);

    /// Writes the head as HTTP/1.1.
    pub fn encode(&self, to: &mut Vec<u8>) {
        to.extend_from_slice(self.method.as_bytes());
        to.push(b' ');
        push_escaped(self.path, to);
        if let Some(query) = self.query {
            to.push(b'?');
            push_escaped(query, to);
        }
        to.extend_from_slice(b" HTTP/1.1\r\nhost: ");
        push_escaped(self.host, to);
        to.extend_from_slice(b"\r\n");
        self.headers.encode(Self::REPLACED, to);
        match (self.framing, self.method) {
            // Many servers refuse these methods without a length.
            (Framing::Empty, "POST" | "PUT" | "PATCH") => Framing::Length(0).encode(to),
            (framing, _) => framing.encode(to),
        }
        to.extend_from_slice(b"\r\n");
    }
}

/// Percent-encodes what would end a word or line. A parsed request has none of that, but a rewritten one might.
fn push_escaped(text: &str, to: &mut Vec<u8>) {
    if !text.bytes().fold(false, |found, byte| found | (byte <= b' ')) {
        return to.extend_from_slice(text.as_bytes());
    }
    for byte in text.bytes() {
        if byte <= b' ' { to.extend(format!("%{byte:02X}").bytes()) } else { to.push(byte) }
    }
}
