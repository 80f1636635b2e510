//! Requests to one repository of a registry, by the OCI distribution specification: authentication, redirects, rate
//! limits and TLS settings.

use crate::error::Error;
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use containers::Auth;
use http_auth::ChallengeRef;
use http_body_util::Full;
use http_client::header::{
    ACCEPT, AUTHORIZATION, CONTENT_TYPE, HOST, LOCATION, RETRY_AFTER, USER_AGENT, WWW_AUTHENTICATE,
};
use http_client::{Incoming, Proxies, RESPONSE_TIMEOUT, Request, Response, StatusCode, Tls, Uri};
use serde_json::Value;
use std::cell::RefCell;
use std::collections::BTreeMap;
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};
use tokio::time::{sleep, timeout};
use url::{Position, Url};

const REDIRECTS_MAX: usize = 10;
/// How often a request is repeated if the server is failing, or limits the rate without saying for how long.
const RETRIES_MAX: u32 = 3;
const FIRST_RETRY_DELAY: Duration = Duration::from_millis(500);
/// Limit for a token or an error message.
const ANSWER_BYTES_MAX: usize = 1 << 20;
const DOCKER_HUB: &str = "docker.io";
const DOCKER_HUB_URL: &str = "https://registry-1.docker.io";

/// The node's settings for a registry.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RegistrySettings {
    /// URLs of registries with the same images. They are tried first, in this order.
    pub mirrors: Vec<String>,
    /// The CAs of its certificate, if the system does not trust them.
    pub ca_file: Option<PathBuf>,
    /// Accept any certificate, and plain HTTP.
    pub insecure: bool,
}

/// A connection to a repository on one host. It is used by a single thread.
pub(crate) struct Repository<'a> {
    /// `https://host/v2/name/`
    base: RefCell<Url>,
    name: &'a str,
    credentials: Option<&'a Auth>,
    registries: &'a BTreeMap<String, RegistrySettings>,
    proxies: Proxies,
    deadline: Instant,
    /// The value of `Authorization`, once the registry has asked for one.
    authorization: RefCell<Option<String>>,
}

/// The content of a request.
#[derive(Clone, Copy, Default)]
struct Message<'a> {
    accept: Option<&'a str>,
    authorization: Option<&'a str>,
    /// Makes it a POST.
    form: Option<&'a str>,
}

/// The URL of the registry that an image's name begins with.
pub(crate) fn url_of(registry: &str) -> String {
    if registry == DOCKER_HUB { DOCKER_HUB_URL.to_owned() } else { format!("https://{registry}") }
}

impl<'a> Repository<'a> {
    /// `url` is that of the registry or of a mirror. If it has a path, that replaces `/v2`.
    pub fn new(
        url: &str,
        name: &'a str,
        credentials: Option<&'a Auth>,
        registries: &'a BTreeMap<String, RegistrySettings>,
        deadline: Instant,
    ) -> Result<Self, Error> {
        let mut base = Url::parse(url).map_err(|error| Error::invalid("registry address", error))?;
        let prefix = Some(base.path().trim_end_matches('/')).filter(|path| !path.is_empty()).unwrap_or("/v2");
        base.set_path(&format!("{prefix}/{name}/"));
        let token = credentials.map(|auth| &auth.registry_token).filter(|token| !token.is_empty());
        let authorization = RefCell::new(token.map(|token| format!("Bearer {token}")));
        let proxies = Proxies::from_env();
        Ok(Self { base: RefCell::new(base), name, credentials, registries, proxies, deadline, authorization })
    }

    pub fn host(&self) -> String {
        host_of(&self.base.borrow()).to_owned()
    }

    /// Reads a whole manifest or blob.
    pub async fn read(&self, path: &str, accept: Option<&str>, bytes_max: usize) -> Result<Bytes, Error> {
        let body = self.get(path, accept).await?;
        http_client::read_body(body, bytes_max).await.map_err(|source| Error::Request { host: self.host(), source })
    }

