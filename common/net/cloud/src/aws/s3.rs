//! Objects below a prefix of an S3 bucket.

use crate::aws::client::Service;
use crate::aws::sigv4::AwsCredentials;
use crate::http::{ApiRequest, RESPONSE_BYTES_MAX, escape, query};
use crate::{AwsClient, CloudError};
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use http_client::{Pool, Proxies};
use hyper::body::{Body, Frame};
use std::convert::Infallible;
use std::fmt;
use std::ops::Range;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll};
use tokio::sync::mpsc;

/// S3's limit for a single request.
const OBJECT_BYTES_MAX: u64 = 5 << 30;
/// Each has up to a thousand objects.
const PAGES_MAX: usize = 2000;

#[derive(Clone)]
pub struct Bucket {
    client: AwsClient,
    name: String,
    /// Empty, or ends with a slash.
    prefix: String,
    pool: Arc<Pool>,
    /// Object Lock requires a checksum. Some services other than AWS refuse this kind, so they get it once they ask for one.
    sends_checksum: Arc<AtomicBool>,
}

/// The contents of an object. Its length and digest have to be known before it is sent.
pub struct Upload {
    pub bytes: u64,
    pub sha256: [u8; 32],
    pub chunks: mpsc::Receiver<Bytes>,
}

impl Upload {
    pub fn of(parts: &[Bytes]) -> Self {
        // Progress is noticed chunk by chunk.
        const CHUNK_BYTES: usize = 64 << 10;
        let bytes: usize = parts.iter().map(Bytes::len).sum();
        let (sender, chunks) = mpsc::channel(parts.len() + bytes / CHUNK_BYTES + 1);
        let mut digest = pki::Digest::default();
        for part in parts {
            digest.update(part);
            for chunk in part.chunks(CHUNK_BYTES) {
                sender.try_send(part.slice_ref(chunk)).expect("the channel has room for all chunks");
            }
        }
        Self { bytes: bytes as u64, sha256: digest.finish(), chunks }
    }
}

impl Bucket {
    pub fn new(client: &AwsClient, name: &str, prefix: &str) -> Self {
        Self {
            client: client.clone(),
            name: name.to_owned(),
            prefix: prefix.to_owned(),
            pool: Arc::new(Pool::new(Proxies::from_env())),
            sends_checksum: Arc::new(Service::S3.custom_endpoint(&client.variables).is_none().into()),
        }
    }

    pub async fn put(&self, name: &str, upload: Upload) -> Result<(), CloudError> {
        self.put_with_type(name, upload, "application/octet-stream").await
    }

    pub async fn put_json(&self, name: &str, document: String) -> Result<(), CloudError> {
        self.put_with_type(name, Upload::of(&[document.into()]), "application/json").await
    }

    async fn put_with_type(&self, name: &str, upload: Upload, content_type: &str) -> Result<(), CloudError> {
        const PERMISSION: &str = "s3:PutObject";
        let credentials = self.client.credentials(PERMISSION).await?;
        let mut request = ApiRequest { method: "PUT", ..ApiRequest::get(self.object_url(&credentials, name)) };
        request = request.header("content-type", content_type);
        if self.sends_checksum.load(Ordering::Relaxed) {
            request = request.header("x-amz-checksum-sha256", STANDARD.encode(upload.sha256));
        }
        let request = Service::S3.sign(&credentials, request, &upload.sha256)?;
        let request = request.header("content-length", upload.bytes.to_string());
        let sent = request.fetch(&self.pool, upload, RESPONSE_BYTES_MAX).await;
        if sent.as_ref().is_err_and(CloudError::asks_for_checksum) {
            self.sends_checksum.store(true, Ordering::Relaxed);
        }
        sent.map(drop).map_err(|error| error.with_permission_hint(PERMISSION))
    }

    /// Signs and sends a request without a body.
    async fn call(
        &self,
        credentials: &AwsCredentials,
        request: ApiRequest<'static>,
        permission: &'static str,
    ) -> Result<Bytes, CloudError> {
        let request = Service::S3.sign(credentials, request, &pki::sha256(b""))?;
        let bytes_max = usize::try_from(OBJECT_BYTES_MAX).unwrap_or(usize::MAX);
        request
            .fetch(&self.pool, String::new(), bytes_max)
            .await
            .map_err(|error| error.with_permission_hint(permission))
    }

