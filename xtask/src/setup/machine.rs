//! Prepares this machine for tests as far as it can, and remembers what it still lacks.

use super::needs::{self, Need};
use super::packages::{self, Package};
use super::privileges;
use anyhow::Result;
use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

/// What a machine lacks, each with a line that says why, and how to get it.
#[derive(Debug, Default)]
pub struct Missing(BTreeMap<Need, String>);

/// What to install for some tests. Making a plan asks the user, so that carrying it out can run beside a build.
pub struct Plan {
    /// The needs of the tests for which this process has the privileges.
    wanted: BTreeSet<Need>,
    to_install: Vec<Package>,
    missing: Missing,
}

impl Plan {
    /// `tests` has the needs of each test.
    pub fn new(tests: &BTreeSet<BTreeSet<Need>>) -> Result<Plan> {
        let missing = missing_privileges(&tests.iter().flatten().copied().collect());
        // Nothing is installed for a test that could not run anyway.
        let possible = tests.iter().filter(|needs| missing.among(needs).is_empty());
        let wanted: BTreeSet<Need> = possible.flatten().copied().collect();

        let absent = packages::missing(&needs::packages(&wanted));
        let will_install = !absent.is_empty() && packages::can_install() && packages::confirm(&absent)?;
        let to_install = if will_install { absent } else { Vec::new() };
        Ok(Plan { wanted, to_install, missing })
    }

    pub fn needs_binaries(&self) -> bool {
        self.wanted.contains(&Need::Binaries)
    }

    /// A failure to install something is no error: the tests that need it are skipped, and the end of the run says so.
    pub fn carry_out(mut self) -> Missing {
        if !self.to_install.is_empty()
            && let Err(error) = packages::install(&self.to_install)
        {
            eprintln!("failed to install packages: {error:#}");
        }
        for need in self.wanted {
            let line = match need {
                Need::Package(package) if !package.is_installed() => {
                    format!("{}: install it; Debian 12 has it in the package {}", package.provides(), package.name)
                }
                Need::V1Freezer if !Path::new("/sys/fs/cgroup/freezer/tasks").exists() => {
                    "the freezer of cgroup version 1: boot with systemd.unified_cgroup_hierarchy=0".to_owned()
                }
                Need::Download(download) => match download.install() {
                    Ok(()) => continue,
                    Err(error) => format!("{}: {error:#}", download.name()),
                },
                _ => continue,
            };
            self.missing.0.insert(need, line);
        }
        self.missing
    }
}

impl Missing {
    /// The lines for those of a test's needs that the machine lacks. A missing privilege is the only line, because the
    /// programs of such a test have not been looked for.
    pub fn among(&self, needs: &BTreeSet<Need>) -> Vec<&str> {
        let mut lines = Vec::new();
        for (need, line) in self.0.iter().filter(|(need, _)| needs.contains(need)) {
            lines.push(line.as_str());
            if matches!(need, Need::Root | Need::Ebpf) {
                break;
            }
        }
        lines
    }

    /// Whether it lacks one of these needs that a CI service can be expected to provide. The way that its machines boot
    /// is not among them.
    pub fn has_avoidable(&self, needs: &BTreeSet<Need>) -> bool {
        self.0.keys().any(|need| needs.contains(need) && *need != Need::V1Freezer)
    }

    pub fn lines(&self) -> Vec<&str> {
        self.0.values().map(String::as_str).collect()
    }
}

impl<const N: usize> From<[(Need, &str); N]> for Missing {
    fn from(lines: [(Need, &str); N]) -> Self {
        Self(lines.into_iter().map(|(need, line)| (need, line.to_owned())).collect())
    }
}

fn missing_privileges(needs: &BTreeSet<Need>) -> Missing {
    if needs.contains(&Need::Root)
        && let Err(error) = privileges::check_root()
    {
        let line = format!("root: {error:#}; run as root, on the machine itself or in a privileged container");
        return Missing::from([(Need::Root, line.as_str())]);
    }
    if needs.contains(&Need::Ebpf)
        && let Err(error) = privileges::prepare_ebpf()
    {
        let line = format!("eBPF: {error:#}; docs/start/requirements.md says what the kernel needs");
        return Missing::from([(Need::Ebpf, line.as_str())]);
    }
    Missing::default()
}
