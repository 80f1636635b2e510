//! Keys and values of the programs that move HTTP keep-alive connections off an instance.
//!
//! Those programs are an object of their own, and their maps are not pinned: the agent that loads them fills them.

use crate::{Be16, Be32};

/// TC ingress at an instance's interface.
pub const REQUEST_PROGRAM: &str = "http_request";
/// TC egress at an instance's interface.
pub const RESPONSE_PROGRAM: &str = "http_response";

/// `ListenerKey -> Listener`. Not preallocated, like the next one.
pub const LISTENERS: &str = "http_listeners";
/// `ListenerKey -> Counters`, per CPU.
pub const COUNTERS: &str = "http_counters";
/// `ConnectionKey -> Connection`. An evicted connection is entered again by its next request.
pub const CONNECTIONS: &str = "http_connections";
pub const LISTENERS_MAX: usize = 4_096;
pub const CONNECTIONS_MAX: usize = 65_536;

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
    /// Those whose first request was this many seconds ago. Zero: no limit.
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

/// [`Connection::phase`]: a request has begun, and its response has not.
pub const PHASE_WAITING: u8 = 0;
/// [`Connection::phase`]: the response to the last request has begun.
pub const PHASE_ANSWERED: u8 = 1;
/// [`Connection::phase`]: the connection has switched to another protocol, and is never touched again.
pub const PHASE_UPGRADED: u8 = 2;

#[repr(C, align(8))]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Connection {
    /// [`Listener::id`].
    pub listener: u32,
    /// Time of the first request, in seconds of uptime.
    pub since_s: u32,
    /// Sequence number at which the response to the last request begins.
    pub response_seq: u32,
    /// Sequence number of the first overwritten byte. Retransmissions get the same bytes, however they are segmented.
    pub patch_seq: u32,
    /// Where the new bytes begin in `packet::http::PATCH_TEXT`.
    pub patch_from: u8,
    /// Zero: nothing was overwritten.
    pub patch_len: u8,
    pub phase: u8,
    pub pad: u8,
    pub more_pad: u32,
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

plain_data!(ListenerKey = 8, Listener = 16, Counters = 24, ConnectionKey = 32, Connection = 24);
