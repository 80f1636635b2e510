//! A client for the HTTP API of HashiCorp's Vault, and of OpenBao: logging in with a workload identity, renewing tokens
//! and leases, and reading and writing secrets. Agents use it for tasks, and the leader for the ingress's certificates.

use bytes::Bytes;
use http_body_util::Full;
use http_client::{Proxies, Tls};
use hyper::{Method, Request, StatusCode, header};
use rustls::pki_types::ServerName;
use serde_json::{Value, json};
use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;
use template::exact_json;
use tokio::time::timeout;
use url::{Position, Url};

const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);
const RESPONSE_BYTES_MAX: usize = 4 << 20;
/// A standby server may refer to the active one, which may just have changed.
const REDIRECTS_MAX: usize = 2;

/// The endpoints of a `kv` engine of version 2 that a path may name, to read or write and to list. The first one is the
/// default.
const DATA: &[&str] = &["data", "metadata", "subkeys"];
const METADATA: &[&str] = &["metadata", "detailed-metadata"];

/// Where Vault is, and how to log in there.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct VaultConfig {
    /// `http://` or `https://`, host and port.
    pub address: Url,
    pub namespace: String,
    /// The mount path of the JWT auth method.
    pub auth_path: String,
    /// The role of tasks that name none. Empty: the auth method's default.
    pub role: String,
    /// The CA that verifies Vault's certificate. `None`: the system's roots.
    pub ca_file: Option<PathBuf>,
    /// This machine's own certificate and its key.
    pub certificate: Option<(PathBuf, PathBuf)>,
    /// The name in Vault's certificate, if it is not the address's.
    pub server_name: Option<String>,
    pub skip_verify: bool,
}

/// A client. Clones share the configuration.
#[derive(Clone)]
pub struct VaultClient {
    config: Arc<VaultConfig>,
    tls: Arc<rustls::ClientConfig>,
}

#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum VaultError {
    #[error("failed to reach Vault at {address}: {reason}")]
    Unreachable { address: String, reason: String },
    #[error("Vault refused {path}: {reason}")]
    Refused { path: String, status: u16, reason: String },
}

/// Why a request got no response.
#[derive(Debug, thiserror::Error)]
enum TransportError {
    #[error("invalid request: {0}")]
    Request(#[from] hyper::http::Error),
    #[error("invalid tls_server_name: {0}")]
    ServerName(#[from] rustls::pki_types::InvalidDnsNameError),
    #[error(transparent)]
    Http(#[from] http_client::Error),
    #[error("timed out after {}s", REQUEST_TIMEOUT.as_secs())]
    Timeout,
    #[error("too many redirects; check that a Vault server is active")]
    Redirects,
}

/// The token and namespace of a request.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct VaultAuth {
    pub namespace: String,
    pub token: String,
}

/// A token or lease that ends unless it is renewed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Lease {
    /// Zero: it does not end.
    pub ttl: Duration,
    pub renewable: bool,
}

impl VaultError {
    /// Whether Vault said that the token is no longer valid, or never was.
    pub fn is_denied(&self) -> bool {
        matches!(self, Self::Refused { status: 403, .. })
    }

    /// Whether the same request may succeed a moment later.
    pub fn is_transient(&self) -> bool {
        matches!(self, Self::Unreachable { .. } | Self::Refused { status: 412 | 429 | 472 | 473 | 500.., .. })
    }
}

impl VaultClient {
    /// Reads the certificates that the configuration names.
    pub fn new(config: VaultConfig) -> Result<Self, pki::external::TlsConfigError> {
        let certificate = config.certificate.as_ref();
        let tls = if config.skip_verify || config.address.scheme() == "http" {
            pki::external::insecure_client_config_with(certificate)?
        } else {
            pki::external::client_config(config.ca_file.as_deref(), certificate)?
        };
        Ok(Self { config: Arc::new(config), tls: Arc::new(tls) })
    }

    pub fn config(&self) -> &VaultConfig {
        &self.config
    }

    /// The namespace that a task requests, or else the node's default.
    pub fn namespace(&self, requested: &str) -> String {
        if requested.is_empty() { self.config.namespace.clone() } else { requested.to_owned() }
    }

