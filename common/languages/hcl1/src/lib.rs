//! Reads version 1 of the HashiCorp Configuration Language into a tree with positions.
//!
//! Nomad's and Consul's configuration files are HCL1, and so are job files written before Nomad 1.0. It differs from HCL2
//! in more than syntax: it has no expressions, keys may be quoted and may repeat, `a = { … }` and `a { … }` mean the same,
//! and `${…}` is plain text. The callers decide what a tree means.

mod lexer;
mod parser;
#[cfg(test)]
mod tests;

/// The largest text that [`parse`] reads.
pub const MAX_BYTES: usize = 4 << 20;

/// The deepest nesting that [`parse`] reads. A label counts as a level, because it abbreviates one.
pub const MAX_DEPTH: usize = 64;

/// Parses a file in the native syntax, in time and memory proportional to its size.
pub fn parse(text: &str) -> Result<Object, Error> {
    if text.len() > MAX_BYTES {
        return Err(Error { position: Position::START, kind: ErrorKind::TooLarge });
    }
    parser::file(text)
}

/// A file, or what stands between braces.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Object {
    /// In the order of the file. A key may occur several times.
    pub items: Vec<Item>,
}

impl Object {
    /// Returns the items that have this key.
    pub fn all<'a>(&'a self, key: &'a str) -> impl Iterator<Item = &'a Item> {
        self.items.iter().filter(move |item| item.key.name == key)
    }
}

/// `key = value`, or `key label… { … }`.
#[derive(Debug, Clone, PartialEq)]
pub struct Item {
    pub key: Key,
    pub labels: Vec<Key>,
    /// Whether it is written with `=`. If not, the value is an object.
    pub assigned: bool,
    pub value: Value,
}

/// A key or a label, without quotes.
#[derive(Debug, Clone, PartialEq)]
pub struct Key {
    pub name: String,
    pub position: Position,
}

#[derive(Debug, Clone, PartialEq)]
pub struct Value {
    pub kind: Kind,
    pub position: Position,
}

#[derive(Debug, Clone, PartialEq)]
pub enum Kind {
    Bool(bool),
    /// Written in decimal, in hexadecimal (`0x1f`) or in octal (`0644`).
    Int(i64),
    Float(f64),
    /// A quoted string or a heredoc. `${…}` is kept as written.
    String(String),
    List(Vec<Value>),
    Object(Object),
}

/// Where something begins.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Position {
    /// In bytes, from 0.
    pub offset: usize,
    /// From 1.
    pub line: usize,
    /// In characters, from 1.
    pub column: usize,
}

impl Position {
    const START: Position = Position { offset: 0, line: 1, column: 1 };
}

/// A syntax error. It displays without its position, which callers print in their own form.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{kind}")]
pub struct Error {
    pub position: Position,
    pub kind: ErrorKind,
}

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ErrorKind {
    #[error("file is larger than {} MiB; split it", MAX_BYTES >> 20)]
    TooLarge,
    #[error("blocks and lists are nested more than {MAX_DEPTH} levels deep")]
    TooDeep,
    #[error("unexpected character {0:?}")]
    UnexpectedCharacter(char),
    #[error("expected {expected}, found {found}")]
    UnexpectedToken { expected: &'static str, found: &'static str },
    #[error("unterminated {what}; end it with `{end}`")]
    Unterminated { what: &'static str, end: String },
    #[error("invalid escape sequence; write a backslash as `\\\\`")]
    InvalidEscape,
    #[error("escape sequences in this string are not valid UTF-8")]
    InvalidUtf8,
    #[error("invalid number; put it in quotes if it is text")]
    InvalidNumber,
    #[error("invalid heredoc marker; expected a name such as `<<EOF` and then a new line")]
    InvalidHeredocMarker,
}
