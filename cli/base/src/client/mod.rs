//! A blocking client for the HTTP APIs. Connection errors name the address and suggest a next step.

mod json_stream;
pub mod mock;
mod overload;
pub mod saved_login;
pub mod socket;
mod tls;

use anyhow::{Context, Result, anyhow};
use clap::Args;
use http_client::blocking::{Body, Client, ResponseBody};
use http_client::{Request, Response, StatusCode, Tls};
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, PercentEncode, utf8_percent_encode};
use saved_login::SavedLogin;
use serde::de::DeserializeOwned;
use serde::de::value::UnitDeserializer;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use std::fs::File;
use std::io::{BufReader, Read};
use std::net::SocketAddr;
use std::path::Path;
use std::time::Duration;
use tls::TlsOptions;

/// Maximum size of a response that is kept in memory. [`Endpoint::for_each`] reads longer lists.
const BODY_MAX: u64 = 64 << 20;

/// How often a check-and-set update is tried. This many conflicts in a row mean that something writes continuously.
const CAS_ATTEMPTS_MAX: usize = 16;

/// The default address of Consul's API on a node.
const CONSUL_ADDR_DEFAULT: &str = "http://127.0.0.1:8500";

/// The header with the caller's token.
const TOKEN_HEADER: &str = "X-Nomad-Token";

/// The environment variables that may hold a token. The first one that is set wins.
const TOKEN_ENV_VARS: [&str; 3] = ["MESHCTL_TOKEN", "NOMAD_TOKEN", "CONSUL_HTTP_TOKEN"];

/// The error messages of Nomad's and Consul's API for an unknown token.
const UNKNOWN_TOKEN_MESSAGES: [&str; 2] = ["ACL token not found", "ACL not found"];

const JOB_NOT_FOUND: &str = "job not found";

/// The address of the API, and what to send with each request.
#[derive(Args, Clone, Debug)]
pub struct Endpoint {
    /// The HTTP address of a server or agent, or unix://PATH [env: MESHCTL_ADDR, then CONSUL_HTTP_ADDR for `kv` and
    /// `lock`, then NOMAD_ADDR; only CONSUL_HTTP_ADDR for `catalog`, `watch`, `maint` and `dns`] [default:
    /// http://127.0.0.1:4646, or http://127.0.0.1:8500 for those four]
    #[arg(long, alias = "http-addr", global = true, value_name = "URL", help_heading = "Connection")]
    address: Option<String>,
    /// The ACL token [env: MESHCTL_TOKEN, NOMAD_TOKEN, then CONSUL_HTTP_TOKEN] [default: that of `meshctl login`
    /// at this address; then for root and a local address, the machine's root key]
    #[arg(long, global = true, value_name = "SECRET", help_heading = "Connection", value_parser = crate::input::secret_value)]
    token: Option<String>,
    /// The namespace of jobs, allocations, services, variables and volumes; `*` lists those of all namespaces
    /// [env: MESHCTL_NAMESPACE, then NOMAD_NAMESPACE] [default: the job file's, or `default`]
    #[arg(long, global = true, value_name = "NAME", help_heading = "Connection")]
    namespace: Option<String>,
    /// The linked region to forward the request to [env: MESHCTL_REGION, then NOMAD_REGION] [default: the job file's,
    /// or the server's own]
    #[arg(long, global = true, value_name = "NAME", help_heading = "Connection")]
    region: Option<String>,
    /// Allow stale reads from any server, which also work without a leader
    #[arg(long, global = true, help_heading = "Connection")]
    stale: bool,
    #[command(flatten)]
    tls: TlsOptions,
    /// The timeout of a request, including its response.
    #[arg(skip)]
    timeout: Option<Duration>,
}

/// The index of an object's last change; 0 if it does not exist.
#[derive(Deserialize)]
struct Versioned {
    #[serde(default, rename = "ModifyIndex")]
    modify_index: u64,
}

