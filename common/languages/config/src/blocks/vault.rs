//! `vault {}`: where Vault is, for nodes, and how the servers identify tasks there.

use super::bounded::duration_at_least;
use document::Reader;
use document::Section;
use document::syntax::tree::Kind;
use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::Duration;

#[derive(Clone, Debug, Default, PartialEq)]
pub struct Vault {
    pub enabled: Option<bool>,
    /// `http://` or `https://`, host and port.
    pub address: Option<String>,
    pub namespace: Option<String>,
    pub jwt_auth_backend_path: Option<String>,
    pub create_from_role: Option<String>,
    pub ca_file: Option<PathBuf>,
    /// Both or none.
    pub certificate: Option<(PathBuf, PathBuf)>,
    pub tls_server_name: Option<String>,
    pub tls_skip_verify: Option<bool>,
    pub default_identity: Option<DefaultIdentity>,
}

/// The workload identity for Vault of tasks that define none.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct DefaultIdentity {
    pub audience: Option<Vec<String>>,
    pub ttl: Option<Duration>,
    pub extra_claims: BTreeMap<String, String>,
}

pub(crate) fn vault(top: &mut Section, reader: &mut Reader<'_>) -> Option<Vault> {
    let mut section = reader.section(top, "vault")?;
    let at = section.at;
    if reader.text(&mut section, "name").is_some_and(|name| name != "default") {
        let hint = Some("remove `name`".to_owned());
        reader.problem(at, "multiple Vault clusters are not supported yet", hint);
    }
    let hint = Some("for example \"https://vault.example:8200\"".to_owned());
    let cert_file = reader.path(&mut section, "cert_file");
    let key_file = reader.path(&mut section, "key_file");
    if cert_file.is_some() != key_file.is_some() {
        reader.problem(at, "`vault` requires both `cert_file` and `key_file`, or neither", None);
    }
    let vault = Vault {
        enabled: reader.flag(&mut section, "enabled"),
        address: reader.parsed(&mut section, "address", "a URL", hint, base_url),
        namespace: reader.text(&mut section, "namespace"),
        jwt_auth_backend_path: reader.text(&mut section, "jwt_auth_backend_path"),
        create_from_role: reader.text(&mut section, "create_from_role"),
        ca_file: reader.path(&mut section, "ca_file"),
        certificate: cert_file.zip(key_file),
        tls_server_name: reader.text(&mut section, "tls_server_name"),
        tls_skip_verify: reader.flag(&mut section, "tls_skip_verify"),
        default_identity: default_identity(&mut section, reader),
    };
    reader.finish(section, &[]);
    Some(vault)
}

/// An HTTP or HTTPS URL without credentials and without a path.
fn base_url(text: &str) -> Option<String> {
    let rest = text.strip_prefix("https://").or(text.strip_prefix("http://"))?;
    let is_host = !rest.is_empty() && !rest.trim_end_matches('/').contains(['/', '@', ' ']);
    is_host.then(|| text.to_owned())
}

fn default_identity(section: &mut Section, reader: &mut Reader<'_>) -> Option<DefaultIdentity> {
    let mut section = reader.section(section, "default_identity")?;
    let identity = DefaultIdentity {
        audience: reader.strings(&mut section, "aud"),
        ttl: duration_at_least(reader, &mut section, "ttl", 10),
        extra_claims: extra_claims(&mut section, reader),
    };
    for key in ["env", "file"] {
        let at = section.at;
        if reader.flag(&mut section, key) == Some(true) {
            let hint = "give the task an `identity` block named \"vault_default\"".to_owned();
            reader.problem(at, format!("`{key} = true` in `default_identity` is not supported yet"), Some(hint));
        }
    }
    reader.finish(section, &[]);
    Some(identity)
}

/// Interpolations are kept as text for the servers to resolve.
fn extra_claims(section: &mut Section, reader: &mut Reader<'_>) -> BTreeMap<String, String> {
    let mut claims = BTreeMap::new();
    let Some(mut block) = reader.section(section, "extra_claims") else { return claims };
    for entry in block.take_remaining() {
        match entry.value.kind {
            Kind::Text(text) | Kind::Template(text) => {
                claims.insert(entry.key, text);
            }
            _ => reader.problem(entry.value.at, format!("`{}` must be a quoted string", entry.key), None),
        }
    }
    claims
}
