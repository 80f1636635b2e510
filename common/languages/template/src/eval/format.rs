//! Formats values like Go's `fmt` package: `%v` and similar verbs, and `printf`.

use crate::eval::budget::{Budget, check_value_size};
use crate::eval::context::EvalError;
use crate::eval::value::Value;

/// Go's own limit for widths and precisions.
const WIDTH_MAX: usize = 1_000_000;
/// Maximum precision that `format!` supports, which is far more than any number needs.
const PRECISION_MAX: usize = 65_000;

pub fn show(out: &mut Vec<u8>, value: &Value) {
    match value {
        Value::Nil => out.extend_from_slice(b"<nil>"),
        Value::Bool(truth) => out.extend_from_slice(truth.to_string().as_bytes()),
        Value::Int(number) => out.extend_from_slice(number.to_string().as_bytes()),
        Value::Float(number) => out.extend_from_slice(float_general(*number, None).as_bytes()),
        Value::Text(text) => out.extend_from_slice(text),
        Value::List(list) => {
            out.push(b'[');
            separated(out, list.items().iter(), show);
            out.push(b']');
        }
        Value::Map(map) => {
            out.extend_from_slice(b"map[");
            separated(out, map.entries().iter(), |out, (key, value)| {
                out.extend_from_slice(key.as_bytes());
                out.push(b':');
                show(out, value);
            });
            out.push(b']');
        }
        Value::Record(record) => match &record.shown_as {
            Some(value) => show(out, value),
            None => {
                out.push(b'{');
                separated(out, record.fields.iter(), |out, (_, value)| show(out, value));
                out.push(b'}');
            }
        },
        Value::Scratch(_) => {}
    }
}

fn separated<T>(out: &mut Vec<u8>, items: impl Iterator<Item = T>, mut each: impl FnMut(&mut Vec<u8>, T)) {
    for (number, item) in items.enumerate() {
        if number > 0 {
            out.push(b' ');
        }
        each(out, item);
    }
}

/// `print`: adds a space between two values if neither is text.
pub fn sprint(args: &[Value]) -> Vec<u8> {
    let mut out = Vec::new();
    let mut was_text = true;
    for (number, arg) in args.iter().enumerate() {
        let is_text = matches!(arg, Value::Text(_)) || arg.as_exact_number().is_some();
        if number > 0 && !is_text && !was_text {
            out.push(b' ');
        }
        show(&mut out, arg);
        was_text = is_text;
    }
    out
}

/// `%g`: the shortest text that represents the number exactly, or the given number of digits.
pub fn float_general(number: f64, precision: Option<usize>) -> String {
    if let Some(text) = not_finite(number) {
        return text;
    }
    let scientific = match precision {
        None => format!("{number:e}"),
        Some(digits) => format!("{number:.*e}", digits.max(1) - 1),
    };
    let (mantissa, exponent) = scientific.split_once('e').unwrap_or((&scientific, "0"));
    let exponent: i32 = exponent.parse().unwrap_or(0);
    let mantissa = match precision {
        Some(_) if mantissa.contains('.') => mantissa.trim_end_matches('0').trim_end_matches('.'),
        _ => mantissa,
    };
    let digits = mantissa.chars().filter(char::is_ascii_digit).count();
    let threshold: i32 = match precision {
        // The shortest form uses the same threshold as a precision of six digits.
        None => 6,
        Some(wanted) => i32::try_from(wanted.max(1)).unwrap_or(i32::MAX),
    };
    if exponent < -4 || exponent >= threshold {
        return format!("{mantissa}e{}{:02}", if exponent < 0 { '-' } else { '+' }, exponent.abs());
    }
    let after_point = usize::try_from(i32::try_from(digits).unwrap_or(0) - 1 - exponent).unwrap_or(0);
    format!("{number:.after_point$}")
}

fn not_finite(number: f64) -> Option<String> {
    match number {
        number if number.is_nan() => Some("NaN".to_owned()),
        f64::INFINITY => Some("+Inf".to_owned()),
        f64::NEG_INFINITY => Some("-Inf".to_owned()),
        _ => None,
    }
}

