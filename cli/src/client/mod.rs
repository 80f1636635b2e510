//! A client for Nomad's HTTP API. Every error names the address that was asked and suggests what to do next.

pub(crate) mod json_stream;
pub(crate) mod socket;
pub(crate) mod tls;

use crate::client::socket::SocketConnector;
use crate::client::tls::{Tls, TlsOptions};
use anyhow::{Context, Result, bail};
use clap::Args;
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, PercentEncode, utf8_percent_encode};
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::Value;
use std::fs::File;
use std::io::{BufReader, Read};
use std::net::SocketAddr;
use std::path::Path;
use std::time::Duration;
use ureq::AsSendBody;
use ureq::http::{Request, Response};
use ureq::unversioned::resolver::DefaultResolver;
use ureq::unversioned::transport::{Connector, TcpConnector};

/// Maximum size of a response that is kept in memory. [`Endpoint::for_each`] reads longer lists.
const BODY_MAX: u64 = 64 << 20;

/// How often an edit is tried. Others get theirs in meanwhile, so this many failures in a row mean that a program writes
/// all the time.
const CAS_ATTEMPTS_MAX: usize = 16;

/// Where a node has Consul's API unless its configuration says otherwise.
const CONSUL_ADDR_DEFAULT: &str = "http://127.0.0.1:8500";

/// The header with the caller's token.
const TOKEN_HEADER: &str = "X-Nomad-Token";

/// The variables that may hold a token. The first one that is set counts.
const TOKEN_ENV_VARS: [&str; 3] = ["MESHCTL_TOKEN", "NOMAD_TOKEN", "CONSUL_HTTP_TOKEN"];

/// How Nomad's and Consul's API say that they do not know a token.
const UNKNOWN_TOKEN_MESSAGES: [&str; 2] = ["ACL token not found", "ACL not found"];

/// The address of the API, and what to send with each request.
#[derive(Args, Clone, Debug)]
pub struct Endpoint {
    /// The HTTP address of a server or agent, or unix://PATH for a socket [env: MESHCTL_ADDR, then, for `kv` and
    /// `lock`, CONSUL_HTTP_ADDR, then NOMAD_ADDR; for `catalog`, `watch`, `maint` and `dns` CONSUL_HTTP_ADDR alone]
    /// [default: http://127.0.0.1:4646, for those four http://127.0.0.1:8500]
    #[arg(long, alias = "http-addr", global = true, value_name = "URL", help_heading = "Connection")]
    address: Option<String>,
    /// The token for the API [env: MESHCTL_TOKEN, NOMAD_TOKEN, then CONSUL_HTTP_TOKEN] [default: for root on the
    /// machine that is asked, that machine's own key]
    #[arg(long, global = true, value_name = "SECRET", help_heading = "Connection")]
    token: Option<String>,
    /// The namespace of jobs, allocations, services, variables and volumes; `*` lists those of all namespaces
    /// [env: MESHCTL_NAMESPACE, then NOMAD_NAMESPACE] [default: the job file's, or `default`]
    #[arg(long, global = true, value_name = "NAME", help_heading = "Connection")]
    namespace: Option<String>,
    /// The region that is to answer, if it is linked with that of the server [env: MESHCTL_REGION, then
    /// NOMAD_REGION] [default: the job file's, or the server's own]
    #[arg(long, global = true, value_name = "NAME", help_heading = "Connection")]
    region: Option<String>,
    /// Accept the asked server's own data, which may be out of date; also works while there is no leader
    #[arg(long, global = true, help_heading = "Connection")]
    stale: bool,
    #[command(flatten)]
    tls: TlsOptions,
    /// The most time that a request may take, answer included.
    #[arg(skip)]
    time_max: Option<Duration>,
}

/// An error response of the API.
#[derive(Debug)]
struct ApiError {
    status: u16,
    body: String,
}

impl std::fmt::Display for ApiError {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let status = ureq::http::StatusCode::from_u16(self.status).unwrap_or_default();
        match self.body.as_str() {
            "" => write!(f, "{status}"),
            text => write!(f, "{text} ({status})"),
        }
    }
}

