//! Scripts search a command's output for phrases. Under the name `nomad` they find Nomad's, and under the name `meshctl`
//! those of earlier releases.

use crate::program::Program;
use anyhow::anyhow;

pub fn pick<T>(ours: T, nomads: T) -> T {
    if Program::current() == Program::Nomad { nomads } else { ours }
}

/// Prints a line that only Nomad prints.
pub fn print_for_nomad(line: &str) {
    if Program::current() == Program::Nomad {
        println!("{line}");
    }
}

/// The error for an id prefix that matches nothing. `listing`: the command that shows what exists.
pub fn no_match(noun: &str, prefix: &str, listing: &str) -> anyhow::Error {
    pick(
        anyhow!("no {noun} found with ID or prefix \"{prefix}\"; see {listing}"),
        anyhow!("No {noun}(s) with prefix or id \"{prefix}\" found; see {listing}"),
    )
}
