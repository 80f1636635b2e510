//! Requests to cloud APIs and metadata services, and their error responses. Only those of a pool use a proxy.

use crate::CloudError;
use bytes::Bytes;
use http_client::header::{HOST, USER_AGENT};
use http_client::{Incoming, Pool, Proxies, RESPONSE_TIMEOUT, Request, Uri, send_with_timeout};
use hyper::body::Body;
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};
use serde_json::Value;
use std::convert::Infallible;
use std::fmt::Display;
use tokio::time::timeout;

pub(crate) const RESPONSE_BYTES_MAX: usize = 8 << 20;
/// Everything but the unreserved characters (RFC 3986, section 2.3).
const ESCAPED: AsciiSet = NON_ALPHANUMERIC.remove(b'-').remove(b'_').remove(b'.').remove(b'~');

/// A request to a cloud.
pub(crate) struct ApiRequest<'a> {
    pub url: String,
    pub headers: Vec<(&'a str, String)>,
    pub method: &'a str,
    pub body: String,
}

impl<'a> ApiRequest<'a> {
    pub fn get(url: impl Into<String>) -> Self {
        Self { url: url.into(), headers: Vec::new(), method: "GET", body: String::new() }
    }

    pub fn post(url: impl Into<String>, fields: &[(&str, &str)]) -> Self {
        let form = Self { method: "POST", body: query(fields.iter().copied()), ..Self::get(url) };
        form.header("content-type", "application/x-www-form-urlencoded")
    }

    pub fn header(mut self, name: &'a str, value: impl Into<String>) -> Self {
        self.headers.push((name, value.into()));
        self
    }

    pub fn uri(&self) -> Result<Uri, CloudError> {
        self.url.parse().map_err(|error| {
            CloudError::Config(format!("invalid URL {}: {error}", self.url.split('?').next().unwrap_or_default()))
        })
    }

    /// Sends the request and returns the body of a successful response as text.
    pub async fn text(mut self) -> Result<String, CloudError> {
        let uri = self.uri()?;
        let host = host_of(&uri);
        let body = std::mem::take(&mut self.body);
        let response =
            send_with_timeout(RESPONSE_TIMEOUT, &uri, false, &Proxies::default(), self.build(&uri, body)?).await;
        let response = response.map_err(|error| request_failed(&host, error))?;
        let status = response.status();
        let text = read_text(response.into_body(), &host).await?;
        if status.is_success() {
            return Ok(text);
        }
        Err(CloudError::Status { host, status: status.as_u16(), reason: error_message(&text) })
    }

    /// Sends the request with this body and returns the body of a successful response.
    pub async fn fetch<B>(self, pool: &Pool, body: B, bytes_max: usize) -> Result<Bytes, CloudError>
    where
        B: Body<Data = Bytes, Error = Infallible> + Send + 'static,
    {
        let uri = self.uri()?;
        let host = host_of(&uri);
        let fetched = pool.fetch(&uri, self.build(&uri, body)?, bytes_max).await;
        let (status, bytes) = fetched.map_err(|error| request_failed(&host, error))?;
        if status.is_success() {
            return Ok(bytes);
        }
        Err(CloudError::Status {
            host,
            status: status.as_u16(),
            reason: error_message(&String::from_utf8_lossy(&bytes)),
        })
    }

    fn build<B>(&self, uri: &Uri, body: B) -> Result<Request<B>, CloudError> {
        let host = host_of(uri);
        let path = uri.path_and_query().map_or("/", |path| path.as_str());
        let mut request = Request::builder().method(self.method).uri(path).header(HOST, host.as_str());
        request = request.header(USER_AGENT, http_client::USER_AGENT);
        for (name, value) in &self.headers {
            request = request.header(*name, value);
        }
        request.body(body).map_err(|error| request_failed(&host, error))
    }

    pub async fn json(self) -> Result<Value, CloudError> {
        let host = self.url.clone();
        let text = self.text().await?;
        serde_json::from_str(&text).map_err(|error| {
            request_failed(host.split('?').next().unwrap_or_default(), format!("invalid JSON in the response: {error}"))
        })
    }
}

fn host_of(uri: &Uri) -> String {
    uri.authority().map_or("", |authority| authority.as_str()).to_owned()
}

fn request_failed(host: &str, reason: impl Display) -> CloudError {
    CloudError::Unreachable { host: host.to_owned(), reason: reason.to_string() }
}

async fn read_text(body: Incoming, host: &str) -> Result<String, CloudError> {
    let timed_out = |_| Err(http_client::Error::Timeout { operation: "reading the response", limit: RESPONSE_TIMEOUT });
    let body =
        timeout(RESPONSE_TIMEOUT, http_client::read_body(body, RESPONSE_BYTES_MAX)).await.unwrap_or_else(timed_out);
    Ok(String::from_utf8_lossy(&body.map_err(|error| request_failed(host, error))?).into_owned())
}

pub(crate) fn escape(text: &str) -> String {
    utf8_percent_encode(text, &ESCAPED).to_string()
}

/// Fields as a query or a form, in their order.
pub(crate) fn query<'a>(fields: impl Iterator<Item = (&'a str, &'a str)>) -> String {
    fields.map(|(name, value)| format!("{}={}", escape(name), escape(value))).collect::<Vec<_>>().join("&")
}

/// The message of an error response in JSON or XML, as one line.
fn error_message(text: &str) -> String {
    const CHARS_MAX: usize = 400;
    let json: Value = serde_json::from_str(text).unwrap_or_default();
    let messages = [&json["error"]["message"], &json["error_description"], &json["message"], &json["error"]];
    let of_json = messages.into_iter().find_map(Value::as_str).map(str::to_owned);
    let of_aws = json["__type"].as_str().map(|code| {
        let message = json["Message"].as_str().or(json["message"].as_str());
        format!("{code}: {}", message.unwrap_or_default())
    });
    let message = of_aws.or(of_json).or_else(|| {
        let document = roxmltree::Document::parse(text).ok()?;
        let of = |name: &str| document.descendants().find(|node| node.tag_name().name() == name)?.text();
        Some(format!("{}: {}", of("Code")?, of("Message")?))
    });
    let message = message.unwrap_or_else(|| text.to_owned());
    message.split_whitespace().collect::<Vec<_>>().join(" ").chars().take(CHARS_MAX).collect()
}

#[cfg(test)]
mod tests {
    use super::error_message;

    #[test]
    fn error_responses_become_one_line() {
        let xml = "<?xml version=\"1.0\"?>\n<Response><Errors><Error><Code>AuthFailure</Code><Message>No\nkey</Message></Error></Errors></Response>";
        assert_eq!(error_message(xml), "AuthFailure: No key");
        assert_eq!(
            error_message(r#"{"error":{"code":403,"message":"Required 'compute.instances.list'"}}"#),
            "Required 'compute.instances.list'"
        );
        assert_eq!(error_message(r#"{"error":"invalid_client","error_description":"wrong secret"}"#), "wrong secret");
        assert_eq!(error_message(r#"{"__type":"AccessDeniedException","Message":"No"}"#), "AccessDeniedException: No");
        assert_eq!(error_message("<html>\n no</html>"), "<html> no</html>");
    }
}
