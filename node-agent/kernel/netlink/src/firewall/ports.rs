//! Reserves the ports of frontends. The programs take all packets to them, including replies to
//! the node's own connections. So no such connection may use them as its source port: they are excluded
//! from automatic assignment (`ip_local_reserved_ports`) and from masquerading.

use super::nftables::Chain;
use crate::error::Error;
use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::{self, Read};
use std::ops::RangeInclusive;

pub(super) const RESERVED: &str = "/proc/sys/net/ipv4/ip_local_reserved_ports";
/// Prefix of chains that record, for as long as the kernel runs, a range of ports that was added to the
/// operator's own.
const KEPT: &str = "kept-";

/// Larger than the longest possible list, which contains every other port.
const LIST_MAX: usize = 1 << 18;

/// The ports that the kernel never assigns automatically.
pub(super) fn reserved() -> BTreeSet<u16> {
    read_list().map(|text| text.trim().split(',').flat_map(run).collect()).unwrap_or_default()
}

/// Reads the list in a single call: the kernel treats a second read as one at the end of the file, and
/// the rest would be lost.
fn read_list() -> io::Result<String> {
    let mut buffer = vec![0; LIST_MAX];
    let length = File::open(RESERVED)?.read(&mut buffer)?;
    Ok(String::from_utf8_lossy(&buffer[..length]).into_owned())
}

pub(super) fn reserve(ports: &BTreeSet<u16>) -> Result<(), Error> {
    let text = runs(ports).map(|run| format!("{}-{}", run.start(), run.end())).collect::<Vec<_>>().join(",");
    // The kernel accepts an empty list only as an empty line.
    fs::write(RESERVED, text + "\n").map_err(|source| Error::Sysctl { path: RESERVED.to_owned(), source })
}

/// The ports recorded in the node's chains.
pub(super) fn recorded(own: &[Chain]) -> BTreeSet<u16> {
    own.iter().filter_map(|chain| chain.name.strip_prefix(KEPT)).flat_map(run).collect()
}

/// Names of the chains that record these ports.
pub(super) fn chains(ports: &BTreeSet<u16>) -> impl Iterator<Item = String> {
    runs(ports).map(|run| format!("{KEPT}{}-{}", run.start(), run.end()))
}

/// Source ports for masquerading: the longest range of local ports that contains none of these.
pub(super) fn free(taken: &BTreeSet<u16>) -> RangeInclusive<u16> {
    longest_gap(super::ephemeral_ports(), taken)
}

fn longest_gap(range: RangeInclusive<u16>, taken: &BTreeSet<u16>) -> RangeInclusive<u16> {
    let mut longest = range.clone();
    let mut length = 0;
    let mut first = u32::from(*range.start());
    for end in taken.range(range.clone()).map(|port| u32::from(*port)).chain([u32::from(*range.end()) + 1]) {
        if end - first > length {
            (longest, length) = (first as u16..=(end - 1) as u16, end - first);
        }
        first = end + 1;
    }
    longest
}

/// Parses `80` or `8000-8100`; empty if the text is neither.
fn run(text: &str) -> impl Iterator<Item = u16> + use<> {
    let (first, last) = text.split_once('-').unwrap_or((text, text));
    first
        .trim()
        .parse()
        .ok()
        .zip(last.trim().parse().ok())
        .map(|(first, last): (u16, u16)| first..=last)
        .into_iter()
        .flatten()
}

fn runs(ports: &BTreeSet<u16>) -> impl Iterator<Item = RangeInclusive<u16>> {
    let mut ports = ports.iter().copied().peekable();
    std::iter::from_fn(move || {
        let first = ports.next()?;
        let mut last = first;
        while let Some(next) = ports.next_if(|next| last.checked_add(1) == Some(*next)) {
            last = next;
        }
        Some(first..=last)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn port_lists_round_trip() {
        let ports = BTreeSet::from([80, 8000, 8001, 8002, u16::MAX - 1, u16::MAX]);
        let names: Vec<String> = chains(&ports).collect();
        assert_eq!(names, ["kept-80-80", "kept-8000-8002", "kept-65534-65535"]);
        let own: Vec<Chain> = names.into_iter().map(|name| Chain { name, ..Chain::default() }).collect();
        assert_eq!(recorded(&own), ports);
        assert_eq!(run("").count() + run("x-9").count(), 0);
    }

    #[test]
    fn masquerading_gets_the_longest_run_that_is_free() {
        let gap = |taken: &[u16]| longest_gap(1_000..=1_999, &taken.iter().copied().collect());
        assert_eq!(gap(&[]), 1_000..=1_999);
        assert_eq!(gap(&[80, 1_400, 3_000]), 1_401..=1_999);
        assert_eq!(gap(&[1_000, 1_900, 1_999]), 1_001..=1_899);
        assert_eq!(longest_gap(1..=u16::MAX, &BTreeSet::from([u16::MAX])), 1..=u16::MAX - 1);
        let all: BTreeSet<u16> = (1_000..2_000).collect();
        assert_eq!(longest_gap(1_000..=1_999, &all), 1_000..=1_999, "the range is never empty");
    }
}
