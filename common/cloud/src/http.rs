//! HTTP requests to hosts outside the cluster, each over a connection of its own.

use crate::CloudError;
use crate::proxy::{Proxies, Proxy};
use bytes::Bytes;
use http_body_util::{BodyExt, Limited};
use hyper::body::{Body, Incoming};
use hyper::client::conn::http1;
use hyper::header::{HOST, HeaderValue, PROXY_AUTHORIZATION, USER_AGENT};
use hyper::{Request, Response, Uri};
use hyper_util::rt::TokioIo;
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};
use pki::external::{insecure_client_config, system_client_config};
use rustls::pki_types::ServerName;
use serde_json::Value;
use std::error::Error;
use std::sync::Arc;
use std::time::Duration;
use tokio::net::TcpStream;
use tokio::time::timeout;
use tokio_rustls::TlsConnector;

const CONNECT_WITHIN: Duration = Duration::from_secs(10);
/// Longest time without data, both before and during the answer.
const SILENCE_MAX: Duration = Duration::from_secs(30);
const ANSWER_BYTES_MAX: usize = 8 << 20;
/// Everything but the characters that stand for themselves in a query (RFC 3986, section 2.3).
const ESCAPED: AsciiSet = NON_ALPHANUMERIC.remove(b'-').remove(b'_').remove(b'.').remove(b'~');

/// Sends a request to the host of a URI, and returns the answer's head; the connection ends with its body. The request
/// names its own path. `is_insecure`: whoever answers is believed. The error is a sentence for the user.
pub async fn send<B>(
    uri: &Uri,
    is_insecure: bool,
    proxies: &Proxies,
    request: Request<B>,
) -> Result<Response<Incoming>, String>
where
    B: Body + Send + 'static,
    B::Data: Send,
    B::Error: Into<Box<dyn Error + Send + Sync>>,
{
    send_within(SILENCE_MAX, uri, is_insecure, proxies, request).await
}

/// Like [`send`], with a time limit for sending the request and receiving the head of the response.
async fn send_within<B>(
    limit: Duration,
    uri: &Uri,
    is_insecure: bool,
    proxies: &Proxies,
    mut request: Request<B>,
) -> Result<Response<Incoming>, String>
where
    B: Body + Send + 'static,
    B::Data: Send,
    B::Error: Into<Box<dyn Error + Send + Sync>>,
{
    let (host, port) = host_and_port(uri)?;
    let is_tls = uri.scheme_str() == Some("https");
    let stream = match proxies.select(is_tls, &host, port)? {
        // Proxies commonly allow tunnels only to port 443, so plain requests are forwarded.
        Some(proxy) if !is_tls => {
            address_to_proxy(&mut request, uri, &proxy)?;
            dial_proxy(&proxy).await?
        }
        _ => connect(proxies, is_tls, &host, port).await?,
    };
    let answer = async {
        if !is_tls {
            return exchange(TokioIo::new(stream), request).await;
        }
        let name = ServerName::try_from(host).map_err(|error| error.to_string())?;
        let config = if is_insecure { insecure_client_config() } else { system_client_config()? };
        let stream = TlsConnector::from(Arc::new(config)).connect(name, stream).await;
        exchange(TokioIo::new(stream.map_err(|error| format!("TLS: {error}"))?), request).await
    };
    timeout(limit, answer).await.map_err(|_| format!("no answer within {limit:?}"))?
}

/// Opens a TCP connection to a host, through a tunnel if a proxy applies to it. An IPv6 `host` has no brackets.
pub async fn connect(proxies: &Proxies, is_tls: bool, host: &str, port: u16) -> Result<TcpStream, String> {
    let Some(proxy) = proxies.select(is_tls, host, port)? else { return dial(host, port).await };
    let mut stream = dial_proxy(&proxy).await?;
    let opened = timeout(SILENCE_MAX, proxy.tunnel(&mut stream, host, port)).await;
    opened.map_err(|_| format!("proxy {} did not answer within {SILENCE_MAX:?}", proxy.host))??;
    Ok(stream)
}

async fn dial_proxy(proxy: &Proxy) -> Result<TcpStream, String> {
    dial(&proxy.host, proxy.port).await.map_err(|reason| format!("proxy {}:{}: {reason}", proxy.host, proxy.port))
}

async fn dial(host: &str, port: u16) -> Result<TcpStream, String> {
    let connecting = timeout(CONNECT_WITHIN, TcpStream::connect((host, port))).await;
    connecting
        .map_err(|_| format!("no connection within {CONNECT_WITHIN:?}"))?
        .map_err(|error| format!("cannot be reached: {error}"))
}

/// Rewrites a request to the absolute form that a proxy forwards (RFC 9112, section 3.2.2).
fn address_to_proxy<B>(request: &mut Request<B>, uri: &Uri, proxy: &Proxy) -> Result<(), String> {
    let target = format!("http://{}{}", authority(uri), request.uri());
    *request.uri_mut() = target.parse().map_err(|error| format!("invalid URL: {error}"))?;
    if let Some(value) = &proxy.authorization {
        let value = HeaderValue::from_str(value).map_err(|error| format!("invalid proxy credentials: {error}"))?;
        request.headers_mut().insert(PROXY_AUTHORIZATION, value);
    }
    Ok(())
}