/// An error response of the API.
#[derive(Debug)]
struct ApiError {
    status: u16,
    body: String,
}

impl std::fmt::Display for ApiError {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let status = StatusCode::from_u16(self.status).unwrap_or_default();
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
    pub fn local(mut address: SocketAddr) -> Self {
        // Only a client on loopback may use plain HTTP and the machine's root key.
        if address.ip().is_unspecified() {
            address.set_ip(std::net::Ipv4Addr::LOCALHOST.into());
        }
        Self {
            address: Some(format!("http://{address}")),
            token: None,
            namespace: None,
            region: None,
            stale: false,
            tls: TlsOptions::default(),
            timeout: None,
        }
    }

    /// The same endpoint with a timeout for each request.
    pub fn with_timeout(&self, timeout: Duration) -> Self {
        Self { timeout: Some(timeout), ..self.clone() }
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

    /// The endpoint of Consul's API, which nodes serve on a separate port.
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

    /// The namespace on the command line, whatever the environment says.
    pub fn namespace_flag(&self) -> Option<String> {
        self.namespace.clone().filter(|name| !name.is_empty())
    }

    pub fn is_all_namespaces(&self) -> bool {
        self.namespace().as_deref() == Some("*")
    }

    /// The same endpoint for another namespace.
    pub fn with_namespace(&self, namespace: &str) -> Self {
        Self { namespace: Some(namespace.to_owned()), ..self.clone() }
    }

    /// The same endpoint for another region.
    pub fn with_region(&self, region: &str) -> Self {
        Self { region: Some(region.to_owned()), ..self.clone() }
    }

    /// The same endpoint for the namespace of a job, and for its region if none is requested.
    pub fn for_job(&self, job: &model::Job) -> Self {
        let of_job = Some(job.region.clone()).filter(|region| region != model::REGION_DEFAULT);
        Self { region: self.region().or(of_job), ..self.with_namespace(job.id.namespace()) }
    }

    /// The requested region, if any.
    pub fn region(&self) -> Option<String> {
        let from_environment = ["MESHCTL_REGION", "NOMAD_REGION"].into_iter().filter_map(env_var);
        self.region.clone().into_iter().chain(from_environment).find(|name| !name.is_empty())
    }

    fn request_url(&self, path: &str) -> String {
        let url = self.url();
        // A unix socket needs no host name, so any will do.
        let authority = if socket::of(&url).is_some() { "http://127.0.0.1" } else { &url };
        format!("{authority}{}", self.with_scope(path))
    }

    /// The path with the requested namespace and region.
    pub fn with_scope(&self, path: &str) -> String {
        with_query(path, [("namespace", self.namespace().as_deref()), ("region", self.region().as_deref())])
    }

    fn read_url(&self, path: &str) -> String {
        let target = self.request_url(path);
        if self.stale { format!("{target}{}stale", if target.contains('?') { '&' } else { '?' }) } else { target }
    }

    /// The token to send, if any.
    pub fn token(&self) -> Option<String> {
        let from_environment = TOKEN_ENV_VARS.into_iter().filter_map(env_var);
        let explicit = self.token.clone().into_iter().chain(from_environment).find(|token| !token.is_empty());
        let root_key = || root_key(loopback_address(&self.url())?);
        // An expired login is sent as the last resort, so that the error says what has happened.
        explicit.or_else(|| match SavedLogin::load(&self.url()) {
            Some(login) if login.has_expired() => root_key().or(Some(login.secret)),
            Some(login) => Some(login.secret),
            None => root_key(),
        })
    }

    /// The same endpoint with this token and for this region, whatever else is set.
    pub fn for_login(&self, login: &SavedLogin) -> Self {
        Self { token: Some(login.secret.clone()), region: login.region.clone(), ..self.clone() }
    }

    /// Whether a flag or a variable has a token, which wins over a saved login.
    pub fn has_explicit_token(&self) -> bool {
        self.token.as_ref().is_some_and(|token| !token.is_empty()) || self.token_env_var().is_some()
    }

    /// Says what to do about a token that the cluster has rejected.
    fn with_token_hint(&self, error: anyhow::Error) -> anyhow::Error {
        let is_rejected = |text: &str| text.ends_with("ACL token expired") || is_unknown_token(text);
        let is_rejected = error.downcast_ref::<ApiError>().is_some_and(|error| is_rejected(&error.body));
        if is_rejected && !self.has_explicit_token() && SavedLogin::load(&self.url()).is_some() {
            return error.context("the saved login has ended; run `meshctl login` again, or `meshctl logout`");
        }
        with_token_source(error, self.token_env_var())
    }

    /// The variable that the token comes from, if it comes from one.
    fn token_env_var(&self) -> Option<&'static str> {
        let is_given = self.token.as_ref().is_some_and(|token| !token.is_empty());
        TOKEN_ENV_VARS.into_iter().find(|name| !is_given && env_var(name).is_some())
    }

