//! Processes DNS requests and responses as bytes: validation, EDNS and size limits, independent of the
//! question.

use crate::answer::{Answer, answer};
use crate::zone::Zone;
use hickory_proto::op::{Edns, Message, MessageType, Metadata, OpCode, ResponseCode};
use hickory_proto::rr::Record;

/// How the request arrived, which limits the size of the response.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Transport {
    Udp,
    Tcp,
}

/// Maximum size for clients without EDNS (RFC 1035 4.2.1).
pub(crate) const UDP_PLAIN_MAX: usize = 512;
/// Largest UDP response, even if the client accepts more; beyond that TCP is more reliable.
const UDP_EDNS_MAX: u16 = 4_096;
pub(crate) const TCP_MAX: usize = 65_535;
/// More records than this do not fit into any message; not even trying to encode them bounds the work.
const ANSWERS_MAX: usize = 4_096;
pub(crate) const HEADER_LEN: usize = 12;

/// Answers a request. `None` if no response is appropriate: for responses, and for data shorter than a
/// header.
pub fn respond(request: &[u8], zone: &Zone, transport: Transport, seed: u64) -> Option<Vec<u8>> {
    let is_response = request.get(2)? & 0x80 != 0;
    if request.len() < HEADER_LEN || is_response {
        return None;
    }
    match Message::from_vec(request) {
        Ok(request) => encode(response_to(&request, zone, seed), size_max(&request, transport)),
        Err(_) => header_only(request, ResponseCode::FormErr),
    }
}

/// A response without records that echoes the question.
pub(crate) fn empty_response(request: &Message) -> Message {
    let mut response = Message::new(request.metadata.id, MessageType::Response, request.metadata.op_code);
    response.metadata = Metadata::response_from_request(&request.metadata);
    response.queries = request.queries.clone();
    response.edns = request.edns.as_ref().map(echo_edns);
    response
}

fn response_to(request: &Message, zone: &Zone, seed: u64) -> Message {
    let mut response = empty_response(request);
    match refusal(request) {
        Some(code) => response.metadata.response_code = code,
        None => fill(&mut response, answer(&request.queries[0], zone, seed)),
    }
    response
}

/// Response code for requests that are refused without a lookup.
fn refusal(request: &Message) -> Option<ResponseCode> {
    if request.edns.as_ref().is_some_and(|edns| edns.version() != 0) {
        return Some(ResponseCode::BADVERS);
    }
    if request.metadata.op_code != OpCode::Query {
        return Some(ResponseCode::NotImp);
    }
    (request.queries.len() != 1).then_some(ResponseCode::FormErr)
}

pub(crate) fn fill(response: &mut Message, answer: Answer) {
    response.metadata.response_code = answer.code;
    response.metadata.authoritative = answer.authoritative;
    response.answers = answer.answers;
    response.authorities = answer.authorities;
    response.additionals = answer.additionals;
}

fn echo_edns(requested: &Edns) -> Edns {
    let mut edns = Edns::new();
    edns.set_version(0).set_max_payload(udp_size(requested.max_payload()));
    edns
}

/// The largest datagram for a client that announces this size.
pub(crate) fn udp_size(announced: u16) -> u16 {
    announced.clamp(UDP_PLAIN_MAX as u16, UDP_EDNS_MAX)
}

pub(crate) fn size_max(request: &Message, transport: Transport) -> usize {
    match (transport, &request.edns) {
        (Transport::Tcp, _) => TCP_MAX,
        (Transport::Udp, None) => UDP_PLAIN_MAX,
        (Transport::Udp, Some(edns)) => usize::from(udp_size(edns.max_payload())),
    }
}

/// Encodes a message within the size limit. Additional records are dropped first, then answers; only
/// missing answers set the TC bit (RFC 2181 9).
pub(crate) fn encode(mut message: Message, limit: usize) -> Option<Vec<u8>> {
    if message.answers.len() > ANSWERS_MAX {
        message.answers.truncate(ANSWERS_MAX);
        message.metadata.truncation = true;
    }
    if let Some(bytes) = encode_within(&message, limit) {
        return Some(bytes);
    }
    message.additionals.clear();
    if !message.answers.is_empty() {
        message.authorities.clear();
    }
    encode_within(&message, limit).or_else(|| encode_truncated(message, limit))
}

/// Encodes as many answers as fit, found by bisection.
fn encode_truncated(mut message: Message, limit: usize) -> Option<Vec<u8>> {
    let answers: Vec<Record> = std::mem::take(&mut message.answers);
    message.metadata.truncation = true;
    message.authorities.clear();
    let mut best = encode_within(&message, limit);
    let mut fits = 0;
    let mut too_many = answers.len();
    while too_many - fits > 1 {
        let middle = fits + (too_many - fits) / 2;
        message.answers = answers[..middle].to_vec();
        match encode_within(&message, limit) {
            Some(bytes) => (best, fits) = (Some(bytes), middle),
            None => too_many = middle,
        }
    }
    best
}

/// `None` if the message is too long. The encoder truncates by itself at 64 KiB and then sets the TC
/// bit.
fn encode_within(message: &Message, limit: usize) -> Option<Vec<u8>> {
    const FLAGS_TC: u8 = 0x02;
    let bytes = message.to_vec().ok().filter(|bytes| bytes.len() <= limit)?;
    let cut = bytes.get(2)? & FLAGS_TC != 0 && !message.metadata.truncation;
    (!cut).then_some(bytes)
}

/// Response of a server that has no data yet: the client should ask another server or retry, and cache
/// nothing. It echoes the question, because resolvers discard other responses and wait for their timeout.
pub fn unavailable(request: &[u8]) -> Option<Vec<u8>> {
    let is_response = request.get(2)? & 0x80 != 0;
    if request.len() < HEADER_LEN || is_response {
        return None;
    }
    let echoed = Message::from_vec(request).ok().and_then(|request| {
        let mut response = empty_response(&request);
        response.metadata.response_code = ResponseCode::ServFail;
        encode_within(&response, UDP_PLAIN_MAX)
    });
    echoed.or_else(|| header_only(request, ResponseCode::ServFail))
}

/// A response that consists only of a header, for a request that was not parsed.
fn header_only(request: &[u8], code: ResponseCode) -> Option<Vec<u8>> {
    let id = u16::from_be_bytes([*request.first()?, *request.get(1)?]);
    let op_code = OpCode::from_u8((request.get(2)? >> 3) & 0x0f);
    let mut response = Message::new(id, MessageType::Response, op_code);
    response.metadata.response_code = code;
    response.to_vec().ok()
}
