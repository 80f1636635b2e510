//! Parses the lines of a head or of trailers (RFC 9112 section 5).

use crate::error::ParseError;
use crate::headers::{Field, Headers};
use crate::name::{self, Name, NameSet, id_of};
use crate::syntax::{is_blank, is_field_value, number, token_length};
use memchr::{memchr, memchr_iter};

/// Maximum number of lines. Some operations take a time that is proportional to it.
const FIELDS_MAX: usize = 1024;
/// Headers on which programs must not disagree.
const CRITICAL: NameSet = NameSet::of(&[name::CONTENT_LENGTH, name::HOST, name::TRANSFER_ENCODING]);

#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Section {
    Request,
    Response,
    /// They end a chunked body, where a line feed alone is not accepted.
    Trailers,
}

/// Whether an empty line, and so a head, ends in `bytes[from..]`. A caller that receives a head in many pieces parses it
/// again only then.
pub fn has_empty_line(bytes: &[u8], from: usize) -> bool {
    memchr_iter(b'\n', &bytes[from..]).any(|at| matches!(bytes[..from + at], [.., b'\n'] | [.., b'\n', b'\r']))
}

/// The first line without its ending, and its length with it.
pub(crate) fn first_line(bytes: &[u8]) -> Option<(&[u8], usize)> {
    let end = memchr(b'\n', bytes)?;
    Some((bytes[..end].strip_suffix(b"\r").unwrap_or(&bytes[..end]), end + 1))
}

/// Reads lines up to an empty one. Returns their length with it, or `None` if it has not arrived.
pub(crate) fn parse(bytes: &[u8], section: Section, headers: &mut Headers) -> Result<Option<usize>, ParseError> {
    headers.clear();
    let mut start = 0;
    while let Some((line, length)) = first_line(&bytes[start..]) {
        let has_crlf = length == line.len() + 2;
        let colon = token_length(line);
        if line.is_empty() && (has_crlf || section != Section::Trailers) {
            headers.bytes.extend_from_slice(&bytes[..start]);
            return Ok(Some(start + length));
        }
        if !has_crlf || colon == 0 || line.get(colon) != Some(&b':') {
            return parse_unusual(bytes, section, headers);
        }
        if !is_field_value(line) {
            return Err(ParseError::Field);
        }
        if headers.len() == FIELDS_MAX {
            return Err(ParseError::TooLarge);
        }
        let id = id_of(&line[..colon]);
        headers.push(Field { start: start as u32, colon: (start + colon) as u32, end: (start + length) as u32, id });
        start += length;
    }
    Ok(None)
}

/// Reads lines that have to be rewritten: those that end without a carriage return, continue the previous one, or, in a
/// response, have spaces in their name.
#[cold]
fn parse_unusual(bytes: &[u8], section: Section, headers: &mut Headers) -> Result<Option<usize>, ParseError> {
    headers.clear();
    let mut lines: Vec<(&[u8], Vec<u8>)> = Vec::new();
    let mut start = 0;
    while let Some((line, length)) = first_line(&bytes[start..]) {
        start += length;
        if !is_field_value(line) || (section == Section::Trailers && length != line.len() + 2) {
            return Err(ParseError::Field);
        }
        match line.first() {
            None => {
                let valid = lines.iter().filter(|(name, _)| token_length(name) == name.len());
                valid.for_each(|(name, value)| headers.append(*name, value));
                return Ok(Some(start));
            }
            Some(first) if is_blank(first) => unfold(lines.last_mut(), line.trim_ascii())?,
            Some(_) if lines.len() == FIELDS_MAX => return Err(ParseError::TooLarge),
            Some(_) => lines.push(split(line, section)?),
        }
    }
    Ok(None)
}

fn split(line: &[u8], section: Section) -> Result<(&[u8], Vec<u8>), ParseError> {
    let (name, value) = line.split_at(memchr(b':', line).ok_or(ParseError::Field)?);
    let is_allowed = |word: &[u8]| token_length(word) == word.len();
    // In a response, whitespace before the colon is removed (RFC 9112 section 5.1). A name of several words is left out.
    let is_valid = if section == Section::Response { name.split(is_blank).all(is_allowed) } else { is_allowed(name) };
    if name.is_empty() || !is_valid {
        return Err(ParseError::Field);
    }
    Ok((name.trim_ascii_end(), value[1..].trim_ascii().to_vec()))
}

/// Appends a continuation line (RFC 9112 section 5.2). Programs that do not know those ignore the line or take it for a
/// header of its own, so it is refused wherever that would matter.
fn unfold(previous: Option<&mut (&[u8], Vec<u8>)>, line: &[u8]) -> Result<(), ParseError> {
    let is_critical = |name: &[u8]| CRITICAL.has(Name::from(name).id);
    let (name, value) = previous.ok_or(ParseError::Field)?;
    if line.is_empty() || is_critical(name) || is_critical(&line[..token_length(line)]) {
        return Err(ParseError::Field);
    }
    value.push(b' ');
    value.extend_from_slice(line);
    Ok(())
}

/// The value of `Content-Length`. It may be repeated if all values are equal.
pub(crate) fn content_length<'a>(mut values: impl Iterator<Item = &'a [u8]>) -> Result<Option<u64>, ParseError> {
    let Some(first) = values.next() else { return Ok(None) };
    let length = number(first, 10).filter(|_| values.all(|other| other == first));
    length.map(Some).ok_or(ParseError::ContentLength)
}

/// Whether there is exactly one transfer coding, and it is this one.
pub(crate) fn has_only_coding(headers: &Headers, coding: &[u8]) -> bool {
    let mut codings = headers.get_all(name::TRANSFER_ENCODING);
    codings.next().is_some_and(|first| first.eq_ignore_ascii_case(coding)) && codings.next().is_none()
}
