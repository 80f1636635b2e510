//! The format of RFC 5424. No value can end its field or the message, whatever it contains.

use std::fmt::Write;
use std::time::{Duration, SystemTime};

/// The ID of our structured data. The number is the one that RFC 5612 reserves for examples: meshctl has none of its own.
const SD_ID: &str = "meshctl@32473";
/// Marks a message whose text continues in the next one.
const PARTIAL: &str = " partial=\"true\"";
const PARAMETER_BYTES_MAX: usize = 160;
/// How much text a message has at least, however long its header is.
const TEXT_BYTES_MIN: usize = 256;
/// The end of the year 9999.
const UNIX_SECONDS_MAX: u64 = 253_402_300_799;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Severity {
    Error = 3,
    Warning = 4,
    Info = 6,
}

#[derive(Clone, Copy, Debug)]
pub struct Message<'a> {
    /// From 0 to 23.
    pub facility: u8,
    pub severity: Severity,
    pub time: SystemTime,
    pub hostname: &'a str,
    pub app_name: &'a str,
    pub proc_id: &'a str,
    pub msg_id: &'a str,
    /// Structured data.
    pub parameters: &'a [(&'static str, &'a str)],
    pub text: &'a str,
    /// Whether the text continues in a later message.
    pub is_partial: bool,
}

impl Message<'_> {
    /// Encodes the message, as several if it exceeds `bytes_max`. A receiver would cut it off, or take the rest of the
    /// text for a message with a header of its own.
    pub fn encode(&self, bytes_max: usize) -> Vec<Vec<u8>> {
        let header = self.header();
        let room = bytes_max.saturating_sub(header.len() + PARTIAL.len() + "] ".len()).max(TEXT_BYTES_MIN);
        let text = escape_controls(self.text);
        let mut messages = Vec::new();
        let mut rest = text.as_str();
        loop {
            let (piece, later) = rest.split_at(rest.floor_char_boundary(room));
            let partial = if self.is_partial || !later.is_empty() { PARTIAL } else { "" };
            messages.push([&header, partial, "] ", piece].concat().into_bytes());
            if later.is_empty() {
                return messages;
            }
            rest = later;
        }
    }

    /// Everything before the bracket that closes the structured data.
    fn header(&self) -> String {
        let priority = u16::from(self.facility) * 8 + self.severity as u16;
        let latest = SystemTime::UNIX_EPOCH + Duration::from_secs(UNIX_SECONDS_MAX);
        let time = humantime::format_rfc3339_micros(self.time.clamp(SystemTime::UNIX_EPOCH, latest));
        let mut header = format!("<{priority}>1 {time} ");
        for (value, length_max) in [(self.hostname, 255), (self.app_name, 48), (self.proc_id, 128), (self.msg_id, 32)] {
            let value = if value.is_empty() { "-" } else { value };
            header.extend(value.chars().take(length_max).map(|c| if c.is_ascii_graphic() { c } else { '_' }));
            header.push(' ');
        }
        header.extend(["[", SD_ID]);
        for (name, value) in self.parameters {
            header.extend([" ", name, "=\""]);
            let value = escape_controls(value);
            for c in value[..value.floor_char_boundary(PARAMETER_BYTES_MAX)].chars() {
                header.extend(matches!(c, '"' | '\\' | ']').then_some('\\').into_iter().chain([c]));
            }
            header.push('"');
        }
        header
    }
}

/// Writes control characters in octal, as rsyslog does. Some receivers end a message at a line feed or NUL even if its
/// length was given.
fn escape_controls(text: &str) -> String {
    let mut escaped = String::with_capacity(text.len());
    for c in text.chars() {
        if c.is_ascii_control() && c != '\t' {
            // Writing to a string cannot fail.
            let _ = write!(escaped, "#{:03o}", u32::from(c));
        } else {
            escaped.push(c);
        }
    }
    escaped
}

#[cfg(test)]
mod tests {
    use super::*;

    const MESSAGE: Message<'static> = Message {
        facility: 16,
        severity: Severity::Info,
        time: SystemTime::UNIX_EPOCH,
        hostname: "n1",
        app_name: "web",
        proc_id: "",
        msg_id: "stdout",
        parameters: &[("job", "web")],
        text: "hello",
        is_partial: false,
    };

    fn encode(message: Message<'_>, bytes_max: usize) -> Vec<String> {
        message.encode(bytes_max).into_iter().map(|bytes| String::from_utf8(bytes).unwrap()).collect()
    }

    #[test]
    fn a_message_has_the_fields_of_rfc_5424() {
        let expected = r#"<134>1 1970-01-01T00:00:00.000000Z n1 web - stdout [meshctl@32473 job="web"] hello"#;
        assert_eq!(encode(MESSAGE, 2048), [expected]);
    }

    #[test]
    fn no_value_ends_its_field() {
        let message = Message {
            time: SystemTime::UNIX_EPOCH + Duration::from_secs(1 << 40),
            app_name: &format!("a b\né{}", "x".repeat(60)),
            parameters: &[("job", "\\\"] [x y=\"\n")],
            text: "one\r\n<0>1 two\0\tend",
            ..MESSAGE
        };
        let header = format!("<134>1 9999-12-31T23:59:59.000000Z n1 a_b__{} - stdout", "x".repeat(43));
        let rest = "[meshctl@32473 job=\"\\\\\\\"\\] [x y=\\\"#012\"] one#015#012<0>1 two#000\tend";
        assert_eq!(encode(message, 2048), [format!("{header} {rest}")]);
    }

    #[test]
    fn long_text_is_split_between_characters_and_marked() {
        let text = "€".repeat(1000);
        let messages = encode(Message { text: &text, ..MESSAGE }, 1024);
        assert!(messages.iter().all(|message| message.len() <= 1024));
        let marks: Vec<_> = messages.iter().map(|message| message.contains(PARTIAL)).collect();
        assert_eq!(marks, [true, true, true, false]);
        assert_eq!(messages.iter().map(|message| message.split_once("] ").unwrap().1).collect::<String>(), text);
    }
}
