//! Examples of messages, and the fuzz targets without a fuzzer: on mutations of their corpus from a fixed seed.

use http_codec::{
    Framing, Headers, OutgoingRequest, ParseError, RequestHead, ResponseHead, Version, encode_chunk_size,
    encode_last_chunk, name,
};
use proptest::prelude::*;
use proptest::sample::{Index, select};
use proptest::test_runner::RngSeed;

#[path = "../fuzz/src/lib.rs"]
mod targets;

fn request(text: impl AsRef<[u8]>) -> Result<RequestHead, ParseError> {
    let mut head = RequestHead::default();
    assert_eq!(head.parse(text.as_ref())?, Some(text.as_ref().len()));
    Ok(head)
}

fn post(lines: &str) -> Result<RequestHead, ParseError> {
    request(format!("POST / HTTP/1.1\r\nHost: h\r\n{lines}\r\n\r\n"))
}

fn response(text: &str, method: &str) -> Result<ResponseHead, ParseError> {
    let mut head = ResponseHead::default();
    assert_eq!(head.parse(text.as_bytes(), method)?, Some(text.len()));
    Ok(head)
}

fn lines(lines: &[(&str, &str)]) -> Headers {
    lines.iter().copied().collect()
}

#[test]
fn targets_that_go_accepts_pass_unchanged() {
    for (line, host, target) in [
        (&br#"GET /x?q={"a":1} HTTP/1.1"#[..], "h", r#"/x?q={"a":1}"#),
        ("GET /<é>|^`\\?<%zz> HTTP/1.1".as_bytes(), "h", "/<é>|^`\\?<%zz>"),
        (b"GET /\xe9?\xff HTTP/1.1", "h", "/%E9?%FF"),
        (b"\r\nGET /a#b HTTP/1.2", "h", "/a"),
        (b"PROPFIND http://user:secret@other:81/a?b HTTP/1.1", "other:81", "/a?b"),
        (b"GET HTTP://other?b HTTP/1.1", "other", "/?b"),
        (b"OPTIONS * HTTP/1.1", "h", "*"),
    ] {
        let head = request([line, b"\r\nHost: h\r\n\r\n"].concat()).unwrap();
        assert_eq!((&*head.host, &*head.target), (host, target));
    }
}

#[test]
fn malformed_request_lines_and_hosts_are_refused() {
    for (text, error) in [
        ("GET /a b HTTP/1.1\r\nHost: h", ParseError::Target),
        ("GET  / HTTP/1.1\r\nHost: h", ParseError::Target),
        ("GET /\ta HTTP/1.1\r\nHost: h", ParseError::Target),
        ("GET a HTTP/1.1\r\nHost: h", ParseError::Target),
        ("GET /", ParseError::StartLine),
        ("GET / HTTP/1.1 \r\nHost: h", ParseError::StartLine),
        ("\x16\x03\x01", ParseError::StartLine),
        ("GET / HTTP/3.0\r\nHost: h", ParseError::Version),
        ("GET / HTTP/1.1", ParseError::MissingHost),
        ("GET / HTTP/1.1\r\nHost: a\r\nHost: a", ParseError::Host),
        ("GET / HTTP/1.1\r\nHost: a/b", ParseError::Host),
        ("GET / HTTP/1.1\r\nHost: a@b", ParseError::Host),
    ] {
        assert_eq!(request(format!("{text}\r\n\r\n")), Err(error), "{text:?}");
    }
}

#[test]
fn a_request_has_one_length_or_is_refused() {
    use ParseError::*;
    for (lines, expected) in [
        ("X: 1", Ok(Framing::Empty)),
        ("Content-Length:\t007 ", Ok(Framing::Length(7))),
        ("Content-Length: 7\r\ncontent-length: 7", Ok(Framing::Length(7))),
        ("TRANSFER-ENCODING: Chunked", Ok(Framing::Chunked)),
        ("Content-Length: 7\r\nContent-Length: 8", Err(ContentLength)),
        ("Content-Length: 7, 7", Err(ContentLength)),
        ("Content-Length: +7", Err(ContentLength)),
        ("Content-Length: 0x7", Err(ContentLength)),
        ("Content-Length:", Err(ContentLength)),
        ("Content-Length: 9223372036854775808", Err(ContentLength)),
        ("Content-Length: 7\r\nTransfer-Encoding: chunked", Err(AmbiguousLength)),
        ("Transfer-Encoding: chunked\r\nTransfer-Encoding: chunked", Err(TransferCoding)),
        ("Transfer-Encoding: identity", Err(TransferCoding)),
        ("Transfer-Encoding: chunked, gzip", Err(TransferCoding)),
        ("Transfer-Encoding: \x0bchunked", Err(Field)),
        ("Transfer-Encoding : chunked", Err(Field)),
        ("Transfer-Encoding:\r\n chunked", Err(Field)),
        ("X: 1\r\n Transfer-Encoding: chunked", Err(Field)),
        ("X: 1\rTransfer-Encoding: chunked", Err(Field)),
        ("X: 1\r\n \r\nContent-Length: 7", Err(Field)),
        ("X: \0", Err(Field)),
        (": 1", Err(Field)),
    ] {
        assert_eq!(post(lines).map(|head| head.framing), expected, "{lines:?}");
    }
    assert_eq!(request("POST / HTTP/1.0\r\nTransfer-Encoding: chunked\r\n\r\n"), Err(AmbiguousLength));
    assert_eq!(post(&["X: 1"; 1024].join("\r\n")), Err(TooLarge));
}

#[test]
fn unusual_lines_are_sent_on_in_the_usual_form() {
    let head = request("POST / HTTP/1.1\nHost: h\nX-Long: a\r\n\t b\nX-Empty:\n\n").unwrap();
    let mut sent = Vec::new();
    let headers = &head.headers;
    OutgoingRequest { method: "POST", host: "h", path: "/a b", query: None, headers, framing: head.framing }
        .encode(&mut sent);
    let expected = "POST /a%20b HTTP/1.1\r\nhost: h\r\nX-Long: a b\r\nX-Empty: \r\ncontent-length: 0\r\n\r\n";
    assert_eq!(String::from_utf8_lossy(&sent), expected);
    let head = response("HTTP/1.1  200\nX-A : 1\nTwo Words: 2\n\n", "GET").unwrap();
    assert_eq!(head.headers, lines(&[("x-a", "1")]));
}

#[test]
fn a_response_says_where_it_ends_and_whether_its_connection_lasts() {
    for (method, text, expected) in [
        ("GET", "1.1 200 OK\r\nContent-Length: 3, 3", Ok((Framing::Length(3), true))),
        ("GET", "1.1 200 OK", Ok((Framing::UntilClose, false))),
        ("GET", "1.0 200 OK\r\nContent-Length: 3", Ok((Framing::Length(3), false))),
        ("GET", "1.0 200 OK\r\nContent-Length: 3\r\nConnection: Keep-Alive", Ok((Framing::Length(3), true))),
        ("GET", "1.1 200 OK\r\nContent-Length: 3\r\nTransfer-Encoding: chunked", Ok((Framing::Chunked, false))),
        ("GET", "1.1 304 \r\nContent-Length: 3", Ok((Framing::Empty, true))),
        ("GET", "1.1 204\r\nConnection: a, close", Ok((Framing::Empty, false))),
        ("HEAD", "1.1 200 OK\r\nTransfer-Encoding: chunked", Ok((Framing::Empty, true))),
        ("GET", "1.1 200 OK\r\nContent-Length: -1", Err(ParseError::ContentLength)),
        ("GET", "1.1 200 OK\r\nTransfer-Encoding: gzip", Err(ParseError::TransferCoding)),
        ("GET", "1.1 099 OK", Err(ParseError::StartLine)),
        ("GET", "1.1 2000", Err(ParseError::StartLine)),
    ] {
        let head = response(&format!("HTTP/{text}\r\n\r\n"), method);
        assert_eq!(head.map(|head| (head.framing, head.keep_alive)), expected, "{text:?}");
    }
    let mut sent = Vec::new();
    response("HTTP/1.0 200 Fine\r\nContent-Length: 3\r\n\r\n", "HEAD").unwrap().encode(Version::Http11, &mut sent);
    assert_eq!(sent, b"HTTP/1.1 200 Fine\r\ncontent-length: 3\r\n\r\n");
}

#[test]
fn chunks_are_read_strictly() {
    let decode = |text: &str| targets::decode(Framing::Chunked, text.as_bytes(), 3);
    let body = decode("2 ;a=b\r\nab\r\n00A\r\n0123456789\r\n0\r\nX-Sum: 1\r\nContent-Length: 9\r\n\r\nGET").unwrap();
    assert_eq!((&body.data[..], body.trailers), (&b"ab0123456789"[..], Some(lines(&[("x-sum", "1")]))));
    for text in
        ["2\nab\r\n", "2;\nx\r\nab\r\n", "2\r\nab\n", "2\r\nabc\r\n", "0x2\r\nab\r\n", " 2\r\nab\r\n", "-2\r\n", "\r\n"]
    {
        assert_eq!(decode(&format!("{text}0\r\n\r\n")), Err(ParseError::Chunk), "{text:?}");
    }
    assert_eq!(decode("10000000000000002\r\nab\r\n0\r\n\r\n"), Err(ParseError::Chunk));
    assert_eq!(decode(&format!("1;{}\r\na\r\n", "x".repeat(1000)).repeat(20)), Err(ParseError::Chunk));
    assert_eq!([decode("0\r\n\n"), decode("0\r\nX: 1\n\r\n")], [Err(ParseError::Field), Err(ParseError::Field)]);
    assert_eq!(decode(&format!("0\r\nX: {}", "x".repeat(20_000))), Err(ParseError::TooLarge));
    assert_eq!(decode("2\r\nab\r\n"), Err(ParseError::Truncated));
}

#[test]
fn headers_are_edited_without_regard_to_case() {
    let mut headers = lines(&[("Cookie", "a=1"), ("X-A", "1"), ("COOKIE", " b=2"), ("x-a", "2"), ("X-B", "1")]);
    headers.join(name::COOKIE, b"; ", None);
    headers.set("X-a", "3\r\nForged: 1");
    headers.remove("x-b");
    assert_eq!(headers, lines(&[("cookie", "a=1; b=2"), ("x-a", "3  Forged: 1")]));
}

#[test]
fn hop_by_hop_headers_are_removed() {
    let text = "Connection: keep-alive\r\nConnection: Upgrade, X-Private, content-length\r\nUpgrade: websocket\r\n\
                x-private: 1\r\nKeep-Alive: 5\r\nContent-Length: 5\r\nAccept: */*";
    let mut head = post(text).unwrap();
    head.headers.remove_hop_by_hop();
    assert_eq!((head.headers, head.framing), (lines(&[("host", "h"), ("accept", "*/*")]), Framing::Length(5)));
}

/// One of the inputs, with a few ranges replaced.
fn mutated(inputs: [&'static [u8]; 2]) -> impl Strategy<Value = Vec<u8>> {
    let byte = prop_oneof![any::<u8>(), select(&b" \t:;,/019aF\r\n\r\n"[..])];
    let edit = (any::<Index>(), 0_usize..3, proptest::collection::vec(byte, 0..3));
    (select(inputs.to_vec()), proptest::collection::vec(edit, 0..4)).prop_map(|(input, edits)| {
        let mut bytes = input.to_vec();
        for (start, length, replacement) in edits {
            let start = start.index(bytes.len());
            bytes.splice(start..bytes.len().min(start + length), replacement);
        }
        bytes
    })
}

const REQUESTS: [&[u8]; 2] =
    [include_bytes!("../fuzz/corpus/http_request/chunked"), include_bytes!("../fuzz/corpus/http_request/length")];
const RESPONSES: [&[u8]; 2] =
    [include_bytes!("../fuzz/corpus/http_response/chunked"), include_bytes!("../fuzz/corpus/http_response/length")];

#[test]
fn the_corpus_is_valid() {
    assert!(REQUESTS.iter().all(|bytes| matches!(RequestHead::default().parse(bytes), Ok(Some(_)))));
    assert!(RESPONSES.iter().all(|bytes| matches!(ResponseHead::default().parse(bytes, "GET"), Ok(Some(_)))));
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 1000, rng_seed: RngSeed::Fixed(1), failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn mutated_messages_keep_the_properties(request in mutated(REQUESTS), response in mutated(RESPONSES)) {
        targets::request(&request);
        targets::response(&response);
    }

    #[test]
    fn encoded_chunks_are_decoded(sizes in proptest::collection::vec(1_usize..5000, 0..4)) {
        let mut sent = Vec::new();
        for size in &sizes {
            encode_chunk_size(*size, &mut sent);
            sent.extend([&vec![b'x'; *size][..], b"\r\n"].concat());
        }
        encode_last_chunk(None, &mut sent);
        let body = targets::decode(Framing::Chunked, &sent, 1000).unwrap();
        prop_assert_eq!((body.data.len(), body.length), (sizes.iter().sum(), sent.len()));
    }
}
