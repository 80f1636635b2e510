//! JSON whose numbers keep their spelling, for secrets: `1.10` must not reach a task as `1.1`.
//!
//! `serde_json` has a feature for this, but it would change how every other crate of the binary parses numbers. So a
//! number that a 64-bit value would spell differently becomes an object whose only key is `NUMBER_KEY`.

use serde_json::Value;

const NUMBER_KEY: &str = "$meshctl::number";

pub fn parse(text: &[u8]) -> serde_json::Result<Value> {
    let mut wrapped = Vec::with_capacity(text.len());
    let mut rest = text;
    while !rest.is_empty() {
        let (token, after) = rest.split_at(token_length(rest));
        if is_respelled(token) {
            wrapped.extend([b"{\"", NUMBER_KEY.as_bytes(), b"\":\"", token, b"\"}"].concat());
        } else {
            wrapped.extend_from_slice(token);
        }
        rest = after;
    }
    serde_json::from_slice(&wrapped)
}

/// Formats a value from [`parse`] as compact JSON.
pub fn to_string(value: &Value) -> String {
    if let Some(number) = number_text(value) {
        return number;
    }
    match value {
        Value::Array(items) => format!("[{}]", items.iter().map(to_string).collect::<Vec<_>>().join(",")),
        Value::Object(fields) => {
            let field = |(name, value): (&String, _)| format!("{}:{}", Value::from(name.as_str()), to_string(value));
            format!("{{{}}}", fields.iter().map(field).collect::<Vec<_>>().join(","))
        }
        scalar => scalar.to_string(),
    }
}

/// The spelling of a number; `None` for other values.
pub(crate) fn number_text(value: &Value) -> Option<String> {
    match value {
        Value::Number(number) => Some(number.to_string()),
        Value::Object(fields) if fields.len() == 1 => {
            fields.get(NUMBER_KEY)?.as_str().filter(|text| is_respelled(text.as_bytes())).map(str::to_owned)
        }
        _ => None,
    }
}

/// The length of the string or number at the start of a non-empty text, else 1.
fn token_length(text: &[u8]) -> usize {
    if text[0] != b'"' {
        return text.iter().take_while(|byte| b"0123456789+-.eE".contains(byte)).count().max(1);
    }
    let mut end = 1;
    while end < text.len() && text[end] != b'"' {
        end += if text[end] == b'\\' { 2 } else { 1 };
    }
    text.len().min(end + 1)
}

/// Whether the token is a number that may not survive parsing and formatting, which only integers are sure to.
fn is_respelled(token: &[u8]) -> bool {
    let is_bare = matches!(token, [b'0'..=b'9' | b'-', .., b'0'..=b'9']);
    is_bare && serde_json::from_slice::<serde_json::Number>(token).is_ok_and(|number| number.is_f64())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn numbers_keep_their_spelling() {
        let text = r#"{"a":[1,-2,1.10,1e3,-0,123456789012345678901234567890],"b\"1.0":"2.50 \\","c":true,"d":0.5}"#;
        let value = parse(text.as_bytes()).unwrap();
        assert_eq!(to_string(&value), text);
        assert_eq!(value["a"][0].as_u64(), Some(1));
    }

    #[test]
    fn invalid_documents_are_refused() {
        for text in ["", "[1.]", "[01.5]", "\"open\\", "{1.5:1}", "-----BEGIN"] {
            assert!(parse(text.as_bytes()).is_err(), "{text}");
        }
    }
}
