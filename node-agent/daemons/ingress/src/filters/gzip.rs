//! Compresses responses with gzip (RFC 1952) while they are streamed.
//!
//! As in fabio, a pattern for `Content-Type` selects the responses, whatever their size.

use crate::filters::headers::add_vary;
use flate2::{Compress, Compression, FlushCompress, Status};
use http_codec::{Headers, RequestHead, ResponseHead, name};
use regex::bytes::Regex;
use std::cell::RefCell;
use std::rc::Rc;
use std::sync::Arc;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// Maximum number of responses that the node compresses at a time, as each takes 300 KB. Further ones are sent as they
/// are.
const CONCURRENT_MAX: usize = 512;
/// Number of unused encoders that a worker keeps.
const SPARE_MAX: usize = 4;
/// A low level, because the worker's other requests wait meanwhile.
const LEVEL: Compression = Compression::new(2);
const WINDOW_BITS: u8 = 15;
/// Headers that hold for the bytes of the uncompressed body only.
const OUTDATED: [&str; 5] = ["accept-ranges", "content-digest", "content-md5", "digest", "repr-digest"];

/// Clones share the limit.
#[derive(Clone)]
pub struct GzipSettings {
    /// `None` for the usual text formats.
    content_type: Option<Regex>,
    permits: Arc<Semaphore>,
}

/// The compression of one worker.
pub struct Gzip {
    settings: GzipSettings,
    spare: Rc<RefCell<Vec<Compress>>>,
}

/// The encoder of one body.
pub struct Compressor {
    /// `None` once the body has ended.
    deflate: Option<Compress>,
    has_unflushed: bool,
    spare: Rc<RefCell<Vec<Compress>>>,
    _permit: OwnedSemaphorePermit,
}

/// What follows a piece of a body.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Flush {
    /// More, at once.
    No,
    /// A pause, so the client has to be able to decode everything up to here.
    Sync,
    /// The end.
    Finish,
}

impl GzipSettings {
    pub fn new(content_type: Option<&str>) -> Result<Self, regex::Error> {
        let content_type = content_type.map(Regex::new).transpose()?;
        Ok(Self { content_type, permits: Arc::new(Semaphore::new(CONCURRENT_MAX)) })
    }
}

impl Gzip {
    pub fn new(settings: GzipSettings) -> Self {
        Self { settings, spare: Rc::default() }
    }

    /// Decides whether to compress the body, and changes the headers accordingly, except for the framing.
    pub fn on_response(&self, request: &RequestHead, response: &mut ResponseHead) -> Option<Box<Compressor>> {
        if response.status == 304 {
            on_not_modified(&request.headers, &mut response.headers);
            return None;
        }
        if !self.is_compressible(&response.headers) {
            return None;
        }

        // Caches must know that the encoding depends on the request, even if this response is not compressed.
        add_vary(&mut response.headers, "Accept-Encoding");
        let is_partial = response.status == 206 || response.headers.contains("content-range");
        let has_data = response.has_body(&request.method) && !response.framing.is_empty();
        if is_partial || !has_data || !accepts_gzip(&request.headers) || forbids_transform(&request.headers) {
            return None;
        }
        let compressor = self.compressor()?;
        response.headers.set(name::CONTENT_ENCODING, "gzip");
        for name in OUTDATED {
            response.headers.remove(name);
        }
        if let Some(etag) = weakened_etag(&response.headers) {
            response.headers.set(name::ETAG, etag);
        }
        Some(compressor)
    }

    fn is_compressible(&self, response: &Headers) -> bool {
        let kind = response.get(name::CONTENT_TYPE).unwrap_or_default();
        let is_selected = self.settings.content_type.as_ref().map_or_else(|| is_text(kind), |rule| rule.is_match(kind));
        let is_plain = |coding: &[u8]| coding.is_empty() || coding.eq_ignore_ascii_case(b"identity");
        is_selected
            && !kind.get(..16).is_some_and(|start| start.eq_ignore_ascii_case(b"application/grpc"))
            && response.list(name::CONTENT_ENCODING).all(is_plain)
            && !forbids_transform(response)
    }

