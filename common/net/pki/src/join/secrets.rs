//! What servers and agents share in order to join without a join token: keys, such as Nomad's and Consul's `encrypt`,
//! and certificates of an existing CA.
//!
//! As with the cluster secret, nothing secret is sent. Each side proves what it has over a message that includes the
//! certificate of the listening side. A peer sends one proof for everything that it has, and one valid proof suffices.

use super::certificate_proof::{JoinCertificate, JoinCertificateError};
use super::cluster_secret::joined;
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use model::Role;
use ring::{hkdf, hmac};
use std::collections::BTreeSet;

/// The shortest key that Nomad and Consul accept.
const KEY_BYTES_MIN: usize = 16;
/// 16 random bytes have fewer different values with a probability below 2^-49.
const DISTINCT_BYTES_MIN: usize = 7;
/// Maximum number of proofs that are checked for one message. The sender is not authenticated yet.
const PROOFS_MAX: usize = 16;
/// The first byte of a proof.
const KEY_PROOF: u8 = 1;
const CERTIFICATE_PROOF: u8 = 2;

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct JoinSecrets {
    /// Each admits agents and, unless a certificate has a `server_name`, servers.
    pub keys: Vec<JoinKey>,
    pub certificates: Vec<JoinCertificate>,
    /// Whether peers on this machine need no secret.
    pub local: bool,
}

/// A key that is derived from a shared secret, so that a proof is of no use where the secret itself is used.
#[derive(Clone, PartialEq, Eq)]
pub struct JoinKey([u8; 32]);

#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum JoinKeyError {
    #[error("invalid join key: expected base64 or 64 hexadecimal digits; generate one with `meshctl server secret`")]
    Encoding,
    #[error(
        "the join key has {0} bytes, but needs at least {KEY_BYTES_MIN}; generate one with `meshctl server secret`"
    )]
    Short(usize),
    #[error("the join key is not random and could be guessed; generate one with `meshctl server secret`")]
    Weak,
}

/// What both sides of the Enroll RPC prove.
pub struct Enrollment<'a> {
    pub nonce: &'a [u8],
    /// The digest of the certificate that the server presents.
    pub leaf: [u8; 32],
    pub name: &'a str,
}

impl JoinSecrets {
    /// Whether no peer can join by these.
    pub fn is_empty(&self) -> bool {
        !self.has_secret() && !self.local
    }

    pub fn has_secret(&self) -> bool {
        !self.keys.is_empty() || !self.certificates.is_empty()
    }

    /// Whether only what servers have admits a server.
    pub fn tell_servers_apart(&self) -> bool {
        !self.certificates.is_empty() && self.certificates.iter().all(|own| own.server_name.is_some())
    }

    /// Checks that the certificates can be read and that peers would accept them for this role.
    pub fn check(&self, role: Role) -> Result<(), JoinCertificateError> {
        self.certificates.iter().try_for_each(|certificate| certificate.check(role))
    }

    /// One proof over `parts` for each key and certificate.
    pub fn prove(&self, parts: &[&[u8]]) -> Result<Vec<Vec<u8>>, JoinCertificateError> {
        let message = joined(parts);
        let by_key =
            self.keys.iter().map(|key| Ok([&[KEY_PROOF], hmac::sign(&key.hmac(), &message).as_ref()].concat()));
        let by_certificate =
            self.certificates.iter().map(|own| Ok([vec![CERTIFICATE_PROOF], own.prove(&message)?].concat()));
        by_key.chain(by_certificate).collect()
    }

    /// Whether one of the proofs shows that their sender may have this role.
    pub fn verify(&self, role: Role, parts: &[&[u8]], proofs: &[Vec<u8>]) -> bool {
        let message = joined(parts);
        // Nodes have the key, too. An operator who gives servers a name of their own trusts nodes less.
        let accepts_keys = role != Role::Server || self.certificates.iter().all(|own| own.server_name.is_none());
        proofs.iter().take(PROOFS_MAX).any(|proof| match proof.split_first() {
            Some((&KEY_PROOF, mac)) if accepts_keys => {
                self.keys.iter().any(|key| hmac::verify(&key.hmac(), &message, mac).is_ok())
            }
            Some((&CERTIFICATE_PROOF, proof)) => self.certificates.iter().any(|own| own.verify(role, &message, proof)),
            _ => false,
        })
    }
}