    /// Requests a path below the repository, such as `blobs/sha256:…`.
    pub async fn get(&self, path: &str, accept: Option<&str>) -> Result<Incoming, Error> {
        let mut has_authenticated = false;
        let mut retries = 0;
        loop {
            let authorization = self.authorization.borrow().clone();
            let message = Message { accept, authorization: authorization.as_deref(), form: None };
            let (response, url) = self.request(path, message).await?;
            let is_from_registry = url.origin() == self.base.borrow().origin();
            match response.status() {
                StatusCode::OK => return Ok(response.into_body()),
                // This also replaces a token that has expired during a long pull.
                StatusCode::UNAUTHORIZED if is_from_registry && !has_authenticated => {
                    has_authenticated = true;
                    match self.authenticate(&response).await? {
                        Some(value) => drop(self.authorization.replace(Some(value))),
                        None => return Err(refusal(&url, response).await),
                    }
                }
                _ => self.wait_to_retry(&url, response, &mut retries).await?,
            }
        }
    }

    /// Waits if the request is worth repeating. Otherwise returns the error that the response stands for.
    async fn wait_to_retry(&self, url: &Url, response: Response<Incoming>, retries: &mut u32) -> Result<(), Error> {
        let is_rate_limit = response.status() == StatusCode::TOO_MANY_REQUESTS;
        if !is_rate_limit && !matches!(response.status().as_u16(), 500 | 502..=504) {
            return Err(refusal(url, response).await);
        }
        let requested = retry_after(&response);
        let wait = requested.unwrap_or_default().max(FIRST_RETRY_DELAY * 2u32.pow((*retries).min(RETRIES_MAX)));
        let is_in_time = wait < self.deadline.saturating_duration_since(Instant::now());
        if is_in_time && (requested.is_some() || *retries < RETRIES_MAX) {
            tracing::info!(host = host_of(url), status = %response.status(), ?wait, "registry is busy; will retry");
            *retries += 1;
            sleep(wait).await;
            return Ok(());
        }
        if is_rate_limit {
            return Err(Error::RateLimited { host: host_of(url).to_owned(), detail: detail(response).await, wait });
        }
        Err(refusal(url, response).await)
    }

    /// Tries plain HTTP if the registry has no TLS, where that is allowed.
    async fn request(&self, path: &str, message: Message<'_>) -> Result<(Response<Incoming>, Url), Error> {
        let mut base = self.base.borrow().clone();
        let url = |base: &Url| base.join(path).map_err(|error| Error::invalid("registry address", error));
        match self.follow_redirects(url(&base)?, message).await {
            Err(Error::NoTls { host }) if host == host_of(&base) && self.allows_plain_http(&base) => {
                // Changing between these two schemes cannot fail.
                let _ = base.set_scheme("http");
                self.base.replace(base.clone());
                self.follow_redirects(url(&base)?, message).await
            }
            sent => sent,
        }
    }

    /// Credentials go only to the first URL's origin. Layers often come from a storage service, which must not get them.
    async fn follow_redirects(&self, first: Url, message: Message<'_>) -> Result<(Response<Incoming>, Url), Error> {
        let mut url = first.clone();
        for _ in 0..=REDIRECTS_MAX {
            let is_first_origin = url.origin() == first.origin();
            let message =
                if is_first_origin { message } else { Message { accept: message.accept, ..Message::default() } };
            let response = self.send(&url, message).await?;
            if !response.status().is_redirection() {
                return Ok((response, url));
            }
            let location = response.headers().get(LOCATION).and_then(|location| location.to_str().ok());
            let target = location.and_then(|location| url.join(location).ok());
            url = target.ok_or_else(|| Error::invalid("redirect", "it has no valid Location header"))?;
            self.require_tls(&url, "redirect")?;
        }
        Err(Error::invalid("redirect", format!("{} redirects more than {REDIRECTS_MAX} times", host_of(&first))))
    }