fn float_scientific(number: f64, precision: usize) -> String {
    let text = format!("{number:.precision$e}");
    let (mantissa, exponent) = text.split_once('e').unwrap_or((&text, "0"));
    let exponent: i32 = exponent.parse().unwrap_or(0);
    format!("{mantissa}e{}{:02}", if exponent < 0 { '-' } else { '+' }, exponent.abs())
}

/// `%q`.
pub fn quote(text: &[u8], ascii: bool) -> String {
    let mut out = String::from("\"");
    for chunk in text.utf8_chunks() {
        for c in chunk.valid().chars() {
            quote_char(&mut out, c, '"', ascii);
        }
        for byte in chunk.invalid() {
            out.push_str(&format!("\\x{byte:02x}"));
        }
    }
    out.push('"');
    out
}

fn quote_char(out: &mut String, c: char, quote: char, ascii: bool) {
    match c {
        '\\' => out.push_str("\\\\"),
        c if c == quote => out.extend(['\\', c]),
        '\n' => out.push_str("\\n"),
        '\r' => out.push_str("\\r"),
        '\t' => out.push_str("\\t"),
        '\u{7}' => out.push_str("\\a"),
        '\u{8}' => out.push_str("\\b"),
        '\u{b}' => out.push_str("\\v"),
        '\u{c}' => out.push_str("\\f"),
        c if u32::from(c) < 0x80 && c.is_ascii_control() => out.push_str(&format!("\\x{:02x}", u32::from(c))),
        c if c.is_ascii() || (!ascii && is_printable(c)) => out.push(c),
        c if u32::from(c) < 0x10000 => out.push_str(&format!("\\u{:04x}", u32::from(c))),
        c => out.push_str(&format!("\\U{:08x}", u32::from(c))),
    }
}

/// Approximates Go's `unicode.IsPrint`: excludes control characters, spaces except the normal one, and
/// private or unassigned ranges.
pub fn is_printable(c: char) -> bool {
    let private = matches!(u32::from(c), 0xe000..=0xf8ff | 0xf0000..);
    let format =
        matches!(u32::from(c), 0xad | 0x200b..=0x200f | 0x2028..=0x202e | 0x2060..=0x206f | 0xfeff | 0xfff9..=0xffff);
    c == ' ' || !(c.is_control() || c.is_whitespace() || private || format)
}

#[derive(Clone, Copy, Default)]
struct Spec {
    minus: bool,
    plus: bool,
    sharp: bool,
    space: bool,
    zero: bool,
    width: Option<usize>,
    precision: Option<usize>,
}

/// The arguments of `printf`, and which one is next.
struct Arguments<'a> {
    values: &'a [Value],
    next: usize,
    /// Whether the format has had an index such as `[2]`, after which unused arguments are no mistake.
    is_reordered: bool,
    /// Whether the current verb has an index that is out of range.
    has_bad_index: bool,
}

impl<'a> Arguments<'a> {
    fn take(&mut self) -> Option<&'a Value> {
        let value = self.values.get(self.next)?;
        self.next += 1;
        Some(value)
    }

    /// Takes the argument for a `*`.
    fn take_width(&mut self) -> Option<i64> {
        let Value::Int(number) = self.take()? else { return None };
        Some(*number).filter(|number| number.unsigned_abs() <= WIDTH_MAX as u64)
    }

    /// Follows an index at the start of the text, if there is one. Returns the rest.
    fn read_index<'t>(&mut self, text: &'t str) -> &'t str {
        let Some(inside) = text.strip_prefix('[') else { return text };
        let (index, after) = read_number(inside);
        let rest = after.strip_prefix(']');
        self.is_reordered = true;
        match index.filter(|index| rest.is_some() && (1..=self.values.len()).contains(index)) {
            Some(index) => self.next = index - 1,
            None => self.has_bad_index = true,
        }
        rest.unwrap_or(inside)
    }
}

