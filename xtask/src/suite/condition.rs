//! Reads from a test's `#[ignore]` attribute under which condition it runs.
//!
//! Rust's test harness cannot skip a test that has started. So every test that needs privileges or programs is ignored,
//! which plain `cargo test` counts and shows, and `cargo xtask test` runs it if the machine has what its reason names:
//!
//! ```text
//! #[ignore = "needs root, nginx"]
//! #[ignore = "slow: waits for a renewal; needs lab, pebble"]
//! ```

use crate::build::root;
use crate::setup::needs::{self, Need};
use crate::workspace::Package;
use anyhow::{Context, Result, bail};
use std::collections::BTreeSet;
use std::fs;
use std::path::Path;

#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub enum Speed {
    #[default]
    Normal,
    /// Only `cargo xtask slow-tests` runs it.
    Slow,
}

/// The default is that of a test without the attribute.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Condition {
    pub speed: Speed,
    pub needs: BTreeSet<Need>,
}

impl Condition {
    pub fn parse(reason: &str) -> Result<Condition> {
        let (speed, names) = if reason.starts_with("slow: ") {
            (Speed::Slow, reason.rsplit_once("; needs ").map(|(_, names)| names))
        } else if let Some(names) = reason.strip_prefix("needs ") {
            (Speed::Normal, Some(names))
        } else {
            bail!("the reason for #[ignore] must be `needs A, B`, `slow: WHY` or `slow: WHY; needs A, B`: `{reason}`");
        };
        Ok(Condition { speed, needs: needs::named(names.into_iter().flat_map(|names| names.split(", ")))? })
    }
}

/// The conditions in a package's sources. Unlike the test programs' own lists, they are known before the build.
pub fn in_sources(package: &Package) -> Result<Vec<Condition>> {
    let mut conditions = Vec::new();
    for directory in ["src", "tests"] {
        read_below(&root().join(&package.directory).join(directory), &mut conditions)?;
    }
    Ok(conditions)
}

fn read_below(path: &Path, conditions: &mut Vec<Condition>) -> Result<()> {
    if path.is_dir() {
        for entry in fs::read_dir(path)? {
            read_below(&entry?.path(), conditions)?;
        }
    } else if path.extension().is_some_and(|extension| extension == "rs") {
        let source = fs::read_to_string(path).with_context(|| format!("failed to read {}", path.display()))?;
        for reason in reasons(&source) {
            conditions.push(Condition::parse(reason).with_context(|| format!("in {}", path.display()))?);
        }
    }
    Ok(())
}

/// An attribute without a reason gives an empty one.
fn reasons(source: &str) -> impl Iterator<Item = &str> {
    let attributes = source.lines().filter_map(|line| line.trim_start().strip_prefix("#[ignore"));
    attributes.map(|rest| rest.split('"').nth(1).unwrap_or_default())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_reason_gives_the_speed_and_the_needs() {
        let both = Condition::parse("slow: needs a minute; needs ebpf, meshctl").unwrap();
        assert_eq!(both, Condition { speed: Speed::Slow, needs: [Need::Root, Need::Ebpf, Need::Binaries].into() });
        assert_eq!(Condition::parse("slow: needs a minute").unwrap().needs, [].into());
        assert_eq!(Condition::parse("needs root").unwrap().speed, Speed::Normal);
        assert!(Condition::parse("needs lab").unwrap().needs.is_superset(&both.needs));
    }

    #[test]
    fn no_test_is_left_out_for_a_reason_that_the_runner_does_not_know() {
        let source = "#[test]\n#[ignore]\nfn a() {}\n    #[ignore = \"flaky\"]\n#[ignore = \"needs ngnix\"]";
        let errors: Vec<String> = reasons(source).map(|one| Condition::parse(one).unwrap_err().to_string()).collect();
        assert_eq!(errors.len(), 3);
        assert!(errors[1].ends_with("`flaky`") && errors[2].starts_with("unknown need `ngnix`"), "{errors:?}");
    }
}
