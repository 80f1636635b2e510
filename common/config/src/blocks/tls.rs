//! `tls {}`: the certificate of the HTTP APIs. RPC always uses the cluster's own certificates.

use crate::reader::{Reader, UnsupportedKeys};
use crate::section::Section;
use std::path::PathBuf;

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Tls {
    pub certificate: PathBuf,
    pub key: PathBuf,
    /// The CA of client certificates, if they are required.
    pub client_ca: Option<PathBuf>,
}

const UNSUPPORTED: UnsupportedKeys = &[
    ("rpc_upgrade_mode", "RPC always uses TLS: remove it"),
    ("tls_cipher_suites", "the cipher suites are fixed: remove it"),
    ("tls_min_version", "TLS 1.2 and 1.3 are always accepted: remove it"),
    ("tls_prefer_server_cipher_suites", "remove it"),
];

pub(crate) fn tls(top: &mut Section, reader: &mut Reader<'_>) -> Option<Tls> {
    let mut section = reader.section(top, "tls")?;
    let at = section.at;
    for key in ["rpc", "verify_server_hostname"] {
        if reader.flag(&mut section, key) == Some(false) {
            let hint = Some("remove it".to_owned());
            reader.problem(at, format!("`{key}` cannot be disabled: RPC always uses TLS and verifies names"), hint);
        }
    }
    let is_on = reader.flag(&mut section, "http") == Some(true);
    let verifies = reader.flag(&mut section, "verify_https_client") == Some(true);
    let [certificate, key, authorities] =
        ["cert_file", "key_file", "ca_file"].map(|name| reader.path(&mut section, name));
    reader.finish(section, UNSUPPORTED);
    if !is_on {
        return None;
    }
    if verifies && authorities.is_none() {
        reader.problem(at, "`verify_https_client` requires `ca_file`, the CA of the client certificates", None);
    }
    let Some((certificate, key)) = certificate.zip(key) else {
        let hint = "use a certificate that covers this host's names and addresses";
        reader.problem(at, "`tls` with `http = true` requires `cert_file` and `key_file`", Some(hint.to_owned()));
        return None;
    };
    Some(Tls { certificate, key, client_ca: authorities.filter(|_| verifies) })
}
