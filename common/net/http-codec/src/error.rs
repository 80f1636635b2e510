//! Why a message is refused.

/// A malformed message. The connection on which it arrived cannot be used further.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ParseError {
    #[error("malformed start line")]
    StartLine,
    #[error("unsupported HTTP version: use 1.0, 1.1 or 2")]
    Version,
    #[error("invalid request target")]
    Target,
    #[error("malformed header")]
    Field,
    #[error("too many or too large headers")]
    TooLarge,
    #[error("missing Host header")]
    MissingHost,
    #[error("invalid or repeated Host header")]
    Host,
    #[error("invalid Content-Length")]
    ContentLength,
    #[error("ambiguous body length: send either Content-Length or, with HTTP/1.1, Transfer-Encoding")]
    AmbiguousLength,
    #[error("unsupported transfer coding: only `chunked` is supported")]
    TransferCoding,
    #[error("malformed chunk")]
    Chunk,
    #[error("the body ended early")]
    Truncated,
}

impl ParseError {
    /// The status with which a server refuses such a request.
    pub fn status(self) -> u16 {
        match self {
            Self::TooLarge => 431,
            Self::TransferCoding => 501,
            Self::Version => 505,
            _ => 400,
        }
    }
}
