//! The record layer of an established TLS 1.3 connection (RFC 8446 section 5), with key updates (section 4.6.3).

use ring::aead::{self, Aad, LessSafeKey, NONCE_LEN, Nonce, UnboundKey};
use rustls::client::ClientConnectionData;
use rustls::kernel::KernelConnection;
use rustls::server::ServerConnectionData;
use rustls::{AlertDescription, ConnectionTrafficSecrets, ExtractedSecrets};
use std::io;

pub const HEADER_BYTES: usize = 5;
const TAG_BYTES: usize = 16;
/// What a record adds to its content: the header, the content's type and the tag.
pub const OVERHEAD_BYTES: usize = HEADER_BYTES + 1 + TAG_BYTES;
pub const CONTENT_BYTES_MAX: usize = 1 << 14;
/// The longest record that a peer may send.
pub const RECORD_BYTES_MAX: usize = HEADER_BYTES + CONTENT_BYTES_MAX + 256;

pub const ALERT: u8 = 21;
pub const HANDSHAKE: u8 = 22;
pub const APPLICATION_DATA: u8 = 23;

const NEW_SESSION_TICKET: u8 = 4;
const KEY_UPDATE: u8 = 24;
/// A key update that does not ask for one in return.
const KEY_UPDATE_MESSAGE: [u8; 5] = [KEY_UPDATE, 0, 0, 1, 0];
pub const CLOSE_NOTIFY: [u8; 2] = [1, 0];
const FATAL: u8 = 2;

/// AES-GCM is safe for 2^24.5 records with one key (section 5.5).
const RECORDS_PER_KEY: u64 = if cfg!(test) { 64 } else { 1 << 23 };

#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum RecordError {
    #[error("received an invalid TLS record")]
    Invalid,
    #[error("received a TLS record that is too long")]
    Overflow,
    #[error("failed to decrypt a TLS record")]
    Decrypt,
    #[error("failed to derive a TLS key")]
    Key,
    #[error("the peer sent the TLS alert {0:?}")]
    Alert(AlertDescription),
}

/// Derives the next keys.
pub enum KeySchedule {
    Client(KernelConnection<ClientConnectionData>),
    Server(KernelConnection<ServerConnectionData>),
}

/// The keys of both directions.
pub struct Cipher {
    schedule: KeySchedule,
    tx: Key,
    rx: Key,
    is_update_requested: bool,
    messages: HandshakeMessages,
}

/// Reads the messages that may follow a handshake, however they are split over records (section 5.1). Session tickets
/// are skipped, as sessions are never resumed.
#[derive(Debug, PartialEq, Eq)]
pub struct HandshakeMessages {
    is_client: bool,
    /// What has arrived of a key update, or of a ticket's header.
    partial: Vec<u8>,
    ticket_bytes_left: usize,
}

/// The peer's next record has the next key.
#[derive(Debug, PartialEq, Eq)]
pub struct KeyUpdate {
    pub wants_update_in_return: bool,
}

/// The key of one direction.
pub struct Key {
    key: LessSafeKey,
    iv: [u8; NONCE_LEN],
    sequence: u64,
}

impl From<RecordError> for io::Error {
    fn from(error: RecordError) -> Self {
        Self::new(io::ErrorKind::InvalidData, error)
    }
}

impl RecordError {
    /// The content of the fatal alert that tells the peer of this error (section 6.2).
    pub fn alert(&self) -> Option<[u8; 2]> {
        let description = match self {
            Self::Invalid => AlertDescription::UnexpectedMessage,
            Self::Overflow => AlertDescription::RecordOverflow,
            Self::Decrypt => AlertDescription::BadRecordMac,
            Self::Key => AlertDescription::InternalError,
            Self::Alert(_) => return None,
        };
        Some([FATAL, description.into()])
    }
}

/// The length of the record that `bytes` begin with, including its header. `None` if the header is incomplete.
pub fn length_of(bytes: &[u8]) -> Result<Option<usize>, RecordError> {
    let Some([kind, _, _, high, low]) = bytes.first_chunk() else { return Ok(None) };
    let length = HEADER_BYTES + usize::from(u16::from_be_bytes([*high, *low]));
    if !(20..=APPLICATION_DATA).contains(kind) {
        return Err(RecordError::Invalid);
    }
    if length > RECORD_BYTES_MAX { Err(RecordError::Overflow) } else { Ok(Some(length)) }
}