    pub async fn get(&self, name: &str) -> Result<Bytes, CloudError> {
        self.get_range(name, None).await
    }

    /// The range must not be empty, and may reach beyond the object's end.
    pub async fn get_range(&self, name: &str, range: Option<Range<u64>>) -> Result<Bytes, CloudError> {
        const PERMISSION: &str = "s3:GetObject";
        let credentials = self.client.credentials(PERMISSION).await?;
        let mut request = ApiRequest::get(self.object_url(&credentials, name));
        if let Some(range) = range {
            request = request.header("range", format!("bytes={}-{}", range.start, range.end.saturating_sub(1)));
        }
        self.call(&credentials, request, PERMISSION).await
    }

    pub async fn delete(&self, name: &str) -> Result<(), CloudError> {
        const PERMISSION: &str = "s3:DeleteObject";
        let credentials = self.client.credentials(PERMISSION).await?;
        let request = ApiRequest { method: "DELETE", ..ApiRequest::get(self.object_url(&credentials, name)) };
        match self.call(&credentials, request, PERMISSION).await {
            // Unlike S3, Google's storage reports an object that is gone already.
            Err(error) if error.mentions("NoSuchKey") => Ok(()),
            deleted => deleted.map(drop),
        }
    }

    /// The names that begin with `start`, without the bucket's prefix.
    pub async fn list(&self, start: &str) -> Result<Vec<String>, CloudError> {
        Ok(self.list_with_sizes(start).await?.into_iter().map(|(name, _)| name).collect())
    }

    pub async fn list_with_sizes(&self, start: &str) -> Result<Vec<(String, u64)>, CloudError> {
        self.list_entries(start, None, ("Contents", "Key")).await
    }

    /// The distinct parts of names between `start` and the next slash.
    pub async fn list_folders(&self, start: &str) -> Result<Vec<String>, CloudError> {
        let folders = self.list_entries(start, Some("/"), ("CommonPrefixes", "Prefix")).await?;
        let names = folders.iter().filter_map(|(name, _)| name.strip_prefix(start)?.strip_suffix('/'));
        Ok(names.map(str::to_owned).collect())
    }

    /// The tags are those of an entry of the response, and of its name.
    async fn list_entries(
        &self,
        start: &str,
        delimiter: Option<&str>,
        (entry_tag, name_tag): (&str, &str),
    ) -> Result<Vec<(String, u64)>, CloudError> {
        const PERMISSION: &str = "s3:ListBucket";
        let credentials = self.client.credentials(PERMISSION).await?;
        let prefix = format!("{}{start}", self.prefix);
        let mut entries = Vec::new();
        let mut next = None::<String>;
        for _ in 0..PAGES_MAX {
            // Signatures need the fields in order.
            let token = next.as_deref().map(|token| ("continuation-token", token));
            let fields = token.into_iter().chain(delimiter.map(|delimiter| ("delimiter", delimiter)));
            let fields = query(fields.chain([("list-type", "2"), ("prefix", prefix.as_str())]));
            let request = ApiRequest::get(format!("{}/?{fields}", self.url(&credentials)));
            let text = String::from_utf8_lossy(&self.call(&credentials, request, PERMISSION).await?).into_owned();
            let page = roxmltree::Document::parse(&text).map_err(|error| CloudError::Unreachable {
                host: self.to_string(),
                reason: format!("invalid XML in the list of objects: {error}"),
            })?;

            for entry in page.descendants().filter(|node| node.tag_name().name() == entry_tag) {
                let name = text_in(entry, name_tag).and_then(|name| name.strip_prefix(&self.prefix));
                let size = text_in(entry, "Size").and_then(|size| size.parse().ok()).unwrap_or_default();
                entries.extend(name.map(|name| (name.to_owned(), size)));
            }
            next = text_in(page.root(), "NextContinuationToken").map(str::to_owned);
            if next.is_none() {
                return Ok(entries);
            }
        }
        Err(CloudError::Config(format!("{self} has too many objects to list; delete some")))
    }

    fn url(&self, credentials: &AwsCredentials) -> String {
        let name = &self.name;
        let host = Service::S3.host(&credentials.region);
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

fn text_in<'a>(parent: roxmltree::Node<'a, '_>, tag: &str) -> Option<&'a str> {
    parent.descendants().find(|node| node.tag_name().name() == tag)?.text()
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