/// `host[:port]`, without credentials.
fn authority(uri: &Uri) -> &str {
    uri.authority().and_then(|authority| authority.as_str().rsplit('@').next()).unwrap_or_default()
}

/// Where to connect for a URL. Other schemes and invalid ports are refused, not replaced by defaults.
pub(crate) fn host_and_port(uri: &Uri) -> Result<(String, u16), String> {
    let default = match uri.scheme_str() {
        Some("https") => 443,
        Some("http") => 80,
        _ => return Err("invalid URL: expected http:// or https://".to_owned()),
    };
    let host = uri.host().filter(|host| !host.is_empty()).ok_or("invalid URL: it has no host")?;
    let port = match authority(uri).strip_prefix(host) {
        Some("" | ":") => default,
        _ => uri.port_u16().ok_or("invalid URL: expected a port from 0 to 65535")?,
    };
    Ok((host.trim_matches(['[', ']']).to_owned(), port))
}

async fn exchange<S, B>(stream: S, request: Request<B>) -> Result<Response<Incoming>, String>
where
    S: hyper::rt::Read + hyper::rt::Write + Unpin + Send + 'static,
    B: Body + Send + 'static,
    B::Data: Send,
    B::Error: Into<Box<dyn Error + Send + Sync>>,
{
    let (mut sender, connection) = http1::handshake(stream).await.map_err(|error| error.to_string())?;
    tokio::spawn(async move { drop(connection.await) });
    sender.send_request(request).await.map_err(|error| error.to_string())
}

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
            CloudError::Config(format!("{} is no address: {error}", self.url.split('?').next().unwrap_or_default()))
        })
    }

    /// Asks, and returns the answer's text, unless it is a refusal.
    pub async fn text(mut self) -> Result<String, CloudError> {
        let (host, body) = (host_of(&self.uri()?), std::mem::take(&mut self.body));
        read_text(self.send(body, SILENCE_MAX).await?, &host).await
    }

    /// Sends the request with this body, and returns the body of the response, unless it is a refusal.
    pub async fn send<B>(self, body: B, limit: Duration) -> Result<Incoming, CloudError>
    where
        B: Body + Send + 'static,
        B::Data: Send,
        B::Error: Into<Box<dyn Error + Send + Sync>>,
    {
        let uri = self.uri()?;
        let host = host_of(&uri);
        let unreachable = |reason: String| CloudError::Unreachable { host: host.clone(), reason };
        let path = uri.path_and_query().map_or("/", |path| path.as_str());
        let mut request = Request::builder().method(self.method).uri(path).header(HOST, host.as_str());
        request = request.header(USER_AGENT, concat!("meshctl/", env!("CARGO_PKG_VERSION")));
        for (name, value) in &self.headers {
            request = request.header(*name, value);
        }
        let request = request.body(body).map_err(|error| unreachable(error.to_string()))?;
        let response = send_within(limit, &uri, false, &Proxies::default(), request).await.map_err(unreachable)?;
        let status = response.status();
        if status.is_success() {
            return Ok(response.into_body());
        }
        let text = read_text(response.into_body(), &host).await?;
        Err(CloudError::Status { host, status: status.as_u16(), reason: error_message(&text) })
    }

    pub async fn json(self) -> Result<Value, CloudError> {
        let host = self.url.clone();
        let text = self.text().await?;
        serde_json::from_str(&text).map_err(|error| {
            let host = host.split('?').next().unwrap_or_default().to_owned();
            CloudError::Unreachable { host, reason: format!("its answer is no JSON: {error}") }
        })
    }
}

fn host_of(uri: &Uri) -> String {
    uri.authority().map_or("", |authority| authority.as_str()).to_owned()
}

async fn read_text(body: Incoming, host: &str) -> Result<String, CloudError> {
    let body = read_body(body, ANSWER_BYTES_MAX, SILENCE_MAX).await;
    let body = body.map_err(|reason| CloudError::Unreachable { host: host.to_owned(), reason })?;
    Ok(String::from_utf8_lossy(&body).into_owned())
}

pub(crate) async fn read_body(body: Incoming, bytes_max: usize, limit: Duration) -> Result<Bytes, String> {
    let body = timeout(limit, Limited::new(body, bytes_max).collect()).await;
    let body = body.map_err(|_| format!("its answer did not end within {limit:?}"))?;
    Ok(body.map_err(|error| error.to_string())?.to_bytes())
}

pub(crate) fn escape(text: &str) -> String {
    utf8_percent_encode(text, &ESCAPED).to_string()
}

/// Fields as a query or a form, in their order.
pub(crate) fn query<'a>(fields: impl Iterator<Item = (&'a str, &'a str)>) -> String {
    fields.map(|(name, value)| format!("{}={}", escape(name), escape(value))).collect::<Vec<_>>().join("&")
}

/// What a refusal says: the clouds have JSON and XML with a message in it.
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