    pub fn get<T: DeserializeOwned>(&self, path: &str) -> Result<T> {
        read_json(path, overload::retry(self.timeout, || self.open(path))?)
    }

    /// As [`Endpoint::get`], with the token for the next page of a list if there is one.
    pub fn get_page<T: DeserializeOwned>(&self, path: &str) -> Result<(T, Option<String>)> {
        let (body, next) = self.open_page(path)?;
        Ok((read_json(path, body)?, next))
    }

    fn open_page(&self, path: &str) -> Result<(Box<dyn Read + Send>, Option<String>)> {
        let response = self.request("GET", path, &[], Body::default())?;
        let next = response.headers().get("X-Nomad-NextToken").and_then(|token| str::from_utf8(token.as_bytes()).ok());
        let next = next.filter(|token| !token.is_empty()).map(str::to_owned);
        let body = success_body(response).map_err(|error| self.with_token_hint(self.with_job_name(path, error)))?;
        Ok((body, next))
    }

    /// As [`Endpoint::get`], but `None` for status 404.
    pub fn get_optional<T: DeserializeOwned>(&self, path: &str) -> Result<Option<T>> {
        match self.get(path) {
            Err(error) if is_not_found(&error) => Ok(None),
            reply => reply.map(Some),
        }
    }

    /// Reads an object, updates it and writes it back with check-and-set. A missing object has default values. Starts
    /// over after a concurrent change, so that none is lost.
    pub fn update_with_cas<C, B, T>(&self, path: &str, update: impl Fn(C) -> B) -> Result<T>
    where
        C: DeserializeOwned,
        B: Serialize,
        T: DeserializeOwned,
    {
        let attempt = || {
            let current = self.get_optional::<Option<Value>>(path)?.flatten().unwrap_or_else(|| json!({}));
            let index = Versioned::deserialize(&current).with_context(|| decode_error(path))?.modify_index;
            let current = C::deserialize(&current).with_context(|| decode_error(path))?;
            self.put(&format!("{path}?cas={index}"), &update(current))
        };
        for _ in 1..CAS_ATTEMPTS_MAX {
            match attempt() {
                Err(error) if status_of(&error) == Some(409) => {}
                reply => return reply,
            }
        }
        attempt()
    }

    /// Visits the elements of a list of any size as they arrive. Status 404 counts as an empty list.
    pub fn for_each<T: DeserializeOwned>(&self, path: &str, visit: impl FnMut(T) -> Result<()>) -> Result<()> {
        match self.open(path) {
            Err(error) if is_not_found(&error) => Ok(()),
            body => json_stream::for_each_element(BufReader::new(body?), visit).with_context(|| decode_error(path))?,
        }
    }

    /// As [`Endpoint::get`], but also accepts status 429, which Nomad returns when something is unhealthy.
    pub fn get_health<T: DeserializeOwned>(&self, path: &str) -> Result<T> {
        let reply = self.get(path);
        let api_error = reply.as_ref().err().and_then(|error| error.downcast_ref::<ApiError>());
        let unhealthy = api_error.filter(|api_error| api_error.status == 429);
        unhealthy.and_then(|api_error| serde_json::from_slice(api_error.body.as_bytes()).ok()).map_or(reply, Ok)
    }

