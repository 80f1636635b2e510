//! Finds the commit of a release in the manual's table of versions.

const VERSIONS: &str = include_str!("../../../docs/reference/versions.md");

/// The oldest release that runs beside this one.
pub const PREVIOUS: &str = "0.5.0";

/// The released versions with their commits, oldest first.
pub fn earlier() -> Vec<(&'static str, &'static str)> {
    VERSIONS.lines().filter_map(row).collect()
}

/// The commit of an earlier version. Any other revision is returned as it is.
pub fn resolve(revision: &str) -> &str {
    let version = revision.strip_prefix('v').unwrap_or(revision);
    earlier().into_iter().find(|(known, _)| *known == version).map_or(revision, |(_, commit)| commit)
}

/// Reads a row such as ``| 0.1.0 | `161ecebe` | 8 |``.
fn row(line: &str) -> Option<(&str, &str)> {
    let mut cells = line.strip_prefix('|')?.split('|').map(str::trim);
    let version = cells.next().filter(|cell| cell.starts_with(|first: char| first.is_ascii_digit()))?;
    Some((version, cells.next()?.trim_matches('`')))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_version_stands_for_its_commit() {
        assert_eq!(
            ["0.1.0", "v0.2.0", "cf4e581e", "HEAD~"].map(resolve),
            ["161ecebe", "cf4e581e", "cf4e581e", "HEAD~"]
        );
    }

    #[test]
    fn the_product_names_the_same_previous_release() {
        let features = include_str!("../../../common/domain/cluster-state/src/features/mod.rs");
        assert!(features.contains(&format!("PREVIOUS_RELEASE: &str = {PREVIOUS:?};")));
    }

    #[test]
    fn the_table_and_the_changelog_have_every_version() {
        let versions: Vec<&str> = VERSIONS.lines().filter_map(row).map(|(version, _)| version).collect();
        assert_eq!(versions.last(), Some(&env!("CARGO_PKG_VERSION")));
        let changelog = include_str!("../../../CHANGELOG.md");
        let sections: Vec<&str> = changelog.lines().rev().filter_map(|line| line.strip_prefix("## ")).collect();
        assert_eq!(sections, versions);
    }
}
