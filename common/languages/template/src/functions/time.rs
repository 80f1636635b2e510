//! Times: the current one, which is an input, and formatting and parsing with Go's layouts.

use super::args::{expected, field, int, string, text};
use super::{CallResult, Cost, Table};
use crate::eval::context::{Context, EvalError};
use crate::eval::value::Value;
use time::{Date, Month, OffsetDateTime, UtcOffset};

pub const TABLES: &[Table] = &[(Cost::Scan, &[("timestamp", 0, 1, timestamp)])];

/// The name of Go's type.
const TIME: &str = "time.Time";

const MONTHS: &str = "January February March April May June July August September October November December";
const WEEKDAYS: &str = "Monday Tuesday Wednesday Thursday Friday Saturday Sunday";

/// The elements of a layout. If one is a prefix of another, the longer one comes first.
const ELEMENTS: [&str; 33] = [
    "2006",
    "January",
    "Jan",
    "Monday",
    "Mon",
    "MST",
    "Z07:00:00",
    "Z070000",
    "Z07:00",
    "Z0700",
    "Z07",
    "-07:00:00",
    "-070000",
    "-07:00",
    "-0700",
    "-07",
    "002",
    "__2",
    "01",
    "02",
    "_2",
    "03",
    "04",
    "05",
    "06",
    "15",
    "PM",
    "pm",
    "1",
    "2",
    "3",
    "4",
    "5",
];

