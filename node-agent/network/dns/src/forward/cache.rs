//! Caches the responses of other servers for as long as their records live.
//!
//! A response is stored whole, under its question and the flags that can change it. Its records therefore never answer
//! another question, so a server can say nothing about names that it was not asked for.

use super::ForwardedQuery;
use crate::bounded_map::BoundedMap;
use crate::plain_query::{
    AUTHENTIC_DATA, AUTHORITATIVE, CHECKING_DISABLED, PlainQuery, QUESTION_MAX, RECURSION_DESIRED,
};
use crate::respond::{HEADER_LEN, Transport};
use hickory_proto::op::{Message, Query, ResponseCode};
use hickory_proto::rr::{Name, RData, Record, RecordType};
use hickory_proto::serialize::binary::{BinDecodable, BinDecoder};
use std::ops::Range;
use std::time::Duration;

const BYTES_MAX: usize = 4 << 20;
const RESPONSE_BYTES_MAX: usize = 16 << 10;
/// Longer lifetimes are cut, which bounds how long a mistake is served.
const TTL_MAX: u32 = 3_600;
const NEGATIVE_TTL_MAX: u32 = 300;
/// The lengths of a record's TTL, and of that and the length of its data, which follow each other.
const TTL_LEN: usize = 4;
const TTL_AND_LENGTH_LEN: usize = TTL_LEN + 2;

/// Times are given as the distance from any fixed point.
pub struct ResponseCache {
    entries: BoundedMap<Entry>,
}

struct Entry {
    /// Without its OPT record, which belongs to one exchange (RFC 6891 6.1.1).
    response: Vec<u8>,
    /// Where each TTL is, and its value when the response was stored.
    ttls: Vec<(usize, u32)>,
    /// Where the addresses that answer the question are. They rotate, as most servers make them.
    addresses: Vec<Range<usize>>,
    hits: usize,
    stored_at: Duration,
    /// The least of the TTLs.
    lifetime: u32,
}

/// Where a record's parts are in a message.
struct RecordSpan {
    start: usize,
    kind: RecordType,
    data: Range<usize>,
}

impl Default for ResponseCache {
    fn default() -> Self {
        Self { entries: BoundedMap::new(BYTES_MAX) }
    }
}

impl ResponseCache {
    /// The response that [`ForwardedQuery::accept_response`] would return, if one is stored and fits the transport.
    pub fn get(&mut self, query: &ForwardedQuery, transport: Transport, now: Duration) -> Option<Vec<u8>> {
        let query = PlainQuery::parse(&query.request)?;
        let key = key_of(&query);
        let entry = self.entries.get_mut(&key)?;
        let age = u32::try_from(now.saturating_sub(entry.stored_at).as_secs()).unwrap_or(u32::MAX);
        if age >= entry.lifetime {
            self.entries.remove(&key);
            return None;
        }
        (entry.response.len() <= query.room(transport)).then(|| entry.respond(&query, age))
    }

    /// Stores an accepted response, if it may be reused.
    pub fn insert(&mut self, query: &ForwardedQuery, response: &[u8], now: Duration) {
        if let Some(query) = PlainQuery::parse(&query.request)
            && let Some(entry) = Entry::new(response, now)
        {
            let heap_bytes = entry.response.len() + size_of_val(&entry.ttls[..]) + size_of_val(&entry.addresses[..]);
            self.entries.insert(&key_of(&query), entry, heap_bytes);
        }
    }

    pub fn clear(&mut self) {
        self.entries.clear();
    }

    /// The number of responses, including expired ones that nobody has asked for since.
    pub fn count(&self) -> usize {
        self.entries.count()
    }

    pub fn bytes(&self) -> usize {
        self.entries.bytes()
    }
}

fn key_of(query: &PlainQuery<'_>) -> Vec<u8> {
    let is_dnssec_ok = query.edns.is_some_and(|edns| edns.is_dnssec_ok);
    let flags = query.header[2] & RECURSION_DESIRED | query.header[3] & (AUTHENTIC_DATA | CHECKING_DISABLED);
    [query.canonical_question(&mut [0; QUESTION_MAX]), &[flags, u8::from(is_dnssec_ok)]].concat()
}

