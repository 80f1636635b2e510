//! Forwards queries that the zone cannot answer by itself to another server. Only the id is changed, and the response
//! has to repeat it.

mod cache;

pub use cache::ResponseCache;

use crate::plain_query::{OP_CODE, RECURSION_AVAILABLE, RECURSION_DESIRED, RESPONSE, TYPE_AND_CLASS_LEN};
use crate::respond::{HEADER_LEN, Transport, encode, respond, size_max};
use crate::zone::Zone;
use hickory_proto::op::{Message, Query, ResponseCode};
use hickory_proto::rr::{RData, RecordType};
use hickory_proto::serialize::binary::{BinDecodable, BinDecoder};

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ForwardedQuery {
    /// What the other server is asked.
    request: Vec<u8>,
    /// End of the question section, which begins after the header.
    question_end: usize,
    local: LocalAnswer,
}

/// What the zone itself has to say.
#[derive(Clone, Debug, PartialEq, Eq)]
enum LocalAnswer {
    Nothing,
    /// The response unless the other server knows the name.
    Fallback(Vec<u8>),
    /// A response that ends with an alias, to which the other server's records are added.
    Alias {
        response: Vec<u8>,
        size_max: usize,
    },
}

impl ForwardedQuery {
    /// Accepts a request for forwarding; `None` if the zone itself answers it, even if only with a refusal.
    pub fn external(request: &[u8], zone: &Zone) -> Option<Self> {
        let (question, question_end) = question_of(request)?;
        let is_in_overlay = zone.address_of(question.name()).is_some_and(|address| zone.is_in_overlay(address));
        if is_in_overlay || zone.origin_of(question.name()).is_some() {
            return None;
        }
        // The machines' own network has the first word on their addresses.
        let known = zone.knows_reverse_name(question.name()).then(|| respond(request, zone, Transport::Udp, 0));
        let local = known.flatten().map_or(LocalAnswer::Nothing, LocalAnswer::Fallback);
        Some(Self { request: request.to_vec(), question_end, local })
    }

    /// Accepts a request for a name in Consul's domain if the zone's own `answer` has found nothing, or is SERVFAIL: a
    /// Consul that is still running may know the name.
    pub fn consul_fallback(request: &[u8], answer: &[u8], zone: &Zone) -> Option<Self> {
        let (question, question_end) = question_of(request).filter(|_| has_no_answers(answer))?;
        zone.origin_of(question.name()).filter(|origin| zone.is_consul_domain(origin))?;
        let mut query = Self { request: request.to_vec(), question_end, local: LocalAnswer::Nothing };
        query.local = match code_of(answer)? {
            ResponseCode::NXDomain => LocalAnswer::Nothing,
            // The zone may have the name too, so NXDOMAIN from Consul is not conclusive.
            ResponseCode::ServFail => LocalAnswer::Fallback(query.servfail()),
            ResponseCode::NoError if zone.finds_nothing(&question) => LocalAnswer::Fallback(answer.to_vec()),
            _ => return None,
        };
        Some(query)
    }

    /// Accepts a request for addresses if the zone's own `answer` ends with an alias for a name outside the zone. C
    /// libraries do not follow aliases themselves.
    pub fn alias_target(request: &[u8], answer: &[u8], zone: &Zone, transport: Transport) -> Option<Self> {
        if !begins_with_alias(answer) {
            return None;
        }
        let RData::CNAME(target) = Message::from_vec(answer).ok()?.answers.pop()?.data else { return None };
        let mut message = Message::from_vec(request).ok().filter(|_| zone.origin_of(&target).is_none())?;
        let question = message.queries.first_mut();
        question.filter(|question| question.query_type().is_ip_addr())?.set_name(target.0);
        message.metadata.recursion_desired = true;
        let local = LocalAnswer::Alias { response: answer.to_vec(), size_max: size_max(&message, transport) };
        let request = message.to_vec().ok()?;
        Some(Self { question_end: question_of(&request)?.1, request, local })
    }

    pub fn with_id(&self, id: u16) -> Vec<u8> {
        [&id.to_be_bytes()[..], &self.request[2..]].concat()
    }

