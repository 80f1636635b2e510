//! `join {}`: shared secrets with which servers and agents join a cluster without a token.

use document::Reader;
use document::Section;
use std::fmt;
use std::path::PathBuf;

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Join {
    /// Any one of them is enough.
    pub keys: Vec<Secret>,
    /// Files with one key each.
    pub key_files: Vec<PathBuf>,
    pub certificates: Vec<JoinCertificate>,
    /// Whether peers on this machine need no secret.
    pub local: bool,
}

/// A certificate that this machine presents, and the CA whose certificates it admits.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct JoinCertificate {
    /// A PEM file, or a directory of them.
    pub ca_file: PathBuf,
    pub cert_file: PathBuf,
    pub key_file: PathBuf,
    /// The name that a server's certificate must have. `None`: any.
    pub server_name: Option<String>,
    /// The same for an agent's.
    pub agent_name: Option<String>,
}

/// A text that `Debug` does not show.
#[derive(Clone, PartialEq, Eq)]
pub struct Secret(pub(crate) String);

impl Secret {
    pub fn reveal(&self) -> &str {
        &self.0
    }
}

impl fmt::Debug for Secret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Secret(..)")
    }
}

pub(crate) fn join(top: &mut Section, reader: &mut Reader<'_>) -> Join {
    let Some(mut section) = reader.section(top, "join") else { return Join::default() };
    let certificates = reader.labelled(&mut section, "certificate").into_values();
    let join = Join {
        certificates: certificates.filter_map(|section| certificate(section, reader)).collect(),
        keys: reader.parsed_list(&mut section, "keys", key).unwrap_or_default(),
        key_files: reader.paths(&mut section, "key_files"),
        local: reader.flag(&mut section, "local").unwrap_or_default(),
    };
    reader.finish(section, &[]);
    join
}

/// Checks only the form, which is enough to catch a placeholder at its line.
fn key(text: &str) -> Result<Secret, &'static str> {
    const DIGITS_MIN: usize = 22;
    let digits = text.trim().trim_end_matches('=');
    let is_base64 = digits.bytes().all(|byte| byte.is_ascii_alphanumeric() || matches!(byte, b'+' | b'/'));
    (is_base64 && digits.len() >= DIGITS_MIN)
        .then(|| Secret(text.trim().to_owned()))
        .ok_or("invalid key: expected at least 16 bytes in base64, as `openssl rand -base64 32` prints")
}

fn certificate(mut section: Section, reader: &mut Reader<'_>) -> Option<JoinCertificate> {
    const FILES: [&str; 3] = ["ca_file", "cert_file", "key_file"];
    if let Some(missing) = FILES.into_iter().find(|key| !section.has(key)) {
        reader.problem(section.at, format!("a certificate for joining requires `{missing}`"), None);
    }
    let [ca_file, cert_file, key_file] = FILES.map(|key| reader.path(&mut section, key));
    let [server_name, agent_name] = ["server_name", "agent_name"].map(|key| reader.text(&mut section, key));
    reader.finish(section, &[]);
    Some(JoinCertificate { ca_file: ca_file?, cert_file: cert_file?, key_file: key_file?, server_name, agent_name })
}
