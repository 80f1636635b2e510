//! Cloud auto-join queries in the syntax of Nomad and Consul: `provider=aws tag_key=role tag_value=server`.

use std::collections::BTreeMap;
use std::fmt;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Provider {
    Aws,
    Gce,
    Azure,
}

/// Selects a cloud's server instances and says how to call its API. `Display` and `Debug` omit secrets.
#[derive(Clone, PartialEq, Eq)]
pub struct CloudQuery {
    pub provider: Provider,
    /// The servers' RPC port. `None` means the default.
    pub port: Option<u16>,
    text: String,
    fields: BTreeMap<String, String>,
}

/// Why a query is invalid. No message contains a value that might be a secret.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum CloudQueryError {
    #[error("invalid syntax: expected key=value, with double quotes around values that contain spaces")]
    Syntax,
    #[error("{key}: invalid escape: only \\\" and \\\\ are allowed")]
    InvalidEscape { key: String },
    #[error("{key}: unterminated quote")]
    UnterminatedQuote { key: String },
    #[error("duplicate key {key}")]
    DuplicateKey { key: String },
    #[error("`provider` is missing; use provider=aws, gce or azure")]
    MissingProvider,
    #[error("provider={0} is not supported; use aws, gce, azure or a DNS name")]
    UnsupportedProvider(String),
    #[error("invalid port `{0}`")]
    InvalidPort(String),
    #[error("{key} is not supported: servers are discovered among instances, not containers")]
    UnsupportedKey { key: String },
    #[error("unknown key {key} for provider={provider}; use {}", known.join(", "))]
    UnknownKey { key: String, provider: &'static str, known: &'static [&'static str] },
    #[error("{key}={value} is not supported; use {}", supported.join(", "))]
    UnsupportedValue { key: String, value: String, supported: &'static [&'static str] },
    #[error("label_key and label_value must be set together")]
    IncompleteLabel,
    #[error("set both access_key_id and secret_access_key, or no credentials at all")]
    IncompleteCredentials,
    #[error("provider={provider} requires {required}")]
    MissingKeys { provider: &'static str, required: String },
}

/// The keys that a provider accepts.
struct ProviderSchema {
    provider: Provider,
    name: &'static str,
    keys: &'static [&'static str],
    /// One of these sets must be given.
    required: &'static [&'static [&'static str]],
    unsupported: &'static [&'static str],
}

const PROVIDERS: [ProviderSchema; 3] = [
    ProviderSchema {
        provider: Provider::Aws,
        name: "aws",
        keys: &[
            "region",
            "tag_key",
            "tag_value",
            "addr_type",
            "access_key_id",
            "secret_access_key",
            "session_token",
            "service",
            "endpoint",
        ],
        required: &[&["tag_key", "tag_value"]],
        unsupported: &["ecs_cluster", "ecs_family"],
    },
    ProviderSchema {
        provider: Provider::Gce,
        name: "gce",
        keys: &[
            "project_name",
            "tag_value",
            "label_key",
            "label_value",
            "zone_pattern",
            "credentials_file",
            "endpoint",
        ],
        required: &[&["tag_value"], &["label_key", "label_value"]],
        unsupported: &[],
    },
    ProviderSchema {
        provider: Provider::Azure,
        name: "azure",
        keys: &[
            "tenant_id",
            "client_id",
            "subscription_id",
            "secret_access_key",
            "tag_name",
            "tag_value",
            "resource_group",
            "vm_scale_set",
            "endpoint",
        ],
        required: &[&["tag_name", "tag_value"], &["resource_group", "vm_scale_set"]],
        unsupported: &[],
    },
];

/// Keys that accept some values only.
const CHOICES: [(&str, &[&str]); 2] = [("addr_type", &["private_v4", "public_v4", "public_v6"]), ("service", &["ec2"])];

const SECRETS: [&str; 2] = ["secret_access_key", "session_token"];

impl CloudQuery {
    /// Whether the text is a query rather than a host name or address.
    pub fn is_query(text: &str) -> bool {
        text.contains('=') || Self::may_hold_secrets(text)
    }

