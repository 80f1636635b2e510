mod simulation;

use super::line::{WINDOW, bytes_before_newline};
use super::*;
use proptest::prelude::*;
use simulation::Hooks;
use std::{format, string::String, vec::Vec};

const GET: &str = "GET / HTTP/1.1\r\n\r\n";
const DATE: &str = "Date: Sun, 06 Nov 1994 08:49:37 GMT";
const OK: &str = "HTTP/1.1 200 OK\r\nDate: Sun, 06 Nov 1994 08:49:37 GMT\r\nContent-Length: 0\r\n\r\n";
/// The kernel's limit of tail calls, and the first call.
const CALLS_MAX: usize = 33;

impl Payload for &[u8] {
    fn append(&self, window: &Window, kept: u32, offset: u32, count: u32) -> Option<Window> {
        let mut bytes = window.map(u64::to_le_bytes);
        bytes.as_flattened_mut()[kept as usize..][..count as usize]
            .copy_from_slice(&self[offset as usize..][..count as usize]);
        Some(bytes.map(u64::from_le_bytes))
    }
}

/// The logic, called as the programs call it.
#[derive(Default)]
struct Logic {
    connection: Connection,
    listener: Listener,
    counters: Counters,
}

impl Logic {
    fn finish(&mut self, mut call: impl FnMut(&mut Self) -> Verdict) -> Verdict {
        let verdict = (0..CALLS_MAX).map(|_| call(self)).find(|verdict| *verdict != Verdict::Unfinished);
        verdict.unwrap_or_else(|| {
            give_up(&mut self.connection);
            Verdict::Pass
        })
    }
}

impl Hooks for Logic {
    fn handshake(&mut self, client_seq: u32, instance_seq: u32) {
        self.connection = open(1, 0, client_seq);
        on_syn_ack(&mut self.connection, instance_seq);
    }

    fn set_closing(&mut self, is_closing: bool) {
        self.listener.close_all = is_closing.into();
    }

    fn client_sends(&mut self, seq: u32, ack: u32, payload: &[u8]) -> Option<Vec<u8>> {
        let segment = Segment { seq, ack, len: payload.len() as u32 };
        let verdict = self.finish(|own| on_client_segment(&mut own.connection, &segment, &payload, &mut own.counters));
        (verdict == Verdict::Pass).then(|| payload.to_vec())
    }

    fn instance_sends(&mut self, seq: u32, ack: u32, payload: &[u8]) -> Option<Vec<u8>> {
        let segment = Segment { seq, ack, len: payload.len() as u32 };
        self.finish(|Self { connection, listener, counters }| {
            on_instance_segment(connection, &segment, &payload, |own, _| own.close_all != 0, listener, counters)
        });
        let mut sent = payload.to_vec();
        if let Some(Overwrite { offset, from, len }) = patch_in(self.connection.patch, seq, segment.len) {
            sent[offset as usize..][..len.into()].copy_from_slice(&PATCH_TEXT[from.into()..][..len.into()]);
        }
        Some(sent)
    }
}

/// A connection to a critical instance, whose segments arrive in order.
struct Conversation {
    logic: Logic,
    client_seq: u32,
    instance_seq: u32,
}

impl Conversation {
    fn new() -> Self {
        let mut logic = Logic::default();
        logic.set_closing(true);
        logic.handshake(0, 0);
        Self { logic, client_seq: 1, instance_seq: 1 }
    }

    /// Returns whether the bytes have reached the instance.
    fn request(&mut self, bytes: impl AsRef<[u8]>) -> bool {
        let passed = self.logic.client_sends(self.client_seq, self.instance_seq, bytes.as_ref());
        self.client_seq += passed.as_ref().map_or(0, Vec::len) as u32;
        passed.is_some()
    }

    fn respond(&mut self, text: &str) -> String {
        let sent = self.logic.instance_sends(self.instance_seq, self.client_seq, text.as_bytes()).unwrap();
        self.instance_seq += text.len() as u32;
        String::from_utf8(sent).unwrap()
    }

    fn phase(&self) -> Phase {
        phase(&self.logic.connection)
    }
}

fn closed(response: &str) -> String {
    response.replace(DATE, "Connection: close                  ")
}

#[test]
fn random_http_is_never_harmed_and_ordinary_connections_move() {
    let moved = (0..1000).filter(|seed| simulation::check(*seed, &mut Logic::default())).count();
    assert!(moved > 333, "only {moved} connections have moved");
}

#[test]
fn a_duplex_body_that_looks_like_a_response_is_not_touched() {
    let mut conversation = Conversation::new();
    let length = format!("Content-Length: {}\r\n\r\n", OK.len());
    conversation.request(format!("POST / HTTP/1.1\r\n{length}"));
    let head = format!("HTTP/1.1 200 OK\r\n{DATE}\r\n{length}");
    assert_eq!(conversation.respond(&head), head);
    conversation.request(OK);
    assert_eq!(conversation.phase(), Phase::Busy);
    assert_eq!(conversation.respond(OK), OK);
    assert_eq!(conversation.phase(), Phase::Idle);
    assert_eq!(conversation.logic.counters.left_alone, 1);

    conversation.request(GET);
    assert_eq!(conversation.respond(OK), closed(OK));
}

