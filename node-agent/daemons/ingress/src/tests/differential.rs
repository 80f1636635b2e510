//! Compares our HTTP/1 parser with hyper's on generated pipelines of requests, most of which are slightly wrong.

use http_body_util::{BodyExt, Empty};
use http_codec::{BodyDecoder, OutgoingRequest, ParseError, RequestHead, encode_chunk_size, encode_last_chunk};
use http_codec::{Framing, name};
use hyper::body::Incoming;
use hyper::service::service_fn;
use hyper::{Request, Response};
use hyper_util::rt::TokioIo;
use proptest::collection::vec;
use proptest::prelude::*;
use proptest::sample::{Index, select};
use std::cell::RefCell;

#[derive(Debug, PartialEq)]
struct Message {
    method: String,
    /// Without those of the connection, the host and the framing; sorted by name.
    headers: Vec<(Vec<u8>, Vec<u8>)>,
    path: String,
    body: Vec<u8>,
}

impl Message {
    fn new<'a>(method: &str, path: &str, headers: impl Iterator<Item = (&'a [u8], &'a [u8])>, body: Vec<u8>) -> Self {
        let headers = headers.map(|(name, value)| (name.to_ascii_lowercase(), value.trim_ascii().to_vec()));
        let ignored = [&b"host"[..], b"content-length", b"transfer-encoding", b"connection"];
        let mut headers: Vec<_> = headers.filter(|(name, _)| !ignored.contains(&&name[..])).collect();
        headers.sort_by_key(|(name, _)| name.clone());
        Self { method: method.to_owned(), headers, path: path.to_owned(), body }
    }
}

/// The complete requests that we find, what we would send on, and the error that ended it.
fn ours(mut input: &[u8]) -> (Vec<Message>, Vec<u8>, Option<ParseError>) {
    let mut messages = Vec::new();
    let mut sent = Vec::new();
    let mut next = || {
        let mut head = RequestHead::default();
        input = &input[head.parse(input)?.ok_or(ParseError::Truncated)?..];
        let mut decoder = BodyDecoder::new(head.framing);
        let mut body = Vec::new();
        while !decoder.is_done() {
            let step = decoder.decode(input)?;
            body.extend_from_slice(&input[step.skip..][..step.data]);
            input = &input[step.skip + step.data..];
            if step.data == 0 {
                decoder.on_close()?;
            }
        }
        head.headers.remove(name::CONNECTION);
        let RequestHead { method, host, headers, framing, .. } = &head;
        let (path, query) = head.path_and_query();
        OutgoingRequest { method, host, path, query, headers, framing: *framing }.encode(&mut sent);
        if *framing == Framing::Chunked && !body.is_empty() {
            encode_chunk_size(body.len(), &mut sent);
            sent.extend([&body[..], b"\r\n"].concat());
        } else {
            sent.extend(&body);
        }
        if *framing == Framing::Chunked {
            encode_last_chunk(None, &mut sent);
        }
        messages.push(Message::new(method, path, headers.iter(), body));
        Ok(head.keep_alive)
    };
    let error = std::iter::repeat_with(&mut next).find(|kept| *kept != Ok(true)).and_then(Result::err);
    (messages, sent, error)
}

/// The complete requests that hyper's server finds.
fn hypers(input: &[u8]) -> Vec<Message> {
    let messages = RefCell::new(Vec::new());
    let service = service_fn(|request: Request<Incoming>| async {
        let (parts, body) = request.into_parts();
        let body = body.collect().await?.to_bytes().to_vec();
        let headers = parts.headers.iter().map(|(name, value)| (name.as_str().as_bytes(), value.as_bytes()));
        messages.borrow_mut().push(Message::new(parts.method.as_str(), parts.uri.path(), headers, body));
        Ok::<_, hyper::Error>(Response::new(Empty::<bytes::Bytes>::new()))
    });
    let io = TokioIo::new(tokio::io::join(input, tokio::io::sink()));
    let connection = hyper::server::conn::http1::Builder::new().half_close(true).serve_connection(io, service);
    let _ = tokio::runtime::Builder::new_current_thread().build().unwrap().block_on(connection);
    messages.take()
}

fn valid_request() -> impl Strategy<Value = String> {
    let line = select(&["GET /a?b", "POST /", "PUT http://h/c", "DELETE /d%20"][..]);
    let header = select(&["X-A: 1", "x-a:2 ", "Cookie: a=\"b\"", "X-Empty:", "Connection: keep-alive"][..]);
    let body = select(
        &[
            "\r\n",
            "Content-Length: 0\r\n\r\n",
            "Content-Length: 27\r\n\r\nGET /x HTTP/1.1\r\nHost:h\r\n\r\n",
            "content-length: 2\r\nContent-Length: 2\r\n\r\nab",
            "Transfer-Encoding: chunked\r\n\r\n0\r\n\r\n",
            "Transfer-Encoding: Chunked\r\n\r\n5;a=b\r\n0\r\n\r\n\r\nA\r\n0123456789\r\n0\r\nX-Sum: 1\r\n\r\n",
        ][..],
    );
    (line, vec(header, 0..3), body).prop_map(|(line, headers, body)| {
        format!(
            "{line} HTTP/1.1\r\nHost: h\r\n{}{body}",
            headers.iter().flat_map(|line| [line, "\r\n"]).collect::<String>()
        )
    })
}

/// Requests in which a few ranges are replaced by what matters for framing.
fn mutated_pipeline() -> impl Strategy<Value = Vec<u8>> {
    let pieces = [
        "",
        "\r",
        "\n",
        "\r\n",
        " ",
        "\t",
        ":",
        ";",
        ",",
        "0",
        "1",
        "f",
        "\0",
        "\r\nContent-Length: 1",
        "\r\nTransfer-Encoding: chunked",
    ];
    let edit = (any::<Index>(), 0_usize..2, select(pieces.to_vec()));
    (vec(valid_request(), 1..4), vec(edit, 1..3)).prop_map(|(requests, edits)| {
        let mut bytes = requests.concat().into_bytes();
        for (start, length, replacement) in edits {
            let start = start.index(bytes.len());
            bytes.splice(start..start + length, replacement.bytes());
        }
        bytes
    })
}

proptest! {
    #![proptest_config(ProptestConfig { failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn both_read_all_valid_requests_alike(requests in vec(valid_request(), 1..4)) {
        let input = requests.concat().into_bytes();
        let (messages, ..) = ours(&input);
        prop_assert_eq!(messages.len(), requests.len());
        prop_assert_eq!(messages, hypers(&input));
    }

    /// Either parser may refuse more than the other, but they never find different requests in the same bytes. And an
    /// instance finds exactly those that we did.
    #[test]
    fn no_request_can_be_smuggled(input in mutated_pipeline()) {
        let (messages, sent, error) = ours(&input);
        for (our, their) in messages.iter().zip(hypers(&input)) {
            prop_assert_eq!(our, &their, "{}: {:?}", input.escape_ascii(), error);
        }
        prop_assert_eq!(messages, hypers(&sent), "{}", input.escape_ascii());
    }
}
