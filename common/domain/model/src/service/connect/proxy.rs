//! What a sidecar's `proxy` block has besides addresses: `config`, also that of its upstreams, and `expose`.

use crate::config_value::ConfigValue;
use crate::service::connect::schema::{Fields, blocks, number, text};
use crate::validation::{ValidationError, invalid};
use ordered::CollectMap;
use std::fmt;
use std::str::FromStr;
use std::time::Duration;

/// The protocol that a service speaks.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub enum ProxyProtocol {
    #[default]
    Tcp,
    Http,
    Http2,
    Grpc,
}

impl ProxyProtocol {
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Tcp => "tcp",
            Self::Http => "http",
            Self::Http2 => "http2",
            Self::Grpc => "grpc",
        }
    }

    pub fn is_http(self) -> bool {
        self != Self::Tcp
    }
}

impl FromStr for ProxyProtocol {
    type Err = ValidationError;

    fn from_str(text: &str) -> Result<Self, ValidationError> {
        let all = [Self::Tcp, Self::Http, Self::Http2, Self::Grpc];
        let found = all.into_iter().find(|protocol| protocol.as_str().eq_ignore_ascii_case(text));
        found.ok_or_else(|| {
            ValidationError::new(format!("invalid protocol {text:?}: expected tcp, http, http2 or grpc"))
        })
    }
}

impl fmt::Display for ProxyProtocol {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.as_str())
    }
}

/// A `config` block, as written. Nomad passes such blocks to Consul without reading them, so any key is accepted.
#[derive(Clone, Debug, PartialEq, Eq, Default)]
pub struct ProxyConfig(pub Fields);

/// The block that a `config` belongs to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ProxySide {
    /// The `proxy` block, whose settings apply to connections to the service.
    Inbound,
    Upstream,
}

/// The keys of a `config` that are acted on. `None`: not set.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Default)]
pub struct ProxySettings {
    pub protocol: Option<ProxyProtocol>,
    pub connect_timeout: Option<Duration>,
    pub request_timeout: Option<Duration>,
    pub idle_timeout: Option<Duration>,
    pub max_connections: Option<u32>,
    pub max_failures: Option<u32>,
}

const PROTOCOL: &str = "protocol";

impl ProxySide {
    /// The keys with numbers that are acted on, in the order of [`ProxySettings`]. A dot leads into a block.
    fn numbers(self) -> [Option<&'static str>; 5] {
        match self {
            Self::Inbound => [
                Some("local_connect_timeout_ms"),
                Some("local_request_timeout_ms"),
                Some("local_idle_timeout_ms"),
                Some("max_inbound_connections"),
                None,
            ],
            Self::Upstream => [
                Some("connect_timeout_ms"),
                None,
                None,
                Some("limits.max_connections"),
                Some("passive_health_check.max_failures"),
            ],
        }
    }

    /// All keys that are acted on.
    pub fn keys(self) -> impl Iterator<Item = &'static str> {
        [PROTOCOL].into_iter().chain(self.numbers().into_iter().flatten())
    }
}

impl ProxyConfig {
    /// Older releases accept this key and drop it. It stays dropped, so that their jobs remain the same.
    pub const METRICS_ADDRESS: &str = "envoy_prometheus_bind_addr";

    pub fn new(mut fields: Fields) -> Self {
        fields.remove(Self::METRICS_ADDRESS);
        Self(fields)
    }

    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub fn settings(&self, side: ProxySide) -> ProxySettings {
        let [connect_ms, request_ms, idle_ms, max_connections, max_failures] =
            side.numbers().map(|path| self.number(path?).flatten().filter(|number| *number > 0));
        let millis = |ms: u32| Duration::from_millis(ms.into());
        ProxySettings {
            protocol: text(&self.0, PROTOCOL).and_then(|text| text.parse().ok()),
            connect_timeout: connect_ms.map(millis),
            request_timeout: request_ms.map(millis),
            idle_timeout: idle_ms.map(millis),
            max_connections,
            max_failures,
        }
    }

    /// The keys that have no effect.
    pub fn ignored_keys(&self, side: ProxySide) -> Vec<String> {
        let paths = self.0.keys().flat_map(|key| {
            let inner: Vec<String> =
                blocks(&self.0, key).flat_map(Fields::keys).map(|inner| format!("{key}.{inner}")).collect();
            if inner.is_empty() { vec![key.clone()] } else { inner }
        });
        paths.filter(|path| side.keys().all(|known| known != path)).collect()
    }

    /// Validates the values of the keys that have an effect.
    pub fn check(&self, side: ProxySide) -> Result<(), ValidationError> {
        if self.0.contains_key(PROTOCOL) && self.settings(side).protocol.is_none() {
            return invalid("config: invalid `protocol`: expected \"tcp\", \"http\", \"http2\" or \"grpc\"");
        }
        match side.numbers().into_iter().flatten().find(|path| self.number(path) == Some(None)) {
            Some(path) => invalid(format!("config: invalid `{path}`: expected an integer from 0 to {}", u32::MAX)),
            None => Ok(()),
        }
    }

