//! Divides the tests into the quick ones, which `cargo xtask test` runs, and the rest.

use super::condition::{Condition, Speed};
use super::program::Test;
use crate::setup::needs;
use anyhow::{Result, ensure};

/// The crates whose tests give the most for the time that they take to compile and run: those that decide, and those on
/// the path of a request.
const QUICK_CRATES: &[&str] = &[
    "abi",
    "acl",
    "artifact-source",
    "audit",
    "autoscaler",
    "avoidance",
    "bexpr",
    "broker",
    "catalog",
    "cluster-state",
    "compose",
    "config",
    "consensus",
    "cron-schedule",
    "dataplane",
    "dns",
    "document",
    "exports",
    "failover",
    "hcl1",
    "http-codec",
    "ingress",
    "job-health",
    "job-validation",
    "jobspec",
    "liveness",
    "mesh-config",
    "model",
    "multiregion",
    "netns",
    "ordered",
    "packet",
    "pki",
    "port-access",
    "route-tags",
    "scalar",
    "scheduler",
    "slots",
    "sso",
    "template",
    "traffic",
    "usertext",
];

/// How the names of the quick labs begin. The second one needs no root.
const QUICK_LABS: [&str; 2] = ["essentials::", "dev::reduced::any_user_runs_the_example"];

#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub enum Tier {
    Quick,
    /// Every test that is not quick.
    Rest,
    #[default]
    All,
}

impl Tier {
    /// Whether a crate can have tests of this tier.
    pub(super) fn has_package(self, package: &str) -> bool {
        self != Tier::Quick || QUICK_CRATES.contains(&package)
    }

    /// `lab` is the test's name, if it is one of the labs.
    pub(super) fn has_test(self, package: &str, lab: Option<&str>, condition: &Condition) -> bool {
        let is_quick = QUICK_CRATES.contains(&package)
            && lab.is_none_or(|name| QUICK_LABS.iter().any(|start| name.starts_with(start)))
            && is_modest(condition);
        match self {
            Tier::Quick => is_quick,
            Tier::Rest => !is_quick,
            Tier::All => true,
        }
    }
}

/// Fails if a quick lab has left the tier, by a new name or a new need.
pub(super) fn check_labs(selected: &[Test]) -> Result<()> {
    for start in QUICK_LABS {
        let is_selected = selected.iter().any(|test| test.name.starts_with(start));
        ensure!(is_selected, "no lab that needs only `lab` begins with {start}: correct it, or {}", file!());
    }
    Ok(())
}

/// A quick test needs no more than the few common packages that every lab does.
pub(super) fn is_modest(condition: &Condition) -> bool {
    condition.speed == Speed::Normal && needs::named(["lab"]).is_ok_and(|lab| condition.needs.is_subset(&lab))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_test_is_either_quick_or_of_the_rest() {
        for (package, lab, reason, is_quick) in [
            ("dns", None, "needs root", true),
            ("compose", None, "needs docker-compose", false),
            ("dns", None, "slow: a minute", false),
            ("drivers", None, "needs root", false),
            ("netns", Some("essentials::a"), "needs lab", true),
            ("netns", Some("mesh::a"), "needs lab", false),
        ] {
            let condition = Condition::parse(reason).unwrap();
            let found = [Tier::Quick, Tier::Rest, Tier::All].map(|tier| tier.has_test(package, lab, &condition));
            assert_eq!(found, [is_quick, !is_quick, true], "{package} {lab:?} {reason}");
        }
    }

    #[test]
    fn every_quick_crate_exists() {
        let packages = crate::workspace::packages().unwrap();
        for name in QUICK_CRATES {
            assert!(packages.iter().any(|package| package.name == *name), "no crate is named {name}");
        }
    }
}
