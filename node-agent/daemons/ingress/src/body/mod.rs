//! Streams a body from one side to the other, in any combination of HTTP/1 and HTTP/2. No body is held back.

mod copy;
mod departure;
mod first_bytes;
mod replay;
mod sink;
mod source;

pub use copy::{CopyError, Progress, copy, copy_compressed, copy_recorded, tunnel};
pub use first_bytes::wait_for_first_bytes;
pub use replay::Replay;
pub use sink::Sink;
pub use source::{Data, Source};

use http_codec::ParseError;
use std::io;

/// Why a message could not be read or written.
#[derive(Debug, thiserror::Error)]
pub enum StreamError {
    #[error(transparent)]
    Io(#[from] io::Error),
    #[error(transparent)]
    Http2(Box<h2::Error>),
    #[error(transparent)]
    Malformed(#[from] ParseError),
    #[error("the body exceeds the size limit")]
    TooLarge,
    #[error("the peer closed the connection or stream")]
    Closed,
    #[error("the request exceeded its time limit")]
    Expired,
}

impl From<h2::Error> for StreamError {
    fn from(error: h2::Error) -> Self {
        Self::Http2(Box::new(error))
    }
}

impl StreamError {
    /// Whether an HTTP/2 server has said that it did not process the request (RFC 9113 section 8.7).
    pub fn is_unprocessed(&self) -> bool {
        let Self::Http2(error) = self else { return false };
        let unprocessed = if error.is_go_away() { h2::Reason::NO_ERROR } else { h2::Reason::REFUSED_STREAM };
        error.is_remote() && error.reason() == Some(unprocessed)
    }

    pub fn is_timeout(&self) -> bool {
        let error = match self {
            Self::Io(error) => Some(error),
            Self::Http2(error) => error.get_io(),
            _ => None,
        };
        error.is_some_and(|error| error.kind() == io::ErrorKind::TimedOut)
    }
}