    /// `Some(None)` if the key has another value.
    fn number(&self, path: &str) -> Option<Option<u32>> {
        let (fields, key) = match path.split_once('.') {
            Some((block, key)) => (blocks(&self.0, block).find(|fields| fields.contains_key(key))?, key),
            None => (&self.0, path),
        };
        fields.contains_key(key).then(|| number(fields, key))
    }
}

/// An HTTP path of the service that is served without TLS and intentions, for health checks and metrics.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ExposePath {
    pub path: String,
    /// `http` or `http2`; empty for the former.
    pub protocol: String,
    /// Where the program serves the path.
    pub local_port: u16,
    /// The label of the port at which others reach it.
    pub listener_port: String,
}

impl ExposePath {
    /// Reads a block with the keys of [`crate::service::connect::schema::EXPOSE`].
    pub fn from_block(expose: &Fields) -> Vec<Self> {
        let paths = blocks(expose, "Paths").map(|path| Self {
            path: text(path, "Path").unwrap_or_default().to_owned(),
            protocol: text(path, "Protocol").unwrap_or_default().to_owned(),
            local_port: number(path, "LocalPathPort").unwrap_or(0),
            listener_port: text(path, "ListenerPort").unwrap_or_default().to_owned(),
        });
        paths.collect()
    }

    pub fn to_block(paths: &[Self]) -> Fields {
        let write = |path: &Self| {
            let texts = [("Path", &path.path), ("Protocol", &path.protocol), ("ListenerPort", &path.listener_port)];
            let texts = texts.map(|(key, text)| (key.to_owned(), ConfigValue::Text(text.clone())));
            let port = ("LocalPathPort".to_owned(), ConfigValue::Integer(path.local_port.into()));
            ConfigValue::Map(texts.into_iter().chain([port]).collect_map())
        };
        [("Paths".to_owned(), ConfigValue::List(paths.iter().map(write).collect()))].into()
    }

    pub fn is_http2(&self) -> bool {
        self.protocol.eq_ignore_ascii_case("http2")
    }

    pub fn check(&self) -> Result<(), ValidationError> {
        let is_plain = |byte: u8| byte.is_ascii_graphic() && !b"?#".contains(&byte);
        if !self.path.starts_with('/') || !self.path.bytes().all(is_plain) {
            invalid("`path` must begin with `/` and have no spaces or query")
        } else if !(self.protocol.is_empty() || self.protocol.eq_ignore_ascii_case("http") || self.is_http2()) {
            invalid(format!("invalid protocol `{}`: expected \"http\" or \"http2\"", self.protocol))
        } else if self.local_port == 0 {
            invalid("`local_path_port` is required: the port at which the program serves the path")
        } else {
            Ok(())
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn fields<const N: usize>(pairs: [(&str, ConfigValue); N]) -> Fields {
        pairs.map(|(key, value)| (key.to_owned(), value)).into()
    }

    #[test]
    fn a_key_is_either_acted_on_or_reported_as_ignored() {
        let limits = fields([
            ("max_connections", ConfigValue::Text("8".to_owned())),
            ("max_pending_requests", ConfigValue::Integer(1)),
        ]);
        let config = ProxyConfig::new(fields([
            ("protocol", ConfigValue::Text("GRPC".to_owned())),
            ("connect_timeout_ms", ConfigValue::Integer(250)),
            ("limits", ConfigValue::List(vec![ConfigValue::Map(limits)])),
            ("local_request_timeout_ms", ConfigValue::Integer(1)),
        ]));
        let expected = ProxySettings {
            protocol: Some(ProxyProtocol::Grpc),
            connect_timeout: Some(Duration::from_millis(250)),
            max_connections: Some(8),
            ..ProxySettings::default()
        };
        assert_eq!(config.settings(ProxySide::Upstream), expected);
        assert_eq!(
            config.ignored_keys(ProxySide::Upstream),
            ["limits.max_pending_requests", "local_request_timeout_ms"]
        );
        assert_eq!(config.settings(ProxySide::Inbound).request_timeout, Some(Duration::from_millis(1)));
    }

    #[test]
    fn invalid_values_are_named() {
        for (key, value) in [
            ("protocol", ConfigValue::Text("udp".to_owned())),
            ("protocol", ConfigValue::Integer(1)),
            ("max_inbound_connections", ConfigValue::Integer(-1)),
            ("local_connect_timeout_ms", ConfigValue::Text("5s".to_owned())),
        ] {
            let error = ProxyConfig::new(fields([(key, value)])).check(ProxySide::Inbound).unwrap_err();
            assert!(error.as_str().contains(key), "{error}");
        }
    }
}
