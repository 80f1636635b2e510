//! Reads an ordinary query in place: one question, and at most an OPT record whose options do not affect the answer.
//! Prebuilt answers and the cache serve only those; all others take the general path.

use crate::respond::{HEADER_LEN, TCP_MAX, Transport, UDP_PLAIN_MAX, udp_size};

/// Flags in the header's third byte.
pub(crate) const RESPONSE: u8 = 0x80;
pub(crate) const OP_CODE: u8 = 0x78;
pub(crate) const AUTHORITATIVE: u8 = 0x04;
pub(crate) const TRUNCATED: u8 = 0x02;
pub(crate) const RECURSION_DESIRED: u8 = 0x01;
/// Flags in its fourth byte.
pub(crate) const RECURSION_AVAILABLE: u8 = 0x80;
pub(crate) const AUTHENTIC_DATA: u8 = 0x20;
pub(crate) const CHECKING_DISABLED: u8 = 0x10;

/// The length of type and class, which follow the question's name.
pub(crate) const TYPE_AND_CLASS_LEN: usize = 4;
pub(crate) const QUESTION_MAX: usize = NAME_MAX + TYPE_AND_CLASS_LEN;
/// The length of an OPT record without options.
pub(crate) const OPT_LEN: usize = 11;
pub(crate) const TYPE_OPT: u8 = 41;
const NAME_MAX: usize = 255;
const LABEL_MAX: u8 = 63;
const DNSSEC_OK: u8 = 0x80;
const OPTION_COOKIE: u8 = 10;
const OPTION_PADDING: u8 = 12;

pub(crate) struct PlainQuery<'a> {
    pub header: &'a [u8; HEADER_LEN],
    /// Name, type and class, as the client wrote them.
    pub question: &'a [u8],
    pub edns: Option<PlainEdns>,
}

#[derive(Clone, Copy)]
pub(crate) struct PlainEdns {
    /// The largest datagram to send.
    size: u16,
    pub is_dnssec_ok: bool,
}

impl<'a> PlainQuery<'a> {
    pub fn parse(request: &'a [u8]) -> Option<Self> {
        let (header, body) = request.split_first_chunk::<HEADER_LEN>()?;
        if header[2] & (RESPONSE | OP_CODE) != 0 {
            return None;
        }
        let (question, rest) = body.split_at_checked(name_len(body)? + TYPE_AND_CLASS_LEN)?;
        let edns = match header[4..] {
            [0, 1, 0, 0, 0, 0, 0, 0] if rest.is_empty() => None,
            [0, 1, 0, 0, 0, 0, 0, 1] => Some(PlainEdns::parse(rest)?),
            _ => return None,
        };
        Some(Self { header, question, edns })
    }

    pub fn name(&self) -> &'a [u8] {
        &self.question[..self.question.len() - TYPE_AND_CLASS_LEN]
    }

    /// The question with its name in lower case.
    pub fn canonical_question<'b>(&self, buffer: &'b mut [u8; QUESTION_MAX]) -> &'b [u8] {
        let canonical = &mut buffer[..self.question.len()];
        canonical.copy_from_slice(self.question);
        // No length of a label is a letter, but a type may be.
        canonical[..self.name().len()].make_ascii_lowercase();
        canonical
    }

    /// The largest response that the client accepts, without the OPT record.
    pub fn room(&self, transport: Transport) -> usize {
        let size = match transport {
            Transport::Tcp => TCP_MAX,
            Transport::Udp => self.edns.map_or(UDP_PLAIN_MAX, |edns| usize::from(edns.size)),
        };
        size - self.edns.map_or(0, |_| OPT_LEN)
    }
}

impl PlainEdns {
    /// The OPT record of a response.
    pub fn record(self) -> [u8; OPT_LEN] {
        let [size_high, size_low] = self.size.to_be_bytes();
        [0, 0, TYPE_OPT, size_high, size_low, 0, 0, if self.is_dnssec_ok { DNSSEC_OK } else { 0 }, 0, 0, 0]
    }

    /// For responses of a zone that is not signed.
    pub fn without_dnssec(self) -> Self {
        Self { is_dnssec_ok: false, ..self }
    }

    fn parse(record: &[u8]) -> Option<Self> {
        let (fixed, mut options) = record.split_first_chunk::<OPT_LEN>()?;
        let [0, 0, TYPE_OPT, size_high, size_low, 0, 0, flags, _, length @ ..] = *fixed else { return None };
        if usize::from(u16::from_be_bytes(length)) != options.len() {
            return None;
        }
        while !options.is_empty() {
            let [0, OPTION_COOKIE | OPTION_PADDING, high, low, rest @ ..] = options else { return None };
            options = rest.get(usize::from(u16::from_be_bytes([*high, *low]))..)?;
        }
        let size = udp_size(u16::from_be_bytes([size_high, size_low]));
        Some(Self { size, is_dnssec_ok: flags & DNSSEC_OK != 0 })
    }
}

/// The length of the name at the start of `bytes`. `None` if it is invalid or compressed.
fn name_len(bytes: &[u8]) -> Option<usize> {
    let mut at = 0;
    while at < NAME_MAX {
        match *bytes.get(at)? {
            0 => return Some(at + 1),
            length @ 1..=LABEL_MAX => at += 1 + usize::from(length),
            _ => return None,
        }
    }
    None
}
