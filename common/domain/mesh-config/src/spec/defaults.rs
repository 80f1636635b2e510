//! `service-defaults`, `proxy-defaults` and `mesh`.

use super::or_default;
use crate::duration;
use crate::error::{EntryError, each, require};
use crate::protocol::{self, Protocol};
use model::MtlsMode;
use model::namespace::{key, split};
use serde::Deserialize;
use std::collections::BTreeSet;
use std::time::Duration;

/// How a caller treats one of the services that it calls. `None` leaves a setting to the proxy.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct UpstreamSettings {
    pub protocol: Option<Protocol>,
    pub connect_timeout: Option<Duration>,
    pub outlier_detection: OutlierDetection,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct OutlierDetection {
    /// Consecutive failures after which an instance is ejected.
    pub max_failures: Option<u32>,
    pub base_ejection_time: Option<Duration>,
    /// 0 turns ejection off.
    pub enforcing_percent: Option<u32>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub(crate) struct Mesh {
    #[serde(rename = "AllowEnablingPermissiveMutualTLS")]
    pub allows_permissive: bool,
}

/// Both kinds of defaults. `proxy-defaults` has some of the settings in `Config`, under other names.
#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub(crate) struct Defaults {
    #[serde(flatten)]
    own: Settings,
    #[serde(deserialize_with = "or_default")]
    config: Settings,
    mode: String,
    #[serde(rename = "MutualTLSMode")]
    mutual_tls_mode: String,
    upstream_config: UpstreamConfig,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub(crate) struct Settings {
    #[serde(alias = "Protocol", deserialize_with = "protocol::optional")]
    pub protocol: Option<Protocol>,
    #[serde(alias = "MaxInboundConnections")]
    pub max_inbound_connections: Option<u32>,
    #[serde(alias = "LocalConnectTimeoutMs", deserialize_with = "duration::optional_millis")]
    pub local_connect_timeout_ms: Option<Duration>,
    #[serde(alias = "LocalRequestTimeoutMs", deserialize_with = "duration::optional_millis")]
    pub local_request_timeout_ms: Option<Duration>,
    #[serde(deserialize_with = "duration::optional_millis")]
    pub local_idle_timeout_ms: Option<Duration>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
struct UpstreamConfig {
    defaults: Upstream,
    overrides: Vec<Upstream>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
struct Upstream {
    name: String,
    namespace: Option<String>,
    #[serde(deserialize_with = "protocol::optional")]
    protocol: Option<Protocol>,
    #[serde(deserialize_with = "duration::optional_millis")]
    connect_timeout_ms: Option<Duration>,
    passive_health_check: Option<PassiveHealthCheck>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
struct PassiveHealthCheck {
    max_failures: Option<u32>,
    #[serde(deserialize_with = "duration::optional")]
    base_ejection_time: Option<Duration>,
    #[serde(rename = "EnforcingConsecutive5xx")]
    enforcing_consecutive_5xx: Option<u32>,
}

impl Defaults {
    pub(crate) fn setting<T>(&self, get: impl Fn(&Settings) -> Option<T>) -> Option<T> {
        get(&self.own).or_else(|| get(&self.config))
    }

    /// Transparent proxies of Consul accept only mutual TLS unless they are told otherwise.
    pub(crate) fn mtls_mode(&self) -> Option<MtlsMode> {
        match (self.mutual_tls_mode.as_str(), self.mode.as_str()) {
            ("permissive", _) => Some(MtlsMode::Permissive),
            ("strict", _) | (_, "transparent") => Some(MtlsMode::Strict),
            _ => None,
        }
    }

    /// Whether `mtls_mode` is only the default of `Mode`.
    pub(crate) fn is_mtls_mode_implied(&self) -> bool {
        self.mutual_tls_mode.is_empty()
    }

    /// As in Consul, an override replaces a block of the defaults as a whole.
    pub(crate) fn upstream(&self, own: &str, destination: &str) -> UpstreamSettings {
        let UpstreamConfig { defaults, overrides } = &self.upstream_config;
        let specific = overrides.iter().find(|upstream| upstream.service(own) == destination).unwrap_or(defaults);
        let check = specific.passive_health_check.as_ref().or(defaults.passive_health_check.as_ref());
        UpstreamSettings {
            protocol: specific.protocol.or(defaults.protocol),
            connect_timeout: specific.connect_timeout_ms.or(defaults.connect_timeout_ms),
            outlier_detection: check.map(PassiveHealthCheck::outlier_detection).unwrap_or_default(),
        }
    }

    /// Fields whose value, rather than their name, is not acted on.
    pub(crate) fn warnings(&self) -> Vec<String> {
        let mut warnings = Vec::new();
        let UpstreamConfig { defaults, overrides } = &self.upstream_config;
        let overrides = overrides.iter().enumerate().map(|(index, one)| (format!("Overrides[{index}]"), one));
        for (at, upstream) in [("Defaults".to_owned(), defaults)].into_iter().chain(overrides) {
            if let Some(check) = &upstream.passive_health_check
                && matches!(check.enforcing_consecutive_5xx, Some(1..100))
            {
                let field = format!("UpstreamConfig.{at}.PassiveHealthCheck.EnforcingConsecutive5xx");
                warnings.push(format!("{field} acts as 100: ejection is either on or, with 0, off"));
            }
        }
        if self.mode == "direct" {
            let text = "Mode \"direct\" is stored but has no effect: `meshctl mesh mode off` turns encryption off";
            warnings.push(text.to_owned());
        }
        if self.setting(|settings| settings.max_inbound_connections).is_some() {
            let text = "the limit on inbound connections applies only to the sidecar port of a `connect` block";
            warnings.push(text.to_owned());
        }
        warnings
    }

    pub(super) fn check(&self, own: &str) -> Result<(), EntryError> {
        let UpstreamConfig { defaults, overrides } = &self.upstream_config;
        let is_general = defaults.name.is_empty() && defaults.namespace.is_none();
        require(is_general, "UpstreamConfig.Defaults", "must not name a service; move it to Overrides")?;
        let mut seen = BTreeSet::new();
        each("UpstreamConfig.Overrides", overrides, |at, upstream| {
            require(!upstream.name.is_empty(), &format!("{at}.Name"), "is required")?;
            require(seen.insert(upstream.service(own)), &format!("{at}.Name"), "is overridden twice; merge the two")
        })
    }
}

impl Upstream {
    fn service(&self, own: &str) -> String {
        key(self.namespace.as_deref().unwrap_or(split(own).0), &self.name).into_owned()
    }
}

impl PassiveHealthCheck {
    fn outlier_detection(&self) -> OutlierDetection {
        let Self { max_failures, base_ejection_time, enforcing_consecutive_5xx: enforcing_percent } = *self;
        OutlierDetection { max_failures, base_ejection_time, enforcing_percent }
    }
}