    /// The raw body, for logs.
    pub fn open(&self, path: &str) -> Result<Box<dyn Read + Send>> {
        self.send("GET", path, &[], ())
    }

    /// As [`Endpoint::open`], with the index at which the stream starts.
    pub fn open_with_index(&self, path: &str) -> Result<(Option<u64>, Box<dyn Read + Send>)> {
        let response = self.request("GET", path, &[], Body::default())?;
        Ok((index_of(&response), success_body(response)?))
    }

    /// Waits for a change after `index`. Returns the new index and the reply, which is null for status 404.
    pub fn blocking_query(&self, path: &str, index: u64) -> Result<(u64, Value)> {
        let separator = if path.contains('?') { '&' } else { '?' };
        let response = self.request("GET", &format!("{path}{separator}index={index}"), &[], Body::default())?;
        let index = index_of(&response);
        let reply = match response.status().as_u16() {
            404 if index.is_some() => Value::Null,
            _ => read_json(path, success_body(response)?)?,
        };
        Ok((index.with_context(|| format!("{path} at {} does not support blocking queries", self.url()))?, reply))
    }

    /// Sends any request. `headers` replace default headers of the same name.
    pub fn send(
        &self,
        method: &str,
        path: &str,
        headers: &[(String, String)],
        body: impl Into<Body>,
    ) -> Result<Box<dyn Read + Send>> {
        self.send_body(method, path, headers, body.into())
    }

    fn send_body(
        &self,
        method: &str,
        path: &str,
        headers: &[(String, String)],
        body: Body,
    ) -> Result<Box<dyn Read + Send>> {
        let with_hint = |error| if has_token_header(headers) { error } else { self.with_token_hint(error) };
        let response = self.request(method, path, headers, body)?;
        success_body(response).map_err(|error| with_hint(self.with_job_name(path, error)))
    }

    /// Says which job was not found, and where. The API keeps Nomad's words, which programs compare.
    fn with_job_name(&self, path: &str, mut error: anyhow::Error) -> anyhow::Error {
        let name = path.split_once("/job/").and_then(|(_, rest)| rest.split(['/', '?']).next());
        if let (Some(api_error), Some(name)) = (error.downcast_mut::<ApiError>(), name)
            && api_error.body == JOB_NOT_FOUND
        {
            api_error.body = self.job_not_found(&percent_encoding::percent_decode_str(name).decode_utf8_lossy());
        }
        error
    }

    /// The message for a job that does not exist in this endpoint's namespace.
    pub fn job_not_found(&self, name: &str) -> String {
        let namespace = self.namespace().unwrap_or_else(|| model::namespace::DEFAULT.to_owned());
        format!(
            "{JOB_NOT_FOUND}: there is no job `{name}` in namespace `{namespace}`; `meshctl job status -namespace '*'` \
             lists all jobs"
        )
    }

    fn request(
        &self,
        method: &str,
        path: &str,
        headers: &[(String, String)],
        body: Body,
    ) -> Result<Response<ResponseBody>> {
        let url = if method == "GET" { self.read_url(path) } else { self.request_url(path) };
        let mut request = Request::builder().method(method).uri(&url);
        for (name, value) in headers {
            request = request.header(name, value.as_bytes());
        }
        if let Some(token) = (!has_token_header(headers)).then(|| self.token()).flatten() {
            request = request.header(TOKEN_HEADER, token);
        }
        let request = request.body(body).with_context(|| format!("invalid request {method} {url}"))?;
        self.client()?.send(request).with_context(|| connect_error_text(&self.url()))
    }

    /// The TLS configuration, if the address uses https.
    pub fn tls(&self) -> Result<Option<Tls>> {
        self.url().strip_prefix("https://").map(|authority| self.tls.client(authority)).transpose()
    }

