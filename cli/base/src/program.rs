//! The name under which the binary was started. Under Nomad's or Consul's, it takes that program's command line.

use serde::{Deserialize, Serialize};
use std::ffi::OsStr;
use std::fmt;
use std::path::Path;

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Program {
    Meshctl,
    Nomad,
    Consul,
}

impl Program {
    pub fn current() -> Self {
        std::env::args_os().next().map_or(Self::Meshctl, |path| Self::from_path(&path))
    }

    fn from_path(path: &OsStr) -> Self {
        match Path::new(path).file_name().and_then(OsStr::to_str) {
            Some("nomad") => Self::Nomad,
            Some("consul") => Self::Consul,
            _ => Self::Meshctl,
        }
    }

    pub fn name(self) -> &'static str {
        match self {
            Self::Meshctl => "meshctl",
            Self::Nomad => "nomad",
            Self::Consul => "consul",
        }
    }
}

impl fmt::Display for Program {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_exact_file_name_selects_another_command_line() {
        let found = ["/usr/bin/nomad", "consul", "/opt/nomad/meshctl", "nomad-test", ""];
        let expected = [Program::Nomad, Program::Consul, Program::Meshctl, Program::Meshctl, Program::Meshctl];
        assert_eq!(found.map(|path| Program::from_path(path.as_ref())), expected);
    }
}