enum Token<'a> {
    Element(&'static str),
    /// Such as `.000`, or `,999` without zeros at the end.
    Fraction(&'a str),
    Literal(&'a str),
}

fn timestamp(context: &mut Context<'_>, args: &[Value]) -> CallResult {
    let now = now(context)?;
    match args.first().map(string).transpose()? {
        Some("unix") => text(now.unix_timestamp().to_string()),
        layout => formatted(context, now, layout.unwrap_or("2006-01-02T15:04:05Z07:00")),
    }
}

pub fn now(context: &Context<'_>) -> Result<OffsetDateTime, EvalError> {
    OffsetDateTime::from_unix_timestamp_nanos(context.inputs.now.0.into()).map_err(|_| out_of_range())
}

pub fn out_of_range() -> EvalError {
    EvalError::new("the time is out of range")
}

/// A time as a value, with the most common methods of Go's type as fields.
pub fn value(context: &mut Context<'_>, time: OffsetDateTime) -> CallResult {
    context.budget.step(300)?;
    let numbers = [
        ("Unix", time.unix_timestamp()),
        ("UnixMilli", time.unix_timestamp() * 1000 + i64::from(time.millisecond())),
        ("Year", time.year().into()),
        ("YearDay", time.ordinal().into()),
        ("Day", time.day().into()),
        ("Hour", time.hour().into()),
        ("Minute", time.minute().into()),
        ("Second", time.second().into()),
        ("Nanosecond", time.nanosecond().into()),
        ("Offset", time.offset().whole_seconds().into()),
    ];
    let names =
        [("Month", "January"), ("Weekday", "Monday")].map(|(name, layout)| (name, Value::text(format(time, layout))));
    let fields = numbers.map(|(name, number)| (name, Value::Int(number))).into_iter().chain(names).collect();
    Ok(Value::shown_record(TIME, fields, &format(time, "2006-01-02 15:04:05.999999999 -0700 MST")))
}

/// The time of a [`value`], or of a number of seconds since 1970.
pub fn of(value: &Value) -> Result<OffsetDateTime, EvalError> {
    let number = |name| int(field(value, name)?);
    let (seconds, nanos, offset) = match value {
        Value::Int(seconds) => (*seconds, 0, 0),
        _ if value.kind() == TIME => (number("Unix")?, number("Nanosecond")?, number("Offset")?),
        other => return Err(expected("a time", other)),
    };
    let nanos = i128::from(seconds) * 1_000_000_000 + i128::from(nanos);
    let Ok(time) = OffsetDateTime::from_unix_timestamp_nanos(nanos) else { return Err(out_of_range()) };
    let Ok(offset) = i32::try_from(offset) else { return Err(out_of_range()) };
    let Ok(offset) = UtcOffset::from_whole_seconds(offset) else { return Err(out_of_range()) };
    time.checked_to_offset(offset).ok_or_else(out_of_range)
}

pub fn in_utc(value: &Value) -> Result<OffsetDateTime, EvalError> {
    of(value)?.checked_to_offset(UtcOffset::UTC).ok_or_else(out_of_range)
}

/// The text of a time in JSON; `None` for other values.
pub fn rfc3339(value: &Value) -> Option<String> {
    (value.kind() == TIME)
        .then(|| of(value).ok())
        .flatten()
        .map(|time| format(time, "2006-01-02T15:04:05.999999999Z07:00"))
}

/// Calls a method of a time. `None` for other methods and values.
pub fn method(
    context: &mut Context<'_>,
    receiver: &Value,
    name: &str,
    args: &[Value],
) -> Result<Option<Value>, EvalError> {
    Ok(Some(match (receiver.kind(), name, args) {
        (TIME, "Format", [layout]) => formatted(context, of(receiver)?, string(layout)?)?,
        (TIME, "UTC", []) => value(context, in_utc(receiver)?)?,
        (TIME, "Before", [other]) => Value::Bool(of(receiver)? < of(other)?),
        (TIME, "After", [other]) => Value::Bool(of(receiver)? > of(other)?),
        (TIME, "Equal", [other]) => Value::Bool(of(receiver)? == of(other)?),
        _ => return Ok(None),
    }))
}

pub fn formatted(context: &mut Context<'_>, time: OffsetDateTime, layout: &str) -> CallResult {
    context.budget.step(layout.len() * 8)?;
    text(format(time, layout))
}

/// Like Go's `time.Parse`, except that the only names of zones are `UTC` and `GMT`, unless there is an offset too.
pub fn parse(layout: &str, mut text: &str) -> Option<OffsetDateTime> {
    let mut parts = Parts { month: 1, day: 1, ..Parts::default() };
    let mut tokens = tokens(layout).peekable();
    while let Some(token) = tokens.next() {
        match token {
            Token::Literal(" ") => text = text.strip_prefix(' ')?.trim_start_matches(' '),
            Token::Literal(literal) => text = text.strip_prefix(literal)?,
            Token::Fraction(fraction) => {
                let digits = parts.read_fraction(&mut text);
                (fraction.ends_with('9') || digits == fraction.len() - 1).then_some(())?;
            }
            Token::Element(element) => {
                parts.read(element, &mut text)?;
                if matches!(element, "05" | "5") && !matches!(tokens.peek(), Some(Token::Fraction(_))) {
                    parts.read_fraction(&mut text);
                }
            }
        }
    }
    parts.time().filter(|_| text.is_empty())
}

fn tokens(mut layout: &str) -> impl Iterator<Item = Token<'_>> {
    std::iter::from_fn(move || {
        let first = layout.chars().next()?;
        let element = ELEMENTS.into_iter().find(|element| begins_with_element(layout, element));
        let (token, length) = match (fraction_length(layout), element) {
            (Some(length), _) => (Token::Fraction(&layout[..length]), length),
            (None, Some(element)) => (Token::Element(element), element.len()),
            (None, None) => (Token::Literal(&layout[..first.len_utf8()]), first.len_utf8()),
        };
        layout = &layout[length..];
        Some(token)
    })
}

fn begins_with_element(layout: &str, element: &str) -> bool {
    let Some(rest) = layout.strip_prefix(element) else { return false };
    match element {
        "Jan" | "Mon" => !rest.starts_with(|c: char| c.is_ascii_lowercase()),
        "_2" => !rest.starts_with("006"),
        _ => true,
    }
}

fn fraction_length(layout: &str) -> Option<usize> {
    let digits = layout.strip_prefix(['.', ','])?;
    let rest = digits.trim_start_matches(digits.chars().next().filter(|digit| matches!(digit, '0' | '9'))?);
    (!rest.starts_with(|c: char| c.is_ascii_digit())).then_some(layout.len() - rest.len())
}

fn format(time: OffsetDateTime, layout: &str) -> String {
    format_in_zone(time, layout, None)
}

/// `zone` is the abbreviation of the time's zone, if it has one.
pub fn format_in_zone(time: OffsetDateTime, layout: &str, zone: Option<&str>) -> String {
    let render = |token| match token {
        Token::Element("MST") if zone.is_some() => zone.unwrap_or_default().to_owned(),
        Token::Literal(literal) => String::from(literal),
        Token::Element(element) => format_element(time, element),
        Token::Fraction(fraction) => {
            let all = format!("{}{:09}", &fraction[..1], time.nanosecond());
            let cut = &all[..fraction.len().min(all.len())];
            let is_trimmed = fraction.ends_with('9');
            (if is_trimmed { cut.trim_end_matches('0').trim_end_matches(['.', ',']) } else { cut }).to_owned()
        }
    };
    tokens(layout).map(render).collect()
}

fn format_element(time: OffsetDateTime, element: &str) -> String {
    let name = |names: &'static str, index: u8| names.split(' ').nth(index.into()).unwrap_or_default();
    let month = u8::from(time.month());
    let weekday = time.weekday().number_days_from_monday();
    let number: i32 = match element {
        "2006" => time.year(),
        "06" => time.year().rem_euclid(100),
        "01" | "1" => month.into(),
        "02" | "_2" | "2" => time.day().into(),
        "002" | "__2" => time.ordinal().into(),
        "15" => time.hour().into(),
        "03" | "3" => ((time.hour() + 11) % 12 + 1).into(),
        "04" | "4" => time.minute().into(),
        "05" | "5" => time.second().into(),
        "January" => return name(MONTHS, month - 1).to_owned(),
        "Jan" => return name(MONTHS, month - 1)[..3].to_owned(),
        "Monday" => return name(WEEKDAYS, weekday).to_owned(),
        "Mon" => return name(WEEKDAYS, weekday)[..3].to_owned(),
        "PM" => return name("AM PM", time.hour() / 12).to_owned(),
        "pm" => return name("am pm", time.hour() / 12).to_owned(),
        zone => return format_zone(time.offset(), zone),
    };
    let width = element.len();
    if element.starts_with('_') { format!("{number:width$}") } else { format!("{number:0width$}") }
}

fn format_zone(offset: UtcOffset, element: &str) -> String {
    match element {
        "MST" if offset.is_utc() => return "UTC".to_owned(),
        "MST" => return format_zone(offset, "-0700"),
        _ if offset.is_utc() && element.starts_with('Z') => return "Z".to_owned(),
        _ => {}
    }
    let (hours, minutes, seconds) = offset.as_hms();
    let sign = if offset.is_negative() { '-' } else { '+' };
    let colon = if element.contains(':') { ":" } else { "" };
    let mut all = format!("{sign}{:02}{colon}{:02}{colon}{:02}", hours.abs(), minutes.abs(), seconds.abs());
    all.truncate(element.len());
    all
}

/// What has been parsed of a time.
#[derive(Default)]
struct Parts {
    year: i32,
    month: i32,
    day: i32,
    day_of_year: Option<i32>,
    hour: i32,
    is_afternoon: Option<bool>,
    minute: i32,
    second: i32,
    nanosecond: u32,
    offset_seconds: Option<i32>,
    has_unknown_zone: bool,
}

impl Parts {
    fn read(&mut self, element: &str, text: &mut &str) -> Option<()> {
        if element.starts_with('_') {
            *text = text.trim_start_matches(' ');
        }
        let digits_min = if element.starts_with('0') { element.len() } else { 1 };
        match element {
            "2006" => self.year = read_digits(text, 4, 4)?,
            "06" => self.year = read_digits(text, 2, 2).map(|year| year + if year >= 69 { 1900 } else { 2000 })?,
            "01" | "1" => self.month = read_digits(text, digits_min, 2)?,
            "02" | "_2" | "2" => self.day = read_digits(text, digits_min, 2)?,
            "002" | "__2" => self.day_of_year = Some(read_digits(text, digits_min, 3)?),
            "15" => self.hour = read_digits(text, 1, 2)?,
            "03" | "3" => self.hour = read_digits(text, digits_min, 2).filter(|hour| *hour <= 12)?,
            "04" | "4" => self.minute = read_digits(text, digits_min, 2)?,
            "05" | "5" => self.second = read_digits(text, digits_min, 2)?,
            "January" => self.month = read_name(text, MONTHS, usize::MAX)? + 1,
            "Jan" => self.month = read_name(text, MONTHS, 3)? + 1,
            "Monday" | "Mon" => {
                let length = if element == "Mon" { 3 } else { usize::MAX };
                read_name(text, WEEKDAYS, length)?;
            }
            "PM" | "pm" => self.is_afternoon = Some(read_name(text, "AM PM", 2)? == 1),
            "MST" => {
                let rest = text.trim_start_matches(|c: char| c.is_ascii_uppercase());
                let name = &text[..text.len() - rest.len()];
                if name.len() < 3 {
                    return None;
                }
                self.has_unknown_zone = !matches!(name, "UTC" | "GMT");
                *text = rest;
            }
            zone => self.offset_seconds = Some(read_offset(text, zone)?),
        }
        Some(())
    }

    /// Reads a fraction of a second if there is one. Returns the number of its digits.
    fn read_fraction(&mut self, text: &mut &str) -> usize {
        let Some(digits) = text.strip_prefix(['.', ',']) else { return 0 };
        let count = digits.bytes().take_while(u8::is_ascii_digit).count();
        if count > 0 {
            self.nanosecond = format!("{:0<9.9}", &digits[..count]).parse().unwrap_or(0);
            *text = &digits[count..];
        }
        count
    }

    fn time(&self) -> Option<OffsetDateTime> {
        let small = |number: i32| u8::try_from(number).ok();
        let date = match self.day_of_year {
            Some(day) => Date::from_ordinal_date(self.year, day.try_into().ok()?),
            None => Date::from_calendar_date(self.year, Month::try_from(small(self.month)?).ok()?, small(self.day)?),
        };
        let hour = match self.is_afternoon {
            Some(true) if self.hour < 12 => self.hour + 12,
            Some(false) if self.hour == 12 => 0,
            _ => self.hour,
        };
        let time = date.ok()?.with_hms_nano(small(hour)?, small(self.minute)?, small(self.second)?, self.nanosecond);
        let offset = self.offset_seconds.or((!self.has_unknown_zone).then_some(0))?;
        Some(time.ok()?.assume_offset(UtcOffset::from_whole_seconds(offset).ok()?))
    }
}

fn read_digits(text: &mut &str, min: usize, max: usize) -> Option<i32> {
    let count = text.bytes().take(max).take_while(u8::is_ascii_digit).count();
    let (digits, rest) = text.split_at(count);
    *text = rest;
    digits.parse().ok().filter(|_| count >= min)
}

/// Reads one of the names, cut to `length`, and returns its index.
fn read_name(text: &mut &str, names: &str, length: usize) -> Option<i32> {
    let mut names = (0..).zip(names.split(' ').map(|name| &name[..length.min(name.len())]));
    let (index, name) =
        names.find(|(_, name)| text.get(..name.len()).is_some_and(|is| is.eq_ignore_ascii_case(name)))?;
    *text = &text[name.len()..];
    Some(index)
}

fn read_offset(text: &mut &str, element: &str) -> Option<i32> {
    let sign = match text.chars().next()? {
        'Z' if element.starts_with('Z') => 0,
        '+' => 1,
        '-' => -1,
        _ => return None,
    };
    *text = &text[1..];
    let count = if sign == 0 { 0 } else { element.bytes().filter(u8::is_ascii_digit).count() / 2 };
    let mut seconds = 0;
    for unit in [3600, 60, 1].into_iter().take(count) {
        if unit < 3600 && element.contains(':') {
            *text = text.strip_prefix(':')?;
        }
        seconds += unit * read_digits(text, 2, 2).filter(|number| *number <= 60)?;
    }
    Some(sign * seconds)
}
