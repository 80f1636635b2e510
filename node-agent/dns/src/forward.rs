//! Forwards queries for names that the zone does not have to another server. Only the id is changed, and the response
//! has to repeat it.

use crate::respond::HEADER_LEN;
use crate::zone::Zone;
use hickory_proto::op::{Query, ResponseCode};
use hickory_proto::rr::RecordType;
use hickory_proto::serialize::binary::{BinDecodable, BinDecoder};

const RESPONSE: u8 = 0x80;
const OP_CODE: u8 = 0x78;
const RECURSION_DESIRED: u8 = 0x01;
const RECURSION_AVAILABLE: u8 = 0x80;

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ForwardedQuery {
    request: Vec<u8>,
    /// End of the question section, which begins after the header.
    question_end: usize,
    /// The zone may have the name too, so NXDOMAIN from another server is not conclusive.
    may_be_local: bool,
}

impl ForwardedQuery {
    /// Accepts a request for forwarding; `None` if the zone itself answers it, even if only with a refusal.
    pub fn external(request: &[u8], zone: &Zone) -> Option<Self> {
        let (question, end) = question_of(request)?;
        let is_in_overlay = zone.address_of(question.name()).is_some_and(|address| zone.is_in_overlay(address));
        let is_external = !is_in_overlay && zone.origin_of(question.name()).is_none();
        is_external.then(|| Self { request: request.to_vec(), question_end: end, may_be_local: false })
    }

    /// Accepts a request for a name in Consul's domain if the zone's own `answer` to it is NXDOMAIN or SERVFAIL: a
    /// Consul that is still running may know the name.
    pub fn consul_fallback(request: &[u8], answer: &[u8], zone: &Zone) -> Option<Self> {
        let may_be_local = match ResponseCode::from_low(*answer.get(3)?) {
            ResponseCode::NXDomain => false,
            ResponseCode::ServFail => true,
            _ => return None,
        };
        let (question, end) = question_of(request)?;
        let origin = zone.origin_of(question.name())?;
        zone.is_consul_domain(origin).then(|| Self { request: request.to_vec(), question_end: end, may_be_local })
    }

    pub fn with_id(&self, id: u16) -> Vec<u8> {
        [&id.to_be_bytes()[..], &self.request[2..]].concat()
    }

    /// The response for the client, if `bytes` is a valid response to this question and id.
    pub fn accept_response(&self, id: u16, bytes: &[u8]) -> Option<Vec<u8>> {
        let (header, question) = (bytes.first_chunk::<HEADER_LEN>()?, bytes.get(HEADER_LEN..self.question_end)?);
        let is_answer = header[..2] == id.to_be_bytes() && header[2] & RESPONSE != 0;
        let repeats = question.eq_ignore_ascii_case(&self.request[HEADER_LEN..self.question_end]);
        (is_answer && repeats).then(|| {
            if self.may_be_local && ResponseCode::from_low(header[3]) == ResponseCode::NXDomain {
                return self.servfail();
            }
            let mut answer = bytes.to_vec();
            answer[..2].copy_from_slice(&self.request[..2]);
            answer[3] |= RECURSION_AVAILABLE;
            answer
        })
    }

    /// The response if no server answers. It contains the question, because C libraries ignore responses
    /// without it.
    pub fn servfail(&self) -> Vec<u8> {
        let mut failure = self.request[..self.question_end].to_vec();
        failure[2] = RESPONSE | self.request[2] & RECURSION_DESIRED;
        failure[3] = RECURSION_AVAILABLE | ResponseCode::ServFail.low();
        // One question and no records.
        failure[6..HEADER_LEN].fill(0);
        failure
    }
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
    let code = answer.get(3).map(|flags| ResponseCode::from_low(*flags));
    !matches!(code, None | Some(ResponseCode::ServFail | ResponseCode::NotImp | ResponseCode::Refused))
}
