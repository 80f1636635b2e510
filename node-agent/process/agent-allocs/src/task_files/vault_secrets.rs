//! Secrets from Vault for a task's templates: reads them, and keeps their leases while the templates use them.
//!
//! Dynamic secrets, such as database users, are created by each read. They are therefore kept among the
//! agent's copies of the task's tokens: after the task has started, and after a restart of the agent, its templates
//! continue with the same ones.

use super::layout::TaskLayout;
use super::tokens::VaultHandle;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use std::collections::BTreeMap;
use std::time::{Duration, SystemTime, UNIX_EPOCH};
use template::{Content, Dependency, Fetched};
use tokio::time::sleep;
use usertext::one_line;
use vault::{Lease, VaultAuth, VaultClient, VaultError};

/// How long a secret without a lease is used before it is read again, as in consul-template.
const UNLEASED_LIFETIME: Duration = Duration::from_secs(300);
/// The fraction of its lifetime after which a non-renewable secret is read again.
const REFRESH_FRACTION: f64 = 0.85;
/// Interval for checking whether a missing secret has been created.
const ABSENT_RETRY: Duration = Duration::from_secs(5);
const REFRESH_MIN: Duration = Duration::from_secs(1);

/// Far beyond any lease. Anyone who writes a secret can put a number into it, and sums with it must not overflow.
const SECONDS_MAX: u64 = 1 << 32;

const FILE: &str = "secrets.json";
const FILE_BYTES_MAX: u64 = 1 << 20;

/// A secret, and when it has to be renewed or read again.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Secret {
    path: String,
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    data: BTreeMap<String, String>,
    is_list: bool,
    /// Whether it is the answer to a write without data.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    is_empty_write: bool,
    /// `Null` if there is none.
    answer: Value,
    /// The lease to renew; empty if there is none.
    lease: String,
    /// Seconds since 1970.
    due: u64,
    /// When the secret stops working, in seconds since 1970. `None` if it does not, as far as is known.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    expires: Option<u64>,
}

impl Secret {
    pub fn dependency(&self) -> Dependency {
        let path = self.path.clone();
        match self {
            Self { is_list: true, .. } => Dependency::Secrets(path),
            Self { is_empty_write: true, .. } => Dependency::EmptyWrite(path),
            _ => Dependency::Secret { path, data: self.data.clone() },
        }
    }

    pub fn fetched(&self) -> Fetched {
        if self.answer.is_null() { Fetched::Absent } else { Fetched::Found(Content::Secret(self.answer.clone())) }
    }

    pub fn expires_in(&self) -> Option<Duration> {
        Some(Duration::from_secs(self.expires?.saturating_sub(now())))
    }

    /// Waits until the secret is due, then renews its lease or token, or reads it again. Tries for as long as it takes.
    pub async fn next(mut self, mut access: VaultHandle) -> Self {
        sleep(Duration::from_secs(self.due.saturating_sub(now()))).await;
        let mut is_renewable = true;
        loop {
            let session = access.session.borrow().clone();
            if is_renewable && let Some(renewed) = self.renew(&access.vault, &session).await {
                match renewed {
                    Ok(Lease { ttl: left, renewable }) if renewable && left >= self.renewal_ttl_min() => {
                        self.due = now() + (left / 2).as_secs().max(1);
                        self.expires = Some(now() + left.as_secs());
                        return self;
                    }
                    Err(error) if error.is_transient() => {
                        sleep(access.backoff.next_delay()).await;
                        continue;
                    }
                    // The lease has expired or soon will, so a new secret replaces it.
                    _ => is_renewable = false,
                }
            }
            match read(&access.vault, &session, &self.dependency()).await {
                Ok(fresh) => return fresh,
                Err(error) => {
                    tracing::warn!(
                        path = self.path,
                        error = one_line(&error),
                        "failed to refresh a Vault secret; will retry"
                    );
                    sleep(access.backoff.next_delay()).await;
                }
            }
        }
    }

