//! Follows the requests and responses of an HTTP/1.1 connection segment by segment, and finds the bytes of a response
//! to overwrite so that the client closes the connection after it.
//!
//! A response begins at the sequence number that its request acknowledged. Only a segment that begins exactly there is
//! read as a response head, so a body is never mistaken for one. Nothing changes its length, so sequence numbers stay
//! valid. In order of preference:
//!
//! | the response has | it becomes |
//! |---|---|
//! | `Connection: keep-alive` | `Connection: close` and spaces |
//! | `Date` | `Connection: close` and spaces; a cache adds the date again (RFC 9110, 6.6.1) |
//! | neither `Connection` nor `Transfer-Encoding` | HTTP/1.0, which is not persistent (RFC 9112, 9.3) |
//!
//! The scan of the head has no branches but its exits, as older verifiers follow every path through a loop.

#[cfg(test)]
mod tests;

use abi::barrier_var_u64;
use abi::http::{Connection, PHASE_ANSWERED, PHASE_UPGRADED, PHASE_WAITING};

/// Bytes that the scan reads at once. A `Date` line fits.
pub const WINDOW: usize = 40;
const WORDS: usize = WINDOW / 8;
/// Each step of the scan reads a line, or [`WINDOW`] bytes of a longer one.
const STEPS_MAX: usize = 96;

/// The source of all bytes that are written into responses.
pub static PATCH_TEXT: [u8; 64] = *b"Connection: close                       0                       ";
const MINOR_VERSION_TEXT: u8 = 40;
const MINOR_VERSION_AT: u32 = 7;
const KEEP_ALIVE_LEN: u8 = 22;
/// `Date: Sun, 06 Nov 1994 08:49:37 GMT`
const DATE_LEN: u8 = 35;
pub const PATCH_LEN_MAX: u32 = DATE_LEN as u32;

/// The largest TCP window (RFC 7323, 2.3). Whatever is this far behind a segment was acknowledged.
const TCP_WINDOW_MAX: u32 = 1 << 30;

/// The payload of a TCP segment.
pub trait Payload {
    /// The [`WINDOW`] bytes at `offset` as little-endian words, with zeroes past the end. `None` if there are no bytes.
    fn window(&self, offset: u32) -> Option<[u64; WORDS]>;
}

/// Bytes of [`PATCH_TEXT`], and their place in a segment's payload.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Patch {
    pub offset: u32,
    pub from: u8,
    pub len: u8,
}

/// What a response needs in order to be the last of its connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Closing {
    By(Patch),
    /// It closes the connection as it is.
    Already,
    Impossible,
}

/// Whether a client's segment begins like a request. A part of a body may, too, but it acknowledges the same sequence
/// number as its request did, or one at which no response head begins.
#[inline(always)]
pub fn begins_request(start: [u8; 4]) -> bool {
    let [a, b, c, d] = start;
    let is_method = a.is_ascii_uppercase() && b.is_ascii_uppercase() && c.is_ascii_uppercase();
    is_method && (d == b' ' || d.is_ascii_uppercase())
}

/// The state of a connection after the first request that is seen of it.
#[inline(always)]
pub fn first_request(listener: u32, now_s: u32, start: [u8; 4], ack: u32) -> Connection {
    let phase = phase_after(start);
    Connection { listener, since_s: now_s, response_seq: ack, phase, ..Connection::default() }
}

/// Notes a segment that [`begins_request`]. Returns whether it is a new request, and not a retransmission.
#[inline(always)]
pub fn on_request(connection: &mut Connection, start: [u8; 4], ack: u32) -> bool {
    let patch_end = connection.patch_seq.wrapping_add(connection.patch_len as u32);
    let is_patch_unacknowledged = connection.patch_len != 0 && is_before(ack, patch_end);
    // Not a comparison of order: a response may be longer than half of the sequence space.
    if connection.phase == PHASE_UPGRADED || ack == connection.response_seq || is_patch_unacknowledged {
        return false;
    }
    connection.response_seq = ack;
    connection.patch_len = 0;
    connection.phase = phase_after(start);
    true
}

/// `CONNECT` opens a tunnel, and `PRI` begins HTTP/2.
#[inline(always)]
fn phase_after(start: [u8; 4]) -> u8 {
    let start = u32::from_le_bytes(start);
    let switches = start == u32::from_le_bytes(*b"CONN") || start == u32::from_le_bytes(*b"PRI ");
    if switches { PHASE_UPGRADED } else { PHASE_WAITING }
}

/// Notes a segment of the instance with `len` bytes of payload. Returns whether a final response begins with it.
#[inline(always)]
pub fn on_response(connection: &mut Connection, seq: u32, len: u32, payload: &impl Payload) -> bool {
    if connection.patch_len != 0 && is_before(connection.patch_seq.wrapping_add(TCP_WINDOW_MAX), seq) {
        // Sequence numbers come round again after 4 GiB.
        connection.patch_len = 0;
    }
    if connection.phase != PHASE_WAITING || !is_before(connection.response_seq, seq.wrapping_add(len)) {
        return false;
    }
    connection.phase = PHASE_ANSWERED;
    let Some(status_line) = payload.window(0).filter(|_| seq == connection.response_seq) else { return false };
    if const { Pattern::exact(b"HTTP/1.1 101") }.difference(&status_line) == 0 {
        connection.phase = PHASE_UPGRADED;
        return false;
    }
    if const { Pattern::exact(b"HTTP/1.1 1") }.difference(&status_line) == 0 {
        connection.phase = PHASE_WAITING;
        connection.response_seq = seq.wrapping_add(len);
        return false;
    }
    const { Pattern::exact(b"HTTP/1.? ") }.difference(&status_line) == 0
}