    /// Verifies a host with its own settings. The registry's CA is also accepted for its token and storage services.
    async fn send(&self, url: &Url, message: Message<'_>) -> Result<Response<Incoming>, Error> {
        let own = self.registries.get(host_of(url));
        let of_registry = self.registries.get(&self.host());
        if own.or(of_registry).is_some_and(|settings| settings.insecure) {
            return self.send_with(url, message, || Ok(Tls::insecure())).await;
        }
        if let Some(ca_file) = own.or(of_registry).and_then(|settings| settings.ca_file.as_deref()) {
            match self.send_with(url, message, || trusting(ca_file)).await {
                Err(Error::Certificate { .. }) if own.is_none() => {}
                sent => return sent,
            }
        }
        self.send_with(url, message, Tls::system).await
    }

    async fn send_with(
        &self,
        url: &Url,
        message: Message<'_>,
        tls: impl FnOnce() -> Result<Tls, http_client::Error>,
    ) -> Result<Response<Incoming>, Error> {
        let host = host_of(url).to_owned();
        let uri: Uri = url[..Position::AfterQuery].parse().map_err(|error| Error::invalid("URL", error))?;
        let mut request = Request::builder()
            .method(if message.form.is_some() { "POST" } else { "GET" })
            .uri(&url[Position::BeforePath..Position::AfterQuery])
            .header(HOST, &host)
            .header(USER_AGENT, http_client::USER_AGENT);
        let content_type = message.form.map(|_| "application/x-www-form-urlencoded");
        for (name, value) in
            [(ACCEPT, message.accept), (AUTHORIZATION, message.authorization), (CONTENT_TYPE, content_type)]
        {
            if let Some(value) = value {
                request = request.header(name, value);
            }
        }
        let body = Full::new(Bytes::from(message.form.unwrap_or_default().to_owned()));
        let request = request.body(body).map_err(|error| Error::invalid("request", error))?;

        match http_client::send_with_tls(RESPONSE_TIMEOUT, &uri, tls, &self.proxies, request).await {
            Ok(response) => Ok(response),
            Err(http_client::Error::Tls(cause)) if cause.to_string().contains("certificate") => {
                Err(Error::Certificate { host, cause: cause.to_string() })
            }
            // The server has answered in HTTP, or has hung up on what it took for a bad request.
            Err(http_client::Error::Tls(cause)) if !cause.to_string().contains("alert") => Err(Error::NoTls { host }),
            Err(source) => Err(Error::Request { host, source }),
        }
    }

    /// Answers a challenge. `None` if that needs credentials that we lack.
    async fn authenticate(&self, response: &Response<Incoming>) -> Result<Option<String>, Error> {
        let headers = response.headers().get_all(WWW_AUTHENTICATE).iter().filter_map(|value| value.to_str().ok());
        let challenges: Vec<ChallengeRef<'_>> =
            headers.filter_map(|header| http_auth::parse_challenges(header).ok()).flatten().collect();
        match challenges.iter().find(|challenge| challenge.scheme.eq_ignore_ascii_case("bearer")) {
            Some(challenge) => Ok(Some(format!("Bearer {}", self.token(challenge).await?))),
            None => Ok(self.basic_authorization()),
        }
    }

    fn basic_authorization(&self) -> Option<String> {
        let auth = self.credentials.filter(|auth| !auth.username.is_empty())?;
        Some(format!("Basic {}", STANDARD.encode(format!("{}:{}", auth.username, auth.password))))
    }

