//! What is to be sent into a tunnel. Data is read straight to its place in the records, and encrypted there.

use crate::counters::Counter;
use crate::net::Buffer;
use crate::net::socket::{self, Received};
use crate::tls::Protocol;
use crate::tls::record::{self, CONTENT_BYTES_MAX, Cipher, HEADER_BYTES, OVERHEAD_BYTES};
use crate::tunnel::frame::{CONTROL_BYTES_MAX, DATA, Frame};
use rustix::net::{RecvAncillaryBuffer, RecvFlags, recvmsg};
use std::io::{self, IoSliceMut};
use std::ops::Range;
use std::task::{Context, Poll, ready};
use tokio::net::TcpStream;

/// The space that a full record takes.
const SLOT_BYTES: usize = CONTENT_BYTES_MAX + OVERHEAD_BYTES;
const SLOTS_PER_READ: usize = 8;
/// The space at the buffer's end that data never takes, so that a key update and a connection's last frames always fit.
const RESERVED_BYTES: usize = 4 * (CONTROL_BYTES_MAX + OVERHEAD_BYTES);

pub struct Output {
    buffer: Buffer,
    /// The encrypted records that have not been sent.
    sealed: Range<usize>,
    /// The length of the data in the record after `sealed`, which may still grow.
    unsealed: usize,
    /// Whether each record ends with a byte for the frame's kind.
    is_framed: bool,
}

impl Output {
    pub fn new(protocol: Protocol) -> Self {
        Self { buffer: Buffer::default(), sealed: 0..0, unsealed: 0, is_framed: protocol == Protocol::Tunnel }
    }

    pub fn is_empty(&self) -> bool {
        self.sealed.is_empty() && self.unsealed == 0
    }

    /// Whether more data can be added before a flush.
    pub fn has_room(&self) -> bool {
        self.buffer.is_empty() || self.sealed.end + SLOT_BYTES + RESERVED_BYTES <= self.buffer.len()
    }

    /// Adds what one system call reads from a program. The caller must have checked [`Self::has_room`].
    pub fn read(&mut self, from: &TcpStream, cipher: &mut Cipher) -> io::Result<Received> {
        self.seal_data(cipher);
        let received = self.receive(from);

        // The data already lies where the records' contents belong, so each slot is encrypted in place.
        let mut left = received.as_ref().map_or(0, |received| received.length);
        while left > 0 {
            self.unsealed = left.min(self.data_bytes_max());
            left -= self.unsealed;
            self.seal_data(cipher);
        }
        self.release_if_empty();
        self.update_key_if_due(cipher)?;
        received
    }

