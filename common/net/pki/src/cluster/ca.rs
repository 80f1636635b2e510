//! The certificate authority (CA). It takes nothing but the public key from a request: the signer decides on
//! role, id and names.

use crate::{CertificateDetails, Credentials, NoRandomness, SERVER_NAME, random, server_name, sha256};
use model::{LinkId, NodeId, Role, ServerId, ServiceIdentity};
use rcgen::{
    BasicConstraints, CertificateParams, CertificateSigningRequestParams, DistinguishedName, DnType,
    ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair, KeyUsagePurpose, PKCS_ECDSA_P256_SHA256, SanType, SerialNumber,
};
use rustls_pki_types::{CertificateDer, PrivatePkcs8KeyDer};
use std::time::Duration;
use time::OffsetDateTime;

/// How long certificates of nodes and servers are valid unless configured otherwise.
pub const VALIDITY_DEFAULT: Duration = Duration::from_secs(72 * 3600);

const CA_VALIDITY: Duration = Duration::from_secs(10 * 365 * 24 * 3600);

/// How far certificates are dated back, so that a new one is valid on machines whose clocks lag by up to this
/// much.
pub(crate) const CLOCK_SKEW: Duration = Duration::from_secs(3600);

/// Largest request that is parsed. A P-256 request has about 500 bytes.
const REQUEST_BYTES_MAX: usize = 16 * 1024;

/// The owner of a certificate.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Subject {
    Server(ServerId),
    Agent(NodeId),
    /// The servers of the cluster at the link's other end.
    Region(LinkId),
}

#[derive(Debug, thiserror::Error)]
pub enum SignError {
    #[error("invalid certificate request: expected a PKCS#10 request in PEM, signed with its own P-256 key")]
    Request(#[source] rcgen::Error),
    #[error("certificate request is too large: {0} bytes, the limit is {REQUEST_BYTES_MAX}")]
    RequestSize(usize),
    #[error("unsupported key type in the certificate request: expected ECDSA P-256")]
    KeyKind,
    #[error("invalid CA certificate or key")]
    Authority(#[source] rcgen::Error),
    #[error("failed to sign the certificate")]
    Sign(#[source] rcgen::Error),
    #[error(transparent)]
    Randomness(#[from] NoRandomness),
}

/// The cluster's CA. Its key exists only in the memory of servers and, sealed, in the replicated state.
pub struct CertificateAuthority {
    certificate: CertificateDer<'static>,
    key: KeyPair,
    /// Set for a while after this CA replaced another one.
    cross_certificate: Option<CertificateDer<'static>>,
}

impl CertificateAuthority {
    /// Creates a CA that is valid for ten years.
    pub fn create() -> Result<Self, SignError> {
        let key = KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256).map_err(SignError::Authority)?;
        let certificate = ca_params(&random_ca_name()?)?.self_signed(&key).map_err(SignError::Authority)?;
        Ok(Self { certificate: certificate.into(), key, cross_certificate: None })
    }

    /// Creates the CA that will replace this one. This CA signs its key with a cross-certificate, so machines
    /// that only trust this CA accept what the new one signs (RFC 5280, 3.2).
    pub fn successor(&self) -> Result<Self, SignError> {
        let key = KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256).map_err(SignError::Authority)?;
        let name = random_ca_name()?;
        let certificate = ca_params(&name)?.self_signed(&key).map_err(SignError::Authority)?;
        let cross_certificate = Some(self.cross_sign_key(&name, &key)?);
        Ok(Self { certificate: certificate.into(), key, cross_certificate })
    }

    /// Signs a cross-certificate for a CA that exists already.
    pub fn cross_sign(&self, other: &Self) -> Result<CertificateDer<'static>, SignError> {
        let details = CertificateDetails::of(&other.certificate);
        let details = details.map_err(|_| SignError::Authority(rcgen::Error::CouldNotParseCertificate))?;
        self.cross_sign_key(&details.common_name, &other.key)
    }

    fn cross_sign_key(&self, name: &str, key: &KeyPair) -> Result<CertificateDer<'static>, SignError> {
        let mut params = ca_params(name)?;
        params.use_authority_key_identifier_extension = true;
        Ok(params.signed_by(key, &self.issuer()?).map_err(SignError::Authority)?.into())
    }

