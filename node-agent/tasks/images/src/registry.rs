//! Requests to one repository of a registry, by the OCI distribution specification: authentication, redirects, rate
//! limits and TLS settings.

use crate::error::Error;
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use docker_client::Auth;
use http_auth::ChallengeRef;
use http_body_util::Full;
use http_client::header::{
    ACCEPT, AUTHORIZATION, CONTENT_TYPE, HOST, LOCATION, RANGE, RETRY_AFTER, USER_AGENT, WWW_AUTHENTICATE,
};
use http_client::{Incoming, Proxies, RESPONSE_TIMEOUT, Request, Response, StatusCode, Tls, Uri};
use serde_json::Value;
use std::cell::RefCell;
use std::collections::BTreeMap;
use std::hash::{BuildHasher, RandomState};
use std::io;
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};
use tokio::time::{sleep, timeout};
use url::{Position, Url};

/// A pull-through cache may fetch a whole layer before it answers.
const LAYER_RESPONSE_TIMEOUT: Duration = Duration::from_secs(300);
const REDIRECTS_MAX: usize = 10;
/// How often a request is repeated if the network or the server is failing.
const RETRIES_MAX: u32 = 3;
/// The same if the server limits the rate without saying for how long. Many nodes may share one address.
const RATE_LIMIT_RETRIES_MAX: u32 = 10;
const FIRST_RETRY_DELAY: Duration = Duration::from_millis(500);
const RETRY_DELAY_MAX: Duration = Duration::from_secs(8);
const DIGEST: &str = "docker-content-digest";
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
    /// No request is repeated after this.
    deadline: Instant,
    /// The value of `Authorization`, once the registry has asked for one.
    authorization: RefCell<Option<String>>,
    /// The same for the origins to which it redirects.
    anonymous_tokens: RefCell<BTreeMap<String, String>>,
}

