//! Each target takes any bytes, and panics only if a property is violated.

use crate::tls::record::{self, CONTENT_BYTES_MAX, HEADER_BYTES, HandshakeMessages, Key, OVERHEAD_BYTES};
use crate::tunnel::Frame;
use rustls::ConnectionTrafficSecrets;

/// Takes the bytes as a stream from a stranger, as a record's content, and as handshake messages.
pub fn tls_record(bytes: &[u8]) {
    if let Ok(Some(length)) = record::length_of(bytes)
        && let Some(forged) = bytes.get(..length)
    {
        assert!(key().open(&mut forged.to_vec(), 0).is_err(), "a record was accepted without the key");
    }

    let Some((&kind, content)) = bytes.split_first() else { return };
    let content = &content[..content.len().min(CONTENT_BYTES_MAX)];
    let gap = usize::from(kind);
    let mut buffer = [&vec![0; gap + HEADER_BYTES], content, &[0; OVERHEAD_BYTES - HEADER_BYTES]].concat();
    let length = key().seal(&mut buffer[gap..], kind, content.len());
    assert_eq!(record::length_of(&buffer[gap..]), Ok(Some(length)));
    let opened = key().open(&mut buffer, gap);
    // A type of zero is padding, so the content's own end is taken for the type.
    if kind != 0 {
        assert_eq!(opened, Ok((kind, content.len())));
        assert_eq!(&buffer[..content.len()], content);
    }

    split_messages_mean_the_same(content, usize::from(kind % 7) + 1);
}

fn split_messages_mean_the_same(messages: &[u8], record_bytes: usize) {
    let mut whole = HandshakeMessages::new(true);
    let Ok(expected) = whole.read(messages) else { return };
    let mut split = HandshakeMessages::new(true);
    let mut found = None;
    for content in messages.chunks(record_bytes) {
        assert_eq!(found, None, "a key update was not the last message");
        found = split.read(content).expect("the messages are valid in one record");
    }
    assert_eq!((found, split), (expected, whole));
}

fn key() -> Key {
    let secrets = ConnectionTrafficSecrets::Chacha20Poly1305 { key: [7; 32].into(), iv: [9; 12].into() };
    Key::new((0, secrets)).expect("the key has the right length")
}

/// A frame is refused, or means the same when it is passed on.
pub fn tunnel_frame(bytes: &[u8]) {
    let Ok(frame) = Frame::decode(bytes) else { return };
    let mut space = vec![0; bytes.len()];
    let length = frame.encode(&mut space);
    assert_eq!(Frame::decode(&space[..length]), Ok(frame));
}
