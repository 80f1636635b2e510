//! Objects below a prefix of an S3 bucket.

use crate::aws::client::Service;
use crate::aws::sigv4::AwsCredentials;
use crate::http::{ApiRequest, escape, query, read_body};
use crate::{AwsClient, CloudError, PAGES_MAX};
use bytes::Bytes;
use hyper::body::{Body, Frame};
use std::convert::Infallible;
use std::fmt;
use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;
use tokio::sync::mpsc;

/// S3's limit for a single request.
const OBJECT_BYTES_MAX: u64 = 5 << 30;
const TRANSFER_TIMEOUT: Duration = Duration::from_secs(15 * 60);

#[derive(Clone)]
pub struct Bucket {
    client: AwsClient,
    name: String,
    /// Empty, or ends with a slash.
    prefix: String,
}

/// The contents of an object. Its length and digest have to be known before it is sent.
pub struct Upload {
    pub bytes: u64,
    pub sha256: [u8; 32],
    pub chunks: mpsc::Receiver<Bytes>,
}

impl Bucket {
    pub fn new(client: &AwsClient, name: &str, prefix: &str) -> Self {
        Self { client: client.clone(), name: name.to_owned(), prefix: prefix.to_owned() }
    }

    pub async fn put(&self, name: &str, upload: Upload) -> Result<(), CloudError> {
        const PERMISSION: &str = "s3:PutObject";
        let credentials = self.client.credentials(PERMISSION).await?;
        let request = ApiRequest { method: "PUT", ..ApiRequest::get(self.object_url(&credentials, name)) };
        let request = Service::S3.sign(&credentials, request, &upload.sha256)?;
        let request = request.header("content-length", upload.bytes.to_string());
        request.send(upload, TRANSFER_TIMEOUT).await.map(drop).map_err(|error| error.with_permission_hint(PERMISSION))
    }

    pub async fn put_json(&self, name: &str, document: String) -> Result<(), CloudError> {
        const PERMISSION: &str = "s3:PutObject";
        let credentials = self.client.credentials(PERMISSION).await?;
        let url = self.object_url(&credentials, name);
        let request = ApiRequest { method: "PUT", body: document, ..ApiRequest::get(url) };
        let request = request.header("content-type", "application/json");
        Service::S3.call(&credentials, request).await.map(drop).map_err(|error| error.with_permission_hint(PERMISSION))
    }

    pub async fn get(&self, name: &str) -> Result<Bytes, CloudError> {
        const PERMISSION: &str = "s3:GetObject";
        let credentials = self.client.credentials(PERMISSION).await?;
        let request =
            Service::S3.sign(&credentials, ApiRequest::get(self.object_url(&credentials, name)), &pki::sha256(b""))?;
        let body = request
            .send(String::new(), TRANSFER_TIMEOUT)
            .await
            .map_err(|error| error.with_permission_hint(PERMISSION))?;
        let bytes_max = usize::try_from(OBJECT_BYTES_MAX).unwrap_or(usize::MAX);
        read_body(body, &self.to_string(), bytes_max, TRANSFER_TIMEOUT).await
    }

    pub async fn delete(&self, name: &str) -> Result<(), CloudError> {
        const PERMISSION: &str = "s3:DeleteObject";
        let credentials = self.client.credentials(PERMISSION).await?;
        let request = ApiRequest { method: "DELETE", ..ApiRequest::get(self.object_url(&credentials, name)) };
        Service::S3.call(&credentials, request).await.map(drop).map_err(|error| error.with_permission_hint(PERMISSION))
    }

    /// The names that begin with `start`, without the bucket's prefix.
    pub async fn list(&self, start: &str) -> Result<Vec<String>, CloudError> {
        const PERMISSION: &str = "s3:ListBucket";
        let (credentials, prefix) = (self.client.credentials(PERMISSION).await?, format!("{}{start}", self.prefix));
        let (mut names, mut next) = (Vec::new(), None::<String>);
        for _ in 0..PAGES_MAX {
            // Signatures need the fields in order.
            let token = next.as_deref().map(|token| ("continuation-token", token));
            let fields = query(token.into_iter().chain([("list-type", "2"), ("prefix", prefix.as_str())]));
            let request = ApiRequest::get(format!("{}/?{fields}", self.url(&credentials)));
            let text = Service::S3
                .call(&credentials, request)
                .await
                .map_err(|error| error.with_permission_hint(PERMISSION))?;
            let page = roxmltree::Document::parse(&text).map_err(|error| CloudError::Unreachable {
                host: self.to_string(),
                reason: format!("invalid XML in the list of objects: {error}"),
            })?;
            let texts = |tag: &'static str| {
                page.descendants().filter(move |node| node.tag_name().name() == tag).filter_map(|node| node.text())
            };
            names.extend(texts("Key").filter_map(|key| key.strip_prefix(&self.prefix)).map(str::to_owned));
            next = texts("NextContinuationToken").next().map(str::to_owned);
            if next.is_none() {
                return Ok(names);
            }
        }
        Err(CloudError::Config(format!("{self} has too many objects to list; delete some")))
    }

    fn url(&self, credentials: &AwsCredentials) -> String {
        let (name, host) = (&self.name, Service::S3.host(&credentials.region));
        match Service::S3.custom_endpoint(&self.client.variables) {
            Some(endpoint) => format!("{endpoint}/{name}"),
            // S3's wildcard certificate does not cover names with dots.
            None if name.contains('.') => format!("https://{host}/{name}"),
            None => format!("https://{name}.{host}"),
        }
    }

    fn object_url(&self, credentials: &AwsCredentials, name: &str) -> String {
        let key = format!("{}{name}", self.prefix);
        format!("{}/{}", self.url(credentials), key.split('/').map(escape).collect::<Vec<_>>().join("/"))
    }
}

impl fmt::Display for Bucket {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "s3://{}/{}", self.name, self.prefix)
    }
}

impl Body for Upload {
    type Data = Bytes;
    type Error = Infallible;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, Infallible>>> {
        self.chunks.poll_recv(cx).map(|chunk| chunk.map(Frame::data).map(Ok))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Variables;

    #[test]
    fn the_bucket_is_in_the_host_name_where_tls_allows_it() {
        let credentials =
            AwsCredentials { key: String::new(), secret: String::new(), token: None, region: "r".to_owned() };
        let url =
            |variables, name| Bucket::new(&AwsClient::new(variables, None), name, "a b/").object_url(&credentials, "x");
        assert_eq!(url(Variables::new(), "b"), "https://b.s3.r.amazonaws.com/a%20b/x");
        assert_eq!(url(Variables::new(), "b.c"), "https://s3.r.amazonaws.com/b.c/a%20b/x");
        assert_eq!(url([("AWS_ENDPOINT_URL".to_owned(), "http://h".to_owned())].into(), "b"), "http://h/b/a%20b/x");
    }
}
