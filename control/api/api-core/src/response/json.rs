//! Response bodies as trait objects, so that the code which sends them is compiled once and not for each type.

use http_util::HttpError;
use serde::Serialize;
use serde_json::Value;

/// A value that can be sent as JSON.
pub(super) trait JsonBody {
    /// The JSON text, without any white space.
    fn to_text(&self) -> serde_json::Result<Vec<u8>>;

    fn to_tree(&self) -> serde_json::Result<Value>;
}

impl<T: Serialize> JsonBody for T {
    fn to_text(&self) -> serde_json::Result<Vec<u8>> {
        serde_json::to_vec(self)
    }

    fn to_tree(&self) -> serde_json::Result<Value> {
        serde_json::to_value(self)
    }
}

pub(super) fn encoding_failed(error: serde_json::Error) -> HttpError {
    HttpError::internal(error.to_string())
}

/// Indents the result of [`JsonBody::to_text`] as `serde_json::to_vec_pretty` would, and ends it with a newline. That
/// function would compile every type's serializer once more, only for `?pretty`.
pub(super) fn indent(compact: &[u8]) -> Vec<u8> {
    let mut text = Vec::with_capacity(2 * compact.len());
    let mut depth = 0;
    let mut bytes = compact.iter().copied().peekable();
    while let Some(byte) = bytes.next() {
        match byte {
            b'"' => copy_string(&mut bytes, &mut text),
            b'[' | b'{' => {
                text.push(byte);
                // An empty array or object stays on its line.
                if let Some(end) = bytes.next_if(|next| matches!(next, b']' | b'}')) {
                    text.push(end);
                } else {
                    depth += 1;
                    start_line(&mut text, depth);
                }
            }
            b']' | b'}' => {
                depth -= 1;
                start_line(&mut text, depth);
                text.push(byte);
            }
            b',' => {
                text.push(byte);
                start_line(&mut text, depth);
            }
            b':' => text.extend(b": "),
            _ => text.push(byte),
        }
    }
    text.push(b'\n');
    text
}

/// Copies a string with its quotes, of which the caller has consumed the first.
fn copy_string(bytes: &mut impl Iterator<Item = u8>, text: &mut Vec<u8>) {
    text.push(b'"');
    while let Some(byte) = bytes.next() {
        text.push(byte);
        match byte {
            b'"' => return,
            b'\\' => text.extend(bytes.next()),
            _ => {}
        }
    }
}

fn start_line(text: &mut Vec<u8>, depth: usize) {
    text.push(b'\n');
    text.resize(text.len() + 2 * depth, b' ');
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn indented_text_is_that_of_the_pretty_printer() {
        let strings = ["", "a: [b, {c}]", "\"", "\\", "\\\",", "line\nbreak", "é\u{1}"];
        let values = [
            json!(null),
            json!("[]"),
            json!([]),
            json!({}),
            json!([[], {}, [[]], [{}, 1]]),
            json!({ "a:\"": { "b": [1, -2.5e-20, true], "c": {} }, "strings": strings }),
        ];
        for value in values {
            let indented = indent(&value.to_text().unwrap());
            assert_eq!(indented, http_util::encode_json(&value, true).unwrap(), "{value}");
        }
    }
}