    /// Gets a token from the service that the challenge names.
    async fn token(&self, challenge: &ChallengeRef<'_>) -> Result<String, Error> {
        let parameter = |name: &str| {
            let found = challenge.params.iter().find(|(key, _)| key.eq_ignore_ascii_case(name));
            found.map(|(_, value)| value.to_unescaped())
        };
        let realm = parameter("realm").and_then(|realm| Url::parse(&realm).ok());
        let mut realm = realm.ok_or_else(|| Error::invalid("authentication challenge", "it has no valid realm"))?;
        self.require_tls(&realm, "authentication challenge")?;
        let mut parameters =
            vec![("scope", parameter("scope").unwrap_or_else(|| format!("repository:{}:pull", self.name)))];
        parameters.extend(parameter("service").map(|service| ("service", service)));

        // An identity token is an OAuth 2 refresh token.
        let mut form = None;
        match self.credentials.map(|auth| &auth.identity_token).filter(|token| !token.is_empty()) {
            Some(token) => {
                let mut encoder = url::form_urlencoded::Serializer::new(String::new());
                encoder.extend_pairs([
                    ("grant_type", "refresh_token"),
                    ("refresh_token", token),
                    ("client_id", "meshctl"),
                ]);
                form = Some(encoder.extend_pairs(parameters).finish());
            }
            None => drop(realm.query_pairs_mut().extend_pairs(parameters)),
        }
        let basic = self.basic_authorization().filter(|_| form.is_none());
        let message = Message { accept: None, authorization: basic.as_deref(), form: form.as_deref() };

        let mut retries = 0;
        let response = loop {
            let (response, url) = self.follow_redirects(realm.clone(), message).await?;
            if response.status().is_success() {
                break response;
            }
            self.wait_to_retry(&url, response, &mut retries).await?;
        };
        let answer = read_json(response).await;
        let token =
            ["token", "access_token"].into_iter().find_map(|key| answer[key].as_str().filter(|it| !it.is_empty()));
        token.map(str::to_owned).ok_or_else(|| Error::invalid("token", format!("{} has sent none", host_of(&realm))))
    }

    /// Refuses to continue without TLS if the registry itself has it.
    fn require_tls(&self, url: &Url, what: &'static str) -> Result<(), Error> {
        if url.scheme() == "https" || self.base.borrow().scheme() == "http" || self.allows_plain_http(url) {
            return Ok(());
        }
        Err(Error::invalid(what, format!("it leads to {} without TLS", host_of(url))))
    }

    fn allows_plain_http(&self, url: &Url) -> bool {
        let name = url.host_str().unwrap_or_default().trim_matches(['[', ']']);
        let is_loopback = name == "localhost" || name.parse::<IpAddr>().is_ok_and(|address| address.is_loopback());
        let settings = self.registries.get(host_of(url)).cloned().unwrap_or_default();
        settings.insecure || (is_loopback && host_of(url) == self.host() && settings.ca_file.is_none())
    }
}

/// `host[:port]`
pub(crate) fn host_of(url: &Url) -> &str {
    &url[Position::BeforeHost..Position::AfterPort]
}

fn trusting(ca_file: &Path) -> Result<Tls, http_client::Error> {
    Ok(Tls { config: Arc::new(pki::external::client_config(Some(ca_file), None)?), server_name: None })
}

/// `Retry-After` is a number of seconds or a date (RFC 9110, section 10.2.3).
fn retry_after(response: &Response<Incoming>) -> Option<Duration> {
    let value = response.headers().get(RETRY_AFTER)?.to_str().ok()?.trim();
    match value.parse() {
        Ok(seconds) => Some(Duration::from_secs(seconds)),
        Err(_) => Some(httpdate::parse_http_date(value).ok()?.duration_since(SystemTime::now()).unwrap_or_default()),
    }
}

async fn refusal(url: &Url, response: Response<Incoming>) -> Error {
    let host = host_of(url).to_owned();
    let status = response.status();
    let detail = detail(response).await;
    match status {
        StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN => Error::Denied { host, detail },
        StatusCode::NOT_FOUND => Error::NotFound { host, detail },
        _ => Error::Status { host, detail },
    }
}

/// The status, and the registry's own explanation if it has one.
async fn detail(response: Response<Incoming>) -> String {
    let status = response.status();
    let answer = read_json(response).await;
    match answer["errors"][0]["message"].as_str().or(answer["details"].as_str()) {
        Some(message) => format!("{status}: {}", usertext::shorten(message, 300)),
        None => status.to_string(),
    }
}

/// `null` if the body is not JSON, or does not arrive.
async fn read_json(response: Response<Incoming>) -> Value {
    match timeout(RESPONSE_TIMEOUT, http_client::read_body(response.into_body(), ANSWER_BYTES_MAX)).await {
        Ok(Ok(body)) => serde_json::from_slice(&body).unwrap_or_default(),
        _ => Value::Null,
    }
}