impl Cipher {
    pub fn new(secrets: ExtractedSecrets, schedule: KeySchedule) -> Result<Self, RecordError> {
        let tx = Key::new(secrets.tx)?;
        let rx = Key::new(secrets.rx)?;
        let messages = HandshakeMessages::new(matches!(schedule, KeySchedule::Client(_)));
        Ok(Self { schedule, tx, rx, is_update_requested: false, messages })
    }

    /// See [`Key::seal`].
    pub fn seal(&mut self, record: &mut [u8], kind: u8, length: usize) -> usize {
        self.tx.seal(record, kind, length)
    }

    /// See [`Key::open`].
    pub fn open(&mut self, bytes: &mut [u8], start: usize) -> Result<(u8, usize), RecordError> {
        let (kind, length) = self.rx.open(bytes, start)?;
        // No other record may come between the parts of a handshake message.
        if kind != HANDSHAKE && self.messages.is_within_message() {
            return Err(RecordError::Invalid);
        }
        Ok((kind, length))
    }

    pub fn is_update_due(&self) -> bool {
        self.is_update_requested || self.tx.sequence >= RECORDS_PER_KEY
    }

    /// Writes the record that announces the next key, and changes to that key. Returns the record's length.
    pub fn seal_key_update(&mut self, record: &mut [u8]) -> Result<usize, RecordError> {
        let next = match &mut self.schedule {
            KeySchedule::Client(schedule) => schedule.update_tx_secret(),
            KeySchedule::Server(schedule) => schedule.update_tx_secret(),
        };
        let next = Key::new(next.map_err(|_| RecordError::Key)?)?;
        record[HEADER_BYTES..][..KEY_UPDATE_MESSAGE.len()].copy_from_slice(&KEY_UPDATE_MESSAGE);
        let length = self.seal(record, HANDSHAKE, KEY_UPDATE_MESSAGE.len());
        // The announcement itself is the last record under the old key.
        self.tx = next;
        self.is_update_requested = false;
        Ok(length)
    }

    /// Handles the content of a handshake record.
    pub fn on_handshake(&mut self, content: &[u8]) -> Result<(), RecordError> {
        let Some(update) = self.messages.read(content)? else { return Ok(()) };
        let next = match &mut self.schedule {
            KeySchedule::Client(schedule) => schedule.update_rx_secret(),
            KeySchedule::Server(schedule) => schedule.update_rx_secret(),
        };
        self.rx = Key::new(next.map_err(|_| RecordError::Key)?)?;
        self.is_update_requested |= update.wants_update_in_return;
        Ok(())
    }
}

impl HandshakeMessages {
    pub fn new(is_client: bool) -> Self {
        Self { is_client, partial: Vec::new(), ticket_bytes_left: 0 }
    }

    pub fn is_within_message(&self) -> bool {
        !self.partial.is_empty() || self.ticket_bytes_left > 0
    }

    /// Reads the content of one record.
    pub fn read(&mut self, mut content: &[u8]) -> Result<Option<KeyUpdate>, RecordError> {
        if content.is_empty() {
            return Err(RecordError::Invalid);
        }
        loop {
            let skipped = self.ticket_bytes_left.min(content.len());
            self.ticket_bytes_left -= skipped;
            let Some((byte, rest)) = content[skipped..].split_first() else { return Ok(None) };
            content = rest;
            self.partial.push(*byte);
            match self.partial[..] {
                [NEW_SESSION_TICKET, a, b, c] => {
                    self.ticket_bytes_left = u32::from_be_bytes([0, a, b, c]) as usize;
                    self.partial.clear();
                }
                [NEW_SESSION_TICKET, ..] if self.is_client => {}
                // The key changes with the next record, so this one has to end here.
                [KEY_UPDATE, 0, 0, 1, request @ (0 | 1)] if content.is_empty() => {
                    self.partial.clear();
                    return Ok(Some(KeyUpdate { wants_update_in_return: request == 1 }));
                }
                [KEY_UPDATE] | [KEY_UPDATE, 0] | [KEY_UPDATE, 0, 0] | [KEY_UPDATE, 0, 0, 1] => {}
                _ => return Err(RecordError::Invalid),
            }
        }
    }
}