    /// `None` if there is nothing to renew. A token renews itself, which the policy `default` allows.
    async fn renew(&self, vault: &VaultClient, session: &VaultAuth) -> Option<Result<Lease, VaultError>> {
        if !self.lease.is_empty() {
            return Some(vault.renew_lease(session, &self.lease).await);
        }
        let own = VaultAuth { token: renewable_token(&self.answer)?.to_owned(), namespace: session.namespace.clone() };
        Some(vault.renew_token(&own).await)
    }

    /// What a renewal gives at least, unless the lease nears the longest time that Vault allows.
    fn renewal_ttl_min(&self) -> Duration {
        Duration::from_secs(lifetime(&self.answer).unwrap_or_default().as_secs() / 3).max(REFRESH_MIN)
    }
}

/// Reads a secret, writes data to Vault, or lists names. Other dependencies have no answer.
pub async fn read(vault: &VaultClient, session: &VaultAuth, dependency: &Dependency) -> Result<Secret, VaultError> {
    let none = BTreeMap::new();
    let (path, data, response) = match dependency {
        Dependency::Secrets(path) => (path.clone(), &none, vault.list(session, path).await?),
        Dependency::EmptyWrite(path) => (path.clone(), &none, vault.write(session, path, &none).await?),
        Dependency::Secret { path, data } if data.is_empty() => (path.clone(), data, vault.read(session, path).await?),
        Dependency::Secret { path, data } => (path.clone(), data, vault.write(session, path, data).await?),
        _ => (String::new(), &none, None),
    };
    let is_list = matches!(dependency, Dependency::Secrets(_));
    let is_empty_write = matches!(dependency, Dependency::EmptyWrite(_));
    let mut response = response.unwrap_or_default();
    // Differs in each answer, and would make every one a change.
    if let Some(fields) = response.as_object_mut() {
        fields.remove("request_id");
    }
    // No template waits for a missing folder: it is an empty list.
    let after = if response.is_null() && !is_list { ABSENT_RETRY } else { refresh_after(&response, now()) };
    let lease = lease_of(&response);
    let due = now() + after.as_secs().max(1);
    let expires = expiry(&response, now());
    Ok(Secret { path, data: data.clone(), is_list, is_empty_write, answer: response, lease, due, expires })
}

/// When a secret stops working. The `lease_duration` of a stored value is only a hint for when to read it again.
fn expiry(response: &Value, now: u64) -> Option<u64> {
    let data = &response["data"];
    if data["certificate"].is_string() {
        return data["expiration"].as_u64().map(|end| end.min(now + SECONDS_MAX));
    }
    if data["rotation_period"].is_number() || data["rotation_schedule"].is_string() {
        return Some(now + seconds(&data["ttl"]).unwrap_or_default().as_secs());
    }
    let has_lease = response["lease_id"].as_str().is_some_and(|id| !id.is_empty());
    let expires = has_lease || response["auth"].is_object() || data["secret_id"].is_string();
    lifetime(response).filter(|_| expires).map(|time| now + time.as_secs())
}

fn lease_of(response: &Value) -> String {
    let lease = response["lease_id"].as_str().filter(|_| response["renewable"] == true);
    lease.unwrap_or_default().to_owned()
}

fn renewable_token(response: &Value) -> Option<&str> {
    response["auth"]["client_token"].as_str().filter(|_| response["auth"]["renewable"] == true)
}

/// How long a secret's lease, its token or its AppRole secret ID is valid.
fn lifetime(response: &Value) -> Option<Duration> {
    let data = &response["data"];
    let of_secret_id = seconds(&data["secret_id_ttl"]).filter(|_| data["secret_id"].is_string());
    seconds(&response["auth"]["lease_duration"]).or(seconds(&response["lease_duration"])).or(of_secret_id)
}