impl JoinKey {
    /// Reads base64, as Nomad and Consul generate it, or the 64 hexadecimal digits of `meshctl server secret`.
    pub fn parse(text: &str) -> Result<Self, JoinKeyError> {
        let text = text.trim();
        let secret = match crate::ClusterSecret::parse(text) {
            Ok(secret) => secret.0.to_vec(),
            Err(_) => STANDARD.decode(text).map_err(|_| JoinKeyError::Encoding)?,
        };
        if secret.len() < KEY_BYTES_MIN {
            return Err(JoinKeyError::Short(secret.len()));
        }
        if secret.iter().collect::<BTreeSet<_>>().len() < DISTINCT_BYTES_MIN {
            return Err(JoinKeyError::Weak);
        }
        let mut key = [0; 32];
        let extracted = hkdf::Salt::new(hkdf::HKDF_SHA256, b"meshctl join key 1").extract(&secret);
        let expanded = extracted.expand(&[b"proofs"], hkdf::HKDF_SHA256).and_then(|output| output.fill(&mut key));
        expanded.expect("the key has the length of one digest");
        Ok(Self(key))
    }

    /// Identifies the key in listings, without revealing it.
    pub fn fingerprint(&self) -> String {
        STANDARD.encode(hmac::sign(&self.hmac(), b"fingerprint"))
    }

    fn hmac(&self) -> hmac::Key {
        hmac::Key::new(hmac::HMAC_SHA256, &self.0)
    }
}

impl std::fmt::Debug for JoinKey {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("JoinKey")
    }
}

impl Enrollment<'_> {
    pub fn request(&self) -> [&[u8]; 4] {
        [b"agent asks", self.nonce, &self.leaf, self.name.as_bytes()]
    }

    pub fn reply<'a>(&'a self, token: &'a str) -> [&'a [u8]; 5] {
        [b"agent is answered", self.nonce, &self.leaf, self.name.as_bytes(), token.as_bytes()]
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const ONE: &str = "Zm9ydHktdHdvIHF1aWNrIQ==";
    const OTHER: &str = "c2V2ZW4gbGF6eSBqdW1wcw==";

    fn with(keys: &[&str]) -> JoinSecrets {
        JoinSecrets { keys: keys.iter().map(|key| JoinKey::parse(key).unwrap()).collect(), ..JoinSecrets::default() }
    }

    #[test]
    fn one_shared_key_is_enough() {
        let proofs = with(&[ONE, OTHER]).prove(&[b"a"]).unwrap();
        assert!(with(&[OTHER]).verify(Role::Server, &[b"a"], &proofs));
        assert!(!with(&[OTHER]).verify(Role::Server, &[b"b"], &proofs));
        assert!(!with(&[ONE]).verify(Role::Agent, &[b"a"], &with(&[OTHER]).prove(&[b"a"]).unwrap()));
        assert!(!with(&[ONE]).verify(Role::Agent, &[b"a"], &[vec![], vec![KEY_PROOF], vec![CERTIFICATE_PROOF, 0]]));
        assert!(!JoinSecrets { local: true, ..with(&[]) }.verify(Role::Agent, &[b"a"], &proofs));
    }

    #[test]
    fn a_key_admits_no_server_where_certificates_name_them() {
        let proofs = with(&[ONE]).prove(&[b"a"]).unwrap();
        let roles = |server_name: Option<&str>| {
            let [ca_file, cert_file, key_file] = ["ca", "cert", "key"].map(Into::into);
            let server_name = server_name.map(str::to_owned);
            let certificates = vec![JoinCertificate { ca_file, cert_file, key_file, server_name, agent_name: None }];
            let secrets = JoinSecrets { certificates, ..with(&[ONE]) };
            [Role::Server, Role::Agent].map(|role| secrets.verify(role, &[b"a"], &proofs))
        };
        assert_eq!(roles(None), [true, true]);
        assert_eq!(roles(Some("server.dc1.consul")), [false, true]);
    }

    #[test]
    fn a_cluster_secret_that_is_used_as_a_key_makes_other_proofs() {
        let secret = crate::ClusterSecret::generate().unwrap();
        let proof = with(&[&secret.reveal()]).prove(&[b"a"]).unwrap().remove(0);
        assert!(!secret.verify(&[b"a"], &proof[1..]));
    }

    #[test]
    fn short_and_repetitive_keys_are_refused() {
        assert_eq!(JoinKey::parse("c2hvcnQ="), Err(JoinKeyError::Short(5)));
        assert_eq!(JoinKey::parse(""), Err(JoinKeyError::Short(0)));
        assert_eq!(JoinKey::parse("not base64!"), Err(JoinKeyError::Encoding));
        assert_eq!(JoinKey::parse("AAAAAAAAAAAAAAAAAAAAAA=="), Err(JoinKeyError::Weak));
        assert_eq!(JoinKey::parse(&"ab".repeat(32)), Err(JoinKeyError::Weak));
        assert_eq!(JoinKey::parse(&format!(" {ONE}\n")), JoinKey::parse(ONE));
    }
}
