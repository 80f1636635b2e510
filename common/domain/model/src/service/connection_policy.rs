//! What happens to the established TCP connections of an instance. By default, nothing: they last as long as both ends
//! want. The settings are options of a kernel port's tag, or keys of the service's meta with the prefix `mesh.`.
//!
//! | key | value | means |
//! |---|---|---|
//! | `app_protocol` | `http` | connections leave a critical, draining or overloaded instance between two requests |
//! | `drain_timeout` | a duration | how long an HTTP connection to a stopping instance may be idle before it is closed |
//! | `max_connection_age` | a duration | older connections are reset; HTTP connections close after their next response |
//! | `on_critical` | `keep`, `reset` | whether connections are reset when the instance turns critical |

use crate::service::balancing::PREFIX;
use std::collections::BTreeMap;
use std::ops::RangeInclusive;
use std::time::Duration;
use thiserror::Error;

const APP_PROTOCOL: &str = "app_protocol";
const DRAIN_TIMEOUT: &str = "drain_timeout";
const MAX_CONNECTION_AGE: &str = "max_connection_age";
const ON_CRITICAL: &str = "on_critical";

const DRAIN_TIMEOUTS: RangeInclusive<Duration> = Duration::from_secs(1)..=Duration::from_secs(3600);
const CONNECTION_AGES: RangeInclusive<Duration> = Duration::from_secs(1)..=Duration::from_secs(30 * 24 * 3600);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ConnectionPolicy {
    pub is_http: bool,
    pub drain_timeout: Duration,
    pub age_max: Option<Duration>,
    pub resets_when_critical: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Error)]
pub enum ConnectionPolicyError {
    #[error("unknown setting")]
    UnknownKey,
    #[error("expected {0}")]
    Value(&'static str),
}

impl Default for ConnectionPolicy {
    fn default() -> Self {
        Self { is_http: false, drain_timeout: Duration::from_secs(10), age_max: None, resets_when_critical: false }
    }
}

impl ConnectionPolicy {
    pub const KEYS: [&str; 4] = [APP_PROTOCOL, DRAIN_TIMEOUT, MAX_CONNECTION_AGE, ON_CRITICAL];

    /// The policy in a service's meta, which was validated when the service was registered.
    pub fn of_meta(meta: &BTreeMap<String, String>) -> Self {
        let settings = meta.iter().filter_map(|(key, value)| Some((key.strip_prefix(PREFIX)?, value.trim())));
        settings.fold(Self::default(), |policy, (key, value)| policy.with(key, value).unwrap_or(policy))
    }

    /// Whether a service's meta has any of the settings.
    pub fn is_in(meta: &BTreeMap<String, String>) -> bool {
        meta.keys().filter_map(|key| key.strip_prefix(PREFIX)).any(|key| Self::KEYS.contains(&key))
    }

    /// The policy with one setting changed.
    pub fn with(self, key: &str, value: &str) -> Result<Self, ConnectionPolicyError> {
        use ConnectionPolicyError::{UnknownKey, Value};
        let duration = |range: RangeInclusive<Duration>, expected| {
            scalar::duration(value).ok().filter(|duration| range.contains(duration)).ok_or(Value(expected))
        };
        Ok(match (key, value) {
            (APP_PROTOCOL, "http") => Self { is_http: true, ..self },
            (APP_PROTOCOL, _) => {
                return Err(Value("\"http\" for HTTP/1.1 without TLS; leave it out for other protocols"));
            }
            (DRAIN_TIMEOUT, _) => Self { drain_timeout: duration(DRAIN_TIMEOUTS, "a duration from 1s to 1h")?, ..self },
            (MAX_CONNECTION_AGE, _) => {
                Self { age_max: Some(duration(CONNECTION_AGES, "a duration from 1s to 720h")?), ..self }
            }
            (ON_CRITICAL, "keep" | "reset") => Self { resets_when_critical: value == "reset", ..self },
            (ON_CRITICAL, _) => return Err(Value("\"keep\" or \"reset\"")),
            _ => return Err(UnknownKey),
        })
    }

    /// Whether established connections are left entirely alone.
    pub fn is_passive(&self) -> bool {
        !self.is_http && self.age_max.is_none() && !self.resets_when_critical
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::service::balancing::Balancing;

    fn meta(pairs: &[(&str, &str)]) -> BTreeMap<String, String> {
        pairs.iter().map(|(key, value)| ((*key).to_owned(), (*value).to_owned())).collect()
    }

    #[test]
    fn meta_sets_the_policy_and_leaves_balancing_alone() {
        let meta = meta(&[
            ("mesh.app_protocol", "http"),
            ("mesh.drain_timeout", "1m5s"),
            ("mesh.max_connection_age", "1h"),
            ("mesh.on_critical", "reset"),
        ]);
        let drain_timeout = Duration::from_secs(65);
        let age_max = Some(Duration::from_secs(3600));
        let expected = ConnectionPolicy { is_http: true, drain_timeout, age_max, resets_when_critical: true };
        assert_eq!(ConnectionPolicy::of_meta(&meta), expected);
        assert_eq!(Balancing::parse(&meta), Ok(Balancing::default()));
    }

    #[test]
    fn unrelated_meta_keys_set_no_policy() {
        assert!(ConnectionPolicy::of_meta(&meta(&[("app_protocol", "http"), ("mesh.zone", "prefer")])).is_passive());
    }

    #[test]
    fn invalid_values_are_refused_by_name() {
        for (key, value) in [
            ("mesh.app_protocol", "https"),
            ("mesh.drain_timeout", "0s"),
            ("mesh.max_connection_age", "old"),
            ("mesh.on_critical", "true"),
        ] {
            let error = Balancing::parse(&meta(&[(key, value)])).unwrap_err();
            assert!(error.as_str().contains(key) && error.as_str().contains("expected"), "{error}");
        }
    }
}