impl std::error::Error for ApiError {}

/// An environment variable. One that is empty counts as not set.
pub fn env_var(name: &str) -> Option<String> {
    std::env::var(name).ok().filter(|value| !value.is_empty())
}

impl Endpoint {
    /// An agent or server on this machine, regardless of the environment.
    pub fn local(address: std::net::SocketAddr) -> Self {
        Self {
            address: Some(format!("http://{address}")),
            token: None,
            namespace: None,
            region: None,
            stale: false,
            tls: TlsOptions::default(),
            time_max: None,
        }
    }

    /// The same endpoint, whose requests fail if they take longer.
    pub fn with_timeout(&self, time_max: Duration) -> Self {
        Self { time_max: Some(time_max), ..self.clone() }
    }

    /// The address with its scheme, which Consul's users leave out.
    pub fn url(&self) -> String {
        let from_environment = || env_var("MESHCTL_ADDR").or_else(|| env_var("NOMAD_ADDR"));
        let address = self.address.clone().or_else(from_environment).unwrap_or_else(|| "127.0.0.1:4646".to_owned());
        let scheme = if address.contains("://") { "" } else { "http://" };
        format!("{scheme}{}", address.trim_end_matches('/'))
    }

    /// The same endpoint, but with the address from the variable that Consul's clients use, if that is set.
    pub fn for_kv(&self) -> Self {
        let named = || env_var("CONSUL_HTTP_ADDR").filter(|_| env_var("MESHCTL_ADDR").is_none());
        Self { address: self.address.clone().or_else(named), ..self.clone() }
    }

    /// The same endpoint, but at Consul's API, which nodes have at an address of its own.
    pub fn for_consul_api(&self) -> Self {
        let address = self
            .address
            .clone()
            .or_else(|| env_var("CONSUL_HTTP_ADDR"))
            .unwrap_or_else(|| CONSUL_ADDR_DEFAULT.to_owned());
        Self { address: Some(address), ..self.clone() }
    }

    /// The requested namespace, if any.
    pub fn namespace(&self) -> Option<String> {
        let from_environment = ["MESHCTL_NAMESPACE", "NOMAD_NAMESPACE"].into_iter().filter_map(env_var);
        self.namespace.clone().into_iter().chain(from_environment).find(|name| !name.is_empty())
    }

    pub fn is_all_namespaces(&self) -> bool {
        self.namespace().as_deref() == Some("*")
    }

    /// The same endpoint for another namespace.
    pub fn with_namespace(&self, namespace: &str) -> Self {
        Self { namespace: Some(namespace.to_owned()), ..self.clone() }
    }

    /// The same endpoint for the namespace of a job, and for its region if none is requested.
    pub fn for_job(&self, job: &model::Job) -> Self {
        let own = Some(job.region.clone()).filter(|region| region != model::REGION_DEFAULT);
        Self { region: self.region().or(own), ..self.with_namespace(job.id.namespace()) }
    }

    /// The requested region, if any.
    pub fn region(&self) -> Option<String> {
        let from_environment = ["MESHCTL_REGION", "NOMAD_REGION"].into_iter().filter_map(env_var);
        self.region.clone().into_iter().chain(from_environment).find(|name| !name.is_empty())
    }

    fn request_url(&self, path: &str) -> String {
        let url = self.url();
        // Behind a socket is one server only, whose name nobody looks up.
        let authority = if socket::of(&url).is_some() { "http://127.0.0.1" } else { &url };
        format!("{authority}{}", self.with_scope(path))
    }

    /// The path with the requested namespace and region.
    pub fn with_scope(&self, path: &str) -> String {
        let scope = [("namespace", self.namespace()), ("region", self.region())];
        let mut target = path.to_owned();
        for (name, value) in scope.into_iter().filter_map(|(name, value)| Some((name, value?))) {
            let separator = if target.contains('?') { '&' } else { '?' };
            target += &format!("{separator}{name}={}", encode(&value));
        }
        target
    }

