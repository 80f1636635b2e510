//! Requests to identity providers, and the cache of their configuration and keys.
//!
//! Anybody can cause these requests, so each provider gets a limited number at a time, and one fetch of its keys per
//! second. Redirects are not followed.

use super::limits::too_many;
use super::refused;
use api_core::response::HttpError;
use axum::body::{Body, Bytes};
use axum::http::StatusCode;
use cluster_state::acl::sso::AuthConfig;
use http_client::header::{ACCEPT, AUTHORIZATION, CONTENT_TYPE, HOST, USER_AGENT};
use http_client::{Method, Proxies, Request, Tls, Uri};
use parking_lot::Mutex;
use sso::oidc::{self, CodeExchange, Metadata, Tokens};
use sso::{KeySet, LoginError};
use std::collections::HashMap;
use std::sync::{Arc, LazyLock};
use std::time::Duration;
use tokio::sync::{Semaphore, SemaphorePermit};
use tokio::time::Instant;

/// For one request, from connecting to the end of its response.
const TIMEOUT: Duration = Duration::from_secs(10);
const RESPONSE_BYTES_MAX: usize = 3 * sso::jwt::BYTES_MAX;
/// How many logins may wait for one provider.
const WAITING_MAX: usize = 32;
/// Keys are fetched again after this time, so one that the provider has withdrawn stops working.
const KEYS_TTL: Duration = Duration::from_secs(300);
/// How long keys are used while the provider does not answer.
const STALE_KEYS_TTL: Duration = Duration::from_secs(3600);
/// How long stale keys are used without waiting for the provider again.
const RETRY_INTERVAL: Duration = Duration::from_secs(30);
const FETCH_INTERVAL: Duration = Duration::from_secs(1);
/// More than there can be auth methods. Beyond it the cache is cleared of those that have changed.
const PROVIDERS_MAX: usize = 512;

static PROVIDERS: LazyLock<Mutex<HashMap<Location, Arc<Provider>>>> = LazyLock::new(Mutex::default);

/// The part of an auth method that says where its keys are.
#[derive(Clone, PartialEq, Eq, Hash)]
enum Location {
    Discovery { url: String, ca_pem: String },
    Jwks { url: String, ca_pem: String },
    Configured(Vec<String>),
}

pub(super) struct Provider {
    location: Location,
    cache: Mutex<Cache>,
    /// Held during a fetch.
    fetching: tokio::sync::Mutex<()>,
    waiting: Semaphore,
}

#[derive(Clone, Default)]
struct Cache {
    last_success: Option<Arc<Published>>,
    /// When the last fetch began, and its outcome.
    last_attempt: Option<(Instant, FetchResult)>,
}

type FetchResult = Result<Arc<Published>, Arc<HttpError>>;

/// What a provider has published.
pub(super) struct Published {
    /// Only with discovery.
    pub metadata: Option<Metadata>,
    pub keys: KeySet,
    fetched_at: Instant,
}

impl Location {
    fn of(config: &AuthConfig) -> Self {
        if !config.discovery_url.is_empty() {
            Self::Discovery { url: config.discovery_url.clone(), ca_pem: config.discovery_ca_pems.join("\n") }
        } else if !config.jwks_url.is_empty() {
            Self::Jwks { url: config.jwks_url.clone(), ca_pem: config.jwks_ca_pem.clone() }
        } else {
            Self::Configured(config.public_key_pems.clone())
        }
    }

    /// Trusts the configured CAs, or else the system's.
    fn tls(&self) -> Result<Tls, http_client::Error> {
        match self {
            Self::Discovery { ca_pem, .. } | Self::Jwks { ca_pem, .. } if !ca_pem.is_empty() => {
                let config =
                    pki::external::client_config_for_pem("the auth method's configuration", ca_pem.as_bytes())?;
                Ok(Tls { config: Arc::new(config), server_name: None })
            }
            _ => Tls::system(),
        }
    }
}

