//! Checksums of what templates were rendered from, to detect changes.

use crc32fast::Hasher;
use std::collections::{BTreeMap, BTreeSet};
use template::{Data, Dependency};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Mark {
    /// Checksum of all data that the template used.
    pub data: u32,
    pub text: u32,
}

impl Mark {
    pub fn of(data: u32, text: &[u8]) -> Self {
        Self { data, text: crc32fast::hash(text) }
    }
}

/// Whether a change of this data is a reason to render again. As in consul-template, the node's addresses are none: tasks
/// would restart whenever an interface is without its address for a moment. The scope never changes.
pub fn is_followed(wanted: &Dependency) -> bool {
    !matches!(wanted, Dependency::Addresses | Dependency::Scope)
}

pub fn sum_of(asked: &BTreeSet<Dependency>, data: &impl Data) -> u32 {
    let mut sum = Hasher::new();
    for wanted in asked.iter().filter(|wanted| is_followed(wanted)) {
        sum.update(format!("{wanted:?} {:?}\n", data.fetch(wanted)).as_bytes());
    }
    sum.finalize()
}

/// Formats the marks, one line for each template's destination.
pub fn written<'a>(marks: impl Iterator<Item = (&'a str, Mark)>) -> String {
    marks.map(|(destination, mark)| format!("{:08x} {:08x} {destination}\n", mark.data, mark.text)).collect()
}

/// Parses the marks. Lines that are not valid are ignored, because the task may have changed the file.
pub fn read(text: &str) -> BTreeMap<&str, Mark> {
    let sum = |text: &str| u32::from_str_radix(text, 16).ok();
    let mark = |line| {
        let mut parts = str::splitn(line, 3, ' ');
        let (data, text) = (sum(parts.next()?)?, sum(parts.next()?)?);
        Some((parts.next()?, Mark { data, text }))
    };
    text.lines().filter_map(mark).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::cell::Cell;
    use template::Fetched;

    /// Has other data each time.
    struct Fleeting(Cell<u32>);

    impl Data for Fleeting {
        fn fetch(&self, _: &Dependency) -> Fetched {
            self.0.set(self.0.get() + 1);
            Fetched::Refused(self.0.get().to_string())
        }
    }

    #[test]
    fn changed_addresses_of_the_node_are_no_reason_to_render_again() {
        let data = Fleeting(Cell::new(0));
        for (wanted, is_same) in [(Dependency::Addresses, true), (Dependency::Nodes, false)] {
            let asked = BTreeSet::from([wanted]);
            assert_eq!(sum_of(&asked, &data) == sum_of(&asked, &data), is_same, "{asked:?}");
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
    fn marks_come_back_and_nonsense_does_not() {
        let marks = [("local/a b", Mark::of(7, b"x")), ("secrets/c", Mark::of(u32::MAX, b""))];
        let text = written(marks.into_iter());
        assert_eq!(read(&text), marks.into());
        assert!(read("x\n1 2\nzz 1 local/a\n").is_empty());
    }
}