    fn read_url(&self, path: &str) -> String {
        let target = self.request_url(path);
        match self.stale {
            true => format!("{target}{}stale", if target.contains('?') { '&' } else { '?' }),
            false => target,
        }
    }

    /// The token to send, if any.
    pub fn token(&self) -> Option<String> {
        let from_environment = TOKEN_ENV_VARS.into_iter().filter_map(env_var);
        let scope = self.token.clone().into_iter().chain(from_environment).find(|token| !token.is_empty());
        scope.or_else(|| http_util::root_key(loopback_address(&self.url())?))
    }

    /// The variable that the token comes from, if it comes from one.
    fn token_env_var(&self) -> Option<&'static str> {
        let is_given = self.token.as_ref().is_some_and(|token| !token.is_empty());
        TOKEN_ENV_VARS.into_iter().find(|name| !is_given && env_var(name).is_some())
    }

    pub fn get<T: DeserializeOwned>(&self, path: &str) -> Result<T> {
        read_json(path, self.open(path)?)
    }

    /// As [`Endpoint::get`], but `None` if the API says that there is no such thing.
    pub fn get_optional<T: DeserializeOwned>(&self, path: &str) -> Result<Option<T>> {
        match self.get(path) {
            Err(error) if is_not_found(&error) => Ok(None),
            reply => reply.map(Some),
        }
    }

    /// Reads something, edits it and writes it back; it is null if it does not exist. Begins again if somebody else has
    /// changed it meanwhile, so that nothing of theirs is lost.
    pub fn update_with_cas<T: DeserializeOwned>(&self, path: &str, update: impl Fn(Value) -> Value) -> Result<T> {
        for _ in 1..CAS_ATTEMPTS_MAX {
            match self.try_update(path, &update) {
                Err(error) if status_of(&error) == Some(409) => {}
                reply => return reply,
            }
        }
        self.try_update(path, &update)
    }

    fn try_update<T: DeserializeOwned>(&self, path: &str, update: &impl Fn(Value) -> Value) -> Result<T> {
        let current: Value = self.get_optional(path)?.unwrap_or_default();
        let modify_index = current["ModifyIndex"].as_u64().unwrap_or_default();
        self.put(&format!("{path}?cas={modify_index}"), &update(current))
    }

    /// Takes the elements of a list of any size, one after the other. Without such a list there are none.
    pub fn for_each<T: DeserializeOwned>(&self, path: &str, visit: impl FnMut(T) -> Result<()>) -> Result<()> {
        match self.open(path) {
            Err(error) if is_not_found(&error) => Ok(()),
            body => json_stream::for_each_element(BufReader::new(body?), visit)
                .with_context(|| format!("the answer to {path} is not what was expected"))?,
        }
    }

    /// As [`Endpoint::get`], but also accepts status 429, with which Nomad answers when something is unhealthy.
    pub fn get_health<T: DeserializeOwned>(&self, path: &str) -> Result<T> {
        let reply = self.get(path);
        let api_error = reply.as_ref().err().and_then(|error| error.downcast_ref::<ApiError>());
        let unhealthy = api_error.filter(|api_error| api_error.status == 429);
        unhealthy.and_then(|api_error| serde_json::from_str(&api_error.body).ok()).map_or(reply, Ok)
    }

    /// The raw body, for logs.
    pub fn open(&self, path: &str) -> Result<Box<dyn Read + Send>> {
        self.send("GET", path, &[], ())
    }

    /// As [`Endpoint::open`], with the index that the answer begins at.
    pub fn open_with_index(&self, path: &str) -> Result<(Option<u64>, Box<dyn Read + Send>)> {
        let response = self.request("GET", path, &[], ())?;
        Ok((index_of(&response), success_body(response)?))
    }

    /// Waits until something is no longer as it was at the index. Returns the new index and the answer, which is null if
    /// there is no such thing.
    pub fn blocking_query(&self, path: &str, index: u64) -> Result<(u64, Value)> {
        let separator = if path.contains('?') { '&' } else { '?' };
        let response = self.request("GET", &format!("{path}{separator}index={index}"), &[], ())?;
        let index = index_of(&response);
        let reply = match response.status().as_u16() {
            404 if index.is_some() => Value::Null,
            _ => read_json(path, success_body(response)?)?,
        };
        Ok((index.with_context(|| format!("{path} cannot be waited for at {}", self.url()))?, reply))
    }

    /// Any request. These headers take the place of others of the same name.
    pub fn send(
        &self,
        method: &str,
        path: &str,
        headers: &[(String, String)],
        body: impl AsSendBody,
    ) -> Result<Box<dyn Read + Send>> {
        let source = self.token_env_var().filter(|_| !has_token_header(headers));
        success_body(self.request(method, path, headers, body)?).map_err(|error| with_token_source(error, source))
    }

    fn request(
        &self,
        method: &str,
        path: &str,
        headers: &[(String, String)],
        body: impl AsSendBody,
    ) -> Result<Response<ureq::Body>> {
        let url = if method == "GET" { self.read_url(path) } else { self.request_url(path) };
        let mut request = Request::builder().method(method).uri(&url);
        for (name, value) in headers {
            request = request.header(name, value);
        }
        if let Some(token) = (!has_token_header(headers)).then(|| self.token()).flatten() {
            request = request.header(TOKEN_HEADER, token);
        }
        let request = request.body(body).with_context(|| format!("{method} {url} is no request"))?;
        self.agent()?.run(request).with_context(|| connect_error_text(&self.url()))
    }

    /// How to reach an address with TLS, if the address is one.
    pub fn tls(&self) -> Result<Option<Tls>> {
        self.url().strip_prefix("https://").map(|authority| self.tls.client(authority)).transpose()
    }

    fn agent(&self) -> Result<ureq::Agent> {
        let config = ureq::Agent::config_builder()
            .http_status_as_error(false)
            .timeout_connect(Some(Duration::from_secs(5)))
            .timeout_global(self.time_max)
            .build();
        let resolver = DefaultResolver::default();
        Ok(match (socket::of(&self.url()), self.tls()?) {
            (Some(path), _) => ureq::Agent::with_parts(config, SocketConnector(path.to_owned()), resolver),
            (None, Some(tls)) => ureq::Agent::with_parts(config, TcpConnector::default().chain(tls), resolver),
            (None, None) => config.into(),
        })
    }

    pub fn put<T: DeserializeOwned>(&self, path: &str, body: &impl Serialize) -> Result<T> {
        self.put_bytes(path, &serde_json::to_vec(body).context("could not write the request")?)
    }

    /// Sends a file of any size as the body.
    pub fn put_file<T: DeserializeOwned>(&self, path: &str, file: &Path) -> Result<T> {
        self.put_bytes(path, File::open(file).with_context(|| format!("could not read {}", file.display()))?)
    }

    /// Sends a body that is not JSON.
    pub fn put_bytes<T: DeserializeOwned>(&self, path: &str, body: impl AsSendBody) -> Result<T> {
        read_json(path, self.send("PUT", path, &[], body)?)
    }

    /// A DELETE whose answer has no body.
    pub fn delete_without_reply(&self, path: &str) -> Result<()> {
        self.send("DELETE", path, &[], ()).map(drop)
    }

    pub fn delete<T: DeserializeOwned>(&self, path: &str) -> Result<T> {
        read_json(path, self.send("DELETE", path, &[], ())?)
    }
}

