//! `provider=aws tag_key=role tag_value=server`: servers that are found by asking a cloud, as Nomad and Consul write it.

use std::collections::BTreeMap;
use std::fmt;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Provider {
    Aws,
    Gce,
    Azure,
}

/// Which of a cloud's machines are servers, and how its API is asked. Its `Display` leaves secrets out.
#[derive(Clone, PartialEq, Eq)]
pub struct CloudQuery {
    pub provider: Provider,
    /// The port that the servers' RPC listens on. `None`: the usual one.
    pub port: Option<u16>,
    text: String,
    fields: BTreeMap<String, String>,
}

/// What a query for a provider may say.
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
    /// Whether a text is a query and not a machine's name or address.
    pub fn is_query(text: &str) -> bool {
        text.contains('=') || Self::may_hold_secrets(text)
    }

    /// Whether a text may hold a query's secrets, however it is written.
    pub fn may_hold_secrets(text: &str) -> bool {
        SECRETS.iter().any(|key| text.contains(key))
    }

    /// The error is a sentence for the user, without any value that might be a secret.
    pub fn parse(text: &str) -> Result<Self, String> {
        let mut fields = parse_pairs(text)?;
        let name = fields.remove("provider").ok_or("`provider` is missing; use provider=aws, gce or azure")?;
        let schema = PROVIDERS.iter().find(|schema| schema.name == name);
        let schema = schema
            .ok_or_else(|| format!("provider={} is not built; use aws, gce, azure or a DNS name", redact(&name)))?;
        let port =
            fields.remove("port").map(|port| port.parse().map_err(|_| format!("port: {} is no port", redact(&port))));
        schema.check(&fields)?;
        Ok(Self { provider: schema.provider, port: port.transpose()?, text: text.to_owned(), fields })
    }

    /// The query as it was written, with its secrets.
    pub fn text(&self) -> &str {
        &self.text
    }

    /// What the query says; `None` also if that is empty.
    pub fn get(&self, key: &str) -> Option<&str> {
        self.fields.get(key).map(String::as_str).filter(|value| !value.is_empty())
    }
}

impl fmt::Display for CloudQuery {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let name = PROVIDERS.iter().find(|known| known.provider == self.provider).map_or("", |known| known.name);
        write!(f, "provider={name}")?;
        let shown = self
            .fields
            .iter()
            .filter(|(key, value)| ![key, value].into_iter().any(|text| CloudQuery::may_hold_secrets(text)));
        shown.into_iter().try_for_each(|(key, value)| write!(f, " {key}={value}"))
    }
}

