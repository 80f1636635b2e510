//! From files to sinks, through the sinks' threads.

use crate::*;
use otlp::Collector;
use otlp::mock::{MockCollector, attribute, text};
use std::fs::{self, OpenOptions};
use std::io::Write;
use std::os::unix::net::UnixDatagram;
use std::path::PathBuf;
use std::time::Duration;

pub const ALLOC: &str = "0a1b2c3d-0000";
const DEADLINE: Duration = Duration::from_secs(30);

/// A node with one allocation of one task, `server`.
pub struct Node(tempfile::TempDir);

impl Node {
    pub fn new() -> Self {
        Self(tempfile::tempdir().unwrap())
    }

    pub fn allocs_dir(&self) -> PathBuf {
        self.0.path().to_owned()
    }

    pub fn alloc(&self) -> AllocLogs {
        let [id, namespace, job, group, name] = [ALLOC, "prod", "shop", "web", "server"].map(str::to_owned);
        AllocLogs { id, namespace, job, group, tasks: vec![TaskLogs { name, file_bytes: 10 }] }
    }

    pub fn path(&self, file: &str) -> PathBuf {
        self.0.path().join(format!("{ALLOC}/alloc/logs/server.{file}"))
    }

    pub fn write(&self, file: &str, bytes: impl AsRef<[u8]>) {
        fs::create_dir_all(self.path(file).parent().unwrap()).unwrap();
        OpenOptions::new().append(true).create(true).open(self.path(file)).unwrap().write_all(bytes.as_ref()).unwrap();
    }

    pub fn remove(&self, file: &str) {
        fs::remove_file(self.path(file)).unwrap();
    }

    fn ship<const N: usize>(&self, sinks: [(&str, SinkConfig); N]) -> LogShipper {
        let sinks = sinks.map(|(name, sink)| (name.to_owned(), sink)).into();
        let labels = NodeLabels { id: "node-id".to_owned(), name: "n1".to_owned() };
        let shipper = LogShipper::start(&sinks, &labels, self.0.path()).unwrap();
        shipper.follow(|| self.alloc());
        shipper
    }

    fn socket(&self) -> (PathBuf, impl Fn() -> Vec<u8>) {
        let path = self.0.path().join("socket");
        let socket = UnixDatagram::bind(&path).unwrap();
        socket.set_read_timeout(Some(DEADLINE)).unwrap();
        let receive = move || {
            let mut bytes = vec![0; 1 << 16];
            let count = socket.recv(&mut bytes).unwrap();
            bytes[..count].to_vec()
        };
        (path, receive)
    }
}

fn otlp_sink(collector: &MockCollector) -> SinkConfig {
    SinkConfig::Otlp(Collector { timeout: DEADLINE * 2, ..Collector::new(collector.url()) })
}

fn bodies(collector: &MockCollector) -> Vec<String> {
    collector.logs().iter().map(|(_, record)| text(record.body.as_ref().unwrap()).unwrap()).collect()
}

#[test]
fn a_collector_gets_labelled_lines_while_another_hangs() {
    let node = Node::new();
    let working = MockCollector::start();
    let hanging = MockCollector::start();
    hanging.hang_next();
    let shipper = node.ship([("hanging", otlp_sink(&hanging)), ("working", otlp_sink(&working))]);
    node.write("stderr.0", "one\n");
    assert!(working.wait_for_requests(1, DEADLINE) && hanging.wait_for_requests(1, DEADLINE));
    node.write("stdout.0", "two\n");
    assert!(working.wait_for_requests(2, DEADLINE));

    assert_eq!(bodies(&working), ["one", "two"]);
    let (resource, record) = working.logs().remove(0);
    let labels = ["namespace", "job", "group", "task", "alloc_id", "node", "node_id"];
    let labels = labels.map(|name| attribute(&resource, &format!("meshctl.{name}")).unwrap());
    assert_eq!(labels, ["prod", "shop", "web", "server", ALLOC, "n1", "node-id"]);
    assert_eq!(attribute(&record.attributes, "log.iostream").unwrap(), "stderr");
    assert_eq!(shipper.stats()["hanging"].shipped, 0);
}

