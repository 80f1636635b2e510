//! `service-router`.

use super::headers::HeaderModifiers;
use super::{Reference, or_default};
use crate::duration;
use crate::error::{EntryError, each, require};
use crate::request::HttpMatch;
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use std::time::Duration;

#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub(crate) struct Router {
    #[serde(deserialize_with = "or_default")]
    pub routes: Vec<RouteSpec>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub(crate) struct RouteSpec {
    #[serde(rename = "Match")]
    pub matcher: Match,
    pub destination: Destination,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub(crate) struct Match {
    #[serde(rename = "HTTP")]
    pub http: HttpMatch,
}

#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub(crate) struct Destination {
    #[serde(flatten)]
    pub to: Reference,
    pub prefix_rewrite: Option<String>,
    #[serde(deserialize_with = "duration::optional")]
    pub request_timeout: Option<Duration>,
    #[serde(deserialize_with = "duration::optional")]
    pub idle_timeout: Option<Duration>,
    num_retries: u32,
    retry_on_connect_failure: bool,
    retry_on: Vec<String>,
    retry_on_status_codes: Vec<u16>,
    pub request_headers: HeaderModifiers,
    pub response_headers: HeaderModifiers,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Retry {
    /// Tries after the first one; 0 if the route configures none.
    pub attempts: u32,
    pub on_connect_failure: bool,
    pub on_reset: bool,
    /// Sorted.
    pub on_statuses: Vec<u16>,
    pub on_grpc_statuses: Vec<u8>,
}

impl Router {
    pub(super) fn check(&self) -> Result<(), EntryError> {
        each("Routes", &self.routes, |at, route| {
            route.matcher.http.check(&format!("{at}.Match.HTTP"))?;
            let Some(prefix) = &route.destination.prefix_rewrite else { return Ok(()) };
            let field = format!("{at}.Destination.PrefixRewrite");
            require(route.matcher.http.literal_path().is_some(), &field, "needs PathExact or PathPrefix in the match")?;
            require(prefix.bytes().all(|byte| byte.is_ascii_graphic()), &field, "must be percent-encoded")
        })
    }

    /// Fields whose value, rather than their name, is not acted on.
    pub(crate) fn warnings(&self) -> Vec<String> {
        let mut warnings = Vec::new();
        for (index, route) in self.routes.iter().enumerate() {
            if route.destination.retries_on_any(&["envoy-ratelimited"]) {
                let field = format!("Routes[{index}].Destination.RetryOn");
                warnings.push(format!("{field} \"envoy-ratelimited\" is stored but has no effect"));
            }
        }
        warnings
    }
}

impl Destination {
    /// The conditions mean what they do in Envoy, where a failed connection counts as a 5xx answer.
    pub(crate) fn retry(&self) -> Retry {
        let mut statuses: BTreeSet<u16> = self.retry_on_status_codes.iter().copied().collect();
        for (condition, range) in [("5xx", 500..=599), ("gateway-error", 502..=504), ("retriable-4xx", 409..=409)] {
            if self.retries_on_any(&[condition]) {
                statuses.extend(range);
            }
        }
        let grpc = [
            ("cancelled", 1),
            ("deadline-exceeded", 4),
            ("resource-exhausted", 8),
            ("internal", 13),
            ("unavailable", 14),
        ];
        let grpc_statuses = grpc.into_iter().filter(|(name, _)| self.retries_on_any(&[name])).map(|(_, code)| code);
        let on_reset = self.retries_on_any(&["5xx", "gateway-error", "reset"]);
        let retry = Retry {
            attempts: 0,
            on_connect_failure: self.retry_on_connect_failure
                || on_reset
                || self.retries_on_any(&["connect-failure", "refused-stream"]),
            on_reset,
            on_statuses: statuses.into_iter().collect(),
            on_grpc_statuses: grpc_statuses.collect(),
        };
        let attempts_min = if retry == Retry::default() { 0 } else { 1 };
        Retry { attempts: self.num_retries.max(attempts_min), ..retry }
    }

    fn retries_on_any(&self, conditions: &[&str]) -> bool {
        self.retry_on.iter().any(|on| conditions.contains(&on.as_str()))
    }
}