fn seconds(value: &Value) -> Option<Duration> {
    value.as_u64().filter(|seconds| *seconds > 0).map(|seconds| Duration::from_secs(seconds.min(SECONDS_MAX)))
}

/// The time after which a secret has to be renewed or read again.
fn refresh_after(response: &Value, now: u64) -> Duration {
    let data = &response["data"];
    let is_certificate = data["certificate"].is_string();
    if let Some(end) = data["expiration"].as_u64().filter(|_| is_certificate) {
        return Duration::from_secs(end.saturating_sub(now).min(SECONDS_MAX)).mul_f64(REFRESH_FRACTION);
    }
    // A password that Vault changes on a schedule.
    if data["rotation_period"].is_number() || data["rotation_schedule"].is_string() {
        return seconds(&data["ttl"]).unwrap_or_default() + REFRESH_MIN;
    }
    match lifetime(response) {
        Some(lease) if !lease_of(response).is_empty() || renewable_token(response).is_some() => lease / 2,
        Some(lease) => lease.mul_f64(REFRESH_FRACTION),
        None => UNLEASED_LIFETIME.mul_f64(REFRESH_FRACTION),
    }
}

fn now() -> u64 {
    SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_secs()
}

/// The secrets that templates of the task used last.
pub fn load(layout: &TaskLayout) -> Vec<Secret> {
    let found = layout.private_file(FILE).read(FILE_BYTES_MAX).ok().flatten();
    let mut secrets: Vec<Secret> = found.and_then(|text| serde_json::from_slice(&text).ok()).unwrap_or_default();
    // Earlier releases did not record when a lease ends, so it may have ended.
    for secret in secrets.iter_mut().filter(|secret| !secret.lease.is_empty()) {
        secret.expires.get_or_insert(0);
    }
    secrets
}