impl Entry {
    fn new(response: &[u8], now: Duration) -> Option<Self> {
        let message = Message::from_vec(response).ok().filter(|_| response.len() <= RESPONSE_BYTES_MAX)?;
        let ttl_max = ttl_max(&message)?;
        let mut spans = spans(response, &message)?;
        let mut response = response[..spans.last()?.data.end].to_vec();
        if let Some(opt) = spans.pop_if(|span| span.kind == RecordType::OPT) {
            response.truncate(opt.start);
            response[10..HEADER_LEN].copy_from_slice(&(message.additionals.len() as u16).to_be_bytes());
        }
        // Neither can be removed from the middle of a message.
        if spans.iter().any(|span| matches!(span.kind, RecordType::OPT | RecordType::TSIG)) {
            return None;
        }
        response[2] &= !AUTHORITATIVE;
        let ttl = |span: &RecordSpan| {
            let at = span.data.start - TTL_AND_LENGTH_LEN;
            // A TTL with the highest bit set counts as zero (RFC 2181 8).
            let ttl = i32::from_be_bytes(*response[at..].first_chunk()?);
            Some((at, u32::try_from(ttl).unwrap_or(0).min(ttl_max)))
        };
        let ttls: Vec<(usize, u32)> = spans.iter().map(ttl).collect::<Option<_>>()?;
        let lifetime = ttls.iter().map(|(_, ttl)| *ttl).min().filter(|lifetime| *lifetime > 0)?;
        let kind = message.queries.first()?.query_type();
        let addresses = spans[..message.answers.len()].iter().filter(|span| span.kind == kind && kind.is_ip_addr());
        let addresses: Vec<Range<usize>> = addresses.map(|span| span.data.clone()).collect();
        let is_uniform = addresses.windows(2).all(|pair| pair[0].len() == pair[1].len());
        is_uniform.then_some(Self { response, ttls, addresses, hits: 0, stored_at: now, lifetime })
    }

    fn respond(&mut self, query: &PlainQuery<'_>, age: u32) -> Vec<u8> {
        let mut response = self.response.clone();
        response[..2].copy_from_slice(&query.header[..2]);
        response[HEADER_LEN..][..query.question.len()].copy_from_slice(query.question);
        for (at, ttl) in &self.ttls {
            response[*at..][..TTL_LEN].copy_from_slice(&(ttl - age).to_be_bytes());
        }
        self.hits = self.hits.wrapping_add(1);
        let rotated = self.addresses.iter().cycle().skip(self.hits.checked_rem(self.addresses.len()).unwrap_or(0));
        for (to, from) in self.addresses.iter().zip(rotated) {
            response[to.clone()].copy_from_slice(&self.response[from.clone()]);
        }
        if let Some(edns) = query.edns {
            let additionals = u16::from_be_bytes([response[10], response[11]]) + 1;
            response[10..HEADER_LEN].copy_from_slice(&additionals.to_be_bytes());
            response.extend(edns.record());
        }
        response
    }
}

/// The longest time for which the response may be kept. `None` unless it is complete, all of its answers belong to the
/// question, and it has the records that were asked for or an SOA record that says how long there are none (RFC 2308 5).
fn ttl_max(message: &Message) -> Option<u32> {
    let question = message.queries.first().filter(|_| !message.metadata.truncation)?;
    let names = alias_chain(question.name(), &message.answers);
    let last = *names.last()?;
    let is_wanted =
        |record: &Record| record.record_type() == question.query_type() && record.dns_class == question.query_class();
    let belongs = |record: &Record| match record.record_type() {
        RecordType::CNAME => names.contains(&&record.name),
        RecordType::RRSIG | RecordType::DNAME => names.iter().any(|name| record.name.zone_of(name)),
        _ => is_wanted(record) && record.name == *last,
    };
    if !message.answers.iter().all(belongs) {
        return None;
    }
    let minimum = |record: &Record| match &record.data {
        RData::SOA(soa) if record.name.zone_of(last) => Some(soa.minimum.min(NEGATIVE_TTL_MAX)),
        _ => None,
    };
    match message.metadata.response_code {
        ResponseCode::NoError if message.answers.iter().any(is_wanted) => Some(TTL_MAX),
        ResponseCode::NoError | ResponseCode::NXDomain => message.authorities.iter().find_map(minimum),
        _ => None,
    }
}

/// The name, followed by those that its aliases lead to. Servers list them in this order.
fn alias_chain<'a>(name: &'a Name, answers: &'a [Record]) -> Vec<&'a Name> {
    let mut names = vec![name];
    for record in answers {
        if let RData::CNAME(target) = &record.data
            && names.last() == Some(&&record.name)
        {
            names.push(target);
        }
    }
    names
}

/// Finds the records of `message` in its encoded form.
fn spans(bytes: &[u8], message: &Message) -> Option<Vec<RecordSpan>> {
    let mut decoder = BinDecoder::new(bytes).clone(HEADER_LEN as u16);
    Query::read(&mut decoder).ok()?;
    let counts = message.answers.len() + message.authorities.len() + message.additionals.len();
    let mut next = || {
        let start = decoder.index();
        Name::read(&mut decoder).ok()?;
        let [kind_high, kind_low, .., length_high, length_low] = *decoder.read_slice(10).ok()?.unverified() else {
            return None;
        };
        let data_start = decoder.index();
        decoder.read_slice(usize::from(u16::from_be_bytes([length_high, length_low]))).ok()?;
        let kind = RecordType::from(u16::from_be_bytes([kind_high, kind_low]));
        Some(RecordSpan { start, kind, data: data_start..decoder.index() })
    };
    let pseudo_records = usize::from(message.edns.is_some()) + usize::from(message.signature.is_some());
    (0..counts + pseudo_records).map(|_| next()).collect()
}