pub(super) fn check_cas(config: &AuthConfig) -> Result<(), HttpError> {
    let has_cas = !config.discovery_ca_pems.is_empty() || !config.jwks_ca_pem.is_empty();
    let checked = has_cas.then(|| Location::of(config).tls()).transpose();
    checked.map(drop).map_err(|error| HttpError::bad_request(format!("invalid auth method: {error}")))
}

impl Provider {
    pub fn of(config: &AuthConfig) -> Arc<Self> {
        let mut providers = PROVIDERS.lock();
        if providers.len() >= PROVIDERS_MAX {
            providers.clear();
        }
        let provider = providers.entry(Location::of(config)).or_insert_with_key(|location| {
            Arc::new(Self {
                location: location.clone(),
                cache: Mutex::default(),
                fetching: tokio::sync::Mutex::default(),
                waiting: Semaphore::new(WAITING_MAX),
            })
        });
        Arc::clone(provider)
    }

    /// Whether [`Provider::refresh`] can find other keys.
    pub fn is_remote(&self) -> bool {
        !matches!(self.location, Location::Configured(_))
    }

    /// The configuration and the keys, from the cache if they are recent or the provider is down.
    pub async fn published(self: &Arc<Self>) -> Result<Arc<Published>, HttpError> {
        let Cache { last_success, last_attempt } = self.cache.lock().clone();
        let usable = last_success.filter(|published| published.fetched_at.elapsed() < STALE_KEYS_TTL);
        let is_down = last_attempt.is_some_and(|(at, outcome)| outcome.is_err() && at.elapsed() < RETRY_INTERVAL);
        match usable {
            Some(published) if is_down || published.fetched_at.elapsed() < KEYS_TTL => Ok(published),
            stale => self.refresh().await.or_else(|error| stale.ok_or(error)),
        }
    }

    /// The outcome of a fetch that begins after this call, or the failure of one in progress. Callers share a fetch, and
    /// it runs in a task of its own, so that hanging up cannot start more of them.
    pub async fn refresh(self: &Arc<Self>) -> Result<Arc<Published>, HttpError> {
        let provider = Arc::clone(self);
        let called_at = Instant::now();
        let outcome = tokio::spawn(async move { provider.fetch_since(called_at).await }).await;
        let outcome = outcome.map_err(|_| HttpError::internal("failed to fetch the provider's keys; see the log"))?;
        outcome.map_err(|error| HttpError::new(error.status(), error.text()))
    }

    async fn fetch_since(&self, called_at: Instant) -> FetchResult {
        let _permit = self.permit()?;

        // Wait for the fetch in progress, if there is one.
        let began_last = || self.cache.lock().last_attempt.as_ref().map(|(at, _)| *at);
        let before = began_last();
        let _fetching = self.fetching.lock().await;

        // Share the last outcome if its fetch began after this call, or has failed during the wait. An earlier success
        // may predate a key rotation, so fetch again, but no sooner than the interval allows.
        let last_attempt = self.cache.lock().last_attempt.clone();
        match last_attempt {
            Some((at, outcome)) if at >= called_at || outcome.is_err() && Some(at) != before => return outcome,
            Some((at, _)) if self.is_remote() => tokio::time::sleep_until(at + FETCH_INTERVAL).await,
            _ => {}
        }

        // A failure leaves the last keys in the cache, for use while the provider is down.
        let began_at = Instant::now();
        let outcome = self.fetch().await.map(Arc::new).map_err(Arc::new);
        let mut cache = self.cache.lock();
        cache.last_success = outcome.clone().ok().or(cache.last_success.take());
        cache.last_attempt = Some((began_at, outcome.clone()));
        outcome
    }