    fn compressor(&self) -> Option<Box<Compressor>> {
        let permit = Arc::clone(&self.settings.permits).try_acquire_owned().ok()?;
        let deflate = self.spare.borrow_mut().pop().unwrap_or_else(|| Compress::new_gzip(LEVEL, WINDOW_BITS));
        Some(Box::new(Compressor {
            deflate: Some(deflate),
            has_unflushed: false,
            spare: Rc::clone(&self.spare),
            _permit: permit,
        }))
    }
}

impl Compressor {
    /// Adds to `output`, possibly nothing. The time that it takes is proportional to `input`.
    pub fn compress(&mut self, input: &[u8], flush: Flush, output: &mut Vec<u8>) {
        let Some(deflate) = &mut self.deflate else { return };
        if input.is_empty() && flush != Flush::Finish && !self.has_unflushed {
            return;
        }
        self.has_unflushed = flush == Flush::No;
        run(deflate, input, FlushCompress::None, output);
        match flush {
            Flush::No => {}
            Flush::Sync => run(deflate, &[], FlushCompress::Sync, output),
            Flush::Finish => {
                run(deflate, &[], FlushCompress::Finish, output);
                self.recycle();
            }
        }
    }

    fn recycle(&mut self) {
        let mut spare = self.spare.borrow_mut();
        if let Some(mut deflate) = self.deflate.take().filter(|_| spare.len() < SPARE_MAX) {
            deflate.reset();
            spare.push(deflate);
        }
    }
}

/// Passes all of the input to the encoder, and takes what it has ready.
fn run(deflate: &mut Compress, mut input: &[u8], flush: FlushCompress, output: &mut Vec<u8>) {
    let mut buffer = [0; 8 << 10];
    loop {
        let read_before = deflate.total_in();
        let written_before = deflate.total_out();
        let status = deflate.compress(input, &mut buffer, flush).expect("any input can be compressed");
        let read = (deflate.total_in() - read_before) as usize;
        let written = (deflate.total_out() - written_before) as usize;
        input = &input[read..];
        output.extend_from_slice(&buffer[..written]);
        let is_drained = flush != FlushCompress::Finish && input.is_empty() && written < buffer.len();
        if is_drained || status == Status::StreamEnd {
            return;
        }
    }
}

/// Event streams are left out: they would keep an encoder for hours.
fn is_text(content_type: &[u8]) -> bool {
    let essence = content_type.split(|byte| *byte == b';').next().unwrap_or_default().trim_ascii();
    let Some((kind, subtype)) = str::from_utf8(essence).ok().and_then(|text| text.split_once('/')) else {
        return false;
    };
    let format = subtype.rsplit('+').next().unwrap_or_default();
    if kind.eq_ignore_ascii_case("text") {
        return !subtype.eq_ignore_ascii_case("event-stream");
    }
    ["javascript", "json", "wasm", "x-javascript", "xml"].iter().any(|known| format.eq_ignore_ascii_case(known))
}

fn forbids_transform(headers: &Headers) -> bool {
    headers.has_entry(name::CACHE_CONTROL, "no-transform")
}

/// Whether the client accepts gzip, and does not prefer the body as it is (RFC 9110 section 12.5.3).
fn accepts_gzip(request: &Headers) -> bool {
    let weight = |wanted: &str| {
        let mut codings = request.list(name::ACCEPT_ENCODING).filter_map(weighted_coding);
        codings.find(|(coding, _)| coding.eq_ignore_ascii_case(wanted)).map(|(_, weight)| weight)
    };
    let gzip = ["gzip", "x-gzip", "*"].into_iter().find_map(weight);
    gzip.is_some_and(|gzip| gzip > 0.0 && gzip >= weight("identity").unwrap_or(0.0))
}

