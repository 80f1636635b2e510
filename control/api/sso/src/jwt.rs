//! Verifies a JWT against an auth method (RFC 7519 and RFC 8725). Claims are parsed only once the signature is valid.

use crate::Claims;
use crate::error::{LoginError, excerpt};
use crate::keys::{KeySet, parse_algorithm};
use base64::prelude::{BASE64_URL_SAFE_NO_PAD, Engine};
use cluster_state::acl::sso::{AuthConfig, AuthMethod, AuthMethodKind};
use model::Timestamp;
use serde::Deserialize;
use serde::de::{DeserializeOwned, IgnoredAny};
use serde_json::Value;
use std::time::Duration;

/// Enough for 10,000 groups with names of 70 characters.
pub const BYTES_MAX: usize = 1 << 20;
const ALGORITHM_DEFAULT: &str = "RS256";
const CLOCK_SKEW_DEFAULT: Duration = Duration::from_secs(60);
/// How long after its issue a JWT without an expiry is accepted, as in Nomad.
const LIFETIME_DEFAULT: Duration = Duration::from_secs(150);

#[derive(Deserialize)]
struct Header {
    alg: String,
    kid: Option<String>,
    crit: Option<IgnoredAny>,
}

/// Returns the claims of a valid token. `issuer` is the one that discovery has found, if the method uses discovery.
pub fn verify(
    method: &AuthMethod,
    issuer: Option<&str>,
    keys: &KeySet,
    token: &str,
    now: Timestamp,
) -> Result<Claims, LoginError> {
    let claims = verify_signature(&method.config, keys, token)?;
    check_claims(method, issuer, &claims, now)?;
    Ok(claims)
}

/// The part of [`verify`] that follows the signature.
pub fn check_claims(
    method: &AuthMethod,
    issuer: Option<&str>,
    claims: &Claims,
    now: Timestamp,
) -> Result<(), LoginError> {
    check_issuer(method, issuer, claims)?;
    check_audience(method, claims)?;
    check_times(method, claims, now)
}

fn verify_signature(config: &AuthConfig, keys: &KeySet, token: &str) -> Result<Claims, LoginError> {
    if token.len() > BYTES_MAX {
        return Err(LoginError::TooLarge);
    }
    let parts =
        token.rsplit_once('.').and_then(|(signed, signature)| Some((signed, signed.split_once('.')?, signature)));
    let (signed, (header, claims), signature) = parts.ok_or(LoginError::Malformed("expected three parts"))?;
    let header: Header = decode(header).ok_or(LoginError::Malformed("invalid header"))?;
    if header.crit.is_some() {
        return Err(LoginError::Malformed("critical header extensions are not supported"));
    }
    let is_allowed =
        config.algorithms.contains(&header.alg) || config.algorithms.is_empty() && header.alg == ALGORITHM_DEFAULT;
    let algorithm = parse_algorithm(&header.alg).filter(|_| is_allowed);
    let algorithm = algorithm.ok_or_else(|| LoginError::Algorithm(excerpt(&header.alg)))?;
    keys.verify(algorithm, header.kid.as_deref(), signed, signature)?;
    decode(claims).ok_or(LoginError::Malformed("the claims are not a JSON object"))
}

fn decode<T: DeserializeOwned>(part: &str) -> Option<T> {
    serde_json::from_slice(&BASE64_URL_SAFE_NO_PAD.decode(part).ok()?).ok()
}

/// `BoundIssuer` replaces the discovered issuer for the type JWT, as some providers sign for several.
fn check_issuer(method: &AuthMethod, discovered: Option<&str>, claims: &Claims) -> Result<(), LoginError> {
    let bound = &method.config.issuers;
    let issuer = claims.get("iss").and_then(Value::as_str).unwrap_or_default();
    let discovered = discovered.filter(|_| bound.is_empty() || method.kind == AuthMethodKind::Oidc);
    let is_bound = bound.is_empty() || bound.iter().any(|bound| bound == issuer);
    if is_bound && discovered.is_none_or(|discovered| discovered == issuer) {
        Ok(())
    } else {
        Err(LoginError::Issuer(excerpt(issuer)))
    }
}

fn check_audience(method: &AuthMethod, claims: &Claims) -> Result<(), LoginError> {
    let audiences: Option<Vec<&str>> = match claims.get("aud") {
        None => Some(Vec::new()),
        Some(Value::Array(items)) => items.iter().map(Value::as_str).collect(),
        Some(one) => one.as_str().map(|one| vec![one]),
    };
    let audiences = audiences.ok_or_else(|| LoginError::Claim("aud".to_owned()))?;
    let AuthConfig { audiences: bound, client_id, .. } = &method.config;
    let is_bound = bound.iter().any(|bound| audiences.contains(&bound.as_str()));
    let is_valid = match method.kind {
        AuthMethodKind::Jwt => is_bound || bound.is_empty() && audiences.is_empty(),
        AuthMethodKind::Oidc => {
            audiences.contains(&client_id.as_str())
                && claims.get("azp").is_none_or(|party| party.as_str() == Some(client_id.as_str()))
                && (is_bound || bound.is_empty())
        }
    };
    if is_valid { Ok(()) } else { Err(LoginError::Audience(excerpt(&audiences.join(", ")))) }
}

fn check_times(method: &AuthMethod, claims: &Claims, now: Timestamp) -> Result<(), LoginError> {
    let time = |name: &str| {
        let seconds = claims.get(name).map(|value| value.as_f64().ok_or_else(|| LoginError::Claim(name.to_owned())));
        seconds.transpose()
    };
    let config = &method.config;
    let seconds = |leeway: Option<Duration>, default: Duration| leeway.unwrap_or(default).as_secs_f64();
    let now = Duration::from_nanos(now.0).as_secs_f64();
    let skew = seconds(config.clock_skew_leeway, CLOCK_SKEW_DEFAULT);
    let starts = [time("iat")?, time("nbf")?].into_iter().flatten().reduce(f64::max);
    let (ends, leeway) = match (time("exp")?, starts) {
        (Some(ends), _) => (ends, seconds(config.expiration_leeway, Duration::ZERO)),
        (None, Some(starts)) if method.kind == AuthMethodKind::Jwt => {
            (starts + seconds(config.expiration_leeway, LIFETIME_DEFAULT), 0.0)
        }
        (None, _) => return Err(LoginError::Claim("exp".to_owned())),
    };
    if now >= ends + leeway + skew {
        return Err(LoginError::Expired((now - ends) as u64));
    }
    match starts.filter(|starts| now < starts - seconds(config.not_before_leeway, Duration::ZERO) - skew) {
        Some(starts) => Err(LoginError::NotYetValid((starts - now) as u64)),
        None => Ok(()),
    }
}