    async fn fetch(&self) -> Result<Published, HttpError> {
        let (metadata, keys) = match &self.location {
            Location::Discovery { url, .. } => {
                let document = self.get(&oidc::discovery_document_url(url), None).await?;
                let metadata = Metadata::parse(url, &document).map_err(refused)?;
                let keys = KeySet::from_jwks(&self.get(&metadata.jwks_uri, None).await?).map_err(refused)?;
                (Some(metadata), keys)
            }
            Location::Jwks { url, .. } => (None, KeySet::from_jwks(&self.get(url, None).await?).map_err(refused)?),
            Location::Configured(pems) => {
                (None, KeySet::from_pems(pems).map_err(|error| HttpError::internal(error.to_string()))?)
            }
        };
        Ok(Published { metadata, keys, fetched_at: Instant::now() })
    }

    pub async fn exchange_code(&self, exchange: CodeExchange) -> Result<Tokens, HttpError> {
        let _permit = self.permit()?;
        let (status, body) = self.send(&exchange.url, exchange.authorization, Some(exchange.form)).await?;
        Tokens::parse(status.as_u16(), &body).map_err(refused)
    }

    pub async fn user_info(&self, url: &str, access_token: &str) -> Result<Bytes, HttpError> {
        let _permit = self.permit()?;
        self.get(url, Some(format!("Bearer {access_token}"))).await
    }

    fn permit(&self) -> Result<SemaphorePermit<'_>, HttpError> {
        self.waiting.try_acquire().map_err(|_| too_many("logins are waiting for the provider"))
    }

    async fn get(&self, url: &str, authorization: Option<String>) -> Result<Bytes, HttpError> {
        match self.send(url, authorization, None).await? {
            (StatusCode::OK, body) => Ok(body),
            (status, _) => Err(refused(LoginError::Response(format!("{} answered with {status}", without_query(url))))),
        }
    }

    /// A POST if there is a form, and otherwise a GET.
    async fn send(
        &self,
        url: &str,
        authorization: Option<String>,
        form: Option<String>,
    ) -> Result<(StatusCode, Bytes), HttpError> {
        let (status, cause) = match tokio::time::timeout(TIMEOUT, self.try_send(url, authorization, form)).await {
            Ok(Ok(response)) => return Ok(response),
            Ok(Err(error)) => (StatusCode::BAD_GATEWAY, error.to_string()),
            Err(_) => (StatusCode::GATEWAY_TIMEOUT, format!("no answer within {} s", TIMEOUT.as_secs())),
        };
        Err(HttpError::new(status, format!("failed to reach the provider at {}: {cause}", without_query(url))))
    }

    async fn try_send(
        &self,
        url: &str,
        authorization: Option<String>,
        form: Option<String>,
    ) -> Result<(StatusCode, Bytes), http_client::Error> {
        let invalid = || http_client::Error::InvalidUrl("expected a host and a path");
        let uri: Uri = url.parse().map_err(|_| invalid())?;
        let authority = uri.authority().ok_or_else(invalid)?;
        let is_tls = uri.scheme_str() == Some("https");

        let mut request = Request::builder()
            .uri(uri.path_and_query().map_or("/", |target| target.as_str()))
            .header(HOST, authority.as_str())
            .header(USER_AGENT, http_client::USER_AGENT)
            .header(ACCEPT, "application/json");
        if let Some(authorization) = authorization {
            request = request.header(AUTHORIZATION, authorization);
        }
        if form.is_some() {
            request = request.method(Method::POST).header(CONTENT_TYPE, "application/x-www-form-urlencoded");
        }
        let request =
            request.body(form.map(Body::from).unwrap_or_default()).map_err(http_client::Error::InvalidRequest)?;

        let tls = is_tls.then(|| self.location.tls()).transpose()?;
        let host = authority.host().trim_matches(['[', ']']);
        let port = authority.port_u16();
        let port = port.unwrap_or(if is_tls { 443 } else { 80 });
        let stream = http_client::open(&Proxies::from_env(), tls.as_ref(), host, port).await?;
        let response = http_client::exchange(stream, request, None).await?;
        Ok((response.status(), http_client::read_body(response.into_body(), RESPONSE_BYTES_MAX).await?))
    }
}

/// For errors, which unauthenticated callers see.
fn without_query(url: &str) -> &str {
    url.split_once('?').map_or(url, |(before, _)| before)
}
