//! Clients for cloud APIs: server discovery and node attributes; for AWS also Secrets Manager, S3, Auto Scaling
//! lifecycle hooks and the rules of load balancers.
//!
//! ```text
//!  "s1.example:4647" ───────────────────────────────DNS──► addresses
//!  "provider=aws tag_key=…" ──► credentials ──► the cloud's API ──► addresses of machines
//! ```

mod aws;
mod azure;
mod backoff;
mod fingerprint;
mod gce;
mod http;

pub use aws::autoscaling::{Instance, Notices};
pub use aws::client::AwsClient;
pub use aws::ecr::ecr_region;
pub use aws::listener::{Listener, ListenerRule, RuleCondition};
pub use aws::s3::{Bucket, Upload};
pub use aws::secrets_manager::Secret;
pub use aws::sigv4::AwsCredentials;
pub use fingerprint::Cloud;

use config::{CloudQuery, Provider};
use ordered::CollectMap;
use std::collections::BTreeMap;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::Mutex;
use tokio::time::{Instant, timeout};

/// The servers' RPC port, for queries that name none.
const RPC_PORT: u16 = 4647;
const DISCOVERY_TIMEOUT: Duration = Duration::from_secs(30);
/// Maximum number of pages that are read from a paginated API.
const PAGES_MAX: usize = 100;

/// Why a call to a cloud failed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum CloudError {
    #[error("request to {host} failed: {reason}")]
    Unreachable { host: String, reason: String },
    #[error("{host} returned status {status}: {reason}")]
    Status { host: String, status: u16, reason: String },
    #[error("{response}; grant {permission} to the caller")]
    Denied { response: Box<CloudError>, permission: &'static str },
    /// A problem with the configuration or the credentials, and what to change.
    #[error("{0}")]
    Config(String),
}

impl CloudError {
    /// Names the missing permission if that is why the request failed.
    fn with_permission_hint(self, permission: &'static str) -> Self {
        // AWS's JSON APIs report it with status 400.
        let is_denied = matches!(self, Self::Status { status: 401 | 403, .. }) || self.mentions("AccessDenied");
        if is_denied && !self.is_throttling() { Self::Denied { response: Box::new(self), permission } } else { self }
    }

    /// Whether the same request may succeed a little later.
    pub fn is_transient(&self) -> bool {
        matches!(self, Self::Unreachable { .. })
            || self.is_throttling()
            || self.mentions("RequestTimeout")
            || self.asks_for_checksum()
    }

    fn asks_for_checksum(&self) -> bool {
        self.mentions("Content-MD5") || self.mentions("MissingContentMD5")
    }

    /// Whether this is an error response with this code or text.
    fn mentions(&self, text: &str) -> bool {
        matches!(self, Self::Status { reason, .. } if reason.contains(text))
    }

    /// Whether the cloud is overloaded or limits our rate. AWS may report that with status 400, and Google with 403.
    fn is_throttling(&self) -> bool {
        const SIGNS: [&str; 4] = ["RequestLimitExceeded", "Throttling", "Rate Limit Exceeded", "Quota exceeded"];
        matches!(self, Self::Status { status, reason, .. }
            if matches!(status, 429 | 500..) || SIGNS.iter().any(|sign| reason.contains(sign)))
    }
}

/// Environment variables, through which clouds provide credentials.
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

/// The latest result of each query. A request to a cloud holds the lock of its own query only. The configuration bounds
/// the number of queries.
static CACHE: parking_lot::Mutex<BTreeMap<String, Arc<Mutex<Option<CachedResult>>>>> =
    parking_lot::Mutex::new(BTreeMap::new());

/// Finds the addresses of `host:port`, or of the machines that match a [`CloudQuery`].
pub async fn resolve(target: &str) -> io::Result<Vec<SocketAddr>> {
    if !CloudQuery::is_query(target) {
        return Ok(tokio::net::lookup_host(target).await?.collect());
    }
    let query = CloudQuery::parse(target).map_err(io::Error::other)?;
    let last = Arc::clone(CACHE.lock().entry(target.to_owned()).or_default());
    let mut last = last.lock().await;
    if let Some(cached) = last.as_ref().filter(|cached| Instant::now() < cached.expires) {
        return cached.found.clone().map_err(io::Error::other);
    }
    let result = timeout(DISCOVERY_TIMEOUT, discover(&query, &environment())).await;
    let found = result.unwrap_or_else(|_| {
        Err(CloudError::Config(format!("cloud discovery timed out after {} s", DISCOVERY_TIMEOUT.as_secs())))
    });
    *last = Some(CachedResult::new(found.clone(), last.as_ref(), Instant::now()));
    found.map_err(io::Error::other)
}

/// This machine's AWS credentials, from the default provider chain. Errors name the `permission` that they need.
pub async fn aws_credentials(region: String, permission: &str) -> Result<AwsCredentials, CloudError> {
    aws::default_credentials(&environment(), region, permission).await
}

/// An OAuth token of this machine's Google service account, for reading from Cloud Storage.
pub async fn google_storage_token() -> Result<String, CloudError> {
    gce::token(None, gce::STORAGE_SCOPE, &environment()).await
}

/// An address or cloud query without its secrets, for logs.
pub fn redact(target: &str) -> String {
    if CloudQuery::is_query(target) {
        CloudQuery::parse(target).map_or_else(|error| error.to_string(), |query| query.to_string())
    } else {
        target.to_owned()
    }
}

fn environment() -> Variables {
    std::env::vars_os().filter_map(text).collect_map()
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
        return Err(CloudError::Config(
            "no running instance matches the query; check the tags and the region".to_owned(),
        ));
    }
    found.sort_unstable();
    found.dedup();
    let port = query.port.unwrap_or(RPC_PORT);
    Ok(found.into_iter().map(|address| SocketAddr::new(address, port)).collect())
}

#[cfg(test)]
mod tests;
