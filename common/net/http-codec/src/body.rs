//! Where a body ends, and the chunked transfer coding (RFC 9112 sections 6 and 7).

use crate::error::ParseError;
use crate::fields::{self, Section, has_empty_line};
use crate::headers::Headers;
use crate::name::NameSet;
use crate::syntax::{is_blank, is_field_value, number};
use memchr::memchr;

const SIZE_LINE_BYTES_MAX: usize = 4096;
const TRAILER_BYTES_MAX: usize = 16 << 10;
/// By how many bytes chunk extensions may exceed the data. They count towards no other limit.
const EXTENSION_BYTES_MAX: usize = 16 << 10;

/// How the end of a body is found.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Framing {
    /// There is no body.
    #[default]
    Empty,
    Length(u64),
    /// The length is unknown, and the end is marked: by the last chunk, or in HTTP/2 by the end of the stream.
    Chunked,
    /// The body of a response ends with the connection.
    UntilClose,
}

impl Framing {
    pub fn is_empty(self) -> bool {
        matches!(self, Self::Empty | Self::Length(0))
    }

    pub(crate) fn encode(self, to: &mut Vec<u8>) {
        match self {
            Self::Length(length) => {
                to.extend_from_slice(b"content-length: ");
                to.extend_from_slice(itoa::Buffer::new().format(length).as_bytes());
                to.extend_from_slice(b"\r\n");
            }
            Self::Chunked => to.extend_from_slice(b"transfer-encoding: chunked\r\n"),
            Self::Empty | Self::UntilClose => {}
        }
    }
}

/// Finds the data of an HTTP/1 body among the bytes of a connection.
#[derive(Debug)]
pub struct BodyDecoder {
    state: State,
    extension_bytes: usize,
    trailers: Option<Box<Headers>>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum State {
    Length(u64),
    UntilClose,
    ChunkSize,
    ChunkData(u64),
    ChunkEnd,
    /// This many bytes are known not to contain their end.
    Trailers(usize),
    Done,
}

/// What the input begins with: bytes to skip, and then data. If both are 0, more input is needed or the body has ended.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Step {
    pub skip: usize,
    pub data: usize,
}

impl BodyDecoder {
    #[inline]
    pub fn new(framing: Framing) -> Self {
        let state = match framing {
            Framing::Empty | Framing::Length(0) => State::Done,
            Framing::Length(length) => State::Length(length),
            Framing::Chunked => State::ChunkSize,
            Framing::UntilClose => State::UntilClose,
        };
        Self { state, extension_bytes: 0, trailers: None }
    }

    #[inline]
    pub fn is_done(&self) -> bool {
        self.state == State::Done
    }

    /// How many of the next bytes are data, unless the body is chunked or done; `u64::MAX` if all are.
    #[inline]
    pub fn unframed(&self) -> Option<u64> {
        match self.state {
            State::Length(length) => Some(length),
            State::UntilClose => Some(u64::MAX),
            _ => None,
        }
    }

    /// Accounts for data that was moved without passing through [`Self::decode`]; at most [`Self::unframed`] bytes.
    pub fn bypass(&mut self, bytes: usize) {
        if let State::Length(length) = self.state {
            self.take(length, bytes, State::Length, State::Done);
        }
    }

    /// The trailers, once the body is done.
    pub fn trailers(&self) -> Option<&Headers> {
        self.trailers.as_deref()
    }

    /// Advances to the next data. The next call gets the input behind the step.
    pub fn decode(&mut self, input: &[u8]) -> Result<Step, ParseError> {
        let mut skip = 0;
        loop {
            let rest = &input[skip..];
            let skipped = match self.state {
                State::Done => None,
                State::UntilClose => return Ok(Step { skip, data: rest.len() }),
                State::Length(left) => {
                    return Ok(Step { skip, data: self.take(left, rest.len(), State::Length, State::Done) });
                }
                State::ChunkData(left) => {
                    return Ok(Step { skip, data: self.take(left, rest.len(), State::ChunkData, State::ChunkEnd) });
                }
                State::ChunkSize => self.chunk_size(rest)?,
                State::ChunkEnd => self.chunk_end(rest)?,
                State::Trailers(searched) => self.parse_trailers(rest, searched)?,
            };
            let Some(skipped) = skipped else { return Ok(Step { skip, data: 0 }) };
            skip += skipped;
        }
    }

