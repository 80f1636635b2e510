//! One answer in wire format, from which responses are put together: with the client's id and spelling, the records in
//! random order, and as many as the client has room for.

use crate::answer::{Answer, SOA_EXPIRE, SOA_MINIMUM, SOA_REFRESH, SOA_RETRY};
use crate::name;
use crate::plain_query::{
    AUTHORITATIVE, CHECKING_DISABLED, PlainQuery, RECURSION_DESIRED, RESPONSE, TRUNCATED, TYPE_AND_CLASS_LEN,
};
use crate::random::SplitMix;
use crate::respond::{HEADER_LEN, Transport};
use hickory_proto::op::Query;
use hickory_proto::rr::{DNSClass, Name, RData, Record, RecordType};
use std::collections::BTreeMap;

/// Larger answers are not kept.
const BYTES_MAX: usize = 512 << 10;
/// The length of a compressed name that consists of a pointer.
const POINTER_LEN: usize = 2;
/// Where the target begins in an SRV record: after owner, type, class, TTL, length, priority, weight and port.
const SRV_TARGET_AT: usize = POINTER_LEN + 10 + 6;

pub(super) struct Template {
    code: u8,
    /// All records, each without its owner.
    bytes: Vec<u8>,
    /// In the order of the last response. Without any, the response has the SOA record.
    answers: Vec<Slot>,
    /// The addresses of SRV targets.
    glue: Vec<Slot>,
    /// The length of all glue in a response.
    glue_len: usize,
    /// For each SRV target, where the current response has it.
    target_offsets: Vec<u16>,
    /// The length of the zone's domain, with which the question's name and all SRV targets end.
    origin_len: usize,
}

#[derive(Clone, Copy)]
struct Slot {
    start: u32,
    len: u16,
    /// The target of an SRV record, or the owner of glue, as an index into `target_offsets`.
    target: Option<u16>,
}

impl Template {
    /// `None` unless the answer consists of addresses, of SRV records with their addresses, or of the SOA record.
    pub fn new(question: &Query, origin: &Name, answer: &Answer) -> Option<Self> {
        let has_usual_authority = match &answer.authorities[..] {
            [] => !answer.answers.is_empty(),
            [Record { data: RData::SOA(soa), .. }] => answer.answers.is_empty() && soa.rname != *origin,
            _ => false,
        };
        if !has_usual_authority || question.query_type() == RecordType::ANY {
            return None;
        }
        let mut bytes = Vec::new();
        let mut targets = BTreeMap::new();
        let mut answers = Vec::with_capacity(answer.answers.len());
        for record in &answer.answers {
            let next = u16::try_from(targets.len()).ok()?;
            let target = match &record.data {
                RData::SRV(srv) => Some(*targets.entry(name::wire(&srv.target)).or_insert(next)),
                _ => None,
            };
            answers.push(Slot::append(record, target, &mut bytes)?);
        }
        let glue = |record: &Record| Slot::append(record, Some(*targets.get(&name::wire(&record.name))?), &mut bytes);
        let glue: Vec<Slot> = answer.additionals.iter().map(glue).collect::<Option<_>>()?;
        bytes.shrink_to_fit();
        let template = Self {
            code: answer.code.low(),
            bytes,
            answers,
            glue_len: glue.iter().map(Slot::record_len).sum(),
            glue,
            target_offsets: vec![0; targets.len()],
            origin_len: name::wire(origin).len(),
        };
        (template.heap_bytes() <= BYTES_MAX).then_some(template)
    }

    pub fn heap_bytes(&self) -> usize {
        let slots = self.answers.capacity() + self.glue.capacity();
        self.bytes.len() + slots * size_of::<Slot>() + size_of_val(&self.target_offsets[..])
    }

