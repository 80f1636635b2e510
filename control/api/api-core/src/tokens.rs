//! What the ACL routes of both APIs share: who may bootstrap, and the secrets and lifetimes of new tokens.

use crate::request::origin::FromLocalProcess;
use crate::response::HttpError;
use acl::Permission;
use axum::extract::FromRequestParts;
use axum::http::request::Parts;
use base64::prelude::{BASE64_STANDARD, Engine};
use cluster_state::acl::consul::ConsulToken;
use http_util::local_peer::{self, PeerError};
use http_util::parse_duration;
use model::Timestamp;
use model::acl::check_secret;
use nomad_api::go_duration;
use serde::Serialize;
use serde_json::Value;
use server::ServerState;
use server::auth::acl::Caller;
use server::auth::acl::new_secret;
use server::auth::task_identity::is_identity;
use server::token_secrets::{StoredSecret, open_secret, store_secret};
use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

/// The secret that the caller presented. Only ACL routes get it.
#[derive(Clone, Default)]
pub struct CallerSecret(pub Option<String>);

/// The head of a request to create the first management token.
pub struct BootstrapRequest(Parts);

/// A new token's secret.
pub struct NewSecret {
    pub text: String,
    pub stored: StoredSecret,
}

/// When a token is to expire, as a request says it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Expiration {
    /// Zero if there is none.
    pub ttl: Duration,
    pub time: Option<Timestamp>,
}

#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum ExpirationError {
    #[error("time: invalid duration {0} in ExpirationTTL; expected a positive one, such as \"8h\"")]
    Ttl(String),
    #[error("invalid ExpirationTime {0:?}: expected a time such as \"2030-01-01T00:00:00Z\"")]
    Time(String),
    #[error("cannot be before create time; give a time in the future")]
    Past,
    #[error("cannot be less than {} in the future (was {})", go_duration(*min), go_duration(*was))]
    TooSoon { min: Duration, was: Duration },
    #[error("cannot be more than {} in the future (was {})", go_duration(*max), go_duration(*was))]
    TooLate { max: Duration, was: Duration },
}

impl<S: Sync> FromRequestParts<S> for CallerSecret {
    type Rejection = Infallible;

    async fn from_request_parts(parts: &mut Parts, _: &S) -> Result<Self, Infallible> {
        Ok(parts.extensions.remove().unwrap_or_default())
    }
}

impl CallerSecret {
    /// The secret of a token for a caller who may read it: the caller's own, or else the stored one.
    pub fn reveal(&self, state: &ServerState, digest: &[u8; 32], sealed: Option<&[u8]>) -> Option<String> {
        self.own(digest).or_else(|| open_secret(state, digest, sealed))
    }

    /// The caller's secret, if it has this digest.
    pub fn own(&self, digest: &[u8; 32]) -> Option<String> {
        self.0.clone().filter(|secret| pki::sha256(secret.as_bytes()) == *digest)
    }
}

impl<S: Sync> FromRequestParts<S> for BootstrapRequest {
    type Rejection = Infallible;

    async fn from_request_parts(parts: &mut Parts, _: &S) -> Result<Self, Infallible> {
        Ok(Self(parts.clone()))
    }
}

impl BootstrapRequest {
    /// Whether the caller could create a management token anyway.
    pub fn has_management_token(&self) -> bool {
        self.0.extensions.get::<Arc<Caller>>().is_some_and(|caller| caller.may(Permission::Management))
    }

    /// Checks that the caller may bootstrap without a token.
    pub async fn check_local(&self) -> Result<(), HttpError> {
        if self.0.extensions.get::<FromLocalProcess>().is_some() {
            return Ok(());
        }
        local_peer::check_operator(&self.0).await.map_err(PeerError::to_bootstrap_error)
    }
}

/// Whether callers without a token may bootstrap at all.
pub fn allows_local_bootstrap(state: &ServerState) -> bool {
    state.config().acl.loopback_bootstrap == Some(true)
}

