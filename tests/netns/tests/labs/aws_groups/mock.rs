//! A small AWS on the loopback of each machine: metadata service, EC2, Auto Scaling, Secrets Manager and S3.

use anyhow::{Context, Result};
use netns::Machine;
use parking_lot::{Mutex, MutexGuard};
use serde_json::{Value, json};
use std::collections::{BTreeMap, BTreeSet};
use std::io::{BufRead, BufReader, Read, Write};
use std::net::{TcpListener, TcpStream};
use std::sync::Arc;

pub const ADDRESS: &str = "127.0.0.1:4566";

#[derive(Clone, Default)]
pub struct Aws(Arc<Mutex<State>>);

/// Instances have the names of their machines as ids.
#[derive(Default)]
pub struct State {
    /// The addresses that DescribeInstances returns.
    pub servers: Vec<String>,
    pub terminating: BTreeSet<String>,
    pub interrupted: BTreeSet<String>,
    /// Calls to Auto Scaling, as `ACTION HOOK INSTANCE`.
    pub hook_calls: BTreeSet<String>,
    /// The scale-in protection that each instance has set last.
    pub protected: BTreeMap<String, bool>,
    /// The versions of each secret with their values, oldest first.
    pub secrets: BTreeMap<String, Vec<(String, String)>>,
    pub objects: BTreeMap<String, Vec<u8>>,
    pub secrets_are_down: bool,
}

struct Request {
    method: String,
    path: String,
    query: BTreeMap<String, String>,
    headers: BTreeMap<String, String>,
    body: Vec<u8>,
}

type Response = (u16, Vec<u8>);

impl Aws {
    pub fn state(&self) -> MutexGuard<'_, State> {
        self.0.lock()
    }

    pub fn secret(&self, id: &str) -> Option<String> {
        Some(self.state().secrets.get(id)?.last()?.1.clone())
    }

    /// Serves the machine until the test program ends.
    pub fn serve(&self, machine: &Machine) -> Result<()> {
        let listener = machine.enter(|| TcpListener::bind(ADDRESS))?.join().ok().flatten().context("no listener")??;
        let aws = self.clone();
        let instance = machine.name().to_owned();
        std::thread::spawn(move || {
            for stream in listener.incoming().flatten() {
                let aws = aws.clone();
                let instance = instance.clone();
                std::thread::spawn(move || aws.respond(stream, &instance));
            }
        });
        Ok(())
    }

    fn respond(&self, mut stream: TcpStream, instance: &str) -> Result<()> {
        let request = Request::read(&stream)?;
        let (status, body) = self.state().respond(&request, instance);
        write!(stream, "HTTP/1.1 {status} x\r\nconnection: close\r\ncontent-length: {}\r\n\r\n", body.len())?;
        Ok(stream.write_all(&body)?)
    }
}

impl Request {
    fn read(stream: &TcpStream) -> Result<Self> {
        let mut reader = BufReader::new(stream);
        let mut lines = reader.by_ref().lines().map_while(Result::ok).take_while(|line| !line.is_empty());
        let first = lines.next().context("no request")?;
        let pair = |text: &str, at: &str| text.split_once(at).map(|(key, value)| (key.to_owned(), value.to_owned()));
        let headers: BTreeMap<_, _> = lines.filter_map(|line| pair(&line, ": ")).collect();
        let mut body = vec![0; headers.get("content-length").map_or(Ok(0), |length| length.parse())?];
        reader.read_exact(&mut body)?;
        let (method, rest) = first.split_once(' ').context("no method")?;
        let target = rest.split(' ').next().unwrap_or_default().replace("%2F", "/");
        let (path, query) = target.split_once('?').unwrap_or((&target, ""));
        let query = query.split('&').filter_map(|field| pair(field, "=")).collect();
        Ok(Self { method: method.to_owned(), path: path.to_owned(), query, headers, body })
    }
}

