//! Fuzz targets for HTTP/1 messages. Each takes any bytes and panics only if a property is violated.

use http_codec::name::{self, NameSet};
use http_codec::{
    BodyDecoder, Framing, Headers, OutgoingRequest, ParseError, RequestHead, ResponseHead, Version, has_empty_line,
};

const FRAMING: NameSet = NameSet::of(&[name::CONTENT_LENGTH, name::TRANSFER_ENCODING]);

/// A body with the number of bytes that it took.
#[derive(Debug, PartialEq)]
pub struct Body {
    pub data: Vec<u8>,
    pub trailers: Option<Headers>,
    pub length: usize,
}

/// Decodes a body that arrives in pieces of this size, after which the connection closes.
pub fn decode(framing: Framing, input: &[u8], piece: usize) -> Result<Body, ParseError> {
    let mut decoder = BodyDecoder::new(framing);
    let mut data = Vec::new();
    let mut start = 0;
    let mut end = 0;
    while !decoder.is_done() {
        let step = decoder.decode(&input[start..end])?;
        data.extend_from_slice(&input[start + step.skip..][..step.data]);
        start += step.skip + step.data;
        match step.data {
            0 if end == input.len() => decoder.on_close()?,
            0 => end = input.len().min(end.saturating_add(piece)),
            _ => {}
        }
    }
    Ok(Body { data, trailers: decoder.trailers().cloned(), length: start })
}

/// The outcome does not depend on how the bytes are split, and what is sent on is read as the same request.
pub fn request(bytes: &[u8]) {
    let mut head = RequestHead::default();
    let Ok(Some(length)) = head.parse(bytes) else { return };
    check_splits(bytes, length, head.framing, |part| RequestHead::default().parse(part));
    if head.method == "CONNECT" {
        return;
    }
    head.headers.remove_hop_by_hop();
    let RequestHead { method, host, headers, framing, .. } = &head;
    let (path, query) = head.path_and_query();
    let mut sent = Vec::new();
    let mut again = RequestHead::default();
    OutgoingRequest { method, host, path, query, headers, framing: *framing }.encode(&mut sent);
    check_lines(&sent);
    match again.parse(&sent) {
        // The encoder may add two lines.
        Err(ParseError::TooLarge) if headers.len() > 1000 => return,
        parsed => assert_eq!(parsed, Ok(Some(sent.len()))),
    }
    assert_eq!((&again.method, &again.host, &again.target), (method, host, &head.target));
    assert!(again.framing == *framing || (again.framing.is_empty() && framing.is_empty()));
    let others = OutgoingRequest::REPLACED;
    assert!(again.headers.iter_except(others).eq(headers.iter_except(others)));
}

/// The same for a response.
pub fn response(bytes: &[u8]) {
    let mut head = ResponseHead::default();
    let Ok(Some(length)) = head.parse(bytes, "GET") else { return };
    check_splits(bytes, length, head.framing, |part| ResponseHead::default().parse(part, "GET"));
    head.headers.remove_hop_by_hop();
    let mut sent = Vec::new();
    let mut again = ResponseHead::default();
    head.encode(Version::Http11, &mut sent);
    check_lines(&sent);
    assert_eq!(again.parse(&sent, "GET"), Ok(Some(sent.len())));
    assert_eq!((again.status, again.framing), (head.status, head.framing));
    assert!(again.headers.iter_except(FRAMING).eq(head.headers.iter_except(FRAMING)));
}

fn check_splits(
    bytes: &[u8],
    length: usize,
    framing: Framing,
    parse: impl Fn(&[u8]) -> Result<Option<usize>, ParseError>,
) {
    for end in (0..length).rev().take(200) {
        assert_eq!(parse(&bytes[..end]), Ok(None), "after {end} of {length} bytes");
    }
    assert!(has_empty_line(&bytes[..length], length - 1));
    assert_eq!(decode(framing, &bytes[length..], 1), decode(framing, &bytes[length..], usize::MAX));
}

/// Every line ends with CRLF, has no other control character than a tab, and does not continue the previous one.
fn check_lines(head: &[u8]) {
    for line in head.split_inclusive(|byte| *byte == b'\n') {
        let is_plain = |line: &[u8]| http_codec::is_field_value(line) && !matches!(line.first(), Some(b' ' | b'\t'));
        assert!(line.strip_suffix(b"\r\n").is_some_and(is_plain), "{}", head.escape_ascii());
    }
}