/// An invalid weight counts as 0, because every client can read a body that is not compressed.
fn weighted_coding(entry: &[u8]) -> Option<(&str, f32)> {
    let entry = str::from_utf8(entry).ok()?;
    let Some((coding, parameter)) = entry.split_once(';') else { return Some((entry, 1.0)) };
    let weight = parameter.split_once('=').filter(|(name, _)| name.trim().eq_ignore_ascii_case("q"));
    Some((coding.trim(), weight.and_then(|(_, weight)| weight.trim().parse().ok()).unwrap_or(0.0)))
}

/// The weak form of a strong `ETag`, which promises the same bytes (RFC 9110 section 8.8.1).
fn weakened_etag(response: &Headers) -> Option<Vec<u8>> {
    response.get(name::ETAG).filter(|etag| !etag.starts_with(b"W/")).map(|etag| [b"W/", etag].concat())
}

/// A cache replaces the headers that it has stored with those of a 304, which must therefore not undo the changes.
fn on_not_modified(request: &Headers, response: &mut Headers) {
    let is_stored = |etag: &Vec<u8>| request.list("if-none-match").any(|stored| stored == etag);
    if let Some(etag) = weakened_etag(response).filter(is_stored) {
        response.set(name::ETAG, etag);
    }
    if response.contains(name::VARY) {
        add_vary(response, "Accept-Encoding");
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use flate2::write::GzDecoder;
    use http_codec::Framing;
    use std::io::Write;

    type Lines<'a> = &'a [(&'a str, &'a str)];

    const ACCEPTS: (&str, &str) = ("accept-encoding", "gzip");
    const HTML: (&str, &str) = ("content-type", "text/html; charset=utf-8");

    fn gzip(content_type: Option<&str>) -> Gzip {
        Gzip::new(GzipSettings::new(content_type).unwrap())
    }

    /// Whether the response is compressed, and its headers.
    fn decide(gzip: &Gzip, method: &str, request: Lines<'_>, status: u16, response: Lines<'_>) -> (bool, Headers) {
        let [request, headers] = [request, response].map(|lines| lines.iter().copied().collect());
        let request = RequestHead { method: method.to_owned(), headers: request, ..RequestHead::default() };
        let mut response = ResponseHead { status, headers, framing: Framing::Chunked, ..ResponseHead::default() };
        (gzip.on_response(&request, &mut response).is_some(), response.headers)
    }

    #[test]
    fn the_clients_weights_are_respected() {
        let accepts = |list| accepts_gzip(&Headers::from_iter([("accept-encoding", list)]));
        for list in ["gzip", "br, GZIP", "x-gzip", "*", "gzip ; Q=0.001", "identity;q=0.5, gzip", "*;q=0, gzip"] {
            assert!(accepts(list), "{list}");
        }
        for list in ["", "br", "gzip2", "gzip;q=0", "gzip;q=0.000, *", "*;q=0", "gzip;q=0.5, identity", "gzip;q=x"] {
            assert!(!accepts(list), "{list}");
        }
    }

    #[test]
    fn the_content_type_selects_responses() {
        let usual = gzip(None);
        let all = gzip(Some(""));
        let fabio = gzip(Some("^(text/.*|application/json)(;.*)?$"));
        for (kind, expected) in [
            ("application/json; charset=utf-8", [true, true, true]),
            ("Text/CSS", [true, true, false]),
            ("image/svg+xml", [true, true, false]),
            ("text/event-stream", [false, true, true]),
            ("image/png", [false, true, false]),
            ("application/grpc+json", [false, false, false]),
        ] {
            let is_compressed = |gzip| decide(gzip, "GET", &[ACCEPTS], 200, &[("content-type", kind)]).0;
            assert_eq!([&usual, &all, &fabio].map(is_compressed), expected, "{kind}");
        }
    }

    #[test]
    fn some_responses_are_never_compressed() {
        let no_transform = ("cache-control", "public, no-transform");
        let cases: [(&str, Lines<'_>, u16, Lines<'_>); 9] = [
            ("HEAD", &[ACCEPTS], 200, &[HTML]),
            ("GET", &[ACCEPTS], 101, &[HTML]),
            ("GET", &[ACCEPTS], 204, &[HTML]),
            ("GET", &[ACCEPTS], 206, &[HTML]),
            ("GET", &[ACCEPTS], 304, &[HTML]),
            ("GET", &[ACCEPTS], 200, &[]),
            ("GET", &[ACCEPTS], 200, &[HTML, ("content-encoding", "br")]),
            ("GET", &[ACCEPTS], 200, &[HTML, no_transform]),
            ("GET", &[ACCEPTS, no_transform], 200, &[HTML]),
        ];
        for case @ (method, request, status, response) in cases {
            assert!(!decide(&gzip(None), method, request, status, response).0, "{case:?}");
        }
    }

    #[test]
    fn caches_can_tell_the_two_forms_apart() {
        let gzip = gzip(None);
        let vary = ("vary", "Accept-Encoding");
        let original = [HTML, ("etag", "\"1\""), ("accept-ranges", "bytes")];
        let compressed = Headers::from_iter([HTML, vary, ("content-encoding", "gzip"), ("etag", "W/\"1\"")]);
        assert_eq!(decide(&gzip, "GET", &[ACCEPTS], 200, &original), (true, compressed));
        assert_eq!(decide(&gzip, "GET", &[], 200, &original), (false, original.into_iter().chain([vary]).collect()));
        let unchanged = |stored| decide(&gzip, "GET", &[("if-none-match", stored)], 304, &[("etag", "\"1\"")]).1;
        for etag in ["\"1\"", "W/\"1\""] {
            assert_eq!(unchanged(etag), Headers::from_iter([("etag", etag)]));
        }
    }

    #[test]
    fn everything_before_a_pause_can_be_decoded() {
        let mut state = 1_u32;
        let mut noise = std::iter::repeat_with(|| {
            state = state.wrapping_mul(1_664_525).wrapping_add(1_013_904_223);
            (state >> 24) as u8
        });
        let gzip = gzip(None);
        // Later rounds use the encoder of the first one again.
        for lengths in [&[5, 0, 8180, 8187, 8192, 31_000, 40_000, 100_000, 1][..], &[], &[70_000]] {
            let mut compressor = gzip.compressor().unwrap();
            let mut decoder = GzDecoder::new(Vec::new());
            let mut sent = Vec::new();
            let mut pass = |input: &[u8], flush| {
                let mut output = Vec::new();
                compressor.compress(input, flush, &mut output);
                decoder.write_all(&output).and_then(|()| decoder.flush()).unwrap();
                (output.len(), decoder.get_ref().len())
            };
            for length in lengths {
                let piece: Vec<u8> = noise.by_ref().take(*length).collect();
                sent.extend_from_slice(&piece);
                pass(&piece, Flush::No);
                assert_eq!(pass(&[], Flush::Sync).1, sent.len());
                assert_eq!(pass(&[], Flush::Sync).0, 0, "a second pause adds nothing");
            }
            pass(&[], Flush::Finish);
            assert!(decoder.finish().unwrap() == sent);
        }
    }

    #[test]
    fn beyond_the_limit_responses_are_sent_as_they_are() {
        let gzip = gzip(None);
        let _others = gzip.settings.permits.try_acquire_many(CONCURRENT_MAX as u32 - 1).unwrap();
        let last = gzip.compressor();
        let (is_compressed, headers) = decide(&gzip, "GET", &[ACCEPTS], 200, &[HTML]);
        assert!(last.is_some() && !is_compressed && !headers.contains(name::CONTENT_ENCODING));
        drop(last);
        assert!(decide(&gzip, "GET", &[ACCEPTS], 200, &[HTML]).0);
    }
}