impl State {
    fn respond(&mut self, request: &Request, instance: &str) -> Response {
        if let Some(key) = request.path.strip_prefix("/latest/") {
            return self.metadata(key, instance).map_or((404, Vec::new()), ok);
        }
        let scope = request.headers.get("authorization").and_then(|value| value.split("/eu-west-1/").nth(1));
        match scope.and_then(|scope| scope.split('/').next()) {
            Some("ec2") => {
                let item = |address| format!("<item><privateIpAddress>{address}</privateIpAddress></item>");
                ok(format!("<r><instancesSet>{}</instancesSet></r>", self.servers.iter().map(item).collect::<String>()))
            }
            Some("autoscaling") if request.query["Action"] == "SetInstanceProtection" => {
                let instance = request.query["InstanceIds.member.1"].clone();
                self.protected.insert(instance, request.query["ProtectedFromScaleIn"] == "true");
                ok("<r/>")
            }
            Some("autoscaling") => {
                let call = ["Action", "LifecycleHookName", "InstanceId"].map(|key| request.query[key].as_str());
                self.hook_calls.insert(call.join(" "));
                ok("<r/>")
            }
            Some("secretsmanager") if self.secrets_are_down => (503, Vec::new()),
            Some("secretsmanager") => self.secrets_manager(request),
            Some("s3") => self.s3(request),
            _ => (403, Vec::new()),
        }
    }

    fn metadata(&self, key: &str, instance: &str) -> Option<String> {
        let value = match key.trim_start_matches("meta-data/") {
            "api/token" => "token",
            "instance-id" => instance,
            "instance-life-cycle" => "spot",
            "placement/region" => "eu-west-1",
            "iam/security-credentials/" => "role",
            "iam/security-credentials/role" => r#"{"AccessKeyId":"k","SecretAccessKey":"s","Token":"t"}"#,
            "autoscaling/target-lifecycle-state" if self.terminating.contains(instance) => "Terminated",
            "autoscaling/target-lifecycle-state" => "InService",
            "spot/instance-action" if self.interrupted.contains(instance) => {
                r#"{"action":"terminate","time":"2020-01-01T00:00:00Z"}"#
            }
            _ => return None,
        };
        Some(value.to_owned())
    }

    fn secrets_manager(&mut self, request: &Request) -> Response {
        let body: Value = serde_json::from_slice(&request.body).unwrap_or_default();
        let field = |name: &str| body[name].as_str().unwrap_or_default().to_owned();
        let error = |code: &str| (400, json!({ "__type": code }).to_string().into_bytes());
        let versions = self.secrets.entry(field("SecretId")).or_default();
        if request.headers["x-amz-target"].ends_with("GetSecretValue") {
            let found = versions.last().map(|(_, value)| ok(json!({ "SecretString": value }).to_string()));
            return found.unwrap_or_else(|| error("ResourceNotFoundException"));
        }
        let version = field("ClientRequestToken");
        let value = field("SecretString");
        match versions.iter().find(|(known, _)| *known == version) {
            _ if !(32..=64).contains(&version.len()) => return error("ValidationException"),
            Some((_, known)) if *known != value => return error("ResourceExistsException"),
            Some(_) => {}
            None => versions.push((version, value)),
        }
        ok("{}")
    }

    /// Lists have one object on each page.
    fn s3(&mut self, request: &Request) -> Response {
        let Some(key) = request.path.strip_prefix("/backups/") else { return (404, Vec::new()) };
        match request.method.as_str() {
            "PUT" => drop(self.objects.insert(key.to_owned(), request.body.clone())),
            "DELETE" => drop(self.objects.remove(key)),
            _ if key.is_empty() => {
                let prefix = &request.query["prefix"];
                let after = request.query.get("continuation-token");
                let next = self.objects.keys().find(|key| key.starts_with(prefix) && Some(*key) > after);
                let page = |key| {
                    format!("<Contents><Key>{key}</Key></Contents><NextContinuationToken>{key}</NextContinuationToken>")
                };
                return ok(format!("<r>{}</r>", next.map(page).unwrap_or_default()));
            }
            _ => return self.objects.get(key).cloned().map_or((404, Vec::new()), ok),
        }
        ok("")
    }
}

fn ok(body: impl Into<Vec<u8>>) -> Response {
    (200, body.into())
}