    /// Whether a text may hold a query's secrets, however it is written.
    pub fn may_hold_secrets(text: &str) -> bool {
        SECRETS.iter().any(|key| text.contains(key))
    }

    pub fn parse(text: &str) -> Result<Self, CloudQueryError> {
        let mut fields = parse_pairs(text)?;
        let name = fields.remove("provider").ok_or(CloudQueryError::MissingProvider)?;
        let Some(schema) = PROVIDERS.iter().find(|schema| schema.name == name) else {
            return Err(CloudQueryError::UnsupportedProvider(redact(&name)));
        };
        let port = fields.remove("port");
        schema.check(&fields)?;
        let port = match port {
            Some(port) => Some(port.parse().map_err(|_| CloudQueryError::InvalidPort(redact(&port)))?),
            None => None,
        };
        Ok(Self { provider: schema.provider, port, text: text.to_owned(), fields })
    }

    /// The query as it was written, with its secrets.
    pub fn text(&self) -> &str {
        &self.text
    }

    /// The value of a key, or `None` if it is absent or empty.
    pub fn get(&self, key: &str) -> Option<&str> {
        self.fields.get(key).map(String::as_str).filter(|value| !value.is_empty())
    }
}

impl fmt::Display for CloudQuery {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let name = PROVIDERS.iter().find(|known| known.provider == self.provider).map_or("", |known| known.name);
        write!(f, "provider={name}")?;
        for (key, value) in &self.fields {
            if !Self::may_hold_secrets(key) && !Self::may_hold_secrets(value) {
                write!(f, " {key}={value}")?;
            }
        }
        Ok(())
    }
}

