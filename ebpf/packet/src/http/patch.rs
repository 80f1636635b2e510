//! Chooses the bytes of a response head to overwrite so that the client closes the connection after the response.
//!
//! Nothing changes its length, so sequence numbers stay valid. In order of preference:
//!
//! | the response has | it becomes |
//! |---|---|
//! | `Connection: keep-alive` | `Connection: close` and spaces |
//! | `Date` | `Connection: close` and spaces; a cache adds the date again (RFC 9110, 6.6.1) |
//! | neither `Connection` nor `Transfer-Encoding` | HTTP/1.0, which is not persistent (RFC 9112, 9.3) |

use super::is_before;
use super::line::{Line, Pattern};
use super::stream::{HAS_CONNECTION, HAS_LENGTH, HAS_NO_BODY, IS_CHUNKED, IS_HTTP_10, SAYS_CLOSE};
use abi::http::{Connection, Patch};

/// The source of all bytes that are written into responses.
pub static PATCH_TEXT: [u8; 64] = *b"Connection: close                       0                       ";
const MINOR_VERSION_TEXT: u8 = 40;
const MINOR_VERSION_AT: u32 = 7;
const KEEP_ALIVE_LEN: u8 = 22;
/// `Date: Sun, 06 Nov 1994 08:49:37 GMT`
const DATE_LEN: u8 = 35;
pub const PATCH_LEN_MAX: u32 = DATE_LEN as u32;

/// Bytes of [`PATCH_TEXT`], and their place in a segment's payload.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Overwrite {
    pub offset: u32,
    pub from: u8,
    pub len: u8,
}

/// Notes what a header of a response says about the connection, and whether it can be overwritten.
#[inline(always)]
pub fn on_header(connection: &mut Connection, line: &Line) {
    if line.starts_with(const { Pattern::caseless(b"connection:") }) {
        connection.responses.flags |= HAS_CONNECTION;
        if line.starts_with(const { Pattern::caseless(b"connection: close\r\n") }) {
            connection.responses.flags |= SAYS_CLOSE;
        } else if line.starts_with(const { Pattern::caseless(b"connection: keep-alive\r\n") }) {
            connection.candidate = Patch { seq: line.seq, from: 0, len: KEEP_ALIVE_LEN, pad: 0 };
        }
    } else if line.starts_with(const { Pattern::caseless(b"date: ????????????????????????? gmt\r\n") })
        && line.len == u64::from(DATE_LEN) + 1
        && connection.candidate.len == 0
    {
        connection.candidate = Patch { seq: line.seq, from: 0, len: DATE_LEN, pad: 0 };
    }
}

/// Whether a final response with these flags ends its connection as it is.
#[inline(always)]
pub fn closes_anyway(flags: u8) -> bool {
    flags & SAYS_CLOSE != 0 || flags & (IS_HTTP_10 | HAS_CONNECTION) == IS_HTTP_10 || ends_with_connection(flags)
}

/// Whether only the end of the connection marks the end of the response's body.
#[inline(always)]
pub fn ends_with_connection(flags: u8) -> bool {
    flags & (HAS_NO_BODY | HAS_LENGTH | IS_CHUNKED) == 0
}

/// The patch for the head that has just been read. `None` if it has nothing to overwrite, or those bytes have left in an
/// earlier segment.
#[inline(always)]
pub fn choose(connection: &Connection) -> Option<Patch> {
    let patch = if connection.candidate.len != 0 {
        connection.candidate
    } else if connection.responses.flags & (HAS_CONNECTION | IS_CHUNKED) == 0 {
        Patch { seq: connection.head_seq.wrapping_add(MINOR_VERSION_AT), from: MINOR_VERSION_TEXT, len: 1, pad: 0 }
    } else {
        return None;
    };
    (!is_before(patch.seq, connection.sent_end)).then_some(patch)
}

/// The part of a patch that falls into a segment of the instance.
#[inline(always)]
pub fn patch_in(patch: Patch, seq: u32, len: u32) -> Option<Overwrite> {
    let start = i64::from(patch.seq.wrapping_sub(seq) as i32);
    let first = start.max(0);
    let end = (start + i64::from(patch.len)).min(len.into());
    let from = patch.from.wrapping_add((first - start) as u8);
    (first < end).then_some(Overwrite { offset: first as u32, from, len: (end - first) as u8 })
}
