//! Checksums of what templates were rendered from, to detect changes.

use crc32fast::Hasher;
use ordered::CollectMap;
use std::collections::{BTreeMap, BTreeSet};
use template::{Data, Dependency};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Checksum {
    /// Checksum of all data that the template used.
    pub data: u32,
    pub text: u32,
}

impl Checksum {
    pub fn new(data: u32, text: &[u8]) -> Self {
        Self { data, text: crc32fast::hash(text) }
    }
}

/// Whether a change of this data is a reason to render again. As in consul-template, the node's addresses are none:
/// tasks would restart whenever an interface is without its address for a moment. The scope never changes.
pub fn triggers_render(dependency: &Dependency) -> bool {
    !matches!(dependency, Dependency::Addresses | Dependency::Scope)
}

/// Hashes the `Debug` output of the data. Checksums are stored, so that output must not change between releases.
pub fn checksum_of(dependencies: &BTreeSet<Dependency>, data: &impl Data) -> u32 {
    let mut sum = Hasher::new();
    for dependency in dependencies.iter().filter(|dependency| triggers_render(dependency)) {
        sum.update(format!("{dependency:?} {:?}\n", data.fetch(dependency)).as_bytes());
    }
    sum.finalize()
}

/// Formats the checksums, one line for each template's destination.
pub fn encode<'a>(checksums: impl Iterator<Item = (&'a str, Checksum)>) -> String {
    checksums
        .map(|(destination, checksum)| format!("{:08x} {:08x} {destination}\n", checksum.data, checksum.text))
        .collect()
}

/// Parses the checksums. Lines that are not valid are ignored, because the task may have changed the file.
pub fn decode(text: &str) -> BTreeMap<&str, Checksum> {
    let sum = |text: &str| u32::from_str_radix(text, 16).ok();
    let checksum = |line| {
        let mut parts = str::splitn(line, 3, ' ');
        let data = sum(parts.next()?)?;
        let text = sum(parts.next()?)?;
        Some((parts.next()?, Checksum { data, text }))
    };
    text.lines().filter_map(checksum).collect_map()
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::cell::Cell;
    use template::Fetched;

    /// Returns different data each time.
    struct EverChanging(Cell<u32>);

    impl Data for EverChanging {
        fn fetch(&self, _: &Dependency) -> Fetched {
            self.0.set(self.0.get() + 1);
            Fetched::Refused(self.0.get().to_string())
        }
    }

    #[test]
    fn changed_addresses_of_the_node_are_no_reason_to_render_again() {
        let data = EverChanging(Cell::new(0));
        for (dependency, is_same) in [(Dependency::Addresses, true), (Dependency::Nodes, false)] {
            let dependencies = BTreeSet::from([dependency]);
            assert_eq!(
                checksum_of(&dependencies, &data) == checksum_of(&dependencies, &data),
                is_same,
                "{dependencies:?}"
            );
        }
    }

    /// Checksums are compared with those that an older agent has stored.
    #[test]
    fn checksums_cover_the_same_text_as_in_earlier_releases() {
        let key = template::KeyValue { path: "a".to_owned(), value: "é\n".into() };
        assert_eq!(format!("{key:?}"), r#"KeyValue { path: "a", value: "é\n" }"#);
        let instance = template::ServiceEntry::default();
        let expected = concat!(
            r#"ServiceEntry { id: "", name: "", address: "", port: 0, tags: [], meta: {}, status: "", node: "", "#,
            r#"node_address: "", node_meta: {}, node_id: "", datacenter: "", alloc_id: "", job_id: "" }"#,
        );
        assert_eq!(format!("{instance:?}"), expected);
    }

    #[test]
    fn checksums_round_trip_and_invalid_lines_are_ignored() {
        let checksums = [("local/a b", Checksum::new(7, b"x")), ("secrets/c", Checksum::new(u32::MAX, b""))];
        let text = encode(checksums.into_iter());
        assert_eq!(decode(&text), checksums.into());
        assert!(decode("x\n1 2\nzz 1 local/a\n").is_empty());
    }
}
