//! Clients for the APIs of clouds: where the servers are and what this machine is; for AWS also secrets, objects in S3
//! and the lifecycle of an instance.
//!
//! ```text
//!  "s1.example:4647" ──────────────────────name servers──► addresses
//!  "provider=aws tag_key=…" ──► credentials ──► the cloud's API ──► addresses of machines
//! ```

mod aws;
mod azure;
mod backoff;
mod fingerprint;
mod gce;
mod http;
mod proxy;

pub use aws::autoscaling::{Instance, Notices};
pub use aws::client::AwsClient;
pub use aws::s3::{Bucket, Upload};
pub use aws::secrets_manager::Secret;
pub use aws::sigv4::AwsCredentials;
pub use fingerprint::Cloud;
pub use http::{connect, send};
pub use proxy::{Proxies, basic_authorization};

use config::{CloudQuery, Provider};
use std::collections::BTreeMap;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::{self, Arc, PoisonError};
use std::time::Duration;
use tokio::sync::Mutex;
use tokio::time::{Instant, timeout};

/// Servers' RPC, where a query names no port.
const RPC_PORT: u16 = 4647;
const DISCOVERY_TIMEOUT: Duration = Duration::from_secs(30);
/// The most pages of an answer that are read.
const PAGES_MAX: usize = 100;

/// Why a call to a cloud failed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum CloudError {
    #[error("{host} cannot be asked: {reason}")]
    Unreachable { host: String, reason: String },
    #[error("{host} answers {status}: {reason}")]
    Status { host: String, status: u16, reason: String },
    #[error("{refusal}; allow {permission} to who asks")]
    Denied { refusal: Box<CloudError>, permission: &'static str },
    /// What the operator has to change.
    #[error("{0}")]
    Config(String),
}

impl CloudError {
    /// Names the permission that is missing if that is why the request was refused.
    fn with_permission_hint(self, permission: &'static str) -> Self {
        // AWS's JSON APIs say so with status 400.
        let is_denied = matches!(self, Self::Status { status: 401 | 403, .. }) || self.mentions("AccessDenied");
        if is_denied && !self.is_throttling() { Self::Denied { refusal: Box::new(self), permission } } else { self }
    }

    /// Whether this is a refusal with this code or text.
    fn mentions(&self, text: &str) -> bool {
        matches!(self, Self::Status { reason, .. } if reason.contains(text))
    }

    /// Whether the cloud is overloaded or limits our rate. Amazon may say so with status 400, and Google with 403.
    fn is_throttling(&self) -> bool {
        const SIGNS: [&str; 4] = ["RequestLimitExceeded", "Throttling", "Rate Limit Exceeded", "Quota exceeded"];
        matches!(self, Self::Status { status, reason, .. }
            if matches!(status, 429 | 500..) || SIGNS.iter().any(|sign| reason.contains(sign)))
    }
}

/// Environment variables, in which clouds hand out credentials.
type Variables = BTreeMap<String, String>;

struct CachedResult {
    expires: Instant,
    throttled_in_a_row: u32,
    found: Result<Vec<SocketAddr>, CloudError>,
}

impl CachedResult {
    fn new(found: Result<Vec<SocketAddr>, CloudError>, previous: Option<&Self>, now: Instant) -> Self {
        let before = previous.map_or(0, |previous| previous.throttled_in_a_row);
        let is_throttled = found.as_ref().is_err_and(CloudError::is_throttling);
        let throttled_in_a_row = if is_throttled { before.saturating_add(1) } else { 0 };
        Self { expires: now + backoff::interval(throttled_in_a_row, backoff::jitter()), throttled_in_a_row, found }
    }
}

/// The last answers, by query. Who asks a cloud holds the lock of that query only. There are as many queries as this
/// process's configuration has.
static CACHE: sync::Mutex<BTreeMap<String, Arc<Mutex<Option<CachedResult>>>>> = sync::Mutex::new(BTreeMap::new());

/// Finds the addresses of `host:port`, or of the machines that a [`CloudQuery`] asks for.
pub async fn resolve(target: &str) -> io::Result<Vec<SocketAddr>> {
    if !CloudQuery::is_query(target) {
        return Ok(tokio::net::lookup_host(target).await?.collect());
    }
    let query = CloudQuery::parse(target).map_err(io::Error::other)?;
    let last = Arc::clone(CACHE.lock().unwrap_or_else(PoisonError::into_inner).entry(target.to_owned()).or_default());
    let mut last = last.lock().await;
    if let Some(cached) = last.as_ref().filter(|cached| Instant::now() < cached.expires) {
        return cached.found.clone().map_err(io::Error::other);
    }
    let result = timeout(DISCOVERY_TIMEOUT, discover(&query, &environment())).await;
    let found = result.unwrap_or_else(|_| Err(CloudError::Config(format!("no answer within {DISCOVERY_TIMEOUT:?}"))));
    *last = Some(CachedResult::new(found.clone(), last.as_ref(), Instant::now()));
    found.map_err(io::Error::other)
}

/// This machine's own credentials for AWS, found as Amazon's programs find them, for what needs the permission.
pub async fn aws_credentials(region: String, permission: &str) -> Result<AwsCredentials, CloudError> {
    aws::default_credentials(&environment(), region, permission).await
}

/// An OAuth token of this machine's Google service account, for reading from Cloud Storage.
pub async fn google_storage_token() -> Result<String, CloudError> {
    gce::token(None, gce::STORAGE_SCOPE, &environment()).await
}

/// A place as logs may show it: without secrets.
pub fn redact(target: &str) -> String {
    match CloudQuery::is_query(target) {
        true => CloudQuery::parse(target).map_or_else(|reason| reason, |query| query.to_string()),
        false => target.to_owned(),
    }
}

fn environment() -> Variables {
    std::env::vars_os().filter_map(text).collect()
}

/// A variable whose name and value are text.
fn text((name, value): (std::ffi::OsString, std::ffi::OsString)) -> Option<(String, String)> {
    Some((name.into_string().ok()?, value.into_string().ok()?))
}

async fn discover(query: &CloudQuery, variables: &Variables) -> Result<Vec<SocketAddr>, CloudError> {
    let mut found: Vec<IpAddr> = match query.provider {
        Provider::Aws => aws::discover(query, variables).await,
        Provider::Gce => gce::discover(query, variables).await,
        Provider::Azure => azure::discover(query, variables).await,
    }?;
    if found.is_empty() {
        return Err(CloudError::Config("no running machine fits; look at the tags, and at the region".to_owned()));
    }
    found.sort_unstable();
    found.dedup();
    let port = query.port.unwrap_or(RPC_PORT);
    Ok(found.into_iter().map(|address| SocketAddr::new(address, port)).collect())
}

#[cfg(test)]
mod tests;