/// Whether these headers include a token.
fn has_token_header(headers: &[(String, String)]) -> bool {
    headers.iter().any(|(name, _)| name.eq_ignore_ascii_case(TOKEN_HEADER))
}

/// Says where a token came from that the cluster does not know. During a migration it is often one of Nomad or Consul,
/// which also keeps root from using the machine's own key.
fn with_token_source(error: anyhow::Error, source: Option<&str>) -> anyhow::Error {
    let is_unknown =
        |api_error: &ApiError| api_error.status == 403 && UNKNOWN_TOKEN_MESSAGES.contains(&api_error.body.as_str());
    let is_unknown = error.downcast_ref::<ApiError>().is_some_and(is_unknown);
    match source.filter(|_| is_unknown) {
        Some(name) => {
            error.context(format!("{name} has no token of this cluster; unset it, or give another one with -token"))
        }
        None => error,
    }
}

/// Whether the API answered that there is no such thing.
pub fn is_not_found(error: &anyhow::Error) -> bool {
    status_of(error) == Some(404)
}

/// Whether the same request may succeed a little later.
pub fn is_transient(error: &anyhow::Error) -> bool {
    status_of(error).is_none_or(|status| status >= 500)
}

/// The status with which the API refused a request, if it did.
fn status_of(error: &anyhow::Error) -> Option<u16> {
    error.downcast_ref::<ApiError>().map(|api_error| api_error.status)
}

