extern crate std;

use super::*;
use proptest::prelude::*;
use std::{format, string::String, vec::Vec};

const DATE: &str = "Date: Sun, 06 Nov 1994 08:49:37 GMT";
const CLOSE_FOR_DATE: &str = "Connection: close                  ";
/// Close to the end of the sequence space, so that responses wrap around.
const SEQ: u32 = u32::MAX - 20;

impl Payload for &[u8] {
    fn window(&self, offset: u32) -> Option<[u64; WORDS]> {
        let rest = self.get(offset as usize..).filter(|rest| !rest.is_empty())?;
        let byte = |at: usize| rest.get(at).copied().unwrap_or(0);
        Some(core::array::from_fn(|word| u64::from_le_bytes(core::array::from_fn(|at| byte(word * 8 + at)))))
    }
}

fn waiting() -> Connection {
    first_request(1, 0, *b"GET ", SEQ)
}

/// A segment of an instance whose connections are all to close, as it leaves.
fn send(connection: &mut Connection, seq: u32, payload: &[u8]) -> Vec<u8> {
    if on_response(connection, seq, payload.len() as u32, &payload)
        && let Closing::By(patch) = closing(&payload)
    {
        keep_patch(connection, seq, patch);
    }
    let mut sent = payload.to_vec();
    if let Some(Patch { offset, from, len }) = patch_in(connection, seq, payload.len() as u32) {
        sent[offset as usize..][..len.into()].copy_from_slice(&PATCH_TEXT[from.into()..][..len.into()]);
    }
    sent
}

fn closed(response: &str) -> String {
    String::from_utf8(send(&mut waiting(), SEQ, response.as_bytes())).unwrap()
}

#[test]
fn keep_alive_is_overwritten_before_the_date() {
    let response = |connection: &str| format!("HTTP/1.1 200 OK\r\n{DATE}\r\n{connection}\r\nContent-Length: 0\r\n\r\n");
    assert_eq!(closed(&response("connection: Keep-Alive")), response("Connection: close     "));
}

#[test]
fn the_date_is_overwritten_behind_long_lines() {
    let policy = format!("Content-Security-Policy: {}", "x".repeat(2000));
    let response =
        |line: &str| format!("HTTP/1.1 500 Oops\r\n{policy}\r\n{line}\r\nTransfer-Encoding: chunked\r\n\r\n");
    assert_eq!(closed(&response(DATE)), response(CLOSE_FOR_DATE));
}

#[test]
fn without_a_header_to_overwrite_the_version_is_lowered() {
    let rest = format!(" 200 OK\r\nContent-Length: 37\r\n\r\n{DATE}\r\n");
    assert_eq!(closed(&format!("HTTP/1.1{rest}")), format!("HTTP/1.0{rest}"));
}

#[test]
fn responses_that_close_or_cannot_be_made_to_are_left_alone() {
    for (response, expected) in [
        (format!("HTTP/1.1 200 OK\r\n{DATE}\r\nConnection: close\r\n\r\n"), Closing::Already),
        (format!("HTTP/1.0 200 OK\r\n{DATE}\r\n\r\n"), Closing::Already),
        ("HTTP/1.1 200 OK\r\ntransfer-encoding: chunked\r\n\r\n".into(), Closing::Impossible),
        ("HTTP/1.1 200 OK\r\nConnection: Upgrade, Keep-Alive\r\n\r\n".into(), Closing::Impossible),
        ("HTTP/1.1 200 OK\r\nServer: the head goes on\r\n".into(), Closing::Impossible),
        (format!("HTTP/1.1 200 OK\nTransfer-Encoding: chunked\n\n{DATE}\r\n"), Closing::Impossible),
        (format!("HTTP/1.1 200 OK\r\nX-Padding: {}{DATE}\r\n", "x".repeat(29)), Closing::Impossible),
    ] {
        assert_eq!(closing(&response.as_bytes()), expected, "{response}");
    }
}