    fn client(&self) -> Result<Client> {
        let unix_socket = socket::of(&self.url()).map(Path::to_owned);
        Ok(Client { unix_socket, tls: self.tls()?, timeout: self.timeout, use_proxy: true })
    }

    pub fn put<T: DeserializeOwned>(&self, path: &str, body: &impl Serialize) -> Result<T> {
        let body = serde_json::to_vec(body).context("failed to encode the request")?;
        overload::retry(self.timeout, || self.put_bytes(path, body.clone()))
    }

    /// As [`Endpoint::put`], and prints the warnings of the response.
    pub fn put_with_warnings<T: DeserializeOwned>(&self, path: &str, body: &Value) -> Result<T> {
        overload::retry(self.timeout, || {
            let response = self.request("PUT", path, &[], body.to_string().into())?;
            print_warnings(&response);
            read_json(path, success_body(response).map_err(|error| self.with_token_hint(error))?)
        })
    }

    /// A request of a login. It has no token, as an expired one would be refused.
    pub fn without_token<T: DeserializeOwned>(&self, method: &str, path: &str, body: impl Into<Body>) -> Result<T> {
        read_json(path, self.send(method, path, &[(TOKEN_HEADER.to_owned(), String::new())], body)?)
    }

    /// Sends a file of any size as the body.
    pub fn put_file<T: DeserializeOwned>(&self, path: &str, file: &Path) -> Result<T> {
        self.put_bytes(path, File::open(file).with_context(|| format!("failed to read {}", file.display()))?)
    }

    /// Sends a body that is not JSON.
    pub fn put_bytes<T: DeserializeOwned>(&self, path: &str, body: impl Into<Body>) -> Result<T> {
        read_json(path, self.send("PUT", path, &[], body)?)
    }

    /// A DELETE whose response has no body.
    pub fn delete_without_reply(&self, path: &str) -> Result<()> {
        overload::retry(self.timeout, || self.send("DELETE", path, &[], ())).map(drop)
    }

    pub fn delete<T: DeserializeOwned>(&self, path: &str) -> Result<T> {
        read_json(path, overload::retry(self.timeout, || self.send("DELETE", path, &[], ()))?)
    }
}

/// Whether these headers include a token.
fn has_token_header(headers: &[(String, String)]) -> bool {
    headers.iter().any(|(name, _)| name.eq_ignore_ascii_case(TOKEN_HEADER))
}

/// Adds the source of a token that the cluster does not know. During a migration it is often a Nomad or Consul token,
/// which also keeps root from using the machine's root key.
fn with_token_source(error: anyhow::Error, source: Option<&str>) -> anyhow::Error {
    let is_unknown = |api_error: &ApiError| api_error.status == 403 && is_unknown_token(&api_error.body);
    let is_unknown = error.downcast_ref::<ApiError>().is_some_and(is_unknown);
    match source.filter(|_| is_unknown) {
        Some(name) => error
            .context(format!("the token in {name} is unknown to this cluster; unset it, or pass another with -token")),
        None => error,
    }
}

fn is_unknown_token(message: &str) -> bool {
    UNKNOWN_TOKEN_MESSAGES.iter().any(|text| message.ends_with(text))
}

/// Prints the `Warning` headers of a response.
pub fn print_warnings(response: &Response<ResponseBody>) {
    for value in response.headers().get_all(http_client::header::WARNING) {
        let value = String::from_utf8_lossy(value.as_bytes());
        let quoted = value.trim_start_matches("299 - ");
        eprintln!("warning: {}", serde_json::from_str::<String>(quoted).unwrap_or_else(|_| quoted.to_owned()));
    }
}

/// Whether the API responded with status 404.
pub fn is_not_found(error: &anyhow::Error) -> bool {
    status_of(error) == Some(404)
}

/// Whether the API responded with status 403.
pub fn is_forbidden(error: &anyhow::Error) -> bool {
    status_of(error) == Some(403)
}

