//! What all calls to AWS share: region, credentials, endpoints and signatures.

use crate::aws::sigv4::{AwsCredentials, Payload};
use crate::aws::{default_credentials, default_region, variable};
use crate::http::ApiRequest;
use crate::{CloudError, Variables};
use hyper::Uri;
use std::sync::Arc;
use std::time::{Duration, Instant};
use time::OffsetDateTime;
use tokio::sync::{Mutex, OnceCell};

#[derive(Clone, Copy)]
pub(crate) struct Service {
    /// Its name in host names and signatures.
    name: &'static str,
    /// The environment variable that overrides its endpoint.
    variable: &'static str,
}

impl Service {
    pub const AUTO_SCALING: Self = Self { name: "autoscaling", variable: "AWS_ENDPOINT_URL_AUTO_SCALING" };
    pub const EC2: Self = Self { name: "ec2", variable: "AWS_ENDPOINT_URL_EC2" };
    pub const ECR: Self = Self { name: "ecr", variable: "AWS_ENDPOINT_URL_ECR" };
    pub const LOAD_BALANCING: Self =
        Self { name: "elasticloadbalancing", variable: "AWS_ENDPOINT_URL_ELASTIC_LOAD_BALANCING_V2" };
    pub const S3: Self = Self { name: "s3", variable: "AWS_ENDPOINT_URL_S3" };
    pub const SECRETS_MANAGER: Self = Self { name: "secretsmanager", variable: "AWS_ENDPOINT_URL_SECRETS_MANAGER" };
    pub const STS: Self = Self { name: "sts", variable: "AWS_ENDPOINT_URL_STS" };

    /// The endpoint that the environment sets, if any.
    pub fn custom_endpoint(self, variables: &Variables) -> Option<String> {
        let url = variable(variables, self.variable).or_else(|| variable(variables, "AWS_ENDPOINT_URL"))?;
        Some(url.trim_end_matches('/').to_owned())
    }

    pub fn host(self, region: &str) -> String {
        let suffix = if region.starts_with("cn-") { ".cn" } else { "" };
        format!("{}.{region}.amazonaws.com{suffix}", self.name)
    }

    /// The URL, without a slash at its end.
    pub fn endpoint(self, variables: &Variables, region: &str) -> String {
        self.custom_endpoint(variables).unwrap_or_else(|| format!("https://{}", self.host(region)))
    }

    /// Signs a request with its headers. `sha256` is the digest of its body.
    pub fn sign(
        self,
        credentials: &AwsCredentials,
        request: ApiRequest<'static>,
        sha256: &[u8; 32],
    ) -> Result<ApiRequest<'static>, CloudError> {
        let uri: Uri = request.uri()?;
        let host = uri.authority().map_or("", |authority| authority.as_str());
        let path = uri.path_and_query().map_or("/", |path| path.as_str());
        let headers: Vec<_> = request.headers.iter().map(|(name, value)| (*name, value.as_str())).collect();
        let payload = Payload { method: request.method, sha256 };
        let signed = credentials.sign_payload(self.name, host, path, &headers, payload, OffsetDateTime::now_utc());
        Ok(ApiRequest { headers: signed.into_iter().collect(), ..request })
    }

    /// Signs and sends a request, and returns the text of the response.
    pub async fn call(self, credentials: &AwsCredentials, request: ApiRequest<'static>) -> Result<String, CloudError> {
        let sha256 = pki::sha256(request.body.as_bytes());
        self.sign(credentials, request, &sha256)?.text().await
    }
}

/// A client that uses this machine's credentials. Creating it sends no request.
#[derive(Clone)]
pub struct AwsClient {
    pub(crate) variables: Arc<Variables>,
    region: Arc<OnceCell<String>>,
    /// The latest credentials and when they were fetched, if this client reuses them.
    recent: Option<Arc<Mutex<Option<Fetched>>>>,
}

type Fetched = (AwsCredentials, Instant);

/// AWS renews a role's credentials five minutes before they expire.
const REUSE_CREDENTIALS_FOR: Duration = Duration::from_secs(60);

impl AwsClient {
    /// Without a region, it is taken from the environment, the profile or the metadata service.
    pub fn from_env(region: Option<String>) -> Self {
        Self::new(crate::environment(), region)
    }

    pub(crate) fn new(variables: Variables, region: Option<String>) -> Self {
        Self { variables: Arc::new(variables), region: Arc::new(OnceCell::new_with(region)), recent: None }
    }

    /// For many calls in a row, which the metadata service would throttle.
    pub fn reusing_credentials(self) -> Self {
        Self { recent: Some(Arc::default()), ..self }
    }

    /// Credentials are usually fetched for each call, because calls are rare and a role's credentials expire.
    pub(crate) async fn credentials(&self, permission: &str) -> Result<AwsCredentials, CloudError> {
        let Some(recent) = &self.recent else { return self.fetch_credentials(permission).await };
        let mut recent = recent.lock().await;
        if let Some((credentials, _)) = recent.as_ref().filter(|(_, at)| at.elapsed() < REUSE_CREDENTIALS_FOR) {
            return Ok(credentials.clone());
        }
        let credentials = match (self.fetch_credentials(permission).await, recent.as_ref()) {
            // They are usually valid for hours. If they are not, the service says so.
            (Err(error), Some((earlier, _))) => {
                tracing::warn!(%error, "failed to renew the AWS credentials; using the earlier ones");
                earlier.clone()
            }
            (fetched, _) => fetched?,
        };
        *recent = Some((credentials.clone(), Instant::now()));
        Ok(credentials)
    }

    async fn fetch_credentials(&self, permission: &str) -> Result<AwsCredentials, CloudError> {
        let region = self.region.get_or_try_init(|| default_region(&self.variables, "set `region` in the `aws` block"));
        default_credentials(&self.variables, region.await?.clone(), permission).await
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_services_own_endpoint_comes_before_the_common_one() {
        let mut variables = Variables::new();
        assert_eq!(Service::EC2.endpoint(&variables, "eu-west-1"), "https://ec2.eu-west-1.amazonaws.com");
        assert_eq!(Service::STS.endpoint(&variables, "cn-north-1"), "https://sts.cn-north-1.amazonaws.com.cn");
        variables.insert("AWS_ENDPOINT_URL".to_owned(), "http://all/".to_owned());
        variables.insert("AWS_ENDPOINT_URL_S3".to_owned(), "http://s3".to_owned());
        assert_eq!(Service::EC2.endpoint(&variables, "r"), "http://all");
        assert_eq!(Service::S3.endpoint(&variables, "r"), "http://s3");
    }
}