impl fmt::Debug for CloudQuery {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

impl ProviderSchema {
    fn check(&self, fields: &BTreeMap<String, String>) -> Result<(), CloudQueryError> {
        let provider = self.name;
        for (key, value) in fields {
            if self.unsupported.contains(&key.as_str()) {
                return Err(CloudQueryError::UnsupportedKey { key: key.clone() });
            }
            if !self.keys.contains(&key.as_str()) {
                return Err(CloudQueryError::UnknownKey { key: key.clone(), provider, known: self.keys });
            }
            let choice = CHOICES.iter().find(|(known, values)| known == key && !values.contains(&value.as_str()));
            if let Some((_, values)) = choice {
                return Err(CloudQueryError::UnsupportedValue {
                    key: key.clone(),
                    value: redact(value),
                    supported: values,
                });
            }
        }
        let has = |key: &str| fields.get(key).is_some_and(|value| !value.is_empty());
        if has("label_key") != has("label_value") {
            return Err(CloudQueryError::IncompleteLabel);
        }
        // Otherwise the machine's own role would be used, which may find the servers of another account.
        let has_any_credential = has("access_key_id") || has("secret_access_key") || has("session_token");
        let has_key_pair = has("access_key_id") && has("secret_access_key");
        if self.provider == Provider::Aws && has_any_credential && !has_key_pair {
            return Err(CloudQueryError::IncompleteCredentials);
        }
        if self.required.iter().any(|set| set.iter().copied().all(has)) {
            return Ok(());
        }
        let sets: Vec<String> = self.required.iter().map(|set| set.join(" and ")).collect();
        Err(CloudQueryError::MissingKeys { provider, required: sets.join(", or ") })
    }
}

/// Hides a value that is not a plain word: after a wrong separator, it contains the rest of the query.
fn redact(value: &str) -> String {
    let is_word = value.chars().all(|c| c.is_ascii_alphanumeric() || matches!(c, '_' | '-'));
    if is_word { value } else { "…" }.to_owned()
}

fn parse_pairs(text: &str) -> Result<BTreeMap<String, String>, CloudQueryError> {
    let mut pairs = BTreeMap::new();
    let mut rest = text.trim();
    while !rest.is_empty() {
        let (key, after) = rest.split_once('=').ok_or(CloudQueryError::Syntax)?;
        let key = key.trim_end();
        if key.is_empty() || !key.chars().all(|c| c.is_ascii_lowercase() || c == '_') {
            return Err(CloudQueryError::Syntax);
        }
        let (value, after) = parse_value(key, after.trim_start())?;
        if pairs.insert(key.to_owned(), value).is_some() {
            return Err(CloudQueryError::DuplicateKey { key: key.to_owned() });
        }
        rest = after.trim_start();
    }
    Ok(pairs)
}

/// A value, which may be in double quotes, and what follows it.
fn parse_value<'t>(key: &str, text: &'t str) -> Result<(String, &'t str), CloudQueryError> {
    let Some(quoted) = text.strip_prefix('"') else {
        let end = text.find(char::is_whitespace).unwrap_or(text.len());
        return Ok((text[..end].to_owned(), &text[end..]));
    };
    let mut value = String::new();
    let mut letters = quoted.char_indices();
    while let Some((at, letter)) = letters.next() {
        value.push(match letter {
            '"' => return Ok((value, &quoted[at + 1..])),
            '\\' => match letters.next() {
                Some((_, letter @ ('"' | '\\'))) => letter,
                _ => return Err(CloudQueryError::InvalidEscape { key: key.to_owned() }),
            },
            letter => letter,
        });
    }
    Err(CloudQueryError::UnterminatedQuote { key: key.to_owned() })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn queries_are_read_as_nomad_and_consul_write_them() {
        let text = r#" provider=aws  tag_key = role tag_value="mesh \"a\" server" access_key_id=k secret_access_key=a/b== port=5647"#;
        let query = CloudQuery::parse(text).expect("a query");
        assert_eq!((query.provider, query.port), (Provider::Aws, Some(5647)));
        assert_eq!(query.get("tag_value"), Some("mesh \"a\" server"));
        assert_eq!((query.get("secret_access_key"), query.get("region")), (Some("a/b=="), None));
        assert_eq!(format!("{query:?}"), "provider=aws access_key_id=k tag_key=role tag_value=mesh \"a\" server");
        assert!(CloudQuery::parse("provider=azure resource_group=a vm_scale_set=b").is_ok());
        let crowded = CloudQuery::parse("provider=aws tag_key=a tag_value=b,secret_access_key=c").expect("a query");
        assert_eq!(crowded.to_string(), "provider=aws tag_key=a");
    }

    #[test]
    fn errors_contain_no_secrets() {
        for (text, reason) in [
            ("tag_key=a", "`provider` is missing"),
            ("provider=vsphere tag_name=a", "provider=vsphere is not supported"),
            ("provider=aws tag_key=a", "requires tag_key and tag_value"),
            ("provider=azure tag_name=a", "requires tag_name and tag_value, or resource_group and vm_scale_set"),
            ("provider=gce", "requires tag_value, or label_key and label_value"),
            ("provider=gce tag_value=a label_key=b", "must be set together"),
            ("provider=gce tag_value=a tag_key=b", "unknown key tag_key for provider=gce"),
            ("provider=aws tag_key=a tag_value=b service=ecs", "service=ecs is not supported"),
            ("provider=aws tag_key=a tag_value=b ecs_family=c", "ecs_family is not supported"),
            ("provider=aws tag_key=a tag_value=b access_key_id=k", "set both"),
            ("provider=aws tag_key=a tag_value=b access_key_id=\"\" secret_access_key=s3", "set both"),
            ("provider=aws tag_key=a tag_value=b session_token=s3", "set both"),
            ("provider=aws tag_key=a tag_key=b", "duplicate key tag_key"),
            ("provider=aws tag_key=\"a", "unterminated quote"),
            ("provider=aws port=x tag_key=a tag_value=b", "invalid port `x`"),
            ("provider=aws secret_access_key=s3 cret", "expected key=value"),
            ("provider=aws,secret_access_key=s3", "provider=… is not supported"),
            ("provider=aws port=1,secret_access_key=s3 tag_key=a tag_value=b", "invalid port `…`"),
            ("provider=aws tag_key=a tag_value=b service=ec2,session_token=s3", "service=… is not supported"),
            ("provider=aws s3/cret== tag_key=a", "expected key=value"),
        ] {
            let error = CloudQuery::parse(text).expect_err(text).to_string();
            assert!(error.contains(reason) && !error.contains("cret,") && !error.contains("s3"), "{text}: {error}");
        }
    }
}