/// `printf`. Wrong verbs and argument counts are reported in the output, as in Go.
pub fn sprintf(budget: &mut Budget, format: &str, values: &[Value]) -> Result<Vec<u8>, EvalError> {
    let mut args = Arguments { values, next: 0, is_reordered: false, has_bad_index: false };
    let mut out = Vec::with_capacity(format.len());
    let mut rest = format;
    while let Some((before, directive)) = rest.split_once('%') {
        out.extend_from_slice(before.as_bytes());
        let (spec, verb, after) = read_spec(directive, &mut args, &mut out);
        budget.step(3 + (directive.len() - after.len()) / 2)?;
        rest = after;
        match verb {
            None => out.extend_from_slice(b"%!(NOVERB)"),
            Some('%') => out.push(b'%'),
            Some(verb) if args.has_bad_index => out.extend(format!("%!{verb}(BADINDEX)").bytes()),
            Some(verb) => match args.take() {
                Some(arg) => {
                    charge_arg(budget, &spec, verb, arg)?;
                    out.extend_from_slice(&format_arg(&spec, verb, arg));
                }
                None => out.extend(format!("%!{verb}(MISSING)").bytes()),
            },
        }
        check_value_size(out.len())?;
    }
    out.extend_from_slice(rest.as_bytes());
    if args.next < values.len() && !args.is_reordered {
        out.extend_from_slice(b"%!(EXTRA ");
        for (number, arg) in values[args.next..].iter().enumerate() {
            let comma = if number > 0 { ", " } else { "" };
            out.extend_from_slice(format!("{comma}{}", type_and_sign(arg)).as_bytes());
            if !matches!(arg, Value::Nil) {
                show(&mut out, arg);
            }
        }
        out.push(b')');
    }
    Ok(out)
}

/// Charges for formatting one argument. The width applies to every element and key in it.
fn charge_arg(budget: &mut Budget, spec: &Spec, verb: char, arg: &Value) -> Result<(), EvalError> {
    let extent = budget.traverse(std::slice::from_ref(arg))?;
    let padding = spec.width.max(spec.precision).unwrap_or(0);
    budget.allocate_value(padding.saturating_mul(extent.values * 2 - 1))?;
    let is_copy = matches!(verb, 's' | 'v') && !spec.sharp && padding == 0;
    let digits = spec.precision.unwrap_or(0).min(1000);
    budget.step(extent.values * (4 + digits) + if is_copy { 0 } else { extent.text_bytes * 2 })
}

fn type_and_sign(value: &Value) -> String {
    match value {
        Value::Nil => "<nil>".to_owned(),
        other => format!("{}=", other.kind()),
    }
}

fn read_spec<'a>(text: &'a str, args: &mut Arguments<'_>, out: &mut Vec<u8>) -> (Spec, Option<char>, &'a str) {
    args.has_bad_index = false;
    let mut spec = Spec::default();
    let mut rest = text;
    while let Some(flag) = rest.chars().next().filter(|c| "-+# 0".contains(*c)) {
        match flag {
            '-' => (spec.minus, spec.zero) = (true, false),
            '+' => spec.plus = true,
            '#' => spec.sharp = true,
            ' ' => spec.space = true,
            _ => spec.zero = !spec.minus,
        }
        rest = &rest[1..];
    }
    rest = args.read_index(rest);
    if let Some(after) = rest.strip_prefix('*') {
        rest = after;
        match args.take_width() {
            Some(width) => {
                spec.minus |= width < 0;
                spec.width = usize::try_from(width.unsigned_abs()).ok();
            }
            None => out.extend_from_slice(b"%!(BADWIDTH)"),
        }
    } else {
        (spec.width, rest) = read_number(rest);
    }
    if let Some(after) = rest.strip_prefix('.') {
        let after = args.read_index(after);
        if let Some(after) = after.strip_prefix('*') {
            rest = after;
            spec.precision = args.take_width().and_then(|precision| usize::try_from(precision).ok());
            if spec.precision.is_none() {
                out.extend_from_slice(b"%!(BADPREC)");
            }
        } else {
            let (precision, after) = read_number(after);
            spec.precision = Some(precision.unwrap_or(0));
            rest = after;
        }
    }
    rest = args.read_index(rest);
    let verb = rest.chars().next();
    (spec, verb, verb.map_or(rest, |verb| &rest[verb.len_utf8()..]))
}

fn read_number(text: &str) -> (Option<usize>, &str) {
    let end = text.find(|c: char| !c.is_ascii_digit()).unwrap_or(text.len());
    (text[..end].parse().ok().filter(|number| *number <= WIDTH_MAX), &text[end..])
}

