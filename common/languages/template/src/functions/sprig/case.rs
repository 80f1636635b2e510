//! Conversions between upper and lower case, and between styles of identifiers.

use crate::eval::value::Value;
use crate::functions::args::{string, text};
use crate::functions::text::{lower, upper};
use crate::functions::{CallResult, Cost, Table};

pub const TABLES: &[Table] = &[(
    Cost::Scan,
    &[
        ("upper", 1, 1, |_, args| convert(&args[0], |_, c| upper(c))),
        ("lower", 1, 1, |_, args| convert(&args[0], |_, c| lower(c))),
        ("title", 1, 1, |_, args| convert(&args[0], |before, c| if is_separator(before) { upper(c) } else { c })),
        ("untitle", 1, 1, |_, args| convert(&args[0], |before, c| if before.is_whitespace() { lower(c) } else { c })),
        ("swapcase", 1, 1, |_, args| convert(&args[0], |_, c| if c.is_uppercase() { lower(c) } else { upper(c) })),
        ("camelcase", 1, 1, |_, args| text(pascal_case(string(&args[0])?))),
        ("snakecase", 1, 1, |_, args| text(delimited(string(&args[0])?, '_'))),
        ("kebabcase", 1, 1, |_, args| text(delimited(string(&args[0])?, '-'))),
    ],
)];

/// Maps each character, given the one before it.
fn convert(value: &Value, map: fn(char, char) -> char) -> CallResult {
    let mut before = ' ';
    text(string(value)?.chars().map(|c| map(std::mem::replace(&mut before, c), c)).collect::<String>())
}

/// What separates words for Go's `strings.Title`.
fn is_separator(c: char) -> bool {
    if c.is_ascii() { !c.is_ascii_alphanumeric() && c != '_' } else { c.is_whitespace() }
}

fn is_connector(c: char) -> bool {
    c == '_' || c == '-' || c.is_whitespace()
}

/// `http_server` and `HTTP_SERVER` become `HttpServer`. One connector before each word but the first is dropped.
fn pascal_case(whole: &str) -> String {
    let mut out = String::new();
    let mut has_word = false;
    let mut starts_word = true;
    let mut is_in_capitals = false;
    for c in whole.chars() {
        if is_connector(c) {
            out.push(c);
            starts_word = true;
        } else if starts_word {
            if has_word {
                out.pop();
            }
            out.push(upper(c));
            (has_word, starts_word, is_in_capitals) = (true, false, c.is_uppercase());
        } else {
            is_in_capitals &= c.is_uppercase();
            out.push(if is_in_capitals { lower(c) } else { c });
        }
    }
    out
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Class {
    Upper,
    Lower,
    Digit,
    Connector,
    Punctuation,
    Other,
}

fn class_of(c: char) -> Class {
    match c {
        c if is_connector(c) => Class::Connector,
        c if c.is_uppercase() => Class::Upper,
        c if c.is_lowercase() => Class::Lower,
        c if c.is_numeric() => Class::Digit,
        c if c.is_ascii_punctuation() && !"$+<=>^`|~".contains(c) => Class::Punctuation,
        _ => Class::Other,
    }
}

/// Lower case with a connector between words. A number ends the word before it (`ipv4_addr`), unless lower case follows
/// it (`http_2xx`).
fn delimited(whole: &str, connector: char) -> String {
    let classes: Vec<Class> = whole.chars().map(class_of).collect();
    let class_at = |index: usize| classes.get(index).copied();
    let mut out = String::new();
    let mut before = Class::Connector;
    let mut is_in_number = false;
    for (index, (c, class)) in whole.chars().zip(classes.iter().copied()).enumerate() {
        let starts_word = match (before, class) {
            (Class::Connector | Class::Punctuation, _) | (_, Class::Connector | Class::Punctuation) => false,
            (Class::Upper, Class::Upper) => class_at(index + 1) == Some(Class::Lower),
            (Class::Upper | Class::Digit, Class::Lower) => false,
            _ if before == class => false,
            (_, Class::Digit) => {
                !is_in_number && classes[index..].iter().find(|next| **next != Class::Digit) == Some(&Class::Lower)
            }
            _ => true,
        };
        if starts_word {
            out.push(connector);
        }
        out.push(if class == Class::Connector { connector } else { lower(c) });
        (before, is_in_number) = (class, class == Class::Digit || (is_in_number && class == Class::Lower));
    }
    out
}
