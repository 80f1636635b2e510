//! HTTP messages as a proxy needs them, and their HTTP/1 form (RFC 9112).
//!
//! ```text
//! bytes ── RequestHead::parse, ResponseHead::parse ──> head ── Headers::set, remove ──> encode ──> bytes
//!       └─ BodyDecoder ──> data and trailers
//! ```
//!
//! A pure library. A head can be used for one message after another, and then allocates nothing.
//!
//! The parser accepts what Go's `net/http` accepts, unless two programs could disagree about where such a message ends.
//! The encoder writes the framing itself, so a receiver never sees the sender's.

mod body;
mod error;
mod fields;
mod headers;
pub mod name;
mod request;
mod response;
mod syntax;

pub use body::{BodyDecoder, Framing, Step, encode_chunk_size, encode_last_chunk};
pub use error::ParseError;
pub use fields::has_empty_line;
pub use headers::Headers;
pub use name::Name;
pub use request::{OutgoingRequest, RequestHead};
pub use response::ResponseHead;
pub use syntax::{is_field_value, is_token};

/// The version of HTTP in which a message arrived.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Version {
    Http10,
    #[default]
    Http11,
    Http2,
}

impl Version {
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Http10 => "HTTP/1.0",
            Self::Http11 => "HTTP/1.1",
            Self::Http2 => "HTTP/2.0",
        }
    }

    /// Later minor versions are read as 1.1 (RFC 9110 section 2.5).
    fn parse(text: &[u8]) -> Result<Self, ParseError> {
        match text {
            b"HTTP/1.0" => Ok(Self::Http10),
            [b'H', b'T', b'T', b'P', b'/', b'1', b'.', b'1'..=b'9'] => Ok(Self::Http11),
            [b'H', b'T', b'T', b'P', b'/', b'0'..=b'9', b'.', b'0'..=b'9'] => Err(ParseError::Version),
            _ => Err(ParseError::StartLine),
        }
    }

    /// Whether an HTTP/1 connection stays open after a message with these headers (RFC 9112 section 9.3).
    fn keeps_alive(self, headers: &Headers) -> bool {
        let has = |option| headers.has_entry(name::CONNECTION, option);
        !has("close") && (self != Self::Http10 || has("keep-alive"))
    }
}
