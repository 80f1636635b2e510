//! Turns entries into lines, each of which ends with a keyed hash of itself and of the hash before it:
//!
//! ```text
//! {"seq":7,"time":"…","server":"s1",ENTRY,"mac":"HEX"}
//! └───────────────── body ────────────────┘      HEX = HMAC-SHA-256(key, previous hash ‖ body), its first 16 bytes
//! ```

use crate::{Entry, FileHeader, Kind, Line, Time};
use ring::hmac;
use std::io::Write;

/// No line is longer, even if every character of its texts needs an escape.
pub const LINE_BYTES_MAX: usize = 32 << 10;

const SEQ_PREFIX: &[u8] = b"{\"seq\":";
const TIME_PREFIX: &[u8] = b",\"time\":\"";
const TIME_BYTES: usize = "1970-01-01T00:00:00.000000Z".len();
const MAC_PREFIX: &[u8] = b",\"mac\":\"";
const MAC_SUFFIX: &[u8] = b"\"}";

type Mac = [u8; 16];

#[derive(Clone)]
pub struct Key(hmac::Key);

/// The last line of a log. The default is that of an empty one.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Head {
    pub seq: u64,
    pub mac: Mac,
}

pub struct Chain {
    key: Key,
    /// As a JSON string.
    server: String,
    pub head: Head,
}

impl Key {
    /// Each server has its own key, so that no log passes for that of another.
    pub fn derive(secret: &[u8], server: &str) -> Self {
        let master = hmac::Key::new(hmac::HMAC_SHA256, secret);
        let derived = hmac::sign(&master, format!("meshctl audit log 1 {server}").as_bytes());
        Self(hmac::Key::new(hmac::HMAC_SHA256, derived.as_ref()))
    }

    /// Tells keys apart without revealing them.
    pub fn id(&self) -> String {
        hex::encode(&self.mac(&Mac::default(), b"id")[..4])
    }

    pub(crate) fn mac(&self, previous: &Mac, body: &[u8]) -> Mac {
        let mut context = hmac::Context::with_key(&self.0);
        context.update(previous);
        context.update(body);
        *context.sign().as_ref().first_chunk().expect("SHA-256 has 32 bytes")
    }

    /// The header that the line is, if it was written with this key.
    pub fn verified_header(&self, line: &[u8]) -> Option<FileHeader> {
        let (header, _) = header_of(line)?;
        let (head, body) = split(line)?;
        (self.mac(&unhex(header.previous.as_bytes())?, body) == head.mac).then_some(header)
    }
}

impl Chain {
    pub fn new(key: Key, server: &str, head: Head) -> Self {
        Self { key, server: serde_json::Value::from(server).to_string(), head }
    }

    /// Appends the line for what [`Entry::encode`] wrote, with its line break.
    pub fn append(&mut self, time: Time, entry: &[u8], into: &mut Vec<u8>) {
        let start = into.len();
        let seq = self.head.seq.saturating_add(1);
        write!(into, "{{\"seq\":{seq},\"time\":\"{time}\",\"server\":{},", self.server).expect("written to memory");
        let fields = entry.strip_prefix(b"{").and_then(|entry| entry.strip_suffix(b"}")).unwrap_or_default();
        if fields.is_ascii() && !fields.contains(&0x7f) {
            into.extend_from_slice(fields);
        } else {
            // JSON allows characters that move a terminal's cursor, or that some readers take for line breaks.
            into.extend_from_slice(usertext::escape::single_line(&String::from_utf8_lossy(fields)).as_bytes());
        }
        self.head = Head { seq, mac: self.key.mac(&self.head.mac, &into[start..]) };
        into.extend_from_slice(MAC_PREFIX);
        into.extend_from_slice(hex::encode(self.head.mac).as_bytes());
        into.extend_from_slice(MAC_SUFFIX);
        into.push(b'\n');
    }

    /// Appends the first line of the file with this number.
    pub fn append_header(&mut self, time: Time, number: u64, oldest: u64, into: &mut Vec<u8>) {
        let previous = hex::encode(self.head.mac);
        let file = Some(FileHeader { number, oldest, previous, key: self.key.id() });
        let mut entry = Vec::new();
        Entry { kind: Kind::Log, file, ..Entry::default() }.encode(&mut entry);
        self.append(time, &entry, into);
    }
}

/// The number and the hash that a line claims to have.
pub fn head_of(line: &[u8]) -> Option<Head> {
    split(line).map(|(head, _)| head)
}

/// The header that a line claims to be, and its time.
pub fn header_of(line: &[u8]) -> Option<(FileHeader, Time)> {
    let line: Line = serde_json::from_slice(line).ok()?;
    Some((line.entry.file?, line.time))
}

/// Takes a line without its line break apart, far faster than a JSON parser. The second part is the body.
pub(crate) fn split(line: &[u8]) -> Option<(Head, &[u8])> {
    let (rest, mac) = line.strip_suffix(MAC_SUFFIX)?.split_last_chunk::<32>()?;
    let body = rest.strip_suffix(MAC_PREFIX)?;
    Some((Head { seq: split_seq(body)?.0, mac: unhex(mac)? }, body))
}

pub(crate) fn time_of(line: &[u8]) -> Option<Time> {
    Time::parse(str::from_utf8(split_seq(line)?.1.strip_prefix(TIME_PREFIX)?.get(..TIME_BYTES)?).ok()?)
}

fn split_seq(line: &[u8]) -> Option<(u64, &[u8])> {
    let rest = line.strip_prefix(SEQ_PREFIX)?;
    let (digits, rest) = rest.split_at(rest.iter().position(|byte| !byte.is_ascii_digit())?);
    Some((str::from_utf8(digits).ok()?.parse().ok()?, rest))
}

/// Only lower case is valid: a line that was changed in any way must not verify.
fn unhex(text: &[u8]) -> Option<Mac> {
    let mut mac = Mac::default();
    hex::decode_to_slice(text, &mut mac).ok()?;
    (!text.iter().any(u8::is_ascii_uppercase)).then_some(mac)
}