#[test]
fn the_last_pipelined_response_closes_and_later_requests_are_withheld() {
    let mut conversation = Conversation::new();
    conversation.request(GET.repeat(3));
    assert_eq!(conversation.respond(&OK.repeat(3)), OK.repeat(2) + &closed(OK));
    assert!(!conversation.request(GET));
    let expected = Counters { requests: 3, moved: 1, unmovable: 0, left_alone: 1, withheld: 1 };
    assert_eq!(conversation.logic.counters, expected);
}

#[test]
fn responses_that_close_or_cannot_be_made_to_are_not_changed() {
    for (response, unmovable) in [
        (format!("HTTP/1.1 200 OK\r\n{DATE}\r\nConnection: close\r\nContent-Length: 0\r\n\r\n"), 0),
        (format!("HTTP/1.0 200 OK\r\n{DATE}\r\nContent-Length: 0\r\n\r\n"), 0),
        (format!("HTTP/1.1 200 OK\r\n{DATE}\r\n\r\n{OK}"), 0),
        ("HTTP/1.1 200 OK\r\ntransfer-encoding: chunked\r\n\r\n".into(), 1),
        ("HTTP/1.1 204 No Content\r\nConnection: Upgrade, Keep-Alive\r\n\r\n".into(), 1),
    ] {
        let mut conversation = Conversation::new();
        conversation.request(GET);
        assert_eq!(conversation.respond(&response), response);
        assert_eq!(conversation.logic.counters.unmovable, unmovable, "{response}");
        assert!(conversation.request(GET));
    }
}

#[test]
fn ambiguous_framing_puts_the_connection_in_doubt() {
    for headers in [
        "Content-Length: 0\r\nContent-Length: 0",
        "Content-Length: 0\r\nTransfer-Encoding: chunked",
        "Content-Length : 0",
        "Content-Length: +0",
        "Content-Length: 0, 0",
        "Content-Length: 18446744073709551616",
        "Transfer-Encoding: gzip, chunked",
        "X-Folded: a\r\n Content-Length: 5",
    ] {
        let mut conversation = Conversation::new();
        conversation.request(format!("POST / HTTP/1.1\r\n{headers}\r\n\r\n"));
        assert_eq!([conversation.respond(OK), conversation.respond(OK)], [OK; 2], "{headers}");
        assert_eq!(conversation.phase(), Phase::InDoubt);
        assert_eq!(conversation.logic.counters.left_alone, 1);
    }
}

#[test]
fn bytes_that_the_hooks_missed_put_the_connection_in_doubt() {
    let mut conversation = Conversation::new();
    conversation.request(GET);
    conversation.client_seq += GET.len() as u32;
    assert_eq!(conversation.respond(OK), OK);

    let mut conversation = Conversation::new();
    conversation.request(GET);
    conversation.instance_seq += 100;
    assert_eq!(conversation.respond(OK), OK);
    assert_eq!(conversation.phase(), Phase::InDoubt);
}

#[test]
fn a_body_that_overtakes_its_head_is_skipped() {
    let mut conversation = Conversation::new();
    let head = format!("POST / HTTP/1.1\r\nContent-Length: {}\r\n\r\n", GET.len());
    conversation.logic.client_sends(1 + head.len() as u32, 1, GET.as_bytes());
    conversation.request(head);
    conversation.client_seq += GET.len() as u32;
    assert_eq!(conversation.respond(OK), closed(OK));
}

#[test]
fn a_binary_proxy_header_is_skipped() {
    let mut conversation = Conversation::new();
    conversation.request([&b"\r\n\r\n\0\r\nQUIT\n\x21\x11\0\x0c"[..], &[b'\n'; 12], GET.as_bytes()].concat());
    assert_eq!(conversation.respond(OK), closed(OK));
}

#[test]
fn a_patch_is_not_applied_again_when_sequence_numbers_come_round() {
    let mut conversation = Conversation::new();
    let head = format!("HTTP/1.1 200 OK\r\n{DATE}\r\nContent-Length: 5000000000\r\n\r\n");
    conversation.request(GET);
    assert_eq!(conversation.respond(&head), closed(&head));
    conversation.instance_seq = TCP_WINDOW_MAX + 100;
    conversation.respond("more of the body");
    conversation.instance_seq = 1;
    assert_eq!(conversation.respond(&head), head);
    assert!(!conversation.request(GET));
}

proptest! {
    #[test]
    fn newlines_are_found_among_any_bytes(bytes in prop::collection::vec(prop_oneof![any::<u8>(), 9..12_u8], WINDOW)) {
        let expected = bytes.iter().position(|byte| *byte == b'\n').unwrap_or(WINDOW);
        let window = bytes.as_slice().append(&Window::default(), 0, 0, WINDOW as u32).unwrap();
        prop_assert_eq!(bytes_before_newline(&window), expected as u64);
    }
}