    /// Loads the CA from its stored certificate and its unsealed key (PKCS#8).
    pub fn load(certificate_der: &[u8], key_der: &[u8]) -> Result<Self, SignError> {
        let key = KeyPair::from_pkcs8_der_and_sign_algo(&PrivatePkcs8KeyDer::from(key_der), &PKCS_ECDSA_P256_SHA256)
            .map_err(SignError::Authority)?;
        let certificate = CertificateDer::from(certificate_der.to_vec());
        let authority = Self { certificate, key, cross_certificate: None };
        authority.issuer()?;
        Ok(authority)
    }

    /// Adds a cross-certificate, by which the previous CA certifies this one, to everything signed from now on.
    pub fn with_cross_certificate(self, der: Option<&[u8]>) -> Self {
        Self { cross_certificate: der.map(|der| CertificateDer::from(der.to_vec())), ..self }
    }

    pub fn cross_certificate_der(&self) -> Option<&CertificateDer<'static>> {
        self.cross_certificate.as_ref()
    }

    pub fn certificate_der(&self) -> &CertificateDer<'static> {
        &self.certificate
    }

    pub fn certificate_pem(&self) -> String {
        crate::cluster::credentials::certificate_pem(&self.certificate)
    }

    /// The private key as PKCS#8. Use it for sealing only.
    pub fn key_der(&self) -> &[u8] {
        self.key.serialized_der()
    }

    /// SHA-256 of the CA's certificate, as join tokens carry it.
    pub fn digest(&self) -> [u8; 32] {
        sha256(&self.certificate)
    }

    /// Signs the request's public key for `subject`; every other field of the request is ignored. Returns PEM:
    /// the new certificate, followed by the cross-certificate if there is one.
    pub fn sign(&self, request_pem: &str, subject: Subject, validity: Duration) -> Result<String, SignError> {
        self.sign_with(request_pem, || leaf_params(subject, validity))
    }

    /// Signs a certificate for a server's HTTP API at these names and addresses. It identifies no machine or service.
    pub fn sign_api(&self, request_pem: &str, names: &[String], validity: Duration) -> Result<String, SignError> {
        self.sign_with(request_pem, || {
            let mut params = base_params("meshctl API", validity)?;
            params.subject_alt_names = CertificateParams::new(names).map_err(SignError::Sign)?.subject_alt_names;
            params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
            params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth];
            params.use_authority_key_identifier_extension = true;
            Ok(params)
        })
    }

    pub(crate) fn sign_with(
        &self,
        request_pem: &str,
        params: impl FnOnce() -> Result<CertificateParams, SignError>,
    ) -> Result<String, SignError> {
        if request_pem.len() > REQUEST_BYTES_MAX {
            return Err(SignError::RequestSize(request_pem.len()));
        }
        let request = CertificateSigningRequestParams::from_pem(request_pem).map_err(SignError::Request)?;
        if *rcgen::PublicKeyData::algorithm(&request.public_key) != PKCS_ECDSA_P256_SHA256 {
            return Err(SignError::KeyKind);
        }
        let certificate = params()?.signed_by(&request.public_key, &self.issuer()?).map_err(SignError::Sign)?;
        let cross = self.cross_certificate.as_deref().map(crate::cluster::credentials::certificate_pem);
        Ok(certificate.pem() + &cross.unwrap_or_default())
    }

    fn issuer(&self) -> Result<Issuer<'_, &KeyPair>, SignError> {
        Issuer::from_ca_cert_der(&self.certificate, &self.key).map_err(SignError::Authority)
    }
}

/// A private key and the certificate request for it. The key never leaves the machine that made it.
pub struct KeyAndRequest {
    pub key_pem: String,
    pub request_pem: String,
}

