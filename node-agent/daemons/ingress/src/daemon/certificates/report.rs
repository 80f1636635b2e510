//! The state of the certificates, for `meshctl route` and as metrics.

use super::resolver::Resolver;
use super::{Contents, Loaded};
use metrics::Family;
use pki::external::leaf::Leaf;
use serde::{Deserialize, Serialize};
use std::sync::atomic::Ordering;

const DIRECTORY: &str = "directory";

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct CertificateReport {
    pub certificates: Vec<CertificateStatus>,
    /// Handshakes that got a certificate outside its validity.
    pub expired_handshakes: u64,
    /// Handshakes that were refused for lack of a certificate.
    pub refused_handshakes: u64,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct CertificateStatus {
    /// `directory`, `variable`, `vault-kv`, `vault-pki` or `acme`.
    pub source: String,
    /// Empty for the directory.
    pub namespace: String,
    /// The name of the file, variable or secret, or the host for which it is issued. Empty for a problem of the source
    /// as a whole.
    pub name: String,
    pub hosts: Vec<String>,
    /// In Unix time. `None` if there is no usable certificate.
    pub expires_at: Option<u64>,
    pub problems: Vec<String>,
}

pub(super) fn of(contents: &Contents, resolver: &Resolver, now: u64) -> CertificateReport {
    let in_directory = |status| CertificateStatus { source: DIRECTORY.to_owned(), ..status };
    let files = contents.directory.iter().map(|(path, leaf)| {
        let name = path.file_name().unwrap_or_default().to_string_lossy().into_owned();
        in_directory(CertificateStatus { name, ..of_leaf(leaf, now) })
    });
    let unread = contents.directory_problem.iter().map(|problem| {
        in_directory(CertificateStatus { problems: vec![problem.clone()], ..CertificateStatus::default() })
    });
    let cluster = contents.cluster.values().map(|loaded| of_cluster(loaded, resolver, now));
    CertificateReport {
        certificates: files.chain(unread).chain(cluster).collect(),
        expired_handshakes: resolver.expired.load(Ordering::Relaxed),
        refused_handshakes: resolver.missing.load(Ordering::Relaxed),
    }
}

fn of_cluster(Loaded { sent, leaf }: &Loaded, resolver: &Resolver, now: u64) -> CertificateStatus {
    let mut status = leaf.as_ref().map(|leaf| of_leaf(leaf, now)).unwrap_or_default();
    // A CA's record has no certificate until the first one is issued.
    let is_expected = !sent.chain_pem.is_empty() || sent.source == "variable";
    status.problems.extend(leaf.as_ref().err().filter(|_| is_expected).map(ToString::to_string));
    status.problems.extend(sent.problem.clone());
    if let Some(tenant) = sent.tenant() {
        let foreign = |host: &String| {
            let owner = resolver.owner(host).filter(|owner| owner != tenant)?;
            Some(format!("not used for {host}, which belongs to namespace `{owner}`"))
        };
        status.problems.extend(status.hosts.iter().find_map(foreign));
    }
    CertificateStatus {
        source: sent.source.clone(),
        namespace: sent.namespace.clone(),
        name: sent.name.clone(),
        ..status
    }
}

fn of_leaf(leaf: &Leaf, now: u64) -> CertificateStatus {
    let problems = [
        (now > leaf.expires_at(), "the certificate has expired; replace it"),
        (now < *leaf.validity.start(), "the certificate is not valid yet; check this node's clock"),
        (leaf.names.is_empty(), "the certificate has no DNS name in subjectAltName, so it matches no host"),
    ];
    let problems = problems.into_iter().filter(|(applies, _)| *applies).map(|(_, text)| text.to_owned()).collect();
    CertificateStatus { hosts: leaf.names.clone(), expires_at: Some(leaf.expires_at()), problems, ..Default::default() }
}

impl CertificateReport {
    pub fn metric_families(&self) -> Vec<Family> {
        let labels = |one: &CertificateStatus| {
            vec![("source", one.source.clone()), ("namespace", one.namespace.clone()), ("name", one.name.clone())]
        };
        let expiry = self.certificates.iter().filter_map(|one| Some((labels(one), one.expires_at? as f64)));
        let problems = self.certificates.iter().map(|one| (labels(one), one.problems.len() as f64));
        let errors = [("expired", self.expired_handshakes), ("missing", self.refused_handshakes)];
        let errors = errors.map(|(reason, count)| (vec![("reason", reason.to_owned())], count as f64));
        vec![
            Family::gauge(
                "meshctl_ingress_certificate_expiry_timestamp_seconds",
                "When a certificate expires, in Unix time.",
            )
            .series(expiry),
            Family::gauge(
                "meshctl_ingress_certificate_problems",
                "Problems of a certificate; `meshctl route` shows them.",
            )
            .series(problems),
            Family::counter("meshctl_ingress_certificate_errors_total", "TLS handshakes without a valid certificate.")
                .series(errors),
        ]
    }
}
