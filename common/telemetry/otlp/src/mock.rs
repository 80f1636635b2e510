//! A collector for tests. It decodes requests with OpenTelemetry's own definitions.

pub use opentelemetry_proto::tonic as proto;

use bytes::Bytes;
use http_body_util::{BodyExt, Full};
use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper::{HeaderMap, Request, Response};
use hyper_util::rt::TokioIo;
use parking_lot::{Condvar, Mutex};
use prost::Message;
use proto::collector::logs::v1::ExportLogsServiceRequest;
use proto::collector::trace::v1::ExportTraceServiceRequest;
use proto::common::v1::{AnyValue, KeyValue, any_value};
use std::collections::VecDeque;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::oneshot;
use tokio_rustls::TlsAcceptor;

/// Listens on a free port of 127.0.0.1 until it is dropped.
pub struct MockCollector {
    address: SocketAddr,
    shared: Arc<Shared>,
    _stop: oneshot::Sender<()>,
}

#[derive(Clone, Debug)]
pub struct Received {
    pub path: String,
    pub headers: HeaderMap,
    pub body: Bytes,
    /// Whether the answer had the status 200.
    pub is_accepted: bool,
}

#[derive(Default)]
struct Shared {
    /// The answers to the next requests. `None` never answers.
    script: Mutex<VecDeque<Option<Response<Bytes>>>>,
    received: Mutex<Vec<Received>>,
    arrived: Condvar,
}

impl MockCollector {
    pub fn start() -> Self {
        Self::listen(None)
    }

    pub fn start_tls(config: rustls::ServerConfig) -> Self {
        Self::listen(Some(TlsAcceptor::from(Arc::new(config))))
    }

    fn listen(tls: Option<TlsAcceptor>) -> Self {
        let listener = std::net::TcpListener::bind("127.0.0.1:0").expect("a free port");
        listener.set_nonblocking(true).expect("a socket");
        let address = listener.local_addr().expect("a bound socket");
        let shared = Arc::<Shared>::default();
        let (stop, stopped) = oneshot::channel();
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().expect("a runtime");
        runtime.spawn(accept(listener, tls, Arc::clone(&shared)));
        std::thread::spawn(move || runtime.block_on(stopped));
        Self { address, shared, _stop: stop }
    }

    pub fn address(&self) -> SocketAddr {
        self.address
    }

    pub fn url(&self) -> String {
        format!("http://{}", self.address)
    }

    /// Adds an answer for one request. When none is left, requests are accepted.
    pub fn answer_next(&self, response: Response<Bytes>) {
        self.shared.script.lock().push_back(Some(response));
    }

    /// Leaves one request without an answer.
    pub fn hang_next(&self) {
        self.shared.script.lock().push_back(None);
    }

    pub fn requests(&self) -> Vec<Received> {
        self.shared.received.lock().clone()
    }

    /// Whether `count` requests have arrived within `limit`.
    pub fn wait_for_requests(&self, count: usize, limit: Duration) -> bool {
        let mut received = self.shared.received.lock();
        self.shared.arrived.wait_while_for(&mut received, |received| received.len() < count, limit);
        received.len() >= count
    }

    pub fn resource_spans(&self) -> Vec<proto::trace::v1::ResourceSpans> {
        self.accepted("/v1/traces").flat_map(|request: ExportTraceServiceRequest| request.resource_spans).collect()
    }

    pub fn spans(&self) -> Vec<proto::trace::v1::Span> {
        let scopes = self.resource_spans().into_iter().flat_map(|resource| resource.scope_spans);
        scopes.flat_map(|scope| scope.spans).collect()
    }

    /// Each log record, with the attributes of its resource.
    pub fn logs(&self) -> Vec<(Vec<KeyValue>, proto::logs::v1::LogRecord)> {
        let resources = self.accepted("/v1/logs").flat_map(|request: ExportLogsServiceRequest| request.resource_logs);
        let records = resources.flat_map(|logs| {
            let attributes = logs.resource.unwrap_or_default().attributes;
            let records = logs.scope_logs.into_iter().flat_map(|scope| scope.log_records);
            records.map(move |record| (attributes.clone(), record))
        });
        records.collect()
    }

    fn accepted<M: Message + Default>(&self, path: &str) -> impl Iterator<Item = M> {
        let requests = self.requests().into_iter();
        let requests = requests.filter(move |request| request.is_accepted && request.path.ends_with(path));
        requests.map(|request| M::decode(request.body).expect("a valid OTLP request"))
    }
}

/// The value of an attribute, as text.
pub fn attribute(attributes: &[KeyValue], key: &str) -> Option<String> {
    text(attributes.iter().find(|pair| pair.key == key)?.value.as_ref()?)
}

pub fn text(value: &AnyValue) -> Option<String> {
    match value.value.as_ref()? {
        any_value::Value::StringValue(text) => Some(text.clone()),
        any_value::Value::IntValue(number) => Some(number.to_string()),
        any_value::Value::BoolValue(flag) => Some(flag.to_string()),
        _ => None,
    }
}

async fn accept(listener: std::net::TcpListener, tls: Option<TlsAcceptor>, shared: Arc<Shared>) {
    let listener = tokio::net::TcpListener::from_std(listener).expect("a listener");
    while let Ok((stream, _)) = listener.accept().await {
        let tls = tls.clone();
        let shared = Arc::clone(&shared);
        tokio::spawn(async move {
            let stream: Box<dyn http_client::Io> = match tls {
                Some(tls) => Box::new(tls.accept(stream).await.ok()?),
                None => Box::new(stream),
            };
            let service = service_fn(|request| answer(Arc::clone(&shared), request));
            http1::Builder::new().serve_connection(TokioIo::new(stream), service).await.ok()
        });
    }
}

async fn answer(shared: Arc<Shared>, request: Request<Incoming>) -> Result<Response<Full<Bytes>>, hyper::Error> {
    let (head, body) = request.into_parts();
    let body = body.collect().await?.to_bytes();
    let response = shared.script.lock().pop_front().unwrap_or_else(|| Some(Response::default()));
    let is_accepted = response.as_ref().is_some_and(|response| response.status() == 200);
    shared.received.lock().push(Received { path: head.uri.to_string(), headers: head.headers, body, is_accepted });
    shared.arrived.notify_all();
    match response {
        Some(response) => Ok(response.map(Full::new)),
        None => std::future::pending().await,
    }
}
