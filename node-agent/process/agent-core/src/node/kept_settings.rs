//! The settings by which a node goes on serving what the open defaults of release 0.5.0 let it serve. The first agent of a
//! later release writes them to a file in the data directory, and they are added to the configuration until the operator
//! removes them.

use crate::config::AgentConfig;
use crate::node::data_dir::{DataDir, write_private};
use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::{fs, io};

const FILE: &str = "upgrade.hcl";
/// Exists if the directory began with the closed defaults, or once its settings are written.
const MARKER: &str = "closed-by-default";

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct KeptSettings {
    pub ingress_interfaces: BTreeSet<String>,
    pub firewall_exempt_ports: BTreeSet<u16>,
}

#[derive(Debug, thiserror::Error)]
pub enum KeptSettingsError {
    #[error("failed to access {path}")]
    Io { path: PathBuf, source: io::Error },
    #[error("invalid configuration:\n{0}")]
    Invalid(String),
    #[error(
        "{0} may set only `ingress.interfaces` and `client.firewall_exempt_ports`; move the rest to the configuration"
    )]
    OtherKeys(PathBuf),
}

impl KeptSettings {
    pub fn path(data_dir: &Path) -> PathBuf {
        data_dir.join(FILE)
    }

    /// Whether only agents with the open defaults have used the directory.
    pub fn are_due(data_dir: &Path) -> bool {
        DataDir::inspect(data_dir).is_ok_and(|dir| !dir.is_new()) && !data_dir.join(MARKER).exists()
    }

    pub fn mark_complete(data_dir: &Path) -> io::Result<()> {
        write_private(&data_dir.join(MARKER), b"")
    }

    /// Empty if there is no file, or if this user may not read it and so is no agent.
    pub fn load(data_dir: &Path) -> Result<Self, KeptSettingsError> {
        use io::ErrorKind::{NotADirectory, NotFound, PermissionDenied};
        let path = Self::path(data_dir);
        let text = match fs::read_to_string(&path) {
            Ok(text) => text,
            Err(error) if matches!(error.kind(), NotFound | NotADirectory | PermissionDenied) => {
                return Ok(Self::default());
            }
            Err(source) => return Err(KeptSettingsError::Io { path, source }),
        };
        let parse = |text: String| {
            config::read(&[(path.display().to_string(), text)])
                .map_err(|error| KeptSettingsError::Invalid(error.to_string()))
        };
        let mut settings = parse(text)?;
        let kept = Self {
            ingress_interfaces: std::mem::take(&mut settings.ingress.interfaces).into_iter().collect(),
            firewall_exempt_ports: std::mem::take(
                &mut settings.client.get_or_insert_default().data_path.firewall_exempt_ports,
            ),
        };
        let mut empty = parse(String::new())?;
        empty.client.get_or_insert_default();
        if settings == empty { Ok(kept) } else { Err(KeptSettingsError::OtherKeys(path)) }
    }

    /// Adds these to the file.
    pub fn save(&self, data_dir: &Path) -> Result<(), KeptSettingsError> {
        if self.describe().is_empty() {
            return Ok(());
        }
        let mut all = Self::load(data_dir)?;
        all.ingress_interfaces.extend(self.ingress_interfaces.iter().cloned());
        all.firewall_exempt_ports.extend(&self.firewall_exempt_ports);
        let heading = "# Written at the upgrade, so that this node serves what it did before. Move what you need to its\n\
                       # configuration, delete this file, and restart the agent.\n";
        let text = format!("{heading}{}\n", all.describe().join("\n"));
        let path = Self::path(data_dir);
        write_private(&path, text.as_bytes()).map_err(|source| KeptSettingsError::Io { path: path.clone(), source })?;
        tracing::warn!(path = %path.display(), settings = self.describe().join(" "), "kept open what this node served before");
        Ok(())
    }

    pub fn add_to(&self, config: &mut AgentConfig) {
        config.data_path.firewall_exempt_ports.extend(&self.firewall_exempt_ports);
        if let Some(open) = config.ingress.as_mut().and_then(|ingress| ingress.interfaces.as_mut()) {
            open.extend(self.ingress_interfaces.iter().cloned());
        }
    }

    /// The interfaces at which the ingress would stop answering.
    pub fn for_ingress(config: &AgentConfig) -> Self {
        let everywhere = config.ingress.iter().filter(|ingress| ingress.addresses().any(|at| at.ip().is_unspecified()));
        let closed = everywhere.filter_map(|ingress| ingress.interfaces.as_ref()).flat_map(netlink::closed_addresses);
        Self { ingress_interfaces: closed.map(|(_, interface)| interface).collect(), ..Self::default() }
    }

    /// Each setting as a line of HCL.
    pub fn describe(&self) -> Vec<String> {
        let mut lines = Vec::new();
        if !self.ingress_interfaces.is_empty() {
            lines.push(format!("ingress {{ interfaces = {:?} }}", Vec::from_iter(&self.ingress_interfaces)));
        }
        if !self.firewall_exempt_ports.is_empty() {
            let ports: Vec<String> = self.firewall_exempt_ports.iter().map(u16::to_string).collect();
            lines.push(format!("client {{ firewall_exempt_ports = \"{}\" }}", ports.join(",")));
        }
        lines
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn settings_are_due_only_in_a_directory_of_an_earlier_release() {
        let dir = tempfile::tempdir().unwrap();
        let data_dir = dir.path().join("agent");
        assert!(!KeptSettings::are_due(&data_dir));
        DataDir::open(&data_dir).unwrap();
        assert!(!KeptSettings::are_due(&data_dir));
        fs::remove_file(data_dir.join(MARKER)).unwrap();
        DataDir::open(&data_dir).unwrap();
        assert!(KeptSettings::are_due(&data_dir));
    }

    #[test]
    fn saved_settings_add_up_and_other_keys_are_refused() {
        let dir = tempfile::tempdir().unwrap();
        let ingress_interfaces = BTreeSet::from(["eth1".to_owned(), "wg0".to_owned()]);
        let firewall_exempt_ports = BTreeSet::from([80, 5432]);
        let both = KeptSettings { ingress_interfaces, firewall_exempt_ports };
        KeptSettings { firewall_exempt_ports: BTreeSet::new(), ..both.clone() }.save(dir.path()).unwrap();
        KeptSettings { ingress_interfaces: BTreeSet::new(), ..both.clone() }.save(dir.path()).unwrap();
        assert_eq!(KeptSettings::load(dir.path()).unwrap(), both);

        fs::write(KeptSettings::path(dir.path()), "datacenter = \"dc2\"").unwrap();
        assert!(matches!(KeptSettings::load(dir.path()), Err(KeptSettingsError::OtherKeys(_))));
    }
}