impl Key {
    pub fn new((sequence, secrets): (u64, ConnectionTrafficSecrets)) -> Result<Self, RecordError> {
        let (algorithm, key, iv) = match secrets {
            ConnectionTrafficSecrets::Aes128Gcm { key, iv } => (&aead::AES_128_GCM, key, iv),
            ConnectionTrafficSecrets::Aes256Gcm { key, iv } => (&aead::AES_256_GCM, key, iv),
            ConnectionTrafficSecrets::Chacha20Poly1305 { key, iv } => (&aead::CHACHA20_POLY1305, key, iv),
            _ => return Err(RecordError::Key),
        };
        let key = UnboundKey::new(algorithm, key.as_ref()).map_err(|_| RecordError::Key)?;
        Ok(Self { key: LessSafeKey::new(key), iv: iv.as_ref().try_into().map_err(|_| RecordError::Key)?, sequence })
    }

    /// Makes a record of `length` bytes of content that follow the room for its header. Returns the record's length.
    pub fn seal(&mut self, record: &mut [u8], kind: u8, length: usize) -> usize {
        let [high, low] = ((length + OVERHEAD_BYTES - HEADER_BYTES) as u16).to_be_bytes();
        let header = [APPLICATION_DATA, 3, 3, high, low];
        record[..HEADER_BYTES].copy_from_slice(&header);
        let (content, rest) = record[HEADER_BYTES..].split_at_mut(length + 1);
        content[length] = kind;
        let nonce = self.next_nonce();
        let tag = self.key.seal_in_place_separate_tag(nonce, Aad::from(header), content);
        rest[..TAG_BYTES].copy_from_slice(tag.expect("a record is far below the cipher's limit").as_ref());
        length + OVERHEAD_BYTES
    }

    /// Decrypts the record that takes `bytes[start..]`, and moves its content to the front of `bytes` in the same pass.
    /// Returns the content's type and length.
    pub fn open(&mut self, bytes: &mut [u8], start: usize) -> Result<(u8, usize), RecordError> {
        let header: [u8; HEADER_BYTES] = *bytes[start..].first_chunk().ok_or(RecordError::Invalid)?;
        let nonce = self.next_nonce();
        let opened = self.key.open_within(nonce, Aad::from(header), bytes, start + HEADER_BYTES..);
        let padded = opened.map_err(|_| RecordError::Decrypt)?;
        // The content's type is the last byte that is not zero; the zeros after it are padding (section 5.4).
        let length = padded.iter().rposition(|byte| *byte != 0).ok_or(RecordError::Invalid)?;
        if length > CONTENT_BYTES_MAX { Err(RecordError::Overflow) } else { Ok((padded[length], length)) }
    }

    /// The IV, with the record's sequence number XORed into its end (section 5.3).
    fn next_nonce(&mut self) -> Nonce {
        let mut nonce = self.iv;
        for (byte, count) in nonce[NONCE_LEN - 8..].iter_mut().zip(self.sequence.to_be_bytes()) {
            *byte ^= count;
        }
        self.sequence += 1;
        Nonce::assume_unique_for_key(nonce)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_ticket_and_a_key_update_may_be_split_anywhere() {
        let messages = [NEW_SESSION_TICKET, 0, 0, 2, KEY_UPDATE, 0, KEY_UPDATE, 0, 0, 1, 1];
        for at in 1..messages.len() {
            let mut reader = HandshakeMessages::new(true);
            assert_eq!(reader.read(&messages[..at]), Ok(None), "{at}");
            assert_eq!(reader.is_within_message(), at != 6, "{at}");
            assert_eq!(reader.read(&messages[at..]), Ok(Some(KeyUpdate { wants_update_in_return: true })), "{at}");
        }
        assert_eq!(HandshakeMessages::new(false).read(&messages), Err(RecordError::Invalid));
    }
}