    /// Returns the server's `version`, `cluster_name` and `cluster_id`, by those names. A sealed one has only the first.
    pub async fn health(&self) -> Result<[(&'static str, String); 3], VaultError> {
        let path = "sys/health?standbyok=true&perfstandbyok=true&sealedcode=200&uninitcode=200";
        let response = self.request_json(Method::GET, path, &VaultAuth::default(), None).await?.unwrap_or_default();
        let text = |key: &str| response[key].as_str().unwrap_or_default().to_owned();
        Ok(["version", "cluster_name", "cluster_id"].map(|key| (key, text(key))))
    }

    /// Exchanges a workload identity for a token.
    pub async fn log_in(&self, identity: &str, role: &str, namespace: &str) -> Result<String, VaultError> {
        let path = format!("auth/{}/login", self.config.auth_path);
        let role = if role.is_empty() { self.config.role.as_str() } else { role };
        let mut body = json!({ "jwt": identity });
        if !role.is_empty() {
            body["role"] = json!(role);
        }
        let session = VaultAuth { namespace: namespace.to_owned(), token: String::new() };
        let response = self.request_json(Method::POST, &path, &session, Some(body)).await?.unwrap_or_default();
        let token = response["auth"]["client_token"].as_str().map(str::to_owned);
        token.ok_or_else(|| refused(&path, StatusCode::OK, "the response contains no token".to_owned()))
    }

    /// How long the session's token is valid.
    pub async fn lookup_token(&self, session: &VaultAuth) -> Result<Lease, VaultError> {
        let response =
            self.request_json(Method::GET, "auth/token/lookup-self", session, None).await?.unwrap_or_default();
        Ok(lease_from(&response["data"]["ttl"], &response["data"]["renewable"]))
    }

    pub async fn renew_token(&self, session: &VaultAuth) -> Result<Lease, VaultError> {
        let response = self.request_json(Method::POST, "auth/token/renew-self", session, Some(json!({}))).await?;
        let auth = &response.unwrap_or_default()["auth"];
        Ok(lease_from(&auth["lease_duration"], &auth["renewable"]))
    }

    pub async fn renew_lease(&self, session: &VaultAuth, lease: &str) -> Result<Lease, VaultError> {
        let body = json!({ "lease_id": lease });
        let response =
            self.request_json(Method::POST, "sys/leases/renew", session, Some(body)).await?.unwrap_or_default();
        Ok(lease_from(&response["lease_duration"], &response["renewable"]))
    }

    /// Reads a secret; `None` if there is none. Paths of version 2 of the `kv` engine may lack their `data/`.
    pub async fn read(&self, session: &VaultAuth, path: &str) -> Result<Option<Value>, VaultError> {
        let path = self.versioned_path(session, path, DATA).await?.unwrap_or_else(|| path.to_owned());
        self.request_json(Method::GET, &path, session, None).await
    }

    /// Writes to a path and returns the answer, such as a new certificate. It is empty if Vault has none.
    pub async fn write(
        &self,
        session: &VaultAuth,
        path: &str,
        data: &BTreeMap<String, String>,
    ) -> Result<Option<Value>, VaultError> {
        let (path, body) = match self.versioned_path(session, path, DATA).await? {
            Some(path) => (path, json!({ "data": data })),
            None => (path.to_owned(), json!(data)),
        };
        let response = self.request_json(Method::PUT, &path, session, Some(body)).await?;
        Ok(response.map(|response| if response.is_null() { json!({}) } else { response }))
    }

    /// Lists a folder; `None` if it is empty.
    pub async fn list(&self, session: &VaultAuth, path: &str) -> Result<Option<Value>, VaultError> {
        let path = self.versioned_path(session, path, METADATA).await?.unwrap_or_else(|| path.to_owned());
        let separator = if path.contains('?') { '&' } else { '?' };
        self.request_json(Method::GET, &format!("{path}{separator}list=true"), session, None).await
    }

    /// The complete path in a `kv` engine of version 2; `None` for other engines.
    async fn versioned_path(
        &self,
        session: &VaultAuth,
        path: &str,
        endpoints: &[&str],
    ) -> Result<Option<String>, VaultError> {
        let Some(mount) = self.mount_of(session, path).await? else { return Ok(None) };
        let outside = || refused(path, StatusCode::OK, format!("the path is not below its mount, {mount}"));
        with_endpoint(path, &mount, &session.namespace, endpoints).map(Some).ok_or_else(outside)
    }

    /// The mount path of a `kv` engine of version 2; `None` for other engines, and if the token may not know.
    async fn mount_of(&self, session: &VaultAuth, path: &str) -> Result<Option<String>, VaultError> {
        let plain = path.split('?').next().unwrap_or_default();
        match self.request_json(Method::GET, &format!("sys/internal/ui/mounts/{plain}"), session, None).await {
            Ok(response) => {
                let data = &response.unwrap_or_default()["data"];
                let is_kv2 = data["options"]["version"] == "2";
                Ok(data["path"].as_str().filter(|_| is_kv2).map(|mount| mount.trim_matches('/').to_owned()))
            }
            Err(error) if error.is_transient() => Err(error),
            Err(_) => Ok(None),
        }
    }

    /// Sends a request; `None` if nothing is there.
    async fn request_json(
        &self,
        method: Method,
        path: &str,
        session: &VaultAuth,
        body: Option<Value>,
    ) -> Result<Option<Value>, VaultError> {
        let mut url = self.config.address.clone();
        let (plain, query) = path.split_once('?').map_or((path, None), |(plain, query)| (plain, Some(query)));
        url.set_path(&format!("/v1/{plain}"));
        url.set_query(query);
        let unreachable = |error: TransportError| VaultError::Unreachable {
            address: self.config.address.to_string(),
            reason: error.to_string(),
        };
        for _ in 0..=REDIRECTS_MAX {
            let request = request(&method, &url, session, body.as_ref()).map_err(unreachable)?;
            let response = timeout(REQUEST_TIMEOUT, self.send(&url, request)).await;
            let response = response.unwrap_or(Err(TransportError::Timeout));
            let (status, location, text) = response.map_err(unreachable)?;
            match location.and_then(|location| url.join(&location).ok()) {
                // The token must not leave the encrypted connection.
                Some(next) if status.is_redirection() && next.scheme() == url.scheme() => url = next,
                _ => return read(plain, status, &text),
            }
        }
        Err(unreachable(TransportError::Redirects))
    }

    /// Returns the response's status, `Location` header and body.
    async fn send(
        &self,
        url: &Url,
        request: Request<Full<Bytes>>,
    ) -> Result<(StatusCode, Option<String>, Bytes), TransportError> {
        let host = url.host_str().unwrap_or_default().trim_start_matches('[').trim_end_matches(']');
        let port = url.port_or_known_default().unwrap_or(8200);
        let tls = (url.scheme() != "http").then(|| self.tls()).transpose()?;
        let stream = http_client::open(&Proxies::from_env(), tls.as_ref(), host, port).await?;
        let response = http_client::exchange(stream, request, None).await?;
        let status = response.status();
        let location = response.headers().get(header::LOCATION).and_then(|value| value.to_str().ok());
        let location = location.map(str::to_owned);
        Ok((status, location, http_client::read_body(response.into_body(), RESPONSE_BYTES_MAX).await?))
    }

    fn tls(&self) -> Result<Tls, TransportError> {
        let server_name = self.config.server_name.clone().map(ServerName::try_from).transpose()?;
        Ok(Tls { config: Arc::clone(&self.tls), server_name })
    }
}

fn request(
    method: &Method,
    url: &Url,
    session: &VaultAuth,
    body: Option<&Value>,
) -> Result<Request<Full<Bytes>>, TransportError> {
    let mut request = Request::builder()
        .method(method)
        .uri(&url[Position::BeforePath..Position::AfterQuery])
        .header(header::HOST, &url[Position::BeforeHost..Position::AfterPort])
        .header(header::USER_AGENT, concat!("meshctl/", env!("CARGO_PKG_VERSION")))
        .header(header::CONNECTION, "close")
        .header("x-vault-request", "true");
    for (name, value) in [("x-vault-token", &session.token), ("x-vault-namespace", &session.namespace)] {
        if !value.is_empty() {
            request = request.header(name, value);
        }
    }
    let body = body.map(Value::to_string).unwrap_or_default();
    Ok(request.body(Full::from(body))?)
}

fn read(path: &str, status: StatusCode, text: &[u8]) -> Result<Option<Value>, VaultError> {
    let response = match exact_json::parse(text) {
        Err(_) if status.is_success() && !text.is_empty() => {
            return Err(refused(
                path,
                status,
                "the response is not JSON; use an endpoint that returns JSON".to_owned(),
            ));
        }
        parsed => parsed.unwrap_or_default(),
    };
    let errors: Vec<&str> = response["errors"].as_array().into_iter().flatten().filter_map(Value::as_str).collect();
    match status {
        // A missing secret has no errors, a missing engine has.
        StatusCode::NOT_FOUND if errors.is_empty() => Ok(None),
        status if status.is_success() => Ok(Some(response)),
        status if errors.is_empty() => Err(refused(path, status, status.to_string())),
        status => Err(refused(path, status, errors.join("; ").trim().replace(['\n', '\t'], " "))),
    }
}

fn refused(path: &str, status: StatusCode, reason: String) -> VaultError {
    VaultError::Refused { path: path.to_owned(), status: status.as_u16(), reason }
}

fn lease_from(seconds: &Value, renewable: &Value) -> Lease {
    Lease { ttl: Duration::from_secs(seconds.as_u64().unwrap_or_default()), renewable: renewable == true }
}

/// Inserts the first of the `endpoints` after the mount path, unless the path names one. `None` if the path is not
/// below the mount.
///
/// Vault may report a mount with the namespaces that lead to it, of which the path has only those below the session's.
/// It may also leave out namespaces that the path has.
fn with_endpoint(path: &str, mount: &str, namespace: &str, endpoints: &[&str]) -> Option<String> {
    let (plain, query) = path.split_at(path.find('?').unwrap_or(path.len()));
    let relative = mount.strip_prefix(&format!("{}/", namespace.trim_matches('/')));
    let folder = format!("/{plain}/");
    let end_of = |mount: &str| folder.find(&format!("/{mount}/")).map(|start| (start, start + mount.len()));
    let (_, end) = relative.into_iter().chain([mount]).filter_map(end_of).min_by_key(|(start, _)| *start)?;
    let (mount, below) = plain.split_at(end);
    // `kv/data` is the secret named `data`, but `kv/metadata` is the top folder.
    let named = below.trim_start_matches('/').split_once('/').map(|(first, _)| first);
    if named.is_some_and(|named| endpoints.contains(&named)) || below == "/metadata" {
        return Some(path.to_owned());
    }
    Some(format!("{mount}/{}{below}{query}", endpoints.first()?))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn paths_of_versioned_secrets_are_completed() {
        for (path, expected) in [
            ("kv/db", "kv/data/db"),
            ("kv/db?version=2", "kv/data/db?version=2"),
            ("kv/data/db", "kv/data/db"),
            ("kv/database", "kv/data/database"),
            ("kv", "kv/data"),
            ("kv/data", "kv/data/data"),
            ("kv/subkeys/db?depth=1", "kv/subkeys/db?depth=1"),
            ("kv/metadata/db", "kv/metadata/db"),
            ("kv/kv/db", "kv/data/kv/db"),
        ] {
            assert_eq!(with_endpoint(path, "kv", "", DATA).as_deref(), Some(expected));
        }
        for (path, expected) in
            [("team/kv/data/a", "team/kv/metadata/data/a"), ("team/kv/metadata", "team/kv/metadata")]
        {
            assert_eq!(with_endpoint(path, "team/kv", "", METADATA).as_deref(), Some(expected));
        }
    }

    #[test]
    fn namespaces_in_the_mount_path_are_not_repeated() {
        for (path, mount, namespace, expected) in [
            ("child/kv/db", "parent/child/kv", "parent", Some("child/kv/data/db")),
            ("child/kv/data/db", "parent/child/kv", "parent/", Some("child/kv/data/db")),
            ("kv/db", "parent/kv", "parent", Some("kv/data/db")),
            ("child/kv/db", "kv", "parent", Some("child/kv/data/db")),
            ("team/kv/db", "team/kv", "team", Some("team/kv/data/db")),
            ("other/db", "kv", "", None),
        ] {
            assert_eq!(with_endpoint(path, mount, namespace, DATA).as_deref(), expected, "{path} at {mount}");
        }
    }

    #[test]
    fn an_answer_that_is_not_json_is_an_error_but_an_empty_one_is_not() {
        assert!(read("pki/ca/pem", StatusCode::OK, b"-----BEGIN CERTIFICATE-----").is_err());
        assert_eq!(read("kv/a", StatusCode::NO_CONTENT, b""), Ok(Some(Value::Null)));
    }

    #[test]
    fn a_missing_secret_is_distinguished_from_a_refusal() {
        assert_eq!(read("a", StatusCode::NOT_FOUND, br#"{"errors":[]}"#), Ok(None));
        let denied =
            read("a", StatusCode::FORBIDDEN, br#"{"errors":["1 error occurred:\n\t* permission denied\n\n"]}"#);
        let denied = denied.expect_err("refused");
        assert_eq!(denied.to_string(), "Vault refused a: 1 error occurred:  * permission denied");
        assert!(denied.is_denied() && !denied.is_transient());
    }
}