/// Reads the head of the response that begins with this payload.
#[inline(always)]
pub fn closing(payload: &impl Payload) -> Closing {
    // The flags are 0 or 1. The status line is skipped like the rest of a long line.
    let (mut offset, mut mid_line, mut date_at, mut needs_http_11, mut is_complete) = (0, 1, 0, 0, false);
    for _ in 0..STEPS_MAX {
        let Some(window) = payload.window(offset as u32) else { break };
        let differs = |pattern: Pattern| barrier_var_u64(pattern.difference(&window) | mid_line);
        if differs(const { Pattern::caseless(b"connection: keep-alive\r\n") }) == 0 {
            return Closing::By(Patch { offset: offset as u32, from: 0, len: KEEP_ALIVE_LEN });
        }
        if differs(const { Pattern::caseless(b"connection: close") }) == 0 {
            return Closing::Already;
        }
        let len = bytes_before_newline(&window);
        // An empty line, with or without a carriage return.
        if barrier_var_u64(len >> 1 | mid_line) == 0 {
            is_complete = true;
            break;
        }
        let date = differs(const { Pattern::caseless(b"date: ????????????????????????? gmt\r\n") });
        let is_date = is_zero(date | (len ^ (DATE_LEN as u64 + 1)));
        date_at = barrier_var_u64(date_at * (is_date ^ 1) + offset * is_date);
        needs_http_11 |= is_zero(differs(const { Pattern::caseless(b"transfer-encoding:") }));
        needs_http_11 |= is_zero(differs(const { Pattern::caseless(b"connection:") }));
        mid_line = is_zero(len ^ WINDOW as u64);
        offset = barrier_var_u64(offset + len + (mid_line ^ 1));
    }
    let may_downgrade = is_complete && needs_http_11 == 0;
    let is_http_10 = payload.window(0).is_some_and(|line| const { Pattern::exact(b"HTTP/1.0") }.difference(&line) == 0);
    if may_downgrade && is_http_10 {
        Closing::Already
    } else if date_at != 0 {
        Closing::By(Patch { offset: date_at as u32, from: 0, len: DATE_LEN })
    } else if may_downgrade {
        Closing::By(Patch { offset: MINOR_VERSION_AT, from: MINOR_VERSION_TEXT, len: 1 })
    } else {
        Closing::Impossible
    }
}

/// Records the patch of the response that begins at `seq`.
#[inline(always)]
pub fn keep_patch(connection: &mut Connection, seq: u32, patch: Patch) {
    connection.patch_seq = seq.wrapping_add(patch.offset);
    connection.patch_from = patch.from;
    connection.patch_len = patch.len;
}

/// The part of the connection's patch that falls into a segment of the instance.
#[inline(always)]
pub fn patch_in(connection: &Connection, seq: u32, len: u32) -> Option<Patch> {
    let start = connection.patch_seq.wrapping_sub(seq) as i32 as i64;
    let (first, end) = (start.max(0), (start + connection.patch_len as i64).min(len as i64));
    let from = connection.patch_from.wrapping_add((first - start) as u8);
    (first < end).then_some(Patch { offset: first as u32, from, len: (end - first) as u8 })
}

/// Compares sequence numbers, which wrap around.
#[inline(always)]
fn is_before(earlier: u32, later: u32) -> bool {
    (earlier.wrapping_sub(later) as i32) < 0
}

/// 1 if the value is zero, and 0 otherwise.
#[inline(always)]
fn is_zero(value: u64) -> u64 {
    barrier_var_u64((barrier_var_u64(value.wrapping_neg()) | value) >> 63) ^ 1
}

/// [`WINDOW`] if there is no newline.
#[inline(always)]
fn bytes_before_newline(window: &[u64; WORDS]) -> u64 {
    const ONES: u64 = 0x0101_0101_0101_0101;
    let (mut count, mut is_searching) = (0, 1);
    for word in window {
        let other = word ^ (ONES * b'\n' as u64);
        // The lowest set bit is the high bit of the first newline.
        let newlines = other.wrapping_sub(ONES) & !other & (ONES << 7);
        let before = barrier_var_u64(newlines.wrapping_sub(1)) & !newlines;
        let bytes = barrier_var_u64((before >> 7 & ONES).wrapping_mul(ONES) >> 56);
        count += bytes * is_searching;
        is_searching = barrier_var_u64(is_searching & bytes >> 3);
    }
    count
}

/// The beginning of a window. `?` stands for any byte.
#[derive(Clone, Copy)]
struct Pattern {
    bits: [u64; WORDS],
    mask: [u64; WORDS],
}

impl Pattern {
    const fn exact(text: &[u8]) -> Self {
        Self::new(text, 0xff)
    }

    const fn caseless(text: &[u8]) -> Self {
        Self::new(text, !0x20)
    }

    const fn new(text: &[u8], letter_mask: u8) -> Self {
        let (mut pattern, mut at) = (Self { bits: [0; WORDS], mask: [0; WORDS] }, 0);
        while at < text.len() {
            let mask = match text[at] {
                b'?' => 0,
                byte if byte.is_ascii_alphabetic() => letter_mask,
                _ => 0xff,
            };
            pattern.bits[at / 8] |= ((text[at] & mask) as u64) << (at % 8 * 8);
            pattern.mask[at / 8] |= (mask as u64) << (at % 8 * 8);
            at += 1;
        }
        pattern
    }

    /// Zero if the window matches.
    #[inline(always)]
    fn difference(&self, window: &[u64; WORDS]) -> u64 {
        let word = |at: usize| (window[at] & self.mask[at]) ^ self.bits[at];
        word(0) | word(1) | word(2) | word(3) | word(4)
    }
}
