//! Selects the part of a fetched tree that follows `//` in the source: a path, or a glob that matches exactly one.

use crate::ArtifactError;
use regex::Regex;
use std::path::{Path, PathBuf};

pub fn select(tree: &Path, pattern: &str) -> Result<PathBuf, ArtifactError> {
    let literal = tree.join(pattern);
    if literal.symlink_metadata().is_ok_and(|meta| !meta.is_symlink()) {
        return Ok(literal);
    }
    let mut found = vec![tree.to_owned()];
    for part in pattern.split('/').filter(|part| !matches!(*part, "" | ".")) {
        let glob = compile(part).ok_or_else(|| ArtifactError::InvalidGlob(pattern.to_owned()))?;
        let entries = found.iter().flat_map(|dir| std::fs::read_dir(dir).into_iter().flatten().flatten());
        // Links are not followed: a few links to `.` would multiply the matches with each component.
        let plain = entries.filter(|entry| entry.file_type().is_ok_and(|kind| !kind.is_symlink()));
        let matching = plain.filter(|entry| glob.is_match(&entry.file_name().to_string_lossy()));
        found = matching.map(|entry| entry.path()).collect();
    }
    match found.len() {
        0 => Err(ArtifactError::NoSubdirectory(pattern.to_owned())),
        1 => Ok(found.remove(0)),
        count => Err(ArtifactError::AmbiguousGlob { pattern: pattern.to_owned(), count }),
    }
}

/// Translates a component in the syntax of Go's `filepath.Match`: `*`, `?`, `[a-z]`, `[^a-z]` and `\`.
fn compile(glob: &str) -> Option<Regex> {
    let literal = |letter: char| format!("\\x{{{:x}}}", u32::from(letter));
    let mut regex = String::new();
    let mut letters = glob.chars();
    let mut is_in_class = false;
    while let Some(letter) = letters.next() {
        match (letter, is_in_class) {
            ('\\', _) => regex.push_str(&literal(letters.next()?)),
            ('*', false) => regex.push_str(".*"),
            ('?', false) => regex.push('.'),
            ('[', false) | (']', true) => {
                is_in_class = !is_in_class;
                regex.push(letter);
            }
            ('^', true) if regex.ends_with('[') => regex.push('^'),
            ('-', true) => regex.push('-'),
            _ => regex.push_str(&literal(letter)),
        }
    }
    Regex::new(&format!("(?s)^{regex}$")).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn globs_have_gos_syntax() {
        for (glob, name, is_match) in [
            ("*", ".hidden", true),
            ("app-*", "app-1.2", true),
            ("app-*", "my-app-1", false),
            ("a.?", "a.b", true),
            ("a.?", "axb", false),
            ("v[0-9]", "v7", true),
            ("v[^0-9]", "v7", false),
            ("a\\*", "ab", false),
        ] {
            assert_eq!(compile(glob).expect(glob).is_match(name), is_match, "{glob} {name}");
        }
        assert!(compile("[a").is_none() && compile("a\\").is_none());
    }
}