fn format_arg(spec: &Spec, verb: char, arg: &Value) -> Vec<u8> {
    // In `%+v`, the plus sign requests field names.
    let named = Spec { plus: false, ..*spec };
    let spec = if verb == 'v' { &named } else { spec };
    if verb == 'T' {
        let kind = if matches!(arg, Value::Nil) { "<nil>" } else { arg.kind() };
        return pad(spec, kind.as_bytes().to_vec(), false);
    }
    let arg = arg.plain();
    match (verb, arg) {
        ('v', Value::Text(text)) if spec.sharp => pad(spec, quote(text, false).into_bytes(), false),
        ('v', Value::Int(_)) => integer(spec, 'd', arg),
        ('v', Value::Float(_)) => float(spec, 'g', arg),
        ('v' | 's', Value::Text(text)) => pad(spec, truncate(spec, text), false),
        ('q', Value::Text(text)) => {
            let cut = truncate(spec, text);
            let plain =
                std::str::from_utf8(&cut).is_ok_and(|text| !text.contains('`') && !text.chars().any(char::is_control));
            let quoted =
                if spec.sharp && plain { [b"`", &cut[..], b"`"].concat() } else { quote(&cut, spec.plus).into_bytes() };
            pad(spec, quoted, false)
        }
        ('x' | 'X', Value::Text(text)) => pad(spec, hex(spec, verb, text), false),
        ('d' | 'b' | 'o' | 'O' | 'x' | 'X' | 'c' | 'q' | 'U', Value::Int(_)) => integer(spec, verb, arg),
        ('e' | 'E' | 'f' | 'F' | 'g' | 'G', Value::Float(_)) => float(spec, verb, arg),
        ('t' | 'v', Value::Bool(truth)) => pad(spec, truth.to_string().into_bytes(), false),
        (_, Value::Nil) if verb != 'v' => format!("%!{verb}(<nil>)").into_bytes(),
        (_, Value::List(list)) => nested(spec, verb, "[", &mut list.items().iter().map(|item| (None, item))),
        (_, Value::Map(map)) => {
            nested(spec, verb, "map[", &mut map.entries().iter().map(|(key, value)| (Some(key.as_str()), value)))
        }
        ('v' | 's', _) => {
            let mut shown = Vec::new();
            match arg {
                Value::Int(_) | Value::Float(_) | Value::Bool(_) => return bad_verb(verb, arg),
                other => show(&mut shown, other),
            }
            pad(spec, shown, false)
        }
        _ => bad_verb(verb, arg),
    }
}

/// Formats each element of a list or map with the same verb and width.
fn nested<'a>(
    spec: &Spec,
    verb: char,
    open: &str,
    items: &mut dyn Iterator<Item = (Option<&'a str>, &'a Value)>,
) -> Vec<u8> {
    let mut out = open.as_bytes().to_vec();
    separated(&mut out, items, |out, (key, value)| {
        if let Some(key) = key {
            out.extend_from_slice(&format_arg(spec, verb, &Value::text(key)));
            out.push(b':');
        }
        out.extend_from_slice(&format_arg(spec, verb, value));
    });
    out.push(b']');
    out
}

fn bad_verb(verb: char, arg: &Value) -> Vec<u8> {
    let mut out = format!("%!{verb}({}", type_and_sign(arg)).into_bytes();
    show(&mut out, arg);
    out.push(b')');
    out
}

/// Truncates the text to the precision, in characters.
fn truncate(spec: &Spec, text: &[u8]) -> Vec<u8> {
    let Some(most) = spec.precision else { return text.to_vec() };
    let text = String::from_utf8_lossy(text);
    text.chars().take(most).collect::<String>().into_bytes()
}

fn hex(spec: &Spec, verb: char, text: &[u8]) -> Vec<u8> {
    let text = &text[..spec.precision.unwrap_or(text.len()).min(text.len())];
    let prefix = if spec.sharp { format!("0{verb}") } else { String::new() };
    let between = if spec.space { " " } else { "" };
    let digits: Vec<String> = text.iter().map(|byte| format!("{byte:02x}")).collect();
    let digits = digits.join(between);
    let digits = if verb == 'X' { digits.to_uppercase() } else { digits };
    format!("{prefix}{digits}").into_bytes()
}