/// Whether the API responded with status 409.
pub fn is_conflict(error: &anyhow::Error) -> bool {
    status_of(error) == Some(409)
}

/// Whether a retry may succeed.
pub fn is_transient(error: &anyhow::Error) -> bool {
    status_of(error).is_none_or(|status| status >= 500)
}

/// The status of an error response.
pub fn status_of(error: &anyhow::Error) -> Option<u16> {
    error.downcast_ref::<ApiError>().map(|api_error| api_error.status)
}

#[cfg(target_os = "linux")]
use http_util::root_key;

/// Servers and agents run only on Linux.
#[cfg(not(target_os = "linux"))]
fn root_key(_: SocketAddr) -> Option<String> {
    None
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

/// The path with those of the parameters that have a value.
pub fn with_query<'a>(path: &str, parameters: impl IntoIterator<Item = (&'a str, Option<&'a str>)>) -> String {
    let mut target = path.to_owned();
    for (name, value) in parameters {
        push_parameter(&mut target, name, value);
    }
    target
}

fn push_parameter(target: &mut String, name: &str, value: Option<&str>) {
    let Some(value) = value else { return };
    let separator = if target.contains('?') { '&' } else { '?' };
    *target += &format!("{separator}{name}={}", encode(value));
}

/// Escapes a key or a variable's path, whose slashes stay.
pub fn encode_path(path: &str) -> String {
    path.split('/').map(|segment| encode(segment).to_string()).collect::<Vec<_>>().join("/")
}

pub fn connect_error_text(url: &str) -> String {
    let hint = match loopback_address(url) {
        Some(_) => "is a server or agent running there? (set another address with -address or MESHCTL_ADDR)",
        None if socket::of(url).is_some() => "does an agent serve this socket, and may this user open it?",
        None if url.starts_with("https://") => {
            "does a server run there with TLS for its API, and is its certificate from a trusted CA? (add one with -ca-cert)"
        }
        None => {
            "remote clients must use https://, which requires `tls` in the configuration; or open a tunnel \
             with `ssh -L 4646:127.0.0.1:4646 HOST` and omit the address"
        }
    };
    format!("failed to connect to {url}: {hint}")
}

/// The index of the state that a response shows.
fn index_of(response: &Response<ResponseBody>) -> Option<u64> {
    let header = |name: &str| response.headers().get(name)?.to_str().ok()?.parse().ok();
    header("X-Consul-Index").or_else(|| header("X-Nomad-Index"))
}

/// The body of a successful response. For others, the error has the API's plain text and status.
fn success_body(response: Response<ResponseBody>) -> Result<Box<dyn Read + Send>> {
    let status = response.status();
    let body = response.into_body();
    if status.is_success() {
        return Ok(Box::new(body));
    }
    let text = body.text().unwrap_or_default().trim().to_owned();
    Err(ApiError { status: status.as_u16(), body: text }.into())
}

fn decode_error(path: &str) -> String {
    format!("failed to decode the response to {path}")
}

fn read_json<T: DeserializeOwned>(path: &str, mut body: Box<dyn Read + Send>) -> Result<T> {
    read_json_limited(BODY_MAX, path, &mut body)
}

/// This function is compiled once for each type of reply, so it leaves all but the decoding to others.
fn read_json_limited<T: DeserializeOwned>(limit: u64, path: &str, body: &mut dyn Read) -> Result<T> {
    let json = read_limited(limit, path, body)?;
    // In compatibility mode, a write without a result has no body, which counts as null.
    let decoded = if json.is_empty() { T::deserialize(UnitDeserializer::new()) } else { serde_json::from_slice(&json) };
    decoded.map_err(|error| explain_decode_error(error, path, json.len(), limit))
}

fn read_limited(limit: u64, path: &str, body: &mut dyn Read) -> Result<Vec<u8>> {
    let mut bytes = Vec::new();
    body.take(limit).read_to_end(&mut bytes).with_context(|| decode_error(path))?;
    Ok(bytes)
}