impl fmt::Debug for CloudQuery {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

impl ProviderSchema {
    fn check(&self, fields: &BTreeMap<String, String>) -> Result<(), String> {
        let provider = self.name;
        for (key, value) in fields {
            if self.unsupported.contains(&key.as_str()) {
                return Err(format!("{key} is not built; servers are found among machines, not containers"));
            }
            if !self.keys.contains(&key.as_str()) {
                return Err(format!("{key} is not known for provider={provider}; use {}", self.keys.join(", ")));
            }
            let choice = CHOICES.iter().find(|(known, values)| known == key && !values.contains(&value.as_str()));
            if let Some((_, values)) = choice {
                return Err(format!("{key}={} is not built; use {}", redact(value), values.join(", ")));
            }
        }
        let has = |key: &&str| fields.get(*key).is_some_and(|value| !value.is_empty());
        if has(&"label_key") != has(&"label_value") {
            return Err("label_key and label_value must be set together".to_owned());
        }
        // Otherwise the machine's own role would be used, which may find the servers of another account.
        let keys = ["access_key_id", "secret_access_key"];
        if self.provider == Provider::Aws && (keys.iter().any(has) || has(&"session_token")) && !keys.iter().all(has) {
            return Err("set both access_key_id and secret_access_key, or no credentials at all".to_owned());
        }
        if self.required.iter().any(|set| set.iter().all(has)) {
            return Ok(());
        }
        let sets: Vec<String> = self.required.iter().map(|set| set.join(" and ")).collect();
        Err(format!("provider={provider} needs {}", sets.join(", or ")))
    }
}

/// A value as errors may show it. Where separators are wrong, it has the rest of the query in it.
fn redact(value: &str) -> &str {
    let is_word = value.chars().all(|c| c.is_ascii_alphanumeric() || matches!(c, '_' | '-'));
    if is_word { value } else { "…" }
}

const FORM: &str = "write key=value, with double quotes around values that contain spaces";

fn parse_pairs(text: &str) -> Result<BTreeMap<String, String>, String> {
    let (mut pairs, mut rest) = (BTreeMap::new(), text.trim());
    while !rest.is_empty() {
        let (key, after) = rest.split_once('=').ok_or(FORM)?;
        let key = key.trim_end();
        if key.is_empty() || !key.chars().all(|c| c.is_ascii_lowercase() || c == '_') {
            return Err(FORM.to_owned());
        }
        let (value, after) = parse_value(after.trim_start()).map_err(|reason| format!("{key}: {reason}"))?;
        if pairs.insert(key.to_owned(), value).is_some() {
            return Err(format!("{key} is given twice"));
        }
        rest = after.trim_start();
    }
    Ok(pairs)
}

/// A value, which may be in double quotes, and what follows it.
fn parse_value(text: &str) -> Result<(String, &str), &'static str> {
    let Some(quoted) = text.strip_prefix('"') else {
        let end = text.find(char::is_whitespace).unwrap_or(text.len());
        return Ok((text[..end].to_owned(), &text[end..]));
    };
    let (mut value, mut letters) = (String::new(), quoted.char_indices());
    while let Some((at, letter)) = letters.next() {
        value.push(match letter {
            '"' => return Ok((value, &quoted[at + 1..])),
            '\\' => match letters.next() {
                Some((_, letter @ ('"' | '\\'))) => letter,
                _ => return Err("after a backslash, only a quote or another backslash may follow"),
            },
            letter => letter,
        });
    }
    Err("its quote does not end")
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
            ("provider=vsphere tag_name=a", "provider=vsphere is not built"),
            ("provider=aws tag_key=a", "needs tag_key and tag_value"),
            ("provider=azure tag_name=a", "needs tag_name and tag_value, or resource_group and vm_scale_set"),
            ("provider=gce", "needs tag_value, or label_key and label_value"),
            ("provider=gce tag_value=a label_key=b", "must be set together"),
            ("provider=gce tag_value=a tag_key=b", "tag_key is not known for provider=gce"),
            ("provider=aws tag_key=a tag_value=b service=ecs", "service=ecs is not built"),
            ("provider=aws tag_key=a tag_value=b ecs_family=c", "ecs_family is not built"),
            ("provider=aws tag_key=a tag_value=b access_key_id=k", "set both"),
            ("provider=aws tag_key=a tag_value=b access_key_id=\"\" secret_access_key=s3", "set both"),
            ("provider=aws tag_key=a tag_value=b session_token=s3", "set both"),
            ("provider=aws tag_key=a tag_key=b", "given twice"),
            ("provider=aws tag_key=\"a", "its quote does not end"),
            ("provider=aws port=x tag_key=a tag_value=b", "port: x is no port"),
            ("provider=aws secret_access_key=s3 cret", "write key=value"),
            ("provider=aws,secret_access_key=s3", "provider=… is not built"),
            ("provider=aws port=1,secret_access_key=s3 tag_key=a tag_value=b", "port: … is no port"),
            ("provider=aws tag_key=a tag_value=b service=ec2,session_token=s3", "service=… is not built"),
            ("provider=aws s3/cret== tag_key=a", "write key=value"),
        ] {
            let error = CloudQuery::parse(text).expect_err(text);
            assert!(error.contains(reason) && !error.contains("cret,") && !error.contains("s3"), "{text}: {error}");
        }
    }
}