    /// Reads into the free slots, and leaves gaps between them for each record's header and tag.
    fn receive(&mut self, from: &TcpStream) -> io::Result<Received> {
        self.buffer.acquire();
        let end = self.buffer.len() - RESERVED_BYTES;
        let data_bytes_max = self.data_bytes_max();
        let mut slots = self.buffer[self.sealed.end..end].as_chunks_mut::<SLOT_BYTES>().0.iter_mut();
        let count = slots.len().min(SLOTS_PER_READ);
        let mut parts: [IoSliceMut<'_>; SLOTS_PER_READ] = std::array::from_fn(|_| match slots.next() {
            Some(slot) => IoSliceMut::new(&mut slot[HEADER_BYTES..][..data_bytes_max]),
            None => IoSliceMut::new(&mut []),
        });
        let message = recvmsg(from, &mut parts[..count], &mut RecvAncillaryBuffer::default(), RecvFlags::empty())?;
        Ok(Received { length: message.bytes, room: count * data_bytes_max })
    }

    /// Adds as much of `data` as fits, and returns how much that is.
    pub fn write(&mut self, data: &[u8], cipher: &mut Cipher) -> io::Result<usize> {
        let mut written = 0;
        while written < data.len() && self.has_room() {
            self.buffer.acquire();
            let length = (data.len() - written).min(self.data_bytes_max() - self.unsealed);
            let start = self.sealed.end + HEADER_BYTES + self.unsealed;
            self.buffer[start..][..length].copy_from_slice(&data[written..][..length]);
            written += length;
            self.unsealed += length;
            if self.unsealed == self.data_bytes_max() {
                self.seal_data(cipher);
            }
        }
        self.update_key_if_due(cipher)?;
        Ok(written)
    }

    pub fn push_frame(&mut self, frame: &Frame, cipher: &mut Cipher) {
        self.push(cipher, record::APPLICATION_DATA, |space| frame.encode(space));
    }

    pub fn push_close_notify(&mut self, cipher: &mut Cipher) {
        self.push(cipher, record::ALERT, |space| {
            space[..record::CLOSE_NOTIFY.len()].copy_from_slice(&record::CLOSE_NOTIFY);
            record::CLOSE_NOTIFY.len()
        });
    }

    /// Sends a fatal alert after what is pending, as far as the socket takes it at once: the tunnel is about to close.
    pub fn send_alert(&mut self, to: &TcpStream, alert: [u8; 2], cipher: &mut Cipher) {
        self.seal_data(cipher);
        self.buffer.acquire();
        if self.sealed.end + OVERHEAD_BYTES + alert.len() > self.buffer.len() {
            return;
        }
        self.push(cipher, record::ALERT, |space| {
            space[..alert.len()].copy_from_slice(&alert);
            alert.len()
        });
        self.sealed.start += to.try_write(&self.buffer[self.sealed.clone()]).unwrap_or(0);
        self.release_if_empty();
    }

    pub fn poll_flush(
        &mut self,
        to: &TcpStream,
        cx: &mut Context<'_>,
        cipher: &mut Cipher,
        meter: Option<&Counter>,
    ) -> Poll<io::Result<()>> {
        self.seal_data(cipher);
        while !self.sealed.is_empty() {
            let length = ready!(socket::poll_write(to, cx, &self.buffer[self.sealed.clone()]))?;
            self.sealed.start += length;
            if let Some(meter) = meter {
                meter.add_sent(length);
            }
        }
        self.release_if_empty();
        Poll::Ready(Ok(()))
    }

    /// Adds a record of its own after all data so far. `encode` writes the record's content, and returns its length.
    fn push(&mut self, cipher: &mut Cipher, kind: u8, encode: impl FnOnce(&mut [u8]) -> usize) {
        self.seal_data(cipher);
        self.buffer.acquire();
        let record = &mut self.buffer[self.sealed.end..];
        let length = encode(&mut record[HEADER_BYTES..]);
        self.sealed.end += cipher.seal(record, kind, length);
    }

    /// Encrypts the data that is still unsealed, if any, as one record.
    fn seal_data(&mut self, cipher: &mut Cipher) {
        let length = std::mem::take(&mut self.unsealed);
        if length > 0 {
            let record = &mut self.buffer[self.sealed.end..];
            // Without frames, this byte is not part of the content, and sealing overwrites it.
            record[HEADER_BYTES + length] = DATA;
            self.sealed.end += cipher.seal(record, record::APPLICATION_DATA, length + usize::from(self.is_framed));
        }
    }

    /// Adds a TLS key update if one is due. A peer can ask for any number of them, so none is added while the reserved
    /// space is in use.
    fn update_key_if_due(&mut self, cipher: &mut Cipher) -> io::Result<()> {
        if cipher.is_update_due() {
            self.seal_data(cipher);
            self.buffer.acquire();
            if self.sealed.end + RESERVED_BYTES <= self.buffer.len() {
                self.sealed.end += cipher.seal_key_update(&mut self.buffer[self.sealed.end..])?;
            }
        }
        Ok(())
    }

    fn data_bytes_max(&self) -> usize {
        CONTENT_BYTES_MAX - usize::from(self.is_framed)
    }

    fn release_if_empty(&mut self) {
        if self.is_empty() {
            self.sealed = 0..0;
            self.buffer.release();
        }
    }
}
