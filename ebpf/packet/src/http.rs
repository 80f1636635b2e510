//! Follows an HTTP/1.1 connection segment by segment, and turns a response into the last one of its connection.
//!
//! Three rules keep that safe:
//!
//! 1. Both directions are parsed from the handshake on, so a body is never taken for a head.
//! 2. A response is patched only if the instance has all of its request and no byte of a later one. Later bytes are
//!    withheld from then on, because the client will send those requests again on a new connection (RFC 9112, 9.6).
//! 3. If a byte was missed or a message is not understood, the connection is in doubt, and is never changed.
//!
//! The caller holds the connection's lock, so the segments of both directions are handled one after the other.

mod line;
mod patch;
mod stream;
#[cfg(test)]
mod tests;

pub use line::Window;
pub use patch::{Overwrite, PATCH_LEN_MAX, PATCH_TEXT, patch_in};

use abi::http::{Connection, Counters, Listener, Patch, Stream};
use line::{Line, Pattern};
use stream::{Found, HAS_NO_BODY, HEADERS, IS_HTTP_10, IS_INTERIM, NEW, NotUnderstood, START_LINE};

/// [`Connection::status`]: the instance has not answered the client's SYN yet.
const OPENING: u8 = 0;
const FOLLOWED: u8 = 1;
/// The connection has switched to another protocol.
const UPGRADED: u8 = 2;
const IN_DOUBT: u8 = 3;

/// Lines, or windows of longer lines, that one call reads. The verifier checks each of them, so a program calls itself
/// to read on.
const STEPS_MAX: usize = 12;
/// The bits of [`Connection::head_requests`].
const PENDING_MAX: u8 = 32;
/// The largest TCP window (RFC 7323, 2.3). Whatever is this far behind a segment was acknowledged.
const TCP_WINDOW_MAX: u32 = 1 << 30;

/// The header of a TCP segment.
#[derive(Clone, Copy, Debug)]
pub struct Segment {
    pub seq: u32,
    pub ack: u32,
    /// Length of the payload.
    pub len: u32,
}

/// The payload of a TCP segment.
pub trait Payload {
    /// Returns `window` with the `count` bytes at `offset` put after its first `kept` bytes. They fit, and there is at
    /// least one.
    fn append(&self, window: &Window, kept: u32, offset: u32, count: u32) -> Option<Window>;
}

/// What becomes of a segment.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Verdict {
    Pass,
    /// Drop it.
    Withhold,
    /// It has more lines: call again with the same segment, or else call [`give_up`].
    Unfinished,
}

/// Where a connection is in its exchange of requests and responses.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Phase {
    /// The instance has sent the whole response to every request.
    Idle,
    Busy,
    /// It has switched to another protocol, such as WebSocket.
    Upgraded,
    InDoubt,
}

impl Segment {
    #[inline(always)]
    fn end(&self) -> u32 {
        self.seq.wrapping_add(self.len)
    }
}

/// Whether a client's bytes begin like a request.
#[inline(always)]
pub fn begins_request(start: [u8; 4]) -> bool {
    let [a, b, c, d] = start;
    let is_method = a.is_ascii_uppercase() && b.is_ascii_uppercase() && c.is_ascii_uppercase();
    is_method && (d == b' ' || d.is_ascii_uppercase())
}

/// The state of a connection after the client's SYN.
#[inline(always)]
pub fn open(listener: u32, now_s: u32, syn_seq: u32) -> Connection {
    let first = syn_seq.wrapping_add(1);
    let requests = Stream { next: first, end: first, ..Stream::default() };
    Connection { listener, since_s: now_s, syn_seq, requests, ..Connection::default() }
}

/// Notes the instance's answer to the SYN.
#[inline(always)]
pub fn on_syn_ack(connection: &mut Connection, seq: u32) {
    let first = seq.wrapping_add(1);
    if connection.status == OPENING {
        connection.status = FOLLOWED;
        connection.responses.next = first;
        connection.responses.end = first;
        connection.sent_end = first;
    } else if connection.responses.state == NEW && connection.responses.next != first {
        // SYN cookies may answer a repeated SYN with another number, and the client could use either.
        give_up(connection);
    }
}

/// Stops following the connection. A patch that it has stays in force.
#[inline(always)]
pub fn give_up(connection: &mut Connection) {
    if connection.status != UPGRADED {
        connection.status = IN_DOUBT;
    }
}

pub fn phase(connection: &Connection) -> Phase {
    let is_idle = connection.pending == 0
        && stream::is_between_messages(&connection.requests)
        && stream::is_between_messages(&connection.responses);
    match connection.status {
        FOLLOWED if is_idle => Phase::Idle,
        FOLLOWED => Phase::Busy,
        UPGRADED => Phase::Upgraded,
        _ => Phase::InDoubt,
    }
}