    /// The sender has closed the connection.
    pub fn on_close(&mut self) -> Result<(), ParseError> {
        if !matches!(self.state, State::UntilClose | State::Done) {
            return Err(ParseError::Truncated);
        }
        self.state = State::Done;
        Ok(())
    }

    fn take(&mut self, left: u64, available: usize, more: fn(u64) -> State, next: State) -> usize {
        let taken = left.min(available as u64);
        self.state = if taken == left { next } else { more(left - taken) };
        taken as usize
    }

    /// The line must end with CRLF: programs that also accept a line feed alone find different chunks in the same bytes.
    fn chunk_size(&mut self, input: &[u8]) -> Result<Option<usize>, ParseError> {
        let Some(end) = memchr(b'\n', &input[..input.len().min(SIZE_LINE_BYTES_MAX)]) else {
            return if input.len() < SIZE_LINE_BYTES_MAX { Ok(None) } else { Err(ParseError::Chunk) };
        };
        let line = input[..end].strip_suffix(b"\r").ok_or(ParseError::Chunk)?;
        let (digits, extension) = line.split_at(line.iter().take_while(|byte| byte.is_ascii_hexdigit()).count());
        let size = number(digits, 16).filter(|_| digits.len() <= 16).ok_or(ParseError::Chunk)?;
        let allowance = usize::try_from(size).unwrap_or(usize::MAX);
        self.extension_bytes = (self.extension_bytes + extension.len()).saturating_sub(allowance);
        let is_extension = matches!(extension.iter().find(|byte| !is_blank(byte)), None | Some(b';'));
        if !is_extension || !is_field_value(extension) || self.extension_bytes > EXTENSION_BYTES_MAX {
            return Err(ParseError::Chunk);
        }
        self.state = if size == 0 { State::Trailers(0) } else { State::ChunkData(size) };
        Ok(Some(end + 1))
    }

    fn chunk_end(&mut self, input: &[u8]) -> Result<Option<usize>, ParseError> {
        match input {
            [] | [b'\r'] => Ok(None),
            [b'\r', b'\n', ..] => {
                self.state = State::ChunkSize;
                Ok(Some(2))
            }
            _ => Err(ParseError::Chunk),
        }
    }

    fn parse_trailers(&mut self, input: &[u8], searched: usize) -> Result<Option<usize>, ParseError> {
        let input = &input[..input.len().min(TRAILER_BYTES_MAX)];
        if input.starts_with(b"\r\n") {
            self.state = State::Done;
            return Ok(Some(2));
        }
        if !input.starts_with(b"\n") && !has_empty_line(input, searched) {
            self.state = State::Trailers(input.len());
            return if input.len() < TRAILER_BYTES_MAX { Ok(None) } else { Err(ParseError::TooLarge) };
        }
        let mut trailers = Box::<Headers>::default();
        let length = fields::parse(input, Section::Trailers, &mut trailers)?.ok_or(ParseError::Field)?;
        trailers.restrict_to_trailers();
        (self.state, self.trailers) = (State::Done, Some(trailers).filter(|trailers| !trailers.is_empty()));
        Ok(Some(length))
    }
}

/// Writes the line before a chunk's data, which must not be empty and is followed by CRLF.
pub fn encode_chunk_size(size: usize, to: &mut Vec<u8>) {
    let digits = size.max(1).ilog2() / 4 + 1;
    to.extend((0..digits).rev().map(|digit| b"0123456789abcdef"[(size >> (4 * digit)) & 15]));
    to.extend_from_slice(b"\r\n");
}

pub fn encode_last_chunk(trailers: Option<&Headers>, to: &mut Vec<u8>) {
    to.extend_from_slice(b"0\r\n");
    if let Some(trailers) = trailers {
        trailers.encode(NameSet::default(), to);
    }
    to.extend_from_slice(b"\r\n");
}
