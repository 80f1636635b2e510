//! Mocks of what moto lacks, for one instance: the metadata service (IMDSv2 only), and the calls of lifecycle hooks.

use parking_lot::{Mutex, MutexGuard};
use serde_json::json;
use std::collections::BTreeMap;
use std::io::{self, BufRead, BufReader, Read, Write};
use std::net::{TcpListener, TcpStream};
use std::sync::Arc;
use std::time::Duration;

const SESSION_TOKEN: &str = "lab-session";
const LIFECYCLE_STATE: &str = "autoscaling/target-lifecycle-state";

#[derive(Clone)]
pub struct Metadata(Arc<Mutex<Shared>>);

struct Shared {
    values: BTreeMap<&'static str, String>,
    /// The parameters of each call to Auto Scaling, as `name=value`.
    calls: Vec<Vec<String>>,
}

struct Request {
    method: String,
    target: String,
    headers: BTreeMap<String, String>,
    body: String,
}

impl Metadata {
    /// Answers on `listener` until the program ends.
    pub fn serve(listener: TcpListener, mut values: BTreeMap<&'static str, String>) -> Self {
        let credentials = json!({
            "Code": "Success", "AccessKeyId": "ASIALAB", "SecretAccessKey": "lab", "Token": "lab",
            "Expiration": "2999-01-01T00:00:00Z",
        });
        values.insert("iam/security-credentials/", "role".to_owned());
        values.insert("iam/security-credentials/role", credentials.to_string());
        values.insert(LIFECYCLE_STATE, "InService".to_owned());
        let metadata = Metadata(Arc::new(Mutex::new(Shared { values, calls: Vec::new() })));
        let server = metadata.clone();
        std::thread::spawn(move || {
            for stream in listener.incoming().flatten() {
                // The client notices a broken exchange.
                server.exchange(stream).ok();
            }
        });
        metadata
    }

    /// What Auto Scaling does at scale-in.
    pub fn terminate(&self) {
        self.lock().values.insert(LIFECYCLE_STATE, "Terminated".to_owned());
    }

    /// Whether a call to Auto Scaling had all of these parameters.
    pub fn was_called_with(&self, parameters: &[String]) -> bool {
        self.lock().calls.iter().any(|call| parameters.iter().all(|parameter| call.contains(parameter)))
    }

    fn lock(&self) -> MutexGuard<'_, Shared> {
        self.0.lock()
    }

    fn exchange(&self, mut stream: TcpStream) -> io::Result<()> {
        stream.set_read_timeout(Some(Duration::from_secs(10)))?;
        let (status, body) = self.respond(&read_request(&stream)?);
        write!(stream, "HTTP/1.1 {status}\r\nContent-Length: {}\r\nConnection: close\r\n\r\n{body}", body.len())
    }

    fn respond(&self, request: &Request) -> (&'static str, String) {
        if (request.method.as_str(), request.target.as_str()) == ("PUT", "/latest/api/token") {
            return ("200 OK", SESSION_TOKEN.to_owned());
        }
        if let Some(key) = request.target.strip_prefix("/latest/meta-data/") {
            if request.headers.get("x-aws-ec2-metadata-token").is_none_or(|token| token != SESSION_TOKEN) {
                return ("401 Unauthorized", String::new());
            }
            let value = self.lock().values.get(key).cloned();
            return value.map_or(("404 Not Found", String::new()), |value| ("200 OK", value));
        }
        let form = request.target.split_once('?').map_or(request.body.as_str(), |(_, query)| query);
        let Some(action) = form.split('&').find_map(|field| field.strip_prefix("Action=")) else {
            return ("404 Not Found", String::new());
        };
        self.lock().calls.push(form.split('&').map(str::to_owned).collect());
        ("200 OK", format!("<{action}Response><{action}Result/></{action}Response>"))
    }
}

fn read_request(stream: &TcpStream) -> io::Result<Request> {
    let mut reader = BufReader::new(stream.take(1 << 16));
    let mut lines = reader.by_ref().lines().map_while(Result::ok).take_while(|line| !line.is_empty());
    let first = lines.next().unwrap_or_default();
    let header =
        |line: String| line.split_once(':').map(|(name, value)| (name.to_lowercase(), value.trim().to_owned()));
    let headers: BTreeMap<String, String> = lines.filter_map(header).collect();
    let length = headers.get("content-length").and_then(|length| length.parse().ok()).unwrap_or(0);
    let body = io::read_to_string(reader.take(length))?;
    let mut words = first.split(' ').map(str::to_owned);
    Ok(Request { method: words.next().unwrap_or_default(), target: words.next().unwrap_or_default(), headers, body })
}