impl KeyAndRequest {
    pub fn generate() -> Result<Self, SignError> {
        Self::of(&KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256).map_err(SignError::Sign)?)
    }

    /// A new request with the machine's existing key, by which the cluster recognizes it.
    pub fn for_existing_key(credentials: &Credentials) -> Result<Self, SignError> {
        let key = KeyPair::from_der_and_sign_algo(&credentials.key(), &PKCS_ECDSA_P256_SHA256);
        Self::of(&key.map_err(SignError::Sign)?)
    }

    /// A new request with this key.
    pub fn with_key(key_pem: &str) -> Result<Self, SignError> {
        Self::of(&KeyPair::from_pkcs8_pem_and_sign_algo(key_pem, &PKCS_ECDSA_P256_SHA256).map_err(SignError::Sign)?)
    }

    fn of(key: &KeyPair) -> Result<Self, SignError> {
        let request = CertificateParams::default().serialize_request(key).map_err(SignError::Sign)?;
        Ok(Self { key_pem: key.serialize_pem(), request_pem: request.pem().map_err(SignError::Sign)? })
    }
}

impl Subject {
    pub fn role(self) -> Role {
        match self {
            Subject::Server(_) => Role::Server,
            Subject::Agent(_) => Role::Agent,
            Subject::Region(_) => Role::Region,
        }
    }

    /// `mesh://<role>/<id>`.
    pub fn uri(self) -> String {
        match self {
            Subject::Server(id) => format!("mesh://server/{id}"),
            Subject::Agent(id) => format!("mesh://agent/{id}"),
            Subject::Region(id) => format!("mesh://region/{id}"),
        }
    }
}

/// Parameters of a certificate. Only a server's certificate can be used to listen: the others have neither
/// a DNS name nor server usage.
fn leaf_params(subject: Subject, validity: Duration) -> Result<CertificateParams, SignError> {
    let uri = subject.uri();
    let mut params = base_params(&uri, validity)?;
    params.subject_alt_names = vec![SanType::URI(ia5(&uri)?)];
    params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
    params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ClientAuth];
    params.use_authority_key_identifier_extension = true;
    if let Subject::Server(id) = subject {
        params.subject_alt_names.push(SanType::DnsName(ia5(SERVER_NAME)?));
        params.subject_alt_names.push(SanType::DnsName(ia5(&server_name(id))?));
        params.extended_key_usages.push(ExtendedKeyUsagePurpose::ServerAuth);
    }
    Ok(params)
}

/// Parameters of a service's certificate, which it presents to its clients and to its upstreams.
pub(crate) fn service_params(service: &ServiceIdentity, validity: Duration) -> Result<CertificateParams, SignError> {
    let mut params = base_params(&service.service, validity)?;
    params.subject_alt_names = vec![SanType::URI(ia5(&service.uri())?)];
    params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
    params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ClientAuth, ExtendedKeyUsagePurpose::ServerAuth];
    params.use_authority_key_identifier_extension = true;
    Ok(params)
}

/// A random name, so that no two CAs share one and a certificate's issuer is unambiguous.
fn random_ca_name() -> Result<String, SignError> {
    Ok(format!("meshctl cluster CA {:08x}", u32::from_be_bytes(random()?)))
}

fn ca_params(name: &str) -> Result<CertificateParams, SignError> {
    let mut params = base_params(name, CA_VALIDITY)?;
    params.is_ca = IsCa::Ca(BasicConstraints::Constrained(1));
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
    Ok(params)
}

fn base_params(name: &str, validity: Duration) -> Result<CertificateParams, SignError> {
    let now = OffsetDateTime::now_utc();
    let mut serial: [u8; 16] = random()?;
    serial[0] = serial[0] & 0x7f | 0x40; // positive and of full length in DER
    let mut params = CertificateParams::default();
    params.distinguished_name = DistinguishedName::new();
    params.distinguished_name.push(DnType::CommonName, name);
    params.serial_number = Some(SerialNumber::from_slice(&serial));
    params.not_before = now - CLOCK_SKEW;
    params.not_after = now + validity;
    Ok(params)
}

fn ia5(text: &str) -> Result<rcgen::string::Ia5String, SignError> {
    text.try_into().map_err(SignError::Sign)
}
