//! Everything that commands print goes through here, because much of it is text of other users: tags, metadata,
//! descriptions, the output of checks.
//!
//! `println!` and `eprintln!` are replaced for the whole crate, so that no command can pass on an escape sequence by
//! omission. They keep line breaks; [`crate::output::table`] and [`lines`] escape those too, so that no row can be forged. Streams
//! that belong to the user stay unchanged: values of keys, logs and files of tasks, and `alloc exec`.

pub(crate) mod go_template;
pub(crate) mod json;
pub(crate) mod table;

use std::io::IsTerminal;
use usertext::escape::{multi_line, single_line};

macro_rules! println {
    () => { std::println!() };
    ($($arguments:tt)*) => { std::println!("{}", usertext::escape::multi_line(&format!($($arguments)*))) };
}

macro_rules! eprintln {
    ($($arguments:tt)*) => { std::eprintln!("{}", usertext::escape::multi_line(&format!($($arguments)*))) };
}

/// Joins lines, each of which stays one line whatever it contains.
pub fn lines(lines: &[String]) -> String {
    lines.iter().map(|line| single_line(line)).collect::<Vec<_>>().join("\n")
}

/// Prints a name that a script may use again: unchanged in a pipe, escaped in a terminal.
pub fn print_name(name: &str) {
    std::println!("{}", if std::io::stdout().is_terminal() { single_line(name) } else { name.into() });
}

/// Prints a text that may be saved to a file: unchanged in a pipe, escaped in a terminal.
pub fn print_document(text: &str) {
    std::println!("{}", if std::io::stdout().is_terminal() { multi_line(text) } else { text.into() });
}
