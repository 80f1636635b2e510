//! Why a CA or Vault delivered no certificate, and how soon it is worth asking again. The messages include their
//! causes, as `meshctl route` shows them in one line.

use super::acme_http::TransportError;
use super::store::{PEM_BYTES_MAX, StoreError};
use pki::external::TlsConfigError;
use pki::external::leaf::LeafError;
use server_core::auth::workload_identity::SigningKeyError;
use vault::VaultError;

#[derive(Debug, thiserror::Error)]
pub(super) enum SourceError {
    #[error("the ACME server refused the order: {0}")]
    AcmeRefused(Box<instant_acme::Problem>),
    #[error("the ACME server does not know the cluster's account; a new one will be registered")]
    AccountLost,
    #[error("the ACME server has not finished the order yet")]
    AcmeSlow,
    #[error("unexpected answer from the ACME server ({0}); check `directory`")]
    AcmeProtocol(Box<instant_acme::Error>),
    #[error(transparent)]
    AcmeTransport(#[from] TransportError),
    #[error("the ACME server offers no valid HTTP-01 challenge, which is the only supported kind")]
    NoChallenge,
    #[error("validation failed ({0}); check that port 80 of the host leads to the ingress")]
    Validation(String),
    #[error(transparent)]
    Vault(#[from] VaultError),
    #[error("failed to sign the identity for Vault: {0}")]
    Identity(Box<SigningKeyError>),
    #[error("Vault has nothing at {0}; check `path`")]
    NoEndpoint(String),
    #[error("the folder in Vault has {0} secrets; remove some, as at most 5000 are supported")]
    TooManySecrets(usize),
    #[error(transparent)]
    Tls(Box<TlsConfigError>),
    #[error(transparent)]
    Leaf(#[from] LeafError),
    #[error("the certificate and its key have more than {PEM_BYTES_MAX} bytes; shorten the chain")]
    TooLarge,
    #[error("the CA returned a certificate that has expired or is for another host; check its settings and the clocks")]
    WrongCertificate,
    #[error(transparent)]
    Store(#[from] StoreError),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Retry {
    /// The same request may succeed in a moment.
    Unavailable,
    /// Somebody has to fix something, and CAs limit the number of such failures.
    Refused,
    /// The CA has asked for a pause of this many seconds.
    After(u64),
}

impl SourceError {
    pub fn is_not_found(&self) -> bool {
        matches!(self, Self::AcmeRefused(problem) if problem.status == Some(404))
    }

    pub fn retry(&self) -> Retry {
        match self {
            Self::AcmeTransport(error) => error.retry(),
            Self::Vault(error) if error.is_transient() => Retry::Unavailable,
            Self::AcmeRefused(problem) if is_kind(problem, "badNonce") => Retry::Unavailable,
            Self::AccountLost | Self::AcmeSlow | Self::Identity(_) | Self::Store(_) => Retry::Unavailable,
            _ => Retry::Refused,
        }
    }
}

impl From<instant_acme::Error> for SourceError {
    fn from(error: instant_acme::Error) -> Self {
        match error {
            instant_acme::Error::Api(problem) if is_kind(&problem, "accountDoesNotExist") => Self::AccountLost,
            instant_acme::Error::Api(problem) => Self::AcmeRefused(Box::new(problem)),
            instant_acme::Error::Timeout(_) => Self::AcmeSlow,
            instant_acme::Error::Other(other) => match other.downcast() {
                Ok(transport) => Self::AcmeTransport(*transport),
                Err(other) => Self::AcmeProtocol(Box::new(instant_acme::Error::Other(other))),
            },
            error => Self::AcmeProtocol(Box::new(error)),
        }
    }
}

impl From<TlsConfigError> for SourceError {
    fn from(error: TlsConfigError) -> Self {
        Self::Tls(Box::new(error))
    }
}

/// RFC 8555, section 6.7.
fn is_kind(problem: &instant_acme::Problem, kind: &str) -> bool {
    problem.r#type.as_deref().and_then(|urn| urn.strip_prefix("urn:ietf:params:acme:error:")) == Some(kind)
}
