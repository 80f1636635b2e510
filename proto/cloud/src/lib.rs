//! Clients for the APIs of clouds: where the servers are and what this machine is; for AWS also secrets, objects in S3
//! and the lifecycle of an instance.
//!
//! ```text
//!  "s1.example:4647" ──────────────────────name servers──► addresses
//!  "provider=aws tag_key=…" ──► credentials ──► the cloud's API ──► addresses of machines
//! ```

mod attributes;
mod autoscaling;
mod aws;
mod aws_client;
mod aws_profile;
mod azure;
mod backoff;
mod google;
mod http;
mod proxy;
mod s3;
mod secrets_manager;
mod signature;

pub use attributes::Cloud;
pub use autoscaling::{Instance, Notices};
pub use aws_client::AwsClient;
pub use http::{connect, send};
pub use proxy::{Proxies, basic_authorization};
pub use s3::{Bucket, Upload};
pub use secrets_manager::Secret;
pub use signature::Access;

use settings::{CloudQuery, Provider};
use std::collections::BTreeMap;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::{self, Arc, PoisonError};
use std::time::Duration;
use tokio::sync::Mutex;
use tokio::time::{Instant, timeout};

/// Servers' RPC, where a query names no port.
const RPC_PORT: u16 = 4647;
const ANSWER_WITHIN: Duration = Duration::from_secs(30);
/// The most pages of an answer that are read.
const PAGES_MAX: usize = 100;

/// Why a call to a cloud failed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum CloudError {
    #[error("{host} cannot be asked: {reason}")]
    Unreachable { host: String, reason: String },
    #[error("{host} answers {status}: {reason}")]
    Refused { host: String, status: u16, reason: String },
    #[error("{refusal}; allow {permission} to who asks")]
    Denied { refusal: Box<CloudError>, permission: &'static str },
    /// What the operator has to change.
    #[error("{0}")]
    Advice(String),
}

impl CloudError {
    /// Names the permission that is missing if that is why the request was refused.
    fn needing(self, permission: &'static str) -> Self {
        // AWS's JSON APIs say so with status 400.
        let is_denied = matches!(self, Self::Refused { status: 401 | 403, .. }) || self.mentions("AccessDenied");
        if is_denied && !self.is_throttling() { Self::Denied { refusal: Box::new(self), permission } } else { self }
    }

    /// Whether this is a refusal with this code or text.
    fn mentions(&self, text: &str) -> bool {
        matches!(self, Self::Refused { reason, .. } if reason.contains(text))
    }

    /// Whether the cloud is overloaded or limits our rate. Amazon may say so with status 400, and Google with 403.
    fn is_throttling(&self) -> bool {
        const SIGNS: [&str; 4] = ["RequestLimitExceeded", "Throttling", "Rate Limit Exceeded", "Quota exceeded"];
        matches!(self, Self::Refused { status, reason, .. }
            if matches!(status, 429 | 500..) || SIGNS.iter().any(|sign| reason.contains(sign)))
    }
}

/// Environment variables, in which clouds hand out credentials.
type Variables = BTreeMap<String, String>;

struct Answer {
    expires: Instant,
    throttled_in_a_row: u32,
    found: Result<Vec<SocketAddr>, CloudError>,
}

impl Answer {
    fn new(found: Result<Vec<SocketAddr>, CloudError>, previous: Option<&Self>, now: Instant) -> Self {
        let before = previous.map_or(0, |previous| previous.throttled_in_a_row);
        let is_throttled = found.as_ref().is_err_and(CloudError::is_throttling);
        let throttled_in_a_row = if is_throttled { before.saturating_add(1) } else { 0 };
        Self { expires: now + backoff::interval(throttled_in_a_row, backoff::jitter()), throttled_in_a_row, found }
    }
}

/// The last answers, by query. Who asks a cloud holds the lock of that query only. There are as many queries as this
/// process's configuration has.
static ANSWERS: sync::Mutex<BTreeMap<String, Arc<Mutex<Option<Answer>>>>> = sync::Mutex::new(BTreeMap::new());

/// Finds the addresses of `host:port`, or of the machines that a [`CloudQuery`] asks for.
pub async fn look_up(place: &str) -> io::Result<Vec<SocketAddr>> {
    if !CloudQuery::is_one(place) {
        return Ok(tokio::net::lookup_host(place).await?.collect());
    }
    let query = CloudQuery::parse(place).map_err(io::Error::other)?;
    let last = Arc::clone(ANSWERS.lock().unwrap_or_else(PoisonError::into_inner).entry(place.to_owned()).or_default());
    let mut last = last.lock().await;
    if let Some(answer) = last.as_ref().filter(|answer| Instant::now() < answer.expires) {
        return answer.found.clone().map_err(io::Error::other);
    }
    let asked = timeout(ANSWER_WITHIN, machines(&query, &environment())).await;
    let found = asked.unwrap_or_else(|_| Err(CloudError::Advice(format!("no answer within {ANSWER_WITHIN:?}"))));
    *last = Some(Answer::new(found.clone(), last.as_ref(), Instant::now()));
    found.map_err(io::Error::other)
}

/// This machine's own credentials for AWS, found as Amazon's programs find them, for what needs the permission.
pub async fn aws_access(region: String, permission: &str) -> Result<Access, CloudError> {
    aws::own_access(&environment(), region, permission).await
}

/// An OAuth token of this machine's Google service account, for reading from Cloud Storage.
pub async fn google_storage_token() -> Result<String, CloudError> {
    google::token(None, google::STORAGE_SCOPE, &environment()).await
}

/// A place as logs may show it: without secrets.
pub fn shown(place: &str) -> String {
    match CloudQuery::is_one(place) {
        true => CloudQuery::parse(place).map_or_else(|reason| reason, |query| query.to_string()),
        false => place.to_owned(),
    }
}

fn environment() -> Variables {
    std::env::vars_os().filter_map(text).collect()
}

/// A variable whose name and value are text.
fn text((name, value): (std::ffi::OsString, std::ffi::OsString)) -> Option<(String, String)> {
    Some((name.into_string().ok()?, value.into_string().ok()?))
}

async fn machines(query: &CloudQuery, variables: &Variables) -> Result<Vec<SocketAddr>, CloudError> {
    let mut found: Vec<IpAddr> = match query.provider {
        Provider::Aws => aws::machines(query, variables).await,
        Provider::Gce => google::machines(query, variables).await,
        Provider::Azure => azure::machines(query, variables).await,
    }?;
    if found.is_empty() {
        return Err(CloudError::Advice("no running machine fits; look at the tags, and at the region".to_owned()));
    }
    found.sort_unstable();
    found.dedup();
    let port = query.port.unwrap_or(RPC_PORT);
    Ok(found.into_iter().map(|address| SocketAddr::new(address, port)).collect())
}

#[cfg(test)]
mod tests;