/// The address, if the URL points to this machine.
fn loopback_address(url: &str) -> Option<SocketAddr> {
    let authority = url.strip_prefix("http://").or_else(|| url.strip_prefix("https://"))?;
    let authority = authority.replace("localhost", "127.0.0.1");
    let address: SocketAddr = authority.parse().ok()?;
    address.ip().is_loopback().then_some(address)
}

/// Escapes a name or id for use as one part of a path or query.
pub fn encode(text: &str) -> PercentEncode<'_> {
    const PUNCTUATION: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'_').remove(b'.').remove(b'~');
    utf8_percent_encode(text, PUNCTUATION)
}

pub fn connect_error_text(url: &str) -> String {
    let hint = match loopback_address(url) {
        Some(_) => "is a server or agent running there? (-address or MESHCTL_ADDR names another)",
        None if socket::of(url).is_some() => "does an agent serve this socket, and may this user open it?",
        None if url.starts_with("https://") => {
            "does its configuration have `tls { http = true }`, and did an authority sign its certificate that this \
             machine trusts? (-ca-cert names others)"
        }
        None => {
            "other machines are served over https:// only, and with a certificate: see `tls` in the configuration. Or \
             open `ssh -L 4646:127.0.0.1:4646 HOST` and leave the address out"
        }
    };
    format!("could not reach {url}: {hint}")
}

/// The index of the state that a response shows.
fn index_of(response: &Response<ureq::Body>) -> Option<u64> {
    let header = |name: &str| response.headers().get(name)?.to_str().ok()?.parse().ok();
    header("X-Consul-Index").or_else(|| header("X-Nomad-Index"))
}

/// The body of a successful response. For others, the error has the API's plain text and status.
fn success_body(response: Response<ureq::Body>) -> Result<Box<dyn Read + Send>> {
    let status = response.status();
    let mut body = response.into_body();
    if status.is_success() {
        return Ok(Box::new(body.into_reader()));
    }
    let text = body.read_to_string().unwrap_or_default().trim().to_owned();
    Err(ApiError { status: status.as_u16(), body: text }.into())
}

fn read_json<T: DeserializeOwned>(path: &str, body: impl Read) -> Result<T> {
    read_json_limited(BODY_MAX, path, body)
}

fn read_json_limited<T: DeserializeOwned>(limit: u64, path: &str, body: impl Read) -> Result<T> {
    let mut body = BufReader::new(body.take(limit));
    let read = serde_json::from_reader(&mut body);
    if read.is_err() && body.get_ref().limit() == 0 {
        bail!("the answer to {path} is longer than {} MiB; ask for a part of it", limit >> 20);
    }
    read.with_context(|| format!("the answer to {path} is not what was expected"))
}

/// A server that answers one request with this response.
#[cfg(test)]
pub fn mock_api(status: &str, body: &str) -> Endpoint {
    recording_api(status, body).0
}

/// As [`mock_api`], with what it is asked.
#[cfg(test)]
pub fn recording_api(status: &str, body: &str) -> (Endpoint, std::sync::mpsc::Receiver<String>) {
    recording_api_with(&[(status, body)])
}

