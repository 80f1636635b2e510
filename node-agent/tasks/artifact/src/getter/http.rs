//! Downloads by HTTP and HTTPS with limited redirects, size and waiting time, using the machine's root
//! certificates.

use crate::ArtifactError;
use crate::url;
use artifact_source::redacted;
use bytes::Bytes;
use cloud::AwsCredentials;
use http_body_util::{BodyExt, Empty};
use http_client::{Proxies, basic_authorization};
use hyper::body::Incoming;
use hyper::header::{HeaderName, HeaderValue, LOCATION};
use hyper::{Response, Uri};
use model::Artifact;
use std::io::Write;
use std::path::Path;
use std::time::Duration;
use time::OffsetDateTime;
use tokio::time::timeout;

const REDIRECTS_MAX: usize = 10;
/// Longest time without data during the response.
const IDLE_TIMEOUT: Duration = Duration::from_secs(30);

/// Sends requests with an artifact's `headers` and `insecure`.
#[derive(Clone, Copy)]
pub struct Client<'a> {
    pub artifact: &'a Artifact,
    pub proxies: &'a Proxies,
}

pub enum Authorization {
    S3(AwsCredentials),
    Bearer(String),
}

/// Why a request could not be built, or its redirect not be followed.
#[derive(Debug, thiserror::Error)]
enum RequestError {
    #[error(transparent)]
    Build(#[from] hyper::http::Error),
    #[error("invalid name or value of header `{0}`")]
    InvalidHeader(String),
    #[error("{0} without a valid Location header")]
    NoLocation(hyper::StatusCode),
    #[error("redirected from https to {0}; use a URL that stays with https")]
    InsecureRedirect(String),
}

impl Client<'_> {
    /// Downloads a file and returns its size.
    pub async fn get(
        &self,
        url: &str,
        authorization: Option<&Authorization>,
        bytes_max: u64,
        download: &Path,
    ) -> Result<u64, ArtifactError> {
        let fail = |reason: String| ArtifactError::Get { url: redacted(url), reason };
        let first = url::parse(url).map_err(|error| fail(format!("invalid URL: {error}")))?;
        let mut uri = first.clone();
        for _ in 0..=REDIRECTS_MAX {
            let message = self
                .message(&uri, uri.authority() == first.authority(), authorization)
                .map_err(|error| fail(error.to_string()))?;
            // The node's token must not be sent to a server that impersonates Google.
            let is_insecure = self.artifact.insecure && !matches!(authorization, Some(Authorization::Bearer(_)));
            let response = http_client::send(&uri, is_insecure, self.proxies, message)
                .await
                .map_err(|error| fail(error.to_string()))?;
            let status = response.status();
            if status.is_redirection() {
                uri = redirected(&uri, &response).map_err(|error| fail(error.to_string()))?;
                continue;
            }
            if !status.is_success() {
                return Err(ArtifactError::Status { url: redacted(url), status: status.as_u16() });
            }
            return save(response, bytes_max, download).await.map_err(|error| match error {
                ArtifactError::Get { reason, .. } => fail(reason),
                other => other,
            });
        }
        Err(fail(format!("redirected more than {REDIRECTS_MAX} times")))
    }

    /// Headers may contain secrets, so only the host named by the job receives them. They replace ours of that name.
    fn message(
        &self,
        uri: &Uri,
        is_first_host: bool,
        authorization: Option<&Authorization>,
    ) -> Result<hyper::Request<Empty<Bytes>>, RequestError> {
        let path = uri.path_and_query().map_or("/", |path| path.as_str());
        let authority = uri.authority().map_or("", |authority| authority.as_str());
        let (user, host) = authority.rsplit_once('@').map_or((None, authority), |(user, host)| (Some(user), host));
        let mut headers = vec![("host", host.to_owned()), ("user-agent", "meshctl".to_owned())];
        headers.extend(user.map(|user| ("authorization", basic_authorization(user))));
        let of_job = self.artifact.headers.iter().map(|(name, value)| (name.as_str(), value.clone()));
        headers.extend(of_job.filter(|(name, _)| is_first_host || name.eq_ignore_ascii_case("user-agent")));
        if let Some(authorization) = authorization.filter(|_| is_first_host) {
            // A job's `Host` could route credentials to another service behind the same address.
            headers.push(("host", host.to_owned()));
            match authorization {
                Authorization::S3(keys) => headers.extend(keys.sign("s3", host, path, &[], OffsetDateTime::now_utc())),
                Authorization::Bearer(token) => headers.push(("authorization", format!("Bearer {token}"))),
            }
        }
        let mut message = hyper::Request::get(path).body(Empty::new())?;
        for (name, value) in headers {
            let header = HeaderName::try_from(name).ok().zip(HeaderValue::from_bytes(value.as_bytes()).ok());
            let (name, value) = header.ok_or_else(|| RequestError::InvalidHeader(name.to_owned()))?;
            message.headers_mut().insert(name, value);
        }
        Ok(message)
    }
}

fn redirected(from: &Uri, response: &Response<Incoming>) -> Result<Uri, RequestError> {
    let location = response.headers().get(LOCATION).and_then(|location| url::resolve(from, location.as_bytes()));
    let to = location.ok_or_else(|| RequestError::NoLocation(response.status()))?;
    if from.scheme_str() == Some("https") && to.scheme_str() != Some("https") {
        return Err(RequestError::InsecureRedirect(redacted(&to.to_string())));
    }
    Ok(to)
}

async fn save(response: Response<Incoming>, bytes_max: u64, download: &Path) -> Result<u64, ArtifactError> {
    let io = |source| ArtifactError::Io { action: "write", path: download.to_owned(), source };
    let too_large = || ArtifactError::TooLarge { what: "the download", bytes: bytes_max };
    let broken = |reason: String| ArtifactError::Get { url: String::new(), reason };
    let mut body = response.into_body();
    if hyper::body::Body::size_hint(&body).lower() > bytes_max {
        return Err(too_large());
    }
    let mut file = std::fs::File::create(download).map_err(io)?;
    let mut total = 0u64;
    loop {
        let frame = timeout(IDLE_TIMEOUT, body.frame()).await;
        let frame = frame.map_err(|_| broken(format!("timed out after {}s without data", IDLE_TIMEOUT.as_secs())))?;
        let Some(frame) = frame else { break };
        let frame = frame.map_err(|error| broken(format!("failed to read the response: {error}")))?;
        let Ok(data) = frame.into_data() else { continue };
        total = total.saturating_add(data.len() as u64);
        if total > bytes_max {
            return Err(too_large());
        }
        file.write_all(&data).map_err(io)?;
    }
    Ok(total)
}