fn integer(spec: &Spec, verb: char, arg: &Value) -> Vec<u8> {
    let Value::Int(number) = *arg else { return bad_verb(verb, arg) };
    let as_char = u32::try_from(number).ok().and_then(char::from_u32).unwrap_or(char::REPLACEMENT_CHARACTER);
    let magnitude = number.unsigned_abs();
    let digits = match verb {
        'c' => return pad(spec, as_char.to_string().into_bytes(), false),
        'q' => {
            let mut out = String::from("'");
            quote_char(&mut out, as_char, '\'', spec.plus);
            out.push('\'');
            return pad(spec, out.into_bytes(), false);
        }
        'U' => return pad(spec, format!("U+{magnitude:04X}").into_bytes(), false),
        'b' => format!("{magnitude:b}"),
        'o' | 'O' => format!("{magnitude:o}"),
        'x' => format!("{magnitude:x}"),
        'X' => format!("{magnitude:X}"),
        _ => magnitude.to_string(),
    };
    let prefix = match verb {
        'O' => "0o",
        'b' if spec.sharp => "0b",
        'o' if spec.sharp => "0",
        'x' if spec.sharp => "0x",
        'X' if spec.sharp => "0X",
        _ => "",
    };
    let least = spec.precision.unwrap_or(0);
    let digits = match spec.precision {
        Some(0) if number == 0 => String::new(),
        _ => format!("{}{digits}", "0".repeat(least.saturating_sub(digits.len()))),
    };
    signed(spec, number < 0, prefix, digits, spec.precision.is_none())
}

fn float(spec: &Spec, verb: char, arg: &Value) -> Vec<u8> {
    let Value::Float(number) = *arg else { return bad_verb(verb, arg) };
    if let Some(text) = not_finite(number) {
        let text = if spec.plus { text } else { text.trim_start_matches('+').to_owned() };
        let text = if spec.plus || number.is_nan() || number < 0.0 { text } else { format!("+{text}") };
        return pad(
            &Spec { zero: false, ..Spec { width: spec.width, minus: spec.minus, ..Spec::default() } },
            text.into_bytes(),
            false,
        );
    }
    let magnitude = number.abs();
    let precision = spec.precision.map(|digits| digits.min(PRECISION_MAX));
    let digits = match verb {
        'e' | 'E' => float_scientific(magnitude, precision.unwrap_or(6)),
        'f' | 'F' => format!("{magnitude:.*}", precision.unwrap_or(6)),
        _ => float_general(magnitude, precision),
    };
    let digits = if verb.is_ascii_uppercase() { digits.to_uppercase() } else { digits };
    signed(spec, number.is_sign_negative(), "", digits, true)
}

/// Adds the sign and prefix. Padding zeros are placed after them.
fn signed(spec: &Spec, negative: bool, prefix: &str, digits: String, may_fill: bool) -> Vec<u8> {
    let sign = match (negative, spec.plus, spec.space) {
        (true, ..) => "-",
        (false, true, _) => "+",
        (false, false, true) => " ",
        _ => "",
    };
    let length = sign.len() + digits.len();
    let zeroes = match spec.width {
        Some(width) if spec.zero && may_fill && !spec.minus => width.saturating_sub(length),
        _ => 0,
    };
    pad(spec, format!("{sign}{prefix}{}{digits}", "0".repeat(zeroes)).into_bytes(), true)
}

/// Pads the text to the width, counted in characters as in Go.
fn pad(spec: &Spec, text: Vec<u8>, is_number: bool) -> Vec<u8> {
    let Some(width) = spec.width else { return text };
    let length = text.utf8_chunks().map(|chunk| chunk.valid().chars().count() + chunk.invalid().len()).sum();
    let missing = width.saturating_sub(length);
    let fill = if spec.zero && !spec.minus && !is_number { b'0' } else { b' ' };
    let padding = vec![fill; missing];
    if spec.minus { [text, padding].concat() } else { [padding, text].concat() }
}