/// As [`recording_api`], for one request after the other.
#[cfg(test)]
pub fn recording_api_with(replies: &[(&str, &str)]) -> (Endpoint, std::sync::mpsc::Receiver<String>) {
    use std::io::Write;
    let (recorded, requests) = std::sync::mpsc::channel();
    let listener = std::net::TcpListener::bind("127.0.0.1:0").expect("a port");
    let endpoint = Endpoint::local(listener.local_addr().expect("an address"));
    let reply = |(status, body): &(&str, &str)| {
        format!("HTTP/1.1 {status}\r\ncontent-length: {}\r\nconnection: close\r\n\r\n{body}", body.len())
    };
    let replies: Vec<String> = replies.iter().map(reply).collect();
    std::thread::spawn(move || {
        for reply in replies {
            let (mut stream, _) = listener.accept().expect("a request");
            let _ = recorded.send(read_request(&mut stream));
            let _ = stream.write_all(reply.as_bytes());
        }
    });
    (endpoint, requests)
}

#[cfg(test)]
fn read_request(stream: &mut impl Read) -> String {
    let (mut text, mut buffer) = (String::new(), [0; 65_536]);
    loop {
        let count = stream.read(&mut buffer).expect("a request");
        text += std::str::from_utf8(&buffer[..count]).expect("text");
        let Some((head, body)) = text.split_once("\r\n\r\n") else { continue };
        let length =
            head.to_ascii_lowercase().lines().find_map(|line| line.strip_prefix("content-length: ")?.parse().ok());
        if count == 0 || body.len() >= length.unwrap_or(0) {
            return text;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn connect_errors_suggest_a_next_step() {
        assert!(connect_error_text("http://server:4646").contains("ssh -L 4646:127.0.0.1:4646 HOST"));
        assert!(connect_error_text("http://localhost:4646").contains("is a server or agent running there?"));
    }

    #[test]
    fn an_address_may_lack_its_scheme() {
        let url = |address: &str| {
            Endpoint { address: Some(address.to_owned()), ..Endpoint::local(([127, 0, 0, 1], 1).into()) }.url()
        };
        assert_eq!(url("localhost:8500"), "http://localhost:8500");
        assert_eq!(url("https://a:8501/"), "https://a:8501");
    }

    #[test]
    fn requests_work_over_a_unix_socket() {
        use std::io::Write;
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("api.sock");
        let listener = std::os::unix::net::UnixListener::bind(&path).unwrap();
        let request = std::thread::spawn(move || {
            let (mut stream, _) = listener.accept().unwrap();
            let request = read_request(&mut stream);
            stream.write_all(b"HTTP/1.1 200 OK\r\ncontent-length: 2\r\n\r\n[]").unwrap();
            request
        });
        let address = Some(format!("unix://{}", path.display()));
        let endpoint = Endpoint { address, ..Endpoint::local(([127, 0, 0, 1], 4646).into()) };
        assert_eq!(endpoint.get::<serde_json::Value>("/v1/jobs").unwrap(), serde_json::json!([]));
        assert!(request.join().unwrap().starts_with("GET /v1/jobs HTTP/1.1\r\n"));
        let error = format!("{:#}", endpoint.open("/v1/jobs").err().unwrap());
        assert!(error.contains("api.sock: does an agent serve this socket"), "{error}");
    }

    #[test]
    fn stale_adds_a_query_parameter_to_reads() {
        let endpoint = Endpoint { stale: true, ..Endpoint::local(([127, 0, 0, 1], 4646).into()) };
        for (path, end) in [("/v1/jobs", "?stale"), ("/v1/jobs?prefix=a", "&stale")] {
            assert!(endpoint.read_url(path).ends_with(end), "{path}");
            assert!(!Endpoint { stale: false, ..endpoint.clone() }.read_url(path).contains("stale"));
        }
    }

    #[test]
    fn for_each_reads_the_whole_list_and_reports_errors() {
        let read = |status: &str, body: &str| {
            let mut found = Vec::new();
            let push = |number: u64| {
                found.push(number);
                Ok(())
            };
            mock_api(status, body).for_each("/v1/x", push).map(|()| found)
        };
        assert_eq!(read("200 OK", "[1, 2]").unwrap(), [1, 2]);
        assert!(read("404 Not Found", "").unwrap().is_empty());
        assert!(read("500 Internal Server Error", "").is_err() && read("200 OK", "[1, 2").is_err());
        let stopped = mock_api("200 OK", "[1]").for_each("/v1/x", |_: u64| bail!("the disk is full")).unwrap_err();
        assert!(format!("{stopped:#}").contains("the disk is full"));
    }

    #[test]
    fn an_oversized_response_is_reported_as_such() {
        let read = |text: &str| read_json_limited::<Vec<u64>>(1 << 20, "/v1/x", text.as_bytes());
        assert!(read("[1").unwrap_err().to_string().contains("not what was expected"));
        let long = format!("[{}1]", " ".repeat(1 << 20));
        assert!(read(&long).unwrap_err().to_string().contains("longer than 1 MiB"));
    }

    #[test]
    fn requests_time_out() {
        let dir = tempfile::tempdir().unwrap();
        let (tcp, path) = (std::net::TcpListener::bind("127.0.0.1:0").unwrap(), dir.path().join("api.sock"));
        let _socket = std::os::unix::net::UnixListener::bind(&path).unwrap();
        for address in [format!("http://{}", tcp.local_addr().unwrap()), format!("unix://{}", path.display())] {
            let endpoint = Endpoint { address: Some(address), ..Endpoint::local(([127, 0, 0, 1], 1).into()) };
            assert!(endpoint.with_timeout(Duration::from_millis(50)).open("/v1/x").is_err());
        }
    }

    #[test]
    fn health_is_read_from_200_and_429() {
        let ask = |status: &str, body: &str| mock_api(status, body).get_health::<serde_json::Value>("/v1/x");
        assert_eq!(ask("200 OK", "{\"Healthy\":true}").unwrap()["Healthy"], true);
        assert_eq!(ask("429 Too Many Requests", "{\"Healthy\":false}").unwrap()["Healthy"], false);
        let busy = ask("429 Too Many Requests", "too many reads wait").unwrap_err().to_string();
        assert!(busy.starts_with("too many reads wait"), "{busy}");
    }

    #[test]
    fn an_unknown_token_error_names_its_environment_variable() {
        let scope = |status, text: &str, source| {
            format!("{:#}", with_token_source(ApiError { status, body: text.to_owned() }.into(), source))
        };
        let unknown = scope(403, "ACL token not found", Some("NOMAD_TOKEN"));
        assert!(unknown.starts_with("NOMAD_TOKEN has no token of this cluster"), "{unknown}");
        assert!(unknown.ends_with("ACL token not found (403 Forbidden)"), "{unknown}");
        assert!(!scope(403, "ACL token not found", None).contains("NOMAD_TOKEN"));
        assert!(!scope(403, "Permission denied", Some("NOMAD_TOKEN")).contains("NOMAD_TOKEN"));
        assert!(!scope(404, "ACL token not found", Some("NOMAD_TOKEN")).contains("NOMAD_TOKEN"));
    }

    #[test]
    fn the_root_key_is_sent_only_to_loopback() {
        for (url, address) in [
            ("http://127.0.0.1:4646", Some("127.0.0.1:4646")),
            ("http://127.0.0.2:4646", Some("127.0.0.2:4646")),
            ("http://localhost:1", Some("127.0.0.1:1")),
            ("http://[::1]:4646", Some("[::1]:4646")),
            ("https://localhost:4646", Some("127.0.0.1:4646")),
            ("http://10.0.0.1:4646", None),
            ("https://10.0.0.1:4646", None),
            ("http://127.0.0.1.evil.example:4646", None),
            ("http://evil.example:4646", None),
        ] {
            assert_eq!(loopback_address(url).map(|own| own.to_string()).as_deref(), address, "{url}");
        }
    }

    #[test]
    fn name_cannot_become_path_or_query() {
        assert_eq!(encode("web?purge=true#/a").to_string(), "web%3Fpurge%3Dtrue%23%2Fa");
        assert_eq!(encode("web-1.2_~").to_string(), "web-1.2_~");
    }
}