/// Handles a segment with payload that is about to reach the instance.
#[inline(always)]
pub fn on_client_segment(
    connection: &mut Connection,
    segment: &Segment,
    payload: &impl Payload,
    counters: &mut Counters,
) -> Verdict {
    if connection.is_closing != 0 {
        if !is_before(connection.requests.next, segment.end()) {
            return Verdict::Pass;
        }
        counters.withheld += 1;
        return Verdict::Withhold;
    }

    // Sequence numbers come round again, so a parser that waits for bytes must not fall too far behind.
    stream::observe(&mut connection.requests, segment);
    let backlog = connection.requests.end.wrapping_sub(connection.requests.next);
    if connection.status == OPENING || backlog > TCP_WINDOW_MAX {
        give_up(connection);
    }
    if connection.status != FOLLOWED {
        // An estimate is good enough for comparing the instances' load.
        let start = payload.append(&Window::default(), 0, 0, segment.len.min(4)).unwrap_or_default();
        let is_request = connection.status == IN_DOUBT && begins_request((start[0] as u32).to_le_bytes());
        counters.requests += u64::from(is_request);
        return Verdict::Pass;
    }

    for _ in 0..STEPS_MAX {
        let handled = match stream::step(&mut connection.requests, segment, payload) {
            Ok(Found::Nothing) => return Verdict::Pass,
            Ok(Found::RestOfLine) => Ok(()),
            Ok(Found::Line(line)) => on_request_line(connection, &line, segment, counters),
            Err(error) => Err(error),
        };
        if handled.is_err() {
            give_up(connection);
            return Verdict::Pass;
        }
        abi::barrier_memory();
    }
    Verdict::Unfinished
}

/// Handles a segment with payload that the instance sends. Afterwards, [`Connection::patch`] has to be applied to it.
/// `is_to_close` says whether the connection should leave the instance.
#[inline(always)]
pub fn on_instance_segment(
    connection: &mut Connection,
    segment: &Segment,
    payload: &impl Payload,
    is_to_close: impl Fn(&Listener, &Connection) -> bool,
    listener: &mut Listener,
    counters: &mut Counters,
) -> Verdict {
    if connection.patch.len != 0 && is_before(connection.patch.seq.wrapping_add(TCP_WINDOW_MAX), segment.seq) {
        // Sequence numbers come round again after 4 GiB.
        connection.patch = Patch::default();
    }

    // Neither end may be ahead of its parser. The client's FIN counts as a byte.
    let has_missed_response = is_before(connection.responses.end, segment.seq);
    let has_missed_request = is_before(connection.requests.next.wrapping_add(1), segment.ack);
    if connection.status == OPENING || has_missed_response || has_missed_request {
        give_up(connection);
    }
    if connection.status != FOLLOWED {
        if connection.status == IN_DOUBT && connection.is_closing == 0 && is_to_close(listener, connection) {
            count_left_alone(connection, counters);
        }
        return Verdict::Pass;
    }

    stream::observe(&mut connection.responses, segment);
    for _ in 0..STEPS_MAX {
        let handled = match stream::step(&mut connection.responses, segment, payload) {
            Ok(Found::Nothing) => {
                connection.sent_end = connection.responses.end;
                return Verdict::Pass;
            }
            Ok(Found::RestOfLine) => Ok(()),
            Ok(Found::Line(line)) if connection.responses.state == HEADERS && line.is_empty() => {
                let is_final = connection.responses.flags & IS_INTERIM == 0;
                if is_final && !patch::closes_anyway(connection.responses.flags) && is_to_close(listener, connection) {
                    close_after_response(connection, segment, listener, counters);
                }
                end_response_head(connection);
                Ok(())
            }
            Ok(Found::Line(line)) => on_response_line(connection, &line),
            Err(error) => Err(error),
        };
        if handled.is_err() {
            give_up(connection);
            return Verdict::Pass;
        }
        abi::barrier_memory();
    }
    Verdict::Unfinished
}

#[inline(always)]
fn on_request_line(
    connection: &mut Connection,
    line: &Line,
    segment: &Segment,
    counters: &mut Counters,
) -> Result<(), NotUnderstood> {
    let requests = &mut connection.requests;
    if requests.state == NEW && skip_proxy_header(requests, line, segment) {
        return Ok(());
    }
    match requests.state {
        // Some clients send an empty line after a body (RFC 9112, 2.2).
        NEW | START_LINE if line.is_empty() => Ok(()),
        NEW | START_LINE => {
            counters.requests += 1;
            begin_request(connection, line)
        }
        HEADERS if line.is_empty() => {
            stream::begin_body(requests);
            Ok(())
        }
        HEADERS => stream::on_header(requests, line),
        _ => stream::on_body_line(requests, line),
    }
}