    /// `bytes` with the client's id, if that is a response to this question and id.
    pub fn accept_response(&self, id: u16, bytes: &[u8]) -> Option<Vec<u8>> {
        let header = bytes.first_chunk::<HEADER_LEN>()?;
        let is_answer = header[..2] == id.to_be_bytes() && header[2] & (RESPONSE | OP_CODE) == RESPONSE;
        let (name, kind) = bytes.get(HEADER_LEN..self.question_end)?.split_last_chunk::<TYPE_AND_CLASS_LEN>()?;
        let (own_name, own_kind) = self.request[HEADER_LEN..self.question_end].split_last_chunk()?;
        let repeats = header[4..6] == [0, 1] && name.eq_ignore_ascii_case(own_name) && kind == own_kind;
        (is_answer && repeats).then(|| {
            let mut answer = bytes.to_vec();
            answer[..2].copy_from_slice(&self.request[..2]);
            answer[3] |= RECURSION_AVAILABLE;
            answer
        })
    }

    /// The response for the client, given the accepted one of another server, if any has responded.
    pub fn finish(self, accepted: Option<Vec<u8>>) -> Vec<u8> {
        let is_found = |response: &Vec<u8>| code_of(response) == Some(ResponseCode::NoError);
        match self.local {
            LocalAnswer::Nothing => accepted.unwrap_or_else(|| self.servfail()),
            LocalAnswer::Fallback(response) => accepted.filter(is_found).unwrap_or(response),
            LocalAnswer::Alias { response, size_max } => {
                let completed =
                    accepted.filter(is_found).and_then(|found| with_answers_of(&response, &found, size_max));
                completed.unwrap_or(response)
            }
        }
    }

    /// It contains the question, because C libraries ignore responses without it.
    fn servfail(&self) -> Vec<u8> {
        let mut failure = self.request[..self.question_end].to_vec();
        failure[2] = RESPONSE | self.request[2] & RECURSION_DESIRED;
        failure[3] = RECURSION_AVAILABLE | ResponseCode::ServFail.low();
        // One question and no records.
        failure[6..HEADER_LEN].fill(0);
        failure
    }
}

/// Whether the response's first record is an alias. Few are, and parsing all responses would take long.
fn begins_with_alias(response: &[u8]) -> bool {
    let first_type = || {
        let mut decoder = BinDecoder::new(response);
        decoder.read_slice(HEADER_LEN).ok()?;
        Query::read(&mut decoder).ok()?;
        hickory_proto::rr::Name::read(&mut decoder).ok()?;
        RecordType::read(&mut decoder).ok()
    };
    !has_no_answers(response) && first_type() == Some(RecordType::CNAME)
}

fn with_answers_of(response: &[u8], found: &[u8], size_max: usize) -> Option<Vec<u8>> {
    let mut response = Message::from_vec(response).ok()?;
    let found = Message::from_vec(found).ok()?;
    response.metadata.recursion_available = true;
    response.metadata.truncation |= found.metadata.truncation;
    response.answers.extend(found.answers);
    encode(response, size_max)
}

/// The request's question and where it ends, if that is the request's only one and is not a zone transfer.
pub(crate) fn question_of(request: &[u8]) -> Option<(Query, usize)> {
    let header = request.first_chunk::<HEADER_LEN>()?;
    let is_query = header[2] & (RESPONSE | OP_CODE) == 0;
    if !is_query || header[4..6] != [0, 1] {
        return None;
    }
    let mut decoder = BinDecoder::new(request).clone(HEADER_LEN as u16);
    let question = Query::read(&mut decoder).ok()?;
    let is_transfer = matches!(question.query_type(), RecordType::AXFR | RecordType::IXFR);
    (!is_transfer).then(|| (question, decoder.index()))
}

/// Whether a response says something about the name. If it only reports a problem of the server,
/// another server may know more.
pub fn is_conclusive(answer: &[u8]) -> bool {
    !matches!(code_of(answer), None | Some(ResponseCode::ServFail | ResponseCode::NotImp | ResponseCode::Refused))
}

pub fn has_no_answers(response: &[u8]) -> bool {
    response.get(6..8) == Some(&[0, 0])
}

pub(crate) fn code_of(response: &[u8]) -> Option<ResponseCode> {
    response.get(3).map(|flags| ResponseCode::from_low(*flags))
}