/// A body that fills the limit was cut off, and that is why it does not decode.
fn explain_decode_error(error: serde_json::Error, path: &str, length: usize, limit: u64) -> anyhow::Error {
    if length as u64 == limit {
        return anyhow!("the response to {path} is larger than {} MiB; narrow the request", limit >> 20);
    }
    anyhow::Error::new(error).context(decode_error(path))
}

#[cfg(test)]
mod tests {
    use super::mock::{mock_api, read_request};
    use super::*;
    use anyhow::bail;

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
        let read = |text: &str| read_json_limited::<Vec<u64>>(1 << 20, "/v1/x", &mut text.as_bytes());
        assert!(read("[1").unwrap_err().to_string().contains("failed to decode"));
        let long = format!("[{}1]", " ".repeat(1 << 20));
        assert!(read(&long).unwrap_err().to_string().contains("larger than 1 MiB"));
    }

    #[test]
    fn an_empty_response_counts_as_null() {
        assert_eq!(mock_api("200 OK", "").get::<Value>("/v1/x").unwrap(), Value::Null);
        assert_eq!(mock_api("200 OK", "").get::<Option<Vec<u64>>>("/v1/x").unwrap(), None);
        let error = format!("{:#}", mock_api("200 OK", "").get::<Vec<u64>>("/v1/x").unwrap_err());
        assert!(error.contains("invalid type: null"), "{error}");
    }

    #[test]
    fn requests_time_out() {
        let dir = tempfile::tempdir().unwrap();
        let tcp = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let path = dir.path().join("api.sock");
        let _socket = std::os::unix::net::UnixListener::bind(&path).unwrap();
        for address in [format!("http://{}", tcp.local_addr().unwrap()), format!("unix://{}", path.display())] {
            let endpoint = Endpoint { address: Some(address), ..Endpoint::local(([127, 0, 0, 1], 1).into()) };
            assert!(endpoint.with_timeout(Duration::from_millis(50)).open("/v1/x").is_err());
        }
    }

    #[test]
    fn health_is_read_from_200_and_429() {
        let health = |status: &str, body: &str| mock_api(status, body).get_health::<serde_json::Value>("/v1/x");
        assert_eq!(health("200 OK", "{\"Healthy\":true}").unwrap()["Healthy"], true);
        assert_eq!(health("429 Too Many Requests", "{\"Healthy\":false}").unwrap()["Healthy"], false);
        let busy = health("429 Too Many Requests", "too many reads wait").unwrap_err().to_string();
        assert!(busy.starts_with("too many reads wait"), "{busy}");
    }

    #[test]
    fn an_unknown_token_error_names_its_environment_variable() {
        let message = |status, text: &str, source| {
            format!("{:#}", with_token_source(ApiError { status, body: text.to_owned() }.into(), source))
        };
        let unknown = message(403, "ACL token not found", Some("NOMAD_TOKEN"));
        assert!(unknown.starts_with("the token in NOMAD_TOKEN is unknown to this cluster"), "{unknown}");
        assert!(unknown.ends_with("ACL token not found (403 Forbidden)"), "{unknown}");
        assert!(!message(403, "ACL token not found", None).contains("NOMAD_TOKEN"));
        assert!(!message(403, "Permission denied", Some("NOMAD_TOKEN")).contains("NOMAD_TOKEN"));
        assert!(!message(404, "ACL token not found", Some("NOMAD_TOKEN")).contains("NOMAD_TOKEN"));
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
            assert_eq!(loopback_address(url).map(|address| address.to_string()).as_deref(), address, "{url}");
        }
    }

    #[test]
    fn name_cannot_become_path_or_query() {
        assert_eq!(encode("web?purge=true#/a").to_string(), "web%3Fpurge%3Dtrue%23%2Fa");
        assert_eq!(encode("web-1.2_~").to_string(), "web-1.2_~");
    }
}