    /// Appends a response to `out`. Like the general path, it leaves out glue before it truncates answers.
    pub fn write(&mut self, query: &PlainQuery<'_>, serial: u32, random: &mut SplitMix, out: &mut Vec<u8>) {
        let start = out.len();
        let end = start + query.room(Transport::Udp);
        out.extend_from_slice(query.header);
        out.extend_from_slice(query.question);
        let answers = self.write_answers(query, start..end, random, out);
        let is_complete = answers == self.answers.len();
        let has_glue = is_complete && out.len() + self.glue_len <= end;
        let glue = if has_glue { &self.glue[..] } else { &[] };
        for slot in glue {
            let owner = slot.target.map_or(0, |target| self.target_offsets[usize::from(target)]);
            slot.write(usize::from(owner), &self.bytes, out);
        }
        if self.answers.is_empty() {
            write_soa(HEADER_LEN + query.question.len() - TYPE_AND_CLASS_LEN - self.origin_len, serial, out);
        }
        if let Some(edns) = query.edns {
            out.extend_from_slice(&edns.without_dnssec().record());
        }
        let header = &mut out[start..start + HEADER_LEN];
        header[2] = RESPONSE | AUTHORITATIVE | header[2] & RECURSION_DESIRED | if is_complete { 0 } else { TRUNCATED };
        header[3] = header[3] & CHECKING_DISABLED | self.code;
        header[6..8].copy_from_slice(&(answers as u16).to_be_bytes());
        header[8..10].copy_from_slice(&u16::from(self.answers.is_empty()).to_be_bytes());
        header[10..].copy_from_slice(&(glue.len() as u16 + u16::from(query.edns.is_some())).to_be_bytes());
    }

    /// Draws records at random until all are written or `message` is full. Returns their number.
    fn write_answers(
        &mut self,
        query: &PlainQuery<'_>,
        message: std::ops::Range<usize>,
        random: &mut SplitMix,
        out: &mut Vec<u8>,
    ) -> usize {
        let origin = &query.name()[query.name().len() - self.origin_len..];
        let count = self.answers.len();
        for written in 0..count {
            self.answers.swap(written, written + random.below(count - written));
            let slot = self.answers[written];
            let at = out.len();
            if at + slot.record_len() > message.end {
                return written;
            }
            slot.write(HEADER_LEN, &self.bytes, out);
            if let Some(target) = slot.target {
                self.target_offsets[usize::from(target)] = (at - message.start + SRV_TARGET_AT) as u16;
                // A target must not be compressed (RFC 2782), so it gets the question's spelling by a copy.
                out[at + slot.record_len() - origin.len()..].copy_from_slice(origin);
            }
        }
        count
    }
}

impl Slot {
    /// Encodes a record. `None` if it has another type than A, AAAA and SRV.
    fn append(record: &Record, target: Option<u16>, bytes: &mut Vec<u8>) -> Option<Self> {
        let data = match &record.data {
            RData::A(address) => address.octets().to_vec(),
            RData::AAAA(address) => address.octets().to_vec(),
            RData::SRV(srv) => {
                let numbers = [srv.priority, srv.weight, srv.port].map(u16::to_be_bytes);
                [numbers.as_flattened(), &name::wire(&srv.target)].concat()
            }
            _ => return None,
        };
        let start = bytes.len();
        write_fields(record.record_type(), record.ttl, data.len(), bytes);
        bytes.extend(data);
        Some(Self { start: u32::try_from(start).ok()?, len: (bytes.len() - start) as u16, target })
    }

    fn record_len(&self) -> usize {
        POINTER_LEN + usize::from(self.len)
    }

    /// Writes the record, whose owner is at this offset of the message.
    fn write(&self, owner: usize, bytes: &[u8], out: &mut Vec<u8>) {
        out.extend_from_slice(&pointer(owner));
        out.extend_from_slice(&bytes[self.start as usize..][..usize::from(self.len)]);
    }
}

/// Writes the SOA record of the zone whose name is at this offset of the message.
fn write_soa(origin: usize, serial: u32, out: &mut Vec<u8>) {
    let origin = pointer(origin);
    let numbers = [serial, SOA_REFRESH as u32, SOA_RETRY as u32, SOA_EXPIRE as u32, SOA_MINIMUM].map(u32::to_be_bytes);
    let data: [&[u8]; 5] = [b"\x02ns", &origin, b"\x0ahostmaster", &origin, numbers.as_flattened()];
    out.extend_from_slice(&origin);
    write_fields(RecordType::SOA, SOA_MINIMUM, data.iter().map(|part| part.len()).sum(), out);
    data.iter().for_each(|part| out.extend_from_slice(part));
}

/// Writes what is between a record's owner and its data.
fn write_fields(kind: RecordType, ttl: u32, data_len: usize, out: &mut Vec<u8>) {
    out.extend_from_slice(&u16::from(kind).to_be_bytes());
    out.extend_from_slice(&u16::from(DNSClass::IN).to_be_bytes());
    out.extend_from_slice(&ttl.to_be_bytes());
    out.extend_from_slice(&(data_len as u16).to_be_bytes());
}

fn pointer(offset: usize) -> [u8; POINTER_LEN] {
    (0xc000 | offset as u16).to_be_bytes()
}
