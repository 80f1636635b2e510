//! What has arrived from a tunnel. Records are decrypted towards the front of the buffer, so that the data of
//! consecutive records forms one slice, which one system call can write.
//!
//! ```text
//! | consumed | data | free | sealed records | free |
//! ```

use crate::net::Buffer;
use crate::net::socket::{self, Received};
use crate::tls::Protocol;
use crate::tls::record::{self, Cipher, RecordError};
use crate::tunnel::frame::{DATA, Frame};
use std::io;
use std::ops::Range;
use tokio::net::TcpStream;

#[derive(Default)]
pub struct Input {
    buffer: Buffer,
    /// The decrypted data that has not been consumed.
    data: Range<usize>,
    /// Records that are still encrypted, after `data`. The last one may be incomplete.
    sealed: Range<usize>,
    /// The frame or error that follows `data`. Nothing more is decrypted until it is taken.
    next: Option<Result<Frame, RecordError>>,
}

impl Input {
    pub fn data(&self) -> &[u8] {
        &self.buffer[self.data.clone()]
    }

    pub fn consume(&mut self, length: usize) {
        self.data.start += length;
        self.release_if_empty();
    }

    pub fn take_frame(&mut self) -> Option<Result<Frame, RecordError>> {
        self.next.take()
    }

    pub fn is_empty(&self) -> bool {
        self.data.is_empty() && self.sealed.is_empty() && self.next.is_none()
    }

    /// Whether a part of a record has arrived, so that an end of the stream here would be a truncation.
    pub fn is_within_record(&self) -> bool {
        !self.sealed.is_empty()
    }

    /// Reads more records with one system call. All data must have been consumed.
    pub fn read(&mut self, from: &TcpStream) -> io::Result<Received> {
        self.buffer.acquire();
        // Move an incomplete record to the front, so that its rest is sure to fit.
        if self.sealed.start > 0 {
            self.buffer.copy_within(self.sealed.clone(), 0);
            self.data = 0..0;
            self.sealed = 0..self.sealed.len();
        }
        let received = socket::receive(from, &mut self.buffer[self.sealed.end..]);
        self.sealed.end += received.as_ref().map_or(0, |received| received.length);
        self.release_if_empty();
        received
    }

    /// Decrypts all complete records, up to the next frame that is not data.
    pub fn decrypt(&mut self, cipher: &mut Cipher, protocol: Protocol) {
        while self.next.is_none() {
            match record::length_of(&self.buffer[self.sealed.clone()]) {
                Ok(Some(length)) if length <= self.sealed.len() => {
                    self.next = self.decrypt_record(length, cipher, protocol).transpose();
                }
                Ok(_) => break,
                Err(error) => self.next = Some(Err(error)),
            }
        }
        self.release_if_empty();
    }

    /// Decrypts the first sealed record. Its data is appended to `data`; any other frame is returned.
    fn decrypt_record(
        &mut self,
        length: usize,
        cipher: &mut Cipher,
        protocol: Protocol,
    ) -> Result<Option<Frame>, RecordError> {
        let start = self.sealed.start;
        self.sealed.start += length;
        if self.data.is_empty() {
            self.data = start..start;
        }
        let bytes = &mut self.buffer[self.data.end..start + length];
        let (kind, length) = cipher.open(bytes, start - self.data.end)?;
        match (kind, &bytes[..length], protocol) {
            (record::APPLICATION_DATA, [data @ .., DATA], Protocol::Tunnel) => self.data.end += data.len(),
            (record::APPLICATION_DATA, frame, Protocol::Tunnel) => return Frame::decode(frame).map(Some),
            (record::APPLICATION_DATA, data, _) => self.data.end += data.len(),
            (record::HANDSHAKE, messages, _) => cipher.on_handshake(messages)?,
            // Without frames, TLS's closure alert (description 0) ends the connection.
            (record::ALERT, [_, 0], Protocol::Single | Protocol::Native) => return Ok(Some(Frame::Fin)),
            (record::ALERT, [_, description], _) => return Err(RecordError::Alert((*description).into())),
            _ => return Err(RecordError::Invalid),
        }
        Ok(None)
    }

    /// Gives the buffer back, so that an idle tunnel holds none.
    fn release_if_empty(&mut self) {
        if self.data.is_empty() && self.sealed.is_empty() {
            self.data = 0..0;
            self.sealed = 0..0;
            self.buffer.release();
        }
    }
}