/// Stores the secrets. If that fails, the templates will later be rendered from new ones.
pub fn store<'a>(layout: &TaskLayout, secrets: impl Iterator<Item = &'a Secret>) {
    let text = serde_json::to_vec(&secrets.collect::<Vec<_>>()).unwrap_or_default();
    if let Err(error) = layout.private_file(FILE).write(&text, 0o600, None) {
        tracing::warn!(error = one_line(&error), "failed to store the Vault secrets of the task's templates");
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use backoff::Backoff;
    use serde_json::json;

    #[test]
    fn only_leases_certificates_and_rotated_passwords_expire() {
        let expires = |response: Value| expiry(&response, 1000);
        assert_eq!(expires(json!({ "lease_id": "", "lease_duration": 3600, "data": { "password": "a" } })), None);
        assert_eq!(expires(json!({ "lease_id": "database/creds/1", "lease_duration": 60 })), Some(1060));
        assert_eq!(expires(json!({ "data": { "certificate": "PEM", "expiration": 2000 } })), Some(2000));
        assert_eq!(expires(json!({ "data": { "rotation_period": 600, "ttl": 20 } })), Some(1020));
    }

    #[test]
    fn secrets_are_refreshed_before_they_expire() {
        let after = |response: Value| refresh_after(&response, 1000).as_secs();
        assert_eq!(after(json!({ "lease_id": "a", "renewable": true, "lease_duration": 60 })), 30);
        assert_eq!(after(json!({ "lease_id": "a", "renewable": false, "lease_duration": 100 })), 85);
        assert_eq!(after(json!({ "lease_id": "", "lease_duration": 0, "data": { "data": {} } })), 255);
        assert_eq!(after(json!({ "data": { "certificate": "x", "expiration": 2000 } })), 850);
        assert_eq!(after(json!({ "data": { "password": "x", "rotation_period": 3600, "ttl": 20 } })), 21);
        assert_eq!(after(json!({ "auth": { "client_token": "x", "lease_duration": 200 } })), 170);
        assert_eq!(after(json!({ "auth": { "client_token": "x", "lease_duration": 200, "renewable": true } })), 100);
        assert_eq!(after(json!({ "data": { "secret_id": "x", "secret_id_ttl": 86400 } })), 73440);
        assert_eq!(after(json!({ "data": { "secret_id": "x", "secret_id_ttl": 0 } })), 255);
        assert!(after(json!({ "data": { "rotation_period": 1, "ttl": u64::MAX } })) <= SECONDS_MAX + 1);
    }

    #[test]
    fn the_stored_format_round_trips() {
        let stored = r#"{"path":"kv/a","is_list":false,"answer":{"data":{}},"lease":"","due":7}"#;
        let secret: Secret = serde_json::from_str(stored).unwrap();
        assert_eq!(secret.dependency(), Dependency::Secret { path: "kv/a".to_owned(), data: BTreeMap::new() });
        assert_eq!(serde_json::to_string(&secret).unwrap(), stored);
    }

    /// Serves what a token's life needs, and reports each request as its path and token. The second renewal reaches
    /// the token's maximum lifetime.
    async fn serve(listener: tokio::net::TcpListener, requests: tokio::sync::mpsc::UnboundedSender<String>) {
        use tokio::io::{AsyncReadExt, AsyncWriteExt};
        let mut issued = 0;
        let mut renewals = [60, 5].into_iter();
        while let Ok((mut stream, _)) = listener.accept().await {
            let mut request = String::new();
            while !request.ends_with(if request.starts_with("GET") { "\r\n\r\n" } else { "{}" }) {
                request.push(stream.read_u8().await.unwrap().into());
            }
            let path = request.split(' ').nth(1).unwrap();
            let token = request.lines().find_map(|line| line.strip_prefix("x-vault-token: ")).unwrap();
            let auth = |issued, seconds| json!({ "auth": { "client_token": format!("child-{issued}"), "lease_duration": seconds, "renewable": true } });
            let response = match path {
                "/v1/auth/token/create" => {
                    issued += 1;
                    auth(issued, 60)
                }
                "/v1/auth/token/renew-self" => auth(issued, renewals.next().unwrap()),
                _ => json!({}),
            };
            if !path.starts_with("/v1/sys/") {
                requests.send(format!("{path} {token}")).unwrap();
            }
            stream
                .write_all(format!("HTTP/1.1 200 OK\r\nconnection: close\r\n\r\n{response}").as_bytes())
                .await
                .unwrap();
        }
    }

    #[tokio::test]
    async fn a_token_is_renewed_until_its_lifetime_ends_and_only_then_replaced() {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let config = agent_core::config::VaultConfig {
            address: format!("http://{}", listener.local_addr().unwrap()).parse().unwrap(),
            namespace: String::new(),
            auth_path: String::new(),
            role: String::new(),
            ca_file: None,
            certificate: None,
            server_name: None,
            skip_verify: false,
        };
        let (sender, mut requests) = tokio::sync::mpsc::unbounded_channel();
        tokio::spawn(serve(listener, sender));
        let session = VaultAuth { namespace: String::new(), token: "task".to_owned() };
        let vault = VaultClient::new(config).unwrap();
        let dependency = Dependency::EmptyWrite("auth/token/create".to_owned());
        let first = read(&vault, &session, &dependency).await.unwrap();
        assert_eq!(first.dependency(), dependency);

        let access =
            VaultHandle { vault, session: tokio::sync::watch::channel(session).1, backoff: Backoff::new(REFRESH_MIN) };
        let renewed = Secret { due: 0, ..first.clone() }.next(access.clone()).await;
        assert_eq!(renewed.fetched(), first.fetched());
        let replaced = Secret { due: 0, ..renewed }.next(access).await;
        assert_eq!(replaced.answer["auth"]["client_token"], "child-2");

        let create = "/v1/auth/token/create task";
        let renew = "/v1/auth/token/renew-self child-1";
        assert_eq!(std::iter::from_fn(|| requests.try_recv().ok()).collect::<Vec<_>>(), [create, renew, renew, create]);
    }
}
