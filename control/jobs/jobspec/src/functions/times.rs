//! Time arithmetic and formatting.

use crate::eval::Value;
use jiff::civil::DateTime;
use jiff::fmt::temporal::Pieces;
use jiff::tz::Offset;
use jiff::{SignedDuration, Timestamp};
use usertext::scalar::go_duration;

pub(super) fn apply(name: &str, args: &[Value]) -> Option<Value> {
    match (name, args) {
        ("formatdate", [format, time]) => {
            let (time, offset) = parse_rfc3339(&time.text()?)?;
            format_date(&format.text()?, offset.to_datetime(time), offset).map(Value::Text)
        }
        ("timeadd", [time, by]) => {
            let (time, offset) = parse_rfc3339(&time.text()?)?;
            let by = by.text()?;
            let length = |text: &str| SignedDuration::try_from(go_duration(text).ok()?).ok();
            let by = match by.strip_prefix('-') {
                Some(by) => -length(by)?,
                None => length(&by)?,
            };
            let time = time.checked_add(by).ok()?;
            format_date("YYYY-MM-DD'T'hh:mm:ssZ", offset.to_datetime(time), offset).map(Value::Text)
        }
        _ => None,
    }
}

/// Parses a time as in RFC 3339.
fn parse_rfc3339(text: &str) -> Option<(Timestamp, Offset)> {
    let pieces = Pieces::parse(text).ok()?;
    let offset = pieces.to_numeric_offset()?;
    let time = DateTime::from_parts(pieces.date(), pieces.time()?);
    Some((offset.to_timestamp(time).ok()?, offset))
}

/// Writes a time in HCL's format: runs of one letter stand for parts of it, and `'…'` for itself.
fn format_date(format: &str, time: DateTime, offset: Offset) -> Option<String> {
    let mut out = String::new();
    let mut rest = format;
    while let Some(first) = rest.chars().next() {
        if first == '\'' {
            let end = rest[1..].find('\'')?;
            out.push_str(if end == 0 { "'" } else { &rest[1..=end] });
            rest = &rest[end + 2..];
            continue;
        }
        let run = rest.len() - rest.trim_start_matches(first).len();
        let (run, after) = rest.split_at(run);
        out.push_str(&if first.is_ascii_alphabetic() { format_field(run, time, offset)? } else { run.to_owned() });
        rest = after;
    }
    Some(out)
}

fn format_field(run: &str, time: DateTime, offset: Offset) -> Option<String> {
    let half = if time.hour() < 12 { "am" } else { "pm" };
    let of_twelve = (time.hour() + 11) % 12 + 1;
    let sign = if offset.seconds() < 0 { '-' } else { '+' };
    let minutes = offset.seconds().unsigned_abs() / 60;
    let zone = |between: &str| format!("{sign}{:02}{between}{:02}", minutes / 60, minutes % 60);
    Some(match run {
        "YYYY" => format!("{:04}", time.year()),
        "YY" => format!("{:02}", time.year().rem_euclid(100)),
        "MMMM" => time.strftime("%B").to_string(),
        "MMM" => time.strftime("%b").to_string(),
        "MM" => format!("{:02}", time.month()),
        "M" => time.month().to_string(),
        "DD" => format!("{:02}", time.day()),
        "D" => time.day().to_string(),
        "EEEE" => time.strftime("%A").to_string(),
        "EEE" => time.strftime("%a").to_string(),
        "hh" => format!("{:02}", time.hour()),
        "h" => time.hour().to_string(),
        "HH" => format!("{of_twelve:02}"),
        "H" => of_twelve.to_string(),
        "AA" => half.to_uppercase(),
        "aa" => half.to_owned(),
        "mm" => format!("{:02}", time.minute()),
        "m" => time.minute().to_string(),
        "ss" => format!("{:02}", time.second()),
        "s" => time.second().to_string(),
        "Z" if minutes == 0 => "Z".to_owned(),
        "ZZZ" if minutes == 0 => "UTC".to_owned(),
        "Z" | "ZZZZZ" => zone(":"),
        "ZZZ" | "ZZZZ" => zone(""),
        _ => return None,
    })
}