impl NewSecret {
    /// The client's secret, or a random one if that is empty. `field` names it in errors.
    pub fn new(state: &ServerState, field: &str, text: String) -> Result<Self, HttpError> {
        let text = if text.is_empty() { new_secret() } else { text };
        check_secret(&text).map_err(|error| HttpError::bad_request(format!("invalid {field}: {error}")))?;
        if text == ConsulToken::ANONYMOUS_SECRET || is_identity(&text) {
            return Err(HttpError::bad_request(format!(
                "invalid {field}: it would be taken for the anonymous token or a workload identity; choose another"
            )));
        }
        let stored = store_secret(state, &text).map_err(|error| HttpError::internal(error.to_string()))?;
        Ok(Self { text, stored })
    }
}

impl Expiration {
    /// `ttl` is a duration, or a number of nanoseconds. Go's zero time counts as none.
    pub fn parse(ttl: Option<&Value>, time: Option<&str>) -> Result<Self, ExpirationError> {
        let mut expiration = Self { ttl: Duration::ZERO, time: None };
        if let Some(value) = ttl {
            let parsed = match value {
                Value::String(text) if text.is_empty() => Some(Duration::ZERO),
                Value::String(text) => parse_duration(text),
                value => value.as_u64().map(Duration::from_nanos),
            };
            expiration.ttl = parsed.ok_or_else(|| ExpirationError::Ttl(value.to_string()))?;
        }
        if let Some(text) = time.filter(|text| !text.is_empty() && !text.starts_with("0001-01-01T")) {
            let parsed: jiff::Timestamp = text.parse().map_err(|_| ExpirationError::Time(text.to_owned()))?;
            // A timestamp of 0 means "never", so a time up to 1970 becomes 1 and is later refused as being in the past.
            let nanos =
                u64::try_from(parsed.as_nanosecond().max(1)).map_err(|_| ExpirationError::Time(text.to_owned()))?;
            expiration.time = Some(Timestamp(nanos));
        }
        Ok(expiration)
    }

    /// When a token that is created now expires. A time wins over a TTL.
    pub fn deadline(
        self,
        now: Timestamp,
        min: Option<Duration>,
        max: Option<Duration>,
    ) -> Result<Timestamp, ExpirationError> {
        let Some(deadline) = self.time.or_else(|| (!self.ttl.is_zero()).then(|| now.plus(self.ttl))) else {
            return Ok(Timestamp::NEVER);
        };
        match (deadline.since(now), min, max) {
            (Duration::ZERO, ..) => Err(ExpirationError::Past),
            (was, Some(min), _) if was < min => Err(ExpirationError::TooSoon { min, was }),
            (was, _, Some(max)) if was > max => Err(ExpirationError::TooLate { max, was }),
            _ => Ok(deadline),
        }
    }
}

/// The `Hash` of a record, by which clients notice that these parts of it have changed.
pub fn content_hash(parts: &impl Serialize) -> String {
    BASE64_STANDARD.encode(pki::sha256(&serde_json::to_vec(parts).unwrap_or_default()))
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn a_deadline_comes_from_a_time_or_a_ttl_within_the_limits() {
        let now = Timestamp::from_secs(3600);
        let min = Duration::from_secs(60);
        let max = Duration::from_secs(7200);
        let deadline = |ttl: Value, time| Expiration::parse(Some(&ttl), time)?.deadline(now, Some(min), Some(max));
        assert_eq!(deadline(json!(""), Some("0001-01-01T00:00:00Z")), Ok(Timestamp::NEVER));
        assert_eq!(deadline(json!("0s"), None), Ok(Timestamp::NEVER));
        assert_eq!(deadline(json!("1m"), None), Ok(Timestamp::from_secs(3660)));
        assert_eq!(deadline(json!(7_200_000_000_000_u64), None), Ok(Timestamp::from_secs(10_800)));
        assert_eq!(deadline(json!("1m"), Some("1970-01-01T03:00:00+01:00")), Ok(Timestamp::from_secs(7200)));
        assert_eq!(deadline(json!("59s"), None), Err(ExpirationError::TooSoon { min, was: Duration::from_secs(59) }));
        assert!(matches!(deadline(json!("3h"), None), Err(ExpirationError::TooLate { .. })));
        assert_eq!(deadline(json!(0), Some("1969-01-01T00:00:00Z")), Err(ExpirationError::Past));
        assert!(matches!(deadline(json!("-1h"), None), Err(ExpirationError::Ttl(_))));
        assert!(matches!(deadline(json!(0), Some("9999-01-01T00:00:00Z")), Err(ExpirationError::Time(_))));
    }
}