/// The content of a request.
#[derive(Clone, Copy, Default)]
struct Message<'a> {
    accept: Option<&'a str>,
    authorization: Option<&'a str>,
    /// Makes it a POST.
    form: Option<&'a str>,
    is_head: bool,
    range: Option<&'a str>,
    is_for_layer: bool,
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
        let base = RefCell::new(base);
        let anonymous_tokens = RefCell::default();
        Ok(Self { base, name, credentials, registries, proxies, deadline, authorization, anonymous_tokens })
    }

    pub fn host(&self) -> String {
        host_of(&self.base.borrow()).to_owned()
    }

    /// Reads a whole manifest or blob. `path` is below the repository, such as `blobs/sha256:…`.
    pub async fn read(&self, path: &str, accept: Option<&str>, bytes_max: usize) -> Result<Bytes, Error> {
        let mut retries = 0;
        loop {
            let body = self.ask(path, Message { accept, ..Message::default() }).await?.into_body();
            match http_client::read_body(body, bytes_max).await {
                Ok(content) => return Ok(content),
                Err(source) => {
                    self.wait_after_failure(Error::Request { host: self.host(), source }, &mut retries).await?
                }
            }
        }
    }

    /// Requests a blob from `offset` on. Also returns where the body begins, which is 0 if the server has no ranges.
    pub async fn get_from(&self, path: &str, offset: u64) -> Result<(Incoming, u64), Error> {
        let range = (offset > 0).then(|| format!("bytes={offset}-"));
        let whole = Message { is_for_layer: true, ..Message::default() };
        let response = match self.ask(path, Message { range: range.as_deref(), ..whole }).await {
            // Some servers refuse ranges instead of ignoring them.
            Err(Error::Status { .. }) if range.is_some() => self.ask(path, whole).await?,
            answered => answered?,
        };
        let begins_at = if response.status() == StatusCode::PARTIAL_CONTENT { offset } else { 0 };
        Ok((response.into_body(), begins_at))
    }

    /// The digest of a manifest, by HEAD. `None` if the registry does not tell it that way.
    pub async fn digest_of(&self, path: &str, accept: &str) -> Result<Option<String>, Error> {
        match self.ask(path, Message { accept: Some(accept), is_head: true, ..Message::default() }).await {
            Ok(response) => Ok(response.headers().get(DIGEST).and_then(|it| it.to_str().ok()).map(str::to_owned)),
            // Some registries refuse the method. If more is wrong, the body of a GET explains it.
            Err(Error::Status { .. } | Error::NotFound { .. } | Error::Denied { .. }) => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// Returns a successful response. Answers challenges, and repeats the request while that may help.
    async fn ask(&self, path: &str, message: Message<'_>) -> Result<Response<Incoming>, Error> {
        let mut challengers = Vec::new();
        let mut retries = 0;
        loop {
            let authorization = self.authorization.borrow().clone();
            let message = Message { authorization: authorization.as_deref(), ..message };
            let (response, url) = match self.request(path, message).await {
                Ok(answered) => answered,
                Err(error) => {
                    self.wait_after_failure(error, &mut retries).await?;
                    continue;
                }
            };
            match response.status() {
                StatusCode::OK | StatusCode::PARTIAL_CONTENT => return Ok(response),
                // This also replaces a token that has expired during a long pull.
                StatusCode::UNAUTHORIZED
                    if !challengers.contains(&url.origin()) && challengers.len() < REDIRECTS_MAX =>
                {
                    challengers.push(url.origin());
                    if !self.authenticate(&url, &response).await? {
                        return Err(refusal(&url, response).await);
                    }
                }
                _ => self.wait_to_retry(&url, response, &mut retries).await?,
            }
        }
    }

    /// Waits if the network may be to blame, and the request is worth repeating. Otherwise returns the error.
    async fn wait_after_failure(&self, error: Error, retries: &mut u32) -> Result<(), Error> {
        let wait = backoff(*retries);
        if !matches!(error, Error::Request { .. }) || *retries >= RETRIES_MAX || !self.has_time_for(wait) {
            return Err(error);
        }
        tracing::info!(error = usertext::one_line(&error), ?wait, "failed to reach a registry; will retry");
        *retries += 1;
        sleep(wait).await;
        Ok(())
    }

    /// Waits if the request is worth repeating. Otherwise returns the error that the response stands for.
    async fn wait_to_retry(&self, url: &Url, response: Response<Incoming>, retries: &mut u32) -> Result<(), Error> {
        let is_rate_limit = response.status() == StatusCode::TOO_MANY_REQUESTS;
        if !is_rate_limit && !matches!(response.status().as_u16(), 408 | 500 | 502..=504) {
            return Err(refusal(url, response).await);
        }
        let requested = retry_after(&response);
        let wait = requested.unwrap_or_default().max(backoff(*retries));
        let retries_max = if is_rate_limit { RATE_LIMIT_RETRIES_MAX } else { RETRIES_MAX };
        if self.has_time_for(wait) && (requested.is_some() || *retries < retries_max) {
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

    fn has_time_for(&self, wait: Duration) -> bool {
        wait < self.deadline.saturating_duration_since(Instant::now())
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
            // Without a port in its name, a registry without TLS listens on another one.
            Err(error @ Error::Request { source: http_client::Error::Connect(_), .. })
                if base.port().is_none() && base.scheme() == "https" && self.allows_plain_http(&base) =>
            {
                let _ = base.set_scheme("http");
                let answered = self.follow_redirects(url(&base)?, message).await.map_err(|_| error)?;
                self.base.replace(base);
                Ok(answered)
            }
            sent => sent,
        }
    }

    /// Credentials go only to the first URL's origin. Layers often come from a storage service, which must not get them.
    async fn follow_redirects(&self, first: Url, message: Message<'_>) -> Result<(Response<Incoming>, Url), Error> {
        let mut url = first.clone();
        for _ in 0..=REDIRECTS_MAX {
            let is_first_origin = url.origin() == first.origin();
            let token = self.anonymous_tokens.borrow().get(&url.origin().ascii_serialization()).cloned();
            let message = if is_first_origin {
                message
            } else {
                Message { authorization: token.as_deref(), form: None, ..message }
            };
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
            .method(message.method())
            .uri(&url[Position::BeforePath..Position::AfterQuery])
            .header(HOST, &host)
            .header(USER_AGENT, http_client::USER_AGENT);
        let content_type = message.form.map(|_| "application/x-www-form-urlencoded");
        let Message { accept, authorization, range, .. } = message;
        for (name, value) in
            [(ACCEPT, accept), (AUTHORIZATION, authorization), (CONTENT_TYPE, content_type), (RANGE, range)]
        {
            if let Some(value) = value {
                request = request.header(name, value);
            }
        }
        let body = Full::new(Bytes::from(message.form.unwrap_or_default().to_owned()));
        let request = request.body(body).map_err(|error| Error::invalid("request", error))?;

        let limit = if message.is_for_layer { LAYER_RESPONSE_TIMEOUT } else { RESPONSE_TIMEOUT };
        match http_client::send_with_tls(limit, &uri, tls, &self.proxies, request).await {
            Ok(response) => Ok(response),
            Err(http_client::Error::Tls(cause)) if cause.to_string().contains("certificate") => {
                Err(Error::Certificate { host, cause: cause.to_string() })
            }
            Err(http_client::Error::Tls(cause)) if self.lacks_tls(url, &cause) => Err(Error::NoTls { host }),
            Err(source) => Err(Error::Request { host, source }),
        }
    }

    /// Whether the server has answered a handshake in HTTP. It may also have hung up on what it took for a bad request,
    /// but so does a broken network; that counts only where plain HTTP is expected.
    fn lacks_tls(&self, url: &Url, failure: &io::Error) -> bool {
        let has_answered = failure.kind() == io::ErrorKind::InvalidData;
        !failure.to_string().contains("alert") && (has_answered || self.allows_plain_http(url))
    }

    /// Answers the challenge of the host of `url`. Returns `false` if that needs credentials that we lack. A host to which
    /// the registry has redirected never gets the registry's credentials.
    async fn authenticate(&self, url: &Url, response: &Response<Incoming>) -> Result<bool, Error> {
        let is_registry = url.origin() == self.base.borrow().origin();
        let credentials = self.credentials.filter(|_| is_registry);
        let headers = response.headers().get_all(WWW_AUTHENTICATE).iter().filter_map(|value| value.to_str().ok());
        let challenges: Vec<ChallengeRef<'_>> =
            headers.filter_map(|header| http_auth::parse_challenges(header).ok()).flatten().collect();
        let answer = match challenges.iter().find(|challenge| challenge.scheme.eq_ignore_ascii_case("bearer")) {
            Some(challenge) => Some(format!("Bearer {}", self.token(challenge, credentials).await?)),
            None => basic_authorization(credentials),
        };
        let Some(answer) = answer else { return Ok(false) };
        if is_registry {
            self.authorization.replace(Some(answer));
        } else {
            self.anonymous_tokens.borrow_mut().insert(url.origin().ascii_serialization(), answer);
        }
        Ok(true)
    }

    /// Gets a token from the service that the challenge names.
    async fn token(&self, challenge: &ChallengeRef<'_>, credentials: Option<&Auth>) -> Result<String, Error> {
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
        match credentials.map(|auth| &auth.identity_token).filter(|token| !token.is_empty()) {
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
        let basic = basic_authorization(credentials).filter(|_| form.is_none());
        let message = Message { authorization: basic.as_deref(), form: form.as_deref(), ..Message::default() };

        let mut retries = 0;
        let response = loop {
            match self.follow_redirects(realm.clone(), message).await {
                Ok((response, _)) if response.status().is_success() => break response,
                Ok((response, url)) => self.wait_to_retry(&url, response, &mut retries).await?,
                Err(error) => self.wait_after_failure(error, &mut retries).await?,
            }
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

impl Message<'_> {
    fn method(&self) -> &'static str {
        match self.form {
            Some(_) => "POST",
            None if self.is_head => "HEAD",
            None => "GET",
        }
    }
}

/// It doubles, and varies by half in both directions, so that nodes do not repeat their requests in step.
fn backoff(retries: u32) -> Duration {
    let jitter = (RandomState::new().hash_one(()) % 1000) as f64 / 1000.0;
    FIRST_RETRY_DELAY.saturating_mul(2_u32.saturating_pow(retries)).min(RETRY_DELAY_MAX).mul_f64(0.5 + jitter)
}

fn basic_authorization(credentials: Option<&Auth>) -> Option<String> {
    let auth = credentials.filter(|auth| !auth.username.is_empty())?;
    Some(format!("Basic {}", STANDARD.encode(format!("{}:{}", auth.username, auth.password))))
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
