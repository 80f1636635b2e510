//! Keys and values of the programs that move HTTP keep-alive connections off an instance.
//!
//! Those programs are an object of their own. Their maps are pinned, because a connection can be followed only from its
//! first byte on, so its state has to outlive the agent.

use crate::{Be16, Be32};

/// TC ingress at an instance's interface.
pub const REQUEST_PROGRAM: &str = "http_request";
/// TC egress at an instance's interface.
pub const RESPONSE_PROGRAM: &str = "http_response";
/// The programs by their index in [`PROGRAMS`].
pub const REQUEST_INDEX: u32 = 0;
pub const RESPONSE_INDEX: u32 = 1;

/// Part of the maps' pin names. Raise it when a key or value below changes.
pub const LAYOUT: u32 = 1;

/// `ListenerKey -> Listener`. Not preallocated, like the next one.
pub const LISTENERS: &str = "http_listeners";
/// `ListenerKey -> Counters`, per CPU.
pub const COUNTERS: &str = "http_counters";
/// `ConnectionKey -> Connection`. An evicted connection is in doubt from then on.
pub const CONNECTIONS: &str = "http_connections";
/// Both programs, which call themselves to read on in a long segment.
pub const PROGRAMS: &str = "http_programs";
pub const LISTENERS_MAX: usize = 4_096;
/// The loader multiplies this by the number of CPUs.
pub const CONNECTIONS_PER_CPU: usize = 16_384;

/// An instance's address and port. An IPv6 address is represented by its last 32 bits, which in the overlay are the
/// instance's IPv4 address.
#[repr(C, align(8))]
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ListenerKey {
    pub addr: Be32,
    pub port: Be16,
    pub pad: u16,
}

/// Which connections of an instance are to close after their next response.
#[repr(C, align(8))]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Listener {
    /// Distinguishes this instance from earlier ones at the same address.
    pub id: u32,
    /// Not zero: all of them.
    pub close_all: u32,
    /// This many, whichever get a response first. The programs count it down.
    pub surplus: u32,
    /// Those that were opened this many seconds ago. Zero: no limit.
    pub age_s_max: u32,
}

#[repr(C, align(8))]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Counters {
    pub requests: u64,
    /// Responses that were rewritten to close their connection.
    pub moved: u64,
    /// Responses that were to close their connection, but had nothing that could be overwritten.
    pub unmovable: u64,
    /// Connections that were to close, but were left alone because that was not certain to be safe.
    pub left_alone: u64,
    /// Segments that were dropped, because they came after the connection's last request.
    pub withheld: u64,
}

#[repr(C, align(8))]
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ConnectionKey {
    pub listener: ListenerKey,
    /// An IPv4 address is in the last word, and the others are zero.
    pub client: [Be32; 4],
    pub client_port: Be16,
    pub pad: u16,
    pub more_pad: u32,
}

/// 64-bit words of a line that the programs look at. A `Date` line fits.
pub const LINE_WORDS: usize = 5;

/// One direction of a connection. `packet::http` defines the states and flags.
#[repr(C, align(8))]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Stream {
    /// The start of a line that continues in another segment; zero after `line_len` bytes.
    pub line: [u64; LINE_WORDS],
    /// Bytes that are left of the body or chunk.
    pub remaining: u64,
    /// Sequence number of the first byte that has not been parsed.
    pub next: u32,
    /// Sequence number after the highest byte that was seen.
    pub end: u32,
    pub line_len: u8,
    /// Not zero: `next` is in a line whose start has been handled.
    pub is_in_long_line: u8,
    pub state: u8,
    /// What the current message's head has said so far.
    pub flags: u8,
    pub pad: u32,
}

/// Bytes of the instance's stream that are overwritten. Retransmissions get the same bytes, however they are segmented.
#[repr(C, align(8))]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Patch {
    pub seq: u32,
    /// Where the new bytes begin in `packet::http::PATCH_TEXT`.
    pub from: u8,
    /// Zero: there is no patch.
    pub len: u8,
    pub pad: u16,
}

#[repr(C, align(8))]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Connection {
    /// Not zero while a program works on the other fields.
    pub lock: u64,
    pub requests: Stream,
    pub responses: Stream,
    pub patch: Patch,
    /// The best header to overwrite in the head that is being read.
    pub candidate: Patch,
    /// [`Listener::id`].
    pub listener: u32,
    /// When the connection was opened, in seconds of uptime.
    pub since_s: u32,
    /// Sequence number of the client's SYN.
    pub syn_seq: u32,
    /// Sequence number of the current response's first byte.
    pub head_seq: u32,
    /// The instance's bytes before this sequence number have left, and cannot be changed any more.
    pub sent_end: u32,
    /// A bit for each pending request, the oldest in the lowest: whether its method is `HEAD`.
    pub head_requests: u32,
    /// Requests that have begun, and whose final response has no complete head yet.
    pub pending: u8,
    /// Whether the connection is still followed.
    pub status: u8,
    /// Not zero: a response was patched, so no further request may reach the instance.
    pub is_closing: u8,
    /// Not zero: it is included in [`Counters::left_alone`].
    pub is_counted: u8,
    pub pad: u32,
}

macro_rules! plain_data {
    ($($name:ident = $size:literal),+) => {$(
        // The sizes are the sums of the fields' sizes, so there is no padding.
        const _: () = assert!(size_of::<$name>() == $size);

        // SAFETY: repr(C), every field is Pod, and there is no padding (asserted above).
        #[cfg(feature = "user")]
        #[expect(unsafe_code, reason = "aya::Pod is an unsafe trait")]
        unsafe impl aya::Pod for $name {}
    )+};
}

plain_data!(
    ListenerKey = 8,
    Listener = 16,
    Counters = 40,
    ConnectionKey = 32,
    Stream = 64,
    Patch = 8,
    Connection = 184
);
