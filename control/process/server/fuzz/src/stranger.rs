//! What machines without a certificate send to join the cluster or to link theirs with it.

use model::ServerId;
use pki::{CertificateAuthority, Subject, Token};
use prost::Message;
use std::sync::LazyLock;
use std::time::Duration;
use wire::pb;

static AUTHORITY: LazyLock<CertificateAuthority> =
    LazyLock::new(|| CertificateAuthority::create().expect("there is randomness"));

/// Takes the bytes for a request, and for each kind of certificate that one can carry.
pub fn stranger(bytes: &[u8]) {
    if let Ok(request) = pb::JoinRequest::decode(bytes) {
        let _ = Token::parse(&request.token);
        sign(&request.csr_pem, &request.former_certificate_pem.unwrap_or_default());
    }
    if let Some(hello) = pb::LinkRequest::decode(bytes).ok().and_then(|request| request.hello) {
        hello.authorities.iter().for_each(|der| read(der));
        sign(&hello.csr_pem.unwrap_or_default(), "");
    }
    let certificate = pki::certificate_pem(bytes);
    sign(&certificate.replace("CERTIFICATE", "CERTIFICATE REQUEST"), &certificate);
    read(bytes);
}

fn sign(request_pem: &str, former_pem: &str) {
    let _ = AUTHORITY.sign(request_pem, Subject::Server(ServerId(1)), Duration::from_secs(60));
    let _ = pki::expired_identity(former_pem, request_pem, &[AUTHORITY.certificate_der().clone()]);
}

fn read(der: &[u8]) {
    let _ = pki::valid_until(der);
    let _ = pki::peer_role(der);
}
