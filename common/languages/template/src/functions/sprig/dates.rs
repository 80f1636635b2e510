//! Functions on times and durations. The local zone is UTC, and a number of seconds since 1970 counts as a time.

use crate::eval::context::{Context, EvalError};
use crate::eval::value::Value;
use crate::functions::args::{expected, string, text};
use crate::functions::{CallResult, Cost, Table, time};
use ::time::{Duration, UtcOffset};
use jiff::tz::TimeZone;

pub const TABLES: &[Table] = &[(
    Cost::Scan,
    &[
        ("now", 0, 0, |c, _| Ok(Value::Int(time::now(c)?.unix_timestamp()))),
        ("unixEpoch", 1, 1, |_, args| text(time::of(&args[0])?.unix_timestamp().to_string())),
        ("date", 2, 2, |c, args| time::formatted(c, time::in_utc(&args[1])?, string(&args[0])?)),
        ("htmlDate", 1, 1, |c, args| time::formatted(c, time::in_utc(&args[0])?, "2006-01-02")),
        ("dateInZone", 3, 3, |c, args| in_zone(c, string(&args[0])?, &args[1], string(&args[2])?)),
        ("htmlDateInZone", 2, 2, |c, args| in_zone(c, "2006-01-02", &args[0], string(&args[1])?)),
        ("toDate", 2, 2, to_date),
        ("dateModify", 2, 2, |c, args| {
            let modified = time::of(&args[1])?.checked_add(parse_duration(string(&args[0])?)?);
            time::value(c, modified.ok_or_else(time::out_of_range)?)
        }),
        ("ago", 1, 1, |c, args| {
            text(format_seconds((time::now(c)? - time::of(&args[0])?).as_seconds_f64().round() as i64))
        }),
        ("duration", 1, 1, duration),
        ("durationRound", 1, 1, duration_round),
    ],
)];

/// The first use of a zone parses its rules.
const ZONE_STEPS: usize = 500;
const SECOND: i128 = 1_000_000_000;

fn in_zone(context: &mut Context<'_>, layout: &str, value: &Value, zone: &str) -> CallResult {
    context.budget.step(ZONE_STEPS + layout.len() * 8)?;
    let unknown = |_| EvalError(format!("unknown time zone {zone:?}: expected one like Europe/Berlin"));
    let rules = if matches!(zone, "" | "Local") {
        TimeZone::UTC
    } else {
        jiff::tz::TimeZoneDatabase::bundled().get(zone).map_err(unknown)?
    };
    let instant = time::of(value)?;
    let info =
        rules.to_offset_info(jiff::Timestamp::from_second(instant.unix_timestamp()).map_err(|_| time::out_of_range())?);
    let offset = UtcOffset::from_whole_seconds(info.offset().seconds()).ok();
    let local = offset.and_then(|offset| instant.checked_to_offset(offset)).ok_or_else(time::out_of_range)?;
    text(time::format_in_zone(local, layout, Some(info.abbreviation())))
}

fn to_date(context: &mut Context<'_>, args: &[Value]) -> CallResult {
    let layout = string(&args[0])?;
    let text = string(&args[1])?;
    context.budget.step(layout.len() * 8)?;
    let parsed = time::parse(layout, text)
        .ok_or_else(|| EvalError(format!("invalid time {text:?}: expected the layout {layout:?}")));
    time::value(context, parsed?)
}

/// Formats a number of seconds, which may be text.
fn duration(_: &mut Context<'_>, args: &[Value]) -> CallResult {
    let seconds = match &args[0] {
        Value::Int(seconds) => Some(*seconds),
        other => string(other)?.parse().ok(),
    };
    text(format_seconds(seconds.ok_or_else(|| expected("a number of seconds", &args[0]))?))
}

/// Like Go's `Duration.String`.
fn format_seconds(seconds: i64) -> String {
    let sign = if seconds < 0 { "-" } else { "" };
    let total = seconds.unsigned_abs();
    match (total / 3600, total / 60 % 60, total % 60) {
        (0, 0, seconds) => format!("{sign}{seconds}s"),
        (0, minutes, seconds) => format!("{sign}{minutes}m{seconds}s"),
        (hours, minutes, seconds) => format!("{sign}{hours}h{minutes}m{seconds}s"),
    }
}

/// Rounds down to the largest unit that the duration exceeds. It is text, nanoseconds, or the time since a time.
fn duration_round(context: &mut Context<'_>, args: &[Value]) -> CallResult {
    const DAY: i128 = 86_400;
    let duration = match &args[0] {
        Value::Int(nanos) => Duration::nanoseconds(*nanos),
        Value::Text(_) => parse_duration(string(&args[0])?)?,
        other => time::now(context)? - time::of(other)?,
    };
    let nanos = duration.whole_nanoseconds().abs();
    let units = [(365 * DAY, "y"), (30 * DAY, "mo"), (DAY, "d"), (3600, "h"), (60, "m"), (1, "s")];
    let unit = units.into_iter().find(|(seconds, _)| nanos > seconds * SECOND);
    text(unit.map_or_else(|| "0s".to_owned(), |(seconds, name)| format!("{}{name}", nanos / (seconds * SECOND))))
}

/// Like Go's `time.ParseDuration`.
fn parse_duration(text: &str) -> Result<Duration, EvalError> {
    match scalar::go_signed_nanos(text) {
        Ok(nanos) => Ok(Duration::nanoseconds(nanos)),
        Err(_) => Err(EvalError(format!("invalid duration {text:?}: expected one like -1h30m"))),
    }
}
