//! `tls {}`: the certificate of the HTTP APIs. RPC always uses the cluster's own certificates.

use document::Reader;
use document::Section;
use std::path::PathBuf;

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Tls {
    pub certificate: PathBuf,
    pub key: PathBuf,
    /// The CA of client certificates, if they are required.
    pub client_ca: Option<PathBuf>,
    /// Whether clients on this machine must use TLS too.
    pub is_required: bool,
}

pub(crate) fn tls(parent: &mut Section, reader: &mut Reader<'_>) -> Option<Tls> {
    let mut section = reader.section(parent, "tls")?;
    let at = section.at;
    let is_on = reader.flag(&mut section, "http") == Some(true);
    let is_required = reader.flag(&mut section, "required") == Some(true);
    let verifies = reader.flag(&mut section, "verify_https_client") == Some(true);
    let [certificate, key, authorities] =
        ["cert_file", "key_file", "ca_file"].map(|name| reader.path(&mut section, name));
    reader.finish(section, &[]);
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
    Some(Tls { certificate, key, client_ca: authorities.filter(|_| verifies), is_required })
}