#[test]
fn a_body_that_looks_like_a_response_is_not_touched() {
    let (mut connection, head) = (waiting(), b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n");
    let body = format!("HTTP/1.1 200 OK\r\n{DATE}\r\n\r\n");
    assert_eq!(send(&mut connection, SEQ, head), head);
    assert!(!on_request(&mut connection, *b"GET ", SEQ), "a retransmitted request");
    assert_eq!(send(&mut connection, SEQ.wrapping_add(head.len() as u32), body.as_bytes()), body.as_bytes());
}

#[test]
fn the_final_response_is_patched_and_not_an_interim_one() {
    let (mut connection, interim) = (waiting(), format!("HTTP/1.1 100 Continue\r\n{DATE}\r\n\r\n"));
    assert_eq!(send(&mut connection, SEQ, interim.as_bytes()), interim.as_bytes());
    assert_eq!(send(&mut connection, SEQ, interim.as_bytes()), interim.as_bytes(), "retransmitted");
    let last = send(&mut connection, SEQ.wrapping_add(interim.len() as u32), b"HTTP/1.1 204 No Content\r\n\r\n");
    assert!(last.starts_with(b"HTTP/1.0 204"));
}

#[test]
fn other_protocols_are_never_touched() {
    let response = format!("HTTP/1.1 200 OK\r\n{DATE}\r\n\r\n");
    let (mut upgraded, switch) = (waiting(), format!("HTTP/1.1 101 Switching Protocols\r\n{DATE}\r\n\r\n"));
    assert_eq!(send(&mut upgraded, SEQ, switch.as_bytes()), switch.as_bytes());
    for mut connection in [upgraded, first_request(1, 0, *b"CONN", SEQ), first_request(1, 0, *b"PRI ", SEQ)] {
        assert!(!on_request(&mut connection, *b"GET ", 1000));
        assert_eq!(send(&mut connection, 1000, response.as_bytes()), response.as_bytes());
    }
    assert!(begins_request(*b"PROP") && begins_request(*b"PUT ") && !begins_request([0x16, 3, 1, 2]));
}

#[test]
fn a_patch_ends_when_it_was_acknowledged_and_not_before() {
    let (mut connection, response) = (waiting(), format!("HTTP/1.1 200 OK\r\n{DATE}\r\n\r\n"));
    send(&mut connection, SEQ, response.as_bytes());
    assert!(!on_request(&mut connection, *b"GET ", SEQ.wrapping_add(20)), "pipelined");
    assert!(patch_in(&connection, SEQ, 100).is_some());

    let mut long = connection;
    send(&mut long, SEQ.wrapping_add(TCP_WINDOW_MAX + 100), b"more of the body");
    assert_eq!(send(&mut long, SEQ, &[b'x'; 100]), [b'x'; 100], "4 GiB later");

    assert!(on_request(&mut connection, *b"GET ", SEQ.wrapping_add(response.len() as u32)));
    assert_eq!(patch_in(&connection, SEQ, 100), None);
}

proptest! {
    #[test]
    fn resegmented_retransmissions_carry_the_same_bytes(padding in 0..90_usize, cut in 1..60_usize) {
        let response = format!("HTTP/1.1 200 OK\r\nX: {}\r\n{DATE}\r\n\r\nbody", "y".repeat(padding));
        let mut connection = waiting();
        let first = send(&mut connection, SEQ, response.as_bytes());
        prop_assert_eq!(&first, &response.replace(DATE, CLOSE_FOR_DATE).into_bytes());
        let segments = response.as_bytes().chunks(cut).enumerate();
        let again = segments.flat_map(|(index, segment)| send(&mut connection, SEQ.wrapping_add((index * cut) as u32), segment));
        prop_assert_eq!(again.collect::<Vec<u8>>(), first);
    }

    #[test]
    fn newlines_are_found_among_any_bytes(bytes in prop::collection::vec(prop_oneof![any::<u8>(), 9..12_u8], WINDOW)) {
        let expected = bytes.iter().position(|byte| *byte == b'\n').unwrap_or(WINDOW);
        prop_assert_eq!(bytes_before_newline(&bytes.as_slice().window(0).unwrap()), expected as u64);
    }
}
