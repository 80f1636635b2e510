//! Finds where the messages in one direction of a connection begin and end (RFC 9112, sections 6 and 7).
//!
//! Bodies are skipped by their length, so their segments may come in any order. Lines have to come in order. A message
//! that two parsers could frame differently is not understood.

use super::line::{Line, Pattern, WINDOW, bytes_before_newline};
use super::{Payload, Segment, is_before};
use abi::http::Stream;

/// [`Stream::state`]: nothing has been read yet.
pub const NEW: u8 = 0;
/// Between two messages.
pub const START_LINE: u8 = 1;
pub const HEADERS: u8 = 2;
const BODY: u8 = 3;
const CHUNK_SIZE: u8 = 4;
const CHUNK_DATA: u8 = 5;
/// The line break after a chunk's data.
const CHUNK_END: u8 = 6;
const TRAILERS: u8 = 7;

/// [`Stream::flags`]: [`Stream::remaining`] is the value of `Content-Length`.
pub const HAS_LENGTH: u8 = 1;
pub const IS_CHUNKED: u8 = 1 << 1;
/// The others are for responses.
pub const HAS_CONNECTION: u8 = 1 << 2;
pub const SAYS_CLOSE: u8 = 1 << 3;
pub const IS_HTTP_10: u8 = 1 << 4;
pub const HAS_NO_BODY: u8 = 1 << 5;
pub const IS_INTERIM: u8 = 1 << 6;

/// The message's end cannot be known for certain.
pub struct NotUnderstood;

/// What a step has found.
pub enum Found {
    /// The segment has nothing more that can be parsed.
    Nothing,
    /// More of a line whose start has been handled.
    RestOfLine,
    Line(Line),
}

/// Notes that the bytes of this segment have been seen.
#[inline(always)]
pub fn observe(stream: &mut Stream, segment: &Segment) {
    if is_before(stream.end, segment.end()) {
        stream.end = segment.end();
    }
}

/// Whether all that was seen has been parsed, and ends with a message.
#[inline(always)]
pub fn is_between_messages(stream: &Stream) -> bool {
    stream.state <= START_LINE && stream.next == stream.end && stream.line_len | stream.is_in_long_line == 0
}

/// Skips what has been seen of a body, and reads the next line as far as the segment has it.
#[inline(always)]
pub fn step(stream: &mut Stream, segment: &Segment, payload: &impl Payload) -> Result<Found, NotUnderstood> {
    if (stream.state == BODY || stream.state == CHUNK_DATA) && stream.is_in_long_line == 0 {
        let skipped = stream.remaining.min(stream.end.wrapping_sub(stream.next).into());
        stream.next = stream.next.wrapping_add(skipped as u32);
        stream.remaining -= skipped;
        if stream.remaining != 0 {
            return Ok(Found::Nothing);
        }
        stream.state = if stream.state == BODY { START_LINE } else { CHUNK_END };
    }

    // Append to what earlier segments had of the line.
    let offset = stream.next.wrapping_sub(segment.seq);
    if offset >= segment.len {
        return Ok(Found::Nothing);
    }
    let kept = u32::from(stream.line_len);
    let count = (WINDOW as u32 - kept).min(segment.len - offset);
    let window = payload.append(&stream.line, kept, offset, count).ok_or(NotUnderstood)?;
    let len = bytes_before_newline(&window);
    let has_end = len < WINDOW as u64;
    let filled = kept + count;
    if !has_end && filled < WINDOW as u32 {
        stream.line = window;
        stream.line_len = filled as u8;
        stream.next = stream.next.wrapping_add(count);
        return Ok(Found::Nothing);
    }

    // Consume the line, or a window of it.
    let seq = stream.next.wrapping_sub(kept);
    let was_in_long_line = stream.is_in_long_line != 0;
    stream.next = seq.wrapping_add(len as u32 + u32::from(has_end));
    stream.line = Default::default();
    stream.line_len = 0;
    stream.is_in_long_line = u8::from(!has_end);
    Ok(if was_in_long_line { Found::RestOfLine } else { Found::Line(Line { window, len, seq }) })
}

/// Notes a header that decides where the message ends. Only the usual spellings are understood.
#[inline(always)]
pub fn on_header(stream: &mut Stream, line: &Line) -> Result<(), NotUnderstood> {
    let is_framed = stream.flags & (HAS_LENGTH | IS_CHUNKED) != 0;
    if line.starts_with(const { Pattern::caseless(b"content-length") }) {
        // The name, the colon and the space fill two words.
        let length = line.number::<10>(2);
        let is_plain = line.starts_with(const { Pattern::caseless(b"content-length: ") })
            && length.digits != 0
            && line.len == 16 + length.digits + u64::from(length.terminator == b'\r');
        if is_framed || !is_plain {
            return Err(NotUnderstood);
        }
        stream.remaining = length.value;
        stream.flags |= HAS_LENGTH;
    } else if line.starts_with(const { Pattern::caseless(b"transfer-encoding") }) {
        let is_plain = line.starts_with(const { Pattern::caseless(b"transfer-encoding: chunked\r\n") });
        if is_framed || !is_plain || stream.flags & IS_HTTP_10 != 0 {
            return Err(NotUnderstood);
        }
        stream.flags |= IS_CHUNKED;
    } else if line.first_byte() <= b' ' {
        // The line continues the one before it (RFC 9112, section 5.2).
        return Err(NotUnderstood);
    }
    Ok(())
}

/// Goes on to the body that the head has announced, if any.
#[inline(always)]
pub fn begin_body(stream: &mut Stream) {
    stream.state = if stream.flags & HAS_NO_BODY != 0 {
        START_LINE
    } else if stream.flags & IS_CHUNKED != 0 {
        CHUNK_SIZE
    } else if stream.flags & HAS_LENGTH != 0 {
        BODY
    } else {
        START_LINE
    };
}

/// Skips this many bytes as if they were a body.
#[inline(always)]
pub fn skip(stream: &mut Stream, bytes: u64) {
    stream.remaining = bytes;
    stream.state = BODY;
}

/// Handles a line of a chunked body.
#[inline(always)]
pub fn on_body_line(stream: &mut Stream, line: &Line) -> Result<(), NotUnderstood> {
    match stream.state {
        CHUNK_SIZE => {
            let size = line.number::<16>(0);
            let is_alone = size.terminator == b'\r' && line.len == size.digits + 1;
            if size.digits == 0 || !(is_alone || size.terminator == b';') {
                return Err(NotUnderstood);
            }
            stream.remaining = size.value;
            stream.state = if size.value == 0 { TRAILERS } else { CHUNK_DATA };
        }
        CHUNK_END if line.is_empty() => stream.state = CHUNK_SIZE,
        TRAILERS if line.is_empty() => stream.state = START_LINE,
        TRAILERS => {}
        _ => return Err(NotUnderstood),
    }
    Ok(())
}