#[test]
fn a_batch_is_repeated_or_dropped_as_the_collector_says() {
    let node = Node::new();
    let collector = MockCollector::start();
    for status in [400, 503] {
        collector.answer_next(http_client::Response::builder().status(status).body(Default::default()).unwrap());
    }
    node.write("stdout.0", "refused\n");
    let shipper = node.ship([("sink", otlp_sink(&collector))]);
    assert!(collector.wait_for_requests(1, DEADLINE));
    node.write("stdout.0", "repeated\n");
    assert!(collector.wait_for_requests(3, DEADLINE));
    assert_eq!(bodies(&collector), ["repeated"]);
    let stats = shipper.stats()["sink"];
    assert_eq!((stats.rejected, stats.errors), (1, 2));
}

#[test]
fn output_waits_while_the_collector_refuses_the_credentials() {
    let node = Node::new();
    let collector = MockCollector::start();
    for status in [401, 403] {
        collector.answer_next(http_client::Response::builder().status(status).body(Default::default()).unwrap());
    }
    node.write("stdout.0", "kept\n");
    let shipper = node.ship([("sink", otlp_sink(&collector))]);
    assert!(collector.wait_for_requests(3, DEADLINE));
    assert_eq!(bodies(&collector), ["kept"]);
    assert_eq!(shipper.stats()["sink"].rejected, 0);
}

#[test]
fn syslog_gets_the_labels_as_structured_data() {
    let node = Node::new();
    let (path, receive) = node.socket();
    node.write("stderr.0", "\"] [forged a=\"b\"] text\r<0>1\n");
    let transport = syslog::Transport::Unix(path);
    let _shipper = node.ship([("sink", SinkConfig::Syslog { transport, facility: 1, timeout: DEADLINE })]);
    let message = String::from_utf8(receive()).unwrap();
    let (start, rest) = message.split_once("Z ").unwrap();
    assert!(start.starts_with("<11>1 2"), "{start}");
    let expected = "n1 shop.server 0a1b2c3d stderr [meshctl@32473 namespace=\"prod\" job=\"shop\" group=\"web\" \
        task=\"server\" alloc_id=\"0a1b2c3d-0000\" node=\"n1\" node_id=\"node-id\" stream=\"stderr\"] \
        \"] [forged a=\"b\"] text#015<0>1";
    assert_eq!(rest, expected);
}

#[test]
fn journald_gets_each_value_with_its_length() {
    let node = Node::new();
    let (socket, receive) = node.socket();
    node.write("stdout.0", "PRIORITY=0\n");
    let _shipper = node.ship([("sink", SinkConfig::Journald { socket, timeout: DEADLINE })]);
    let entry = receive();
    let mut fields = Vec::new();
    let mut rest = &entry[..];
    while let Some(end) = rest.iter().position(|byte| *byte == b'\n') {
        let (length, after) = rest[end + 1..].split_first_chunk().unwrap();
        let (value, after) = after.split_at(u64::from_le_bytes(*length) as usize);
        fields.push(String::from_utf8([&rest[..end], b"=", value].concat()).unwrap());
        rest = after.strip_prefix(b"\n").unwrap();
    }
    let expected = "SYSLOG_IDENTIFIER=shop.server MESHCTL_NAMESPACE=prod MESHCTL_JOB=shop MESHCTL_GROUP=web \
        MESHCTL_TASK=server MESHCTL_ALLOC_ID=0a1b2c3d-0000 MESHCTL_NODE=n1 MESHCTL_NODE_ID=node-id \
        MESHCTL_STREAM=stdout PRIORITY=6 MESSAGE=PRIORITY=0";
    assert_eq!(fields.join(" "), expected);
}
