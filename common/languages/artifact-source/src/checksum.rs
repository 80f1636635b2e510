//! Checksums as jobs and checksum files write them.

use crate::SourceProblem;

/// Name, algorithm and number of hexadecimal digits.
const KINDS: [(&str, Digest, usize); 4] = [
    ("md5", Digest::Md5, 32),
    ("sha1", Digest::Sha1, 40),
    ("sha256", Digest::Sha256, 64),
    ("sha512", Digest::Sha512, 128),
];

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Checksum {
    pub kind: Digest,
    pub hex: String,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Digest {
    Md5,
    Sha1,
    Sha256,
    Sha512,
}

impl Checksum {
    /// Parses `sha256:HEX`, or digits alone, whose number gives the algorithm.
    pub fn parse(text: &str) -> Result<Self, SourceProblem> {
        let (known, hex) = match text.split_once(':') {
            Some((name, hex)) => {
                let known = KINDS.into_iter().find(|(known, ..)| name.eq_ignore_ascii_case(known));
                (known.ok_or_else(|| SourceProblem::UnsupportedChecksum(name.to_owned()))?, hex)
            }
            None => {
                let known = KINDS.into_iter().find(|(.., length)| *length == text.len());
                (known.ok_or(SourceProblem::ChecksumLength)?, text)
            }
        };
        let (name, kind, length) = known;
        if hex.len() != length || !hex.chars().all(|c| c.is_ascii_hexdigit()) {
            return Err(SourceProblem::InvalidChecksum { kind: name, digits: length });
        }
        Ok(Self { kind, hex: hex.to_ascii_lowercase() })
    }

    /// Finds the checksum of the file at `path` in a list such as `SHA256SUMS`. The entry that matches the longest end
    /// of the path counts, and one without a name matches any. Other lines, such as a PGP signature, are skipped.
    pub fn find(list: &str, path: &str) -> Option<Self> {
        let entries = list.trim_start_matches('\u{feff}').lines().rev().filter_map(entry);
        let matching = entries.filter(|(name, _)| names_file(name, path));
        let (_, checksum) = matching.max_by_key(|(name, _)| name.len())?;
        Some(checksum)
    }
}

/// Parses GNU's `HEX  name` or `HEX *name`, or BSD's `SHA256 (name) = HEX`.
fn entry(line: &str) -> Option<(&str, Checksum)> {
    let line = line.trim();
    let (first, rest) = line.split_once([' ', '\t']).unwrap_or((line, ""));
    let (name, checksum) = match Checksum::parse(first) {
        Ok(checksum) => (rest.trim_start().trim_start_matches(['*', '?']), checksum),
        Err(_) => {
            let (name, hex) = rest.strip_prefix('(')?.rsplit_once(") = ")?;
            (name, Checksum::parse(&format!("{first}:{hex}")).ok()?)
        }
    };
    // `sha256sum < file` writes `-` as the name.
    Some((if name == "-" { "" } else { name.trim_start_matches("./") }, checksum))
}

/// Whether the name in a list's entry is empty, or is the end of `path` in whole components.
fn names_file(name: &str, path: &str) -> bool {
    name.is_empty() || path.strip_suffix(name).is_some_and(|dir| dir.is_empty() || dir.ends_with('/'))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_entry_for_the_file_is_found_in_gnu_and_bsd_lists() {
        let [a, b, c, d] = ["a", "b", "c", "d"].map(|digit| digit.repeat(64));
        let list = format!("Hash: SHA256\r\n{a}  app\r\n{b} *./arm/app\nSHA256 (my app) = {c}\n{d}  pp\n");
        let find = |list: &str, path: &str| Checksum::find(list, path).map(|found| found.hex);
        assert_eq!(find(&list, "https://h/v1/app"), Some(a.clone()));
        assert_eq!(find(&list, "https://h/v1/arm/app"), Some(b));
        assert_eq!(find(&list, "https://h/my app"), Some(c));
        assert_eq!(find(&list, "https://h/other-app"), None);
        assert_eq!(find(&format!("\u{feff}{a}\n"), "https://h/any"), Some(a));
    }
}
