//! Everything that commands print: tables, JSON and templates.
//!
//! Much of it is text from other users, such as tags, metadata and check output. `println!` and `eprintln!` are
//! therefore replaced, in every crate of the command line, by versions that escape control characters. They keep line
//! breaks; tables and [`lines`] escape those too, so that no row can be forged. The user's own data is printed
//! unchanged: KV values, logs and files of tasks, and the output of `alloc exec`.

// The macros must come before the modules, or those would get the standard ones.
#[macro_export]
macro_rules! println {
    () => { std::println!() };
    ($($arguments:tt)*) => { $crate::output::print_line(format_args!($($arguments)*)) };
}

#[macro_export]
macro_rules! eprintln {
    ($($arguments:tt)*) => { $crate::output::print_error_line(format_args!($($arguments)*)) };
}

/// The cells of a table row, from values of any `Display` type.
#[macro_export]
macro_rules! cells {
    ($($cell:expr),* $(,)?) => { [$($cell.to_string()),*] };
}

/// The rows for [`key_values`], from labels and values of any `Display` type.
#[macro_export]
macro_rules! fields {
    ($($label:literal => $value:expr),* $(,)?) => { Vec::from([$(($label, $value.to_string())),*]) };
}

mod format;
pub mod go_template;
mod json;
mod stream;
mod table;

pub use format::{
    ago, api_time, host_port, human_bytes, now, or_empty, or_placeholder, short_id, show_full_ids, time, timestamp,
};
pub use json::{Reply, print_json};
pub use stream::{CopyEnd, copy, print_raw};
pub use table::{columns, key_values, map_table, row, table};

use std::fmt;
use std::io::IsTerminal;
use usertext::escape::{multi_line, single_line};

/// The body of `println!`.
pub fn print_line(text: fmt::Arguments<'_>) {
    std::println!("{}", multi_line(&fmt::format(text)));
}

/// The body of `eprintln!`.
pub fn print_error_line(text: fmt::Arguments<'_>) {
    std::eprintln!("{}", multi_line(&fmt::format(text)));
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
