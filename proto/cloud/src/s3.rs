//! Objects below a prefix of an S3 bucket.

use crate::aws_client::Service;
use crate::http::{Question, escape, query, read_body};
use crate::signature::Access;
use crate::{AwsClient, CloudError, PAGES_MAX};
use bytes::Bytes;
use hyper::body::{Body, Frame};
use std::convert::Infallible;
use std::fmt;
use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;
use tokio::sync::mpsc;

/// The most that S3 takes in one request.
const OBJECT_BYTES_MAX: u64 = 5 << 30;
const TRANSFER_WITHIN: Duration = Duration::from_secs(15 * 60);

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
    pub pieces: mpsc::Receiver<Bytes>,
}

impl Bucket {
    pub fn new(client: &AwsClient, name: &str, prefix: &str) -> Self {
        Self { client: client.clone(), name: name.to_owned(), prefix: prefix.to_owned() }
    }

    pub async fn put(&self, name: &str, upload: Upload) -> Result<(), CloudError> {
        const PERMISSION: &str = "s3:PutObject";
        let access = self.client.access(PERMISSION).await?;
        let request = Question { method: "PUT", ..Question::get(self.object_url(&access, name)) };
        let request = Service::S3.sign(&access, request, &upload.sha256)?;
        let request = request.with("content-length", upload.bytes.to_string());
        request.send(upload, TRANSFER_WITHIN).await.map(drop).map_err(|error| error.needing(PERMISSION))
    }

    pub async fn get(&self, name: &str) -> Result<Bytes, CloudError> {
        const PERMISSION: &str = "s3:GetObject";
        let access = self.client.access(PERMISSION).await?;
        let request =
            Service::S3.sign(&access, Question::get(self.object_url(&access, name)), &identity::sha256(b""))?;
        let body = request.send(String::new(), TRANSFER_WITHIN).await.map_err(|error| error.needing(PERMISSION))?;
        let body = read_body(body, usize::try_from(OBJECT_BYTES_MAX).unwrap_or(usize::MAX), TRANSFER_WITHIN).await;
        body.map_err(|reason| CloudError::Unreachable { host: self.to_string(), reason })
    }

    pub async fn delete(&self, name: &str) -> Result<(), CloudError> {
        const PERMISSION: &str = "s3:DeleteObject";
        let access = self.client.access(PERMISSION).await?;
        let request = Question { method: "DELETE", ..Question::get(self.object_url(&access, name)) };
        Service::S3.call(&access, request).await.map(drop).map_err(|error| error.needing(PERMISSION))
    }

    /// The names that begin with `start`, without the bucket's prefix.
    pub async fn list(&self, start: &str) -> Result<Vec<String>, CloudError> {
        const PERMISSION: &str = "s3:ListBucket";
        let (access, prefix) = (self.client.access(PERMISSION).await?, format!("{}{start}", self.prefix));
        let (mut names, mut next) = (Vec::new(), None::<String>);
        for _ in 0..PAGES_MAX {
            // Signatures need the fields in order.
            let token = next.as_deref().map(|token| ("continuation-token", token));
            let fields = query(token.into_iter().chain([("list-type", "2"), ("prefix", prefix.as_str())]));
            let request = Question::get(format!("{}/?{fields}", self.url(&access)));
            let text = Service::S3.call(&access, request).await.map_err(|error| error.needing(PERMISSION))?;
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
        Err(CloudError::Advice(format!("{self} has too many objects to list; delete some")))
    }

    fn url(&self, access: &Access) -> String {
        let (name, host) = (&self.name, Service::S3.host(&access.region));
        match Service::S3.custom_endpoint(&self.client.variables) {
            Some(endpoint) => format!("{endpoint}/{name}"),
            // S3's wildcard certificate does not cover names with dots.
            None if name.contains('.') => format!("https://{host}/{name}"),
            None => format!("https://{name}.{host}"),
        }
    }

    fn object_url(&self, access: &Access, name: &str) -> String {
        let key = format!("{}{name}", self.prefix);
        format!("{}/{}", self.url(access), key.split('/').map(escape).collect::<Vec<_>>().join("/"))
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
        self.pieces.poll_recv(cx).map(|piece| piece.map(Frame::data).map(Ok))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Variables;

    #[test]
    fn the_bucket_is_in_the_host_name_where_tls_allows_it() {
        let access = Access { key: String::new(), secret: String::new(), token: None, region: "r".to_owned() };
        let url =
            |variables, name| Bucket::new(&AwsClient::new(variables, None), name, "a b/").object_url(&access, "x");
        assert_eq!(url(Variables::new(), "b"), "https://b.s3.r.amazonaws.com/a%20b/x");
        assert_eq!(url(Variables::new(), "b.c"), "https://s3.r.amazonaws.com/b.c/a%20b/x");
        assert_eq!(url([("AWS_ENDPOINT_URL".to_owned(), "http://h".to_owned())].into(), "b"), "http://h/b/a%20b/x");
    }
}
