//! Why an auth method or a binding rule is invalid, and why a login is refused.

use bexpr::FilterError;
use usertext::json::FieldError;

/// What is wrong with an auth method or a binding rule.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct InvalidInput(pub(crate) String);

/// The texts go to unauthenticated callers and into the audit log, so they contain no token, code or secret.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum LoginError {
    #[error("malformed JWT: {0}")]
    Malformed(&'static str),
    #[error("the JWT exceeds 1 MiB; have the provider send fewer claims or groups")]
    TooLarge,
    #[error("the JWT's algorithm {0:?} is not among the auth method's signing algorithms")]
    Algorithm(String),
    #[error("none of the auth method's keys has the JWT's key ID and algorithm")]
    UnknownKey,
    #[error("invalid JWT signature")]
    Signature,
    #[error("invalid issuer {0:?}: the auth method does not trust it")]
    Issuer(String),
    #[error("invalid audience {0:?}: the JWT is not meant for this auth method; see its BoundAudiences")]
    Audience(String),
    #[error("the JWT expired {0} s ago; get a new one")]
    Expired(u64),
    #[error("the JWT is valid only in {0} s; check the clocks")]
    NotYetValid(u64),
    #[error("the claim {0:?} is missing or has the wrong type")]
    Claim(String),
    #[error("invalid nonce: the ID token belongs to another sign-in; sign in again")]
    Nonce,
    #[error("invalid state: {0}; sign in again")]
    State(&'static str),
    #[error("the redirect URI {0:?} is not allowed; add it to the auth method's AllowedRedirectURIs")]
    RedirectUri(String),
    #[error("the provider refused the code ({0}): it may have expired or been used; sign in again")]
    Code(String),
    #[error("the provider refused this client ({0}); check the auth method's client ID and secret")]
    Client(String),
    #[error("invalid response from the provider: {0}")]
    Response(String),
    #[error("failed to evaluate the selector of binding rule {rule}: {cause}")]
    Selector { rule: String, cause: FilterError },
    #[error("the provider has left out the claim for {0}, so no rule that needs it applies; have it send fewer groups")]
    Withheld(String),
    #[error(
        "the provider has not verified the email address in {0}, so no rule that needs it applies; verify it there"
    )]
    Unverified(String),
    #[error("no binding rule gives {0:?} an existing role or policy; ask an administrator for access")]
    Unbound(String),
}

impl From<FieldError> for InvalidInput {
    fn from(error: FieldError) -> Self {
        match &error {
            // The cause quotes the value, which may be a secret.
            FieldError::Invalid(..) => Self(format!("{error}: it has the wrong type")),
            _ => Self(error.to_string()),
        }
    }
}

/// Fails with the text unless the condition holds.
pub(crate) fn require(condition: bool, text: &str) -> Result<(), InvalidInput> {
    if condition { Ok(()) } else { Err(InvalidInput(text.to_owned())) }
}

/// As much of a stranger's text as an error should show.
pub(crate) fn excerpt(text: &str) -> String {
    text.chars().take(120).collect()
}