/// Skips the header of the PROXY protocol, with which a load balancer may begin. Returns whether there is one.
#[inline(always)]
fn skip_proxy_header(requests: &mut Stream, line: &Line, segment: &Segment) -> bool {
    const FIXED_PART_V2: u32 = 16;
    if line.starts_with(const { Pattern::exact(b"PROXY ") }) {
        requests.state = START_LINE;
        return true;
    }
    // Version 2 is binary, and the last two bytes of its fixed part are the length of the rest.
    if line.starts_with(const { Pattern::exact(b"\r\n\r\n\0\r\nQUIT\n") })
        && !is_before(segment.end(), line.seq.wrapping_add(FIXED_PART_V2))
    {
        requests.next = line.seq.wrapping_add(FIXED_PART_V2);
        stream::skip(requests, ((line.window[1] >> 48) as u16).swap_bytes().into());
        return true;
    }
    false
}

#[inline(always)]
fn begin_request(connection: &mut Connection, line: &Line) -> Result<(), NotUnderstood> {
    // `CONNECT` opens a tunnel, and `PRI` begins HTTP/2.
    if line.starts_with(const { Pattern::exact(b"CONNECT ") }) || line.starts_with(const { Pattern::exact(b"PRI ") }) {
        connection.status = UPGRADED;
        return Err(NotUnderstood);
    }
    if !begins_request((line.window[0] as u32).to_le_bytes()) || connection.pending >= PENDING_MAX {
        return Err(NotUnderstood);
    }
    let is_head = line.starts_with(const { Pattern::exact(b"HEAD ") });
    connection.head_requests |= u32::from(is_head) << connection.pending;
    connection.pending += 1;
    connection.requests.flags = 0;
    connection.requests.state = HEADERS;
    Ok(())
}

/// Handles any line of a response but the empty one that ends its head.
#[inline(always)]
fn on_response_line(connection: &mut Connection, line: &Line) -> Result<(), NotUnderstood> {
    match connection.responses.state {
        NEW | START_LINE => begin_response(connection, line),
        HEADERS => {
            patch::on_header(connection, line);
            stream::on_header(&mut connection.responses, line)
        }
        _ => stream::on_body_line(&mut connection.responses, line),
    }
}

#[inline(always)]
fn begin_response(connection: &mut Connection, line: &Line) -> Result<(), NotUnderstood> {
    const UP_TO_STATUS: u64 = "HTTP/1.1 200".len() as u64;
    if !line.starts_with(const { Pattern::exact(b"HTTP/1.? ") }) || line.len < UP_TO_STATUS || connection.pending == 0 {
        return Err(NotUnderstood);
    }
    if line.starts_with(const { Pattern::exact(b"HTTP/1.? 101") }) {
        connection.status = UPGRADED;
        return Err(NotUnderstood);
    }
    let mut flags = if line.starts_with(const { Pattern::exact(b"HTTP/1.0") }) { IS_HTTP_10 } else { 0 };
    if line.starts_with(const { Pattern::exact(b"HTTP/1.? 1") }) {
        flags |= IS_INTERIM | HAS_NO_BODY;
    } else if connection.head_requests & 1 != 0
        || line.starts_with(const { Pattern::exact(b"HTTP/1.? 204") })
        || line.starts_with(const { Pattern::exact(b"HTTP/1.? 304") })
    {
        flags |= HAS_NO_BODY;
    }
    connection.responses.flags = flags;
    connection.responses.state = HEADERS;
    connection.head_seq = line.seq;
    connection.candidate = Patch::default();
    Ok(())
}

#[inline(always)]
fn end_response_head(connection: &mut Connection) {
    let flags = connection.responses.flags;
    if flags & IS_INTERIM == 0 {
        connection.pending = connection.pending.wrapping_sub(1);
        connection.head_requests >>= 1;
    }
    if patch::ends_with_connection(flags) {
        stream::skip(&mut connection.responses, u64::MAX);
    } else {
        stream::begin_body(&mut connection.responses);
    }
}

/// Patches the response whose head has just been read, if that is safe. Otherwise a later response may do.
#[inline(always)]
fn close_after_response(
    connection: &mut Connection,
    segment: &Segment,
    listener: &mut Listener,
    counters: &mut Counters,
) {
    // The acknowledgement shows that no byte of this request is still to be retransmitted, possibly in one segment with
    // bytes that have to be withheld.
    let is_last_request = connection.pending == 1
        && stream::is_between_messages(&connection.requests)
        && segment.ack == connection.requests.next;
    if !is_last_request {
        return count_left_alone(connection, counters);
    }
    let Some(patch) = patch::choose(connection) else {
        counters.unmovable += 1;
        return;
    };
    connection.patch = patch;
    connection.is_closing = 1;
    counters.moved += 1;
    listener.surplus = listener.surplus.saturating_sub(1);
}

#[inline(always)]
fn count_left_alone(connection: &mut Connection, counters: &mut Counters) {
    counters.left_alone += u64::from(connection.is_counted == 0);
    connection.is_counted = 1;
}

/// Compares sequence numbers, which wrap around.
#[inline(always)]
fn is_before(earlier: u32, later: u32) -> bool {
    (earlier.wrapping_sub(later) as i32) < 0
}
