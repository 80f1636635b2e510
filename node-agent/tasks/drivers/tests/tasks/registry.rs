//! Tests images from a registry that requires credentials, and whose `latest` tag moves.

use crate::common::{Bench, plugin, task};
use crate::engines;
use drivers::{Docker, Driver, RegistryCredentials, TaskSpec};
use model::{ConfigValue, Plugin};
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::io::{BufRead, BufReader, Write};
use std::net::{TcpListener, TcpStream};
use std::process::Command;
use std::sync::Arc;
use std::time::Duration;

/// `me:secret` in Base64.
const KNOWN: &str = "bWU6c2VjcmV0";

/// A bearer token that the registry accepts.
const TOKEN: &str = "a.bearer.token";

/// Responses by path: the part of the registry API that a pull needs.
type Content = Arc<Mutex<BTreeMap<String, (&'static str, Vec<u8>)>>>;

struct Registry {
    content: Content,
    port: u16,
}

impl Registry {
    /// Engines send only the kind of credentials that the scheme asks for: `Basic` or `Bearer`.
    fn start(scheme: &'static str) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").expect("binds");
        let port = listener.local_addr().expect("an address").port();
        let content = Content::default();
        let shown = Arc::clone(&content);
        // The thread ends with the tests.
        std::thread::spawn(move || {
            for stream in listener.incoming().flatten() {
                let shown = Arc::clone(&shown);
                std::thread::spawn(move || answer(&stream, &shown, scheme));
            }
        });
        Self { content, port }
    }

    fn image(&self) -> String {
        format!("127.0.0.1:{}/app", self.port)
    }

    /// Makes `latest` refer to an image that contains this text.
    fn publish(&self, text: &str) {
        let dir = tempfile::tempdir().expect("dir");
        std::fs::write(dir.path().join("text"), text).expect("writes");
        let tar = Command::new("tar").arg("-C").arg(dir.path()).args(["-c", "text"]).output().expect("tar").stdout;
        let layer = self.keep_blob(&tar);
        let config = format!(
            r#"{{"architecture":"amd64","os":"linux","config":{{}},"rootfs":{{"type":"layers","diff_ids":["{layer}"]}},"history":[{{}}]}}"#
        );
        let id = self.keep_blob(config.as_bytes());
        let size = config.len();
        let kind = "application/vnd.docker.distribution.manifest.v2+json";
        let manifest = format!(
            r#"{{"schemaVersion":2,"mediaType":"{kind}","config":{{"mediaType":"application/vnd.docker.container.image.v1+json","size":{size},"digest":"{id}"}},"layers":[{{"mediaType":"application/vnd.docker.image.rootfs.diff.tar.gzip","size":{},"digest":"{layer}"}}]}}"#,
            tar.len()
        );
        for name in ["latest", &digest(manifest.as_bytes())] {
            self.keep(format!("/v2/app/manifests/{name}"), kind, manifest.as_bytes());
        }
    }

    fn keep_blob(&self, bytes: &[u8]) -> String {
        let digest = digest(bytes);
        self.keep(format!("/v2/app/blobs/{digest}"), "application/octet-stream", bytes);
        digest
    }

    fn keep(&self, path: String, kind: &'static str, bytes: &[u8]) {
        self.content.lock().insert(path, (kind, bytes.to_vec()));
    }
}

fn answer(mut stream: &TcpStream, content: &Content, scheme: &str) {
    let mut lines = BufReader::new(stream).lines().map_while(Result::ok).take_while(|line| !line.is_empty());
    let request = lines.next().unwrap_or_default();
    // Read the whole request: responding earlier would look like a broken connection.
    let rest: Vec<String> = lines.collect();
    let is_known = rest.iter().any(|line| line.ends_with(KNOWN) || line.ends_with(&format!("Bearer {TOKEN}")));
    let mut words = request.split(' ');
    let method = words.next().unwrap_or_default();
    let path = words.next().unwrap_or_default();
    let found = content.lock().get(path).cloned();
    let (status, more, (kind, body)) = match found {
        _ if !is_known => {
            ("401 Unauthorized", format!("WWW-Authenticate: {scheme} realm=\"lab\"\r\n"), ("text/plain", Vec::new()))
        }
        _ if path == "/v2/" => ("200 OK", String::new(), ("application/json", b"{}".to_vec())),
        Some(found) => ("200 OK", format!("Docker-Content-Digest: {}\r\n", digest(&found.1)), found),
        None => ("404 Not Found", String::new(), ("text/plain", Vec::new())),
    };
    let head = format!(
        "HTTP/1.1 {status}\r\nDocker-Distribution-Api-Version: registry/2.0\r\n{more}Content-Type: {kind}\r\nContent-Length: {}\r\nConnection: close\r\n\r\n",
        body.len()
    );
    // The client may already have closed the connection.
    let _ = stream.write_all(head.as_bytes());
    let _ = if method == "HEAD" { Ok(()) } else { stream.write_all(&body) };
}

fn digest(bytes: &[u8]) -> String {
    let mut file = tempfile::NamedTempFile::new().expect("a file");
    file.write_all(bytes).expect("writes");
    let sum = Command::new("sha256sum").arg(file.path()).output().expect("sha256sum").stdout;
    format!("sha256:{}", String::from_utf8_lossy(&sum).split(' ').next().unwrap_or_default())
}

fn spec(bench: &Bench, driver: &Docker, image: &str) -> TaskSpec {
    let text = |text: &str| ConfigValue::Text(text.to_owned());
    let task = task(plugin(Plugin::Docker, &[("image", text(image)), ("command", text("true"))]));
    bench.prepare(driver, task).expect("prepares")
}

#[tokio::test]
#[ignore = "needs root, busybox, docker"]
async fn node_credentials_are_sent_and_superseded_images_are_removed() {
    let bench = Bench::new();
    let registry = Registry::start("Basic");
    let socket = engines::docker_socket();
    let host = format!("unix://{}", socket.display());
    let ids = || {
        let args = ["-H", &host, "image", "ls", "--all", "--quiet", "--no-trunc", "--filter"];
        let reference = format!("reference={}", registry.image());
        let all = Command::new("docker").args(args).arg("dangling=true").output().expect("docker").stdout;
        let named = Command::new("docker").args(args).arg(reference).output().expect("docker").stdout;
        (String::from_utf8_lossy(&named).trim().to_owned(), String::from_utf8_lossy(&all).into_owned())
    };
    let mut options = engines::options(Plugin::Docker, &socket);
    (options.images, options.image_unused) = (bench.dir.path().join("images"), Some(Duration::ZERO));
    let stranger = Docker::new(Plugin::Docker, options.clone());
    let config = bench.dir.path().join("config.json");
    let auths = format!(r#"{{"auths": {{"127.0.0.1:{}": {{"auth": "{KNOWN}"}}}}}}"#, registry.port);
    std::fs::write(&config, auths).expect("writes");
    options.credentials = RegistryCredentials { config: Some(config), helper: None };
    let driver = Docker::new(Plugin::Docker, options);

    registry.publish("one");
    let wanted = spec(&bench, &driver, &registry.image());
    let refusal = stranger.fetch(&wanted, Arc::default()).await.expect_err("it has no credentials").to_string();
    assert!(refusal.contains(&registry.image()), "{refusal}");
    driver.fetch(&wanted, Arc::default()).await.expect("fetches");
    let (first, _) = ids();
    assert!(first.starts_with("sha256:"), "{first}");
    registry.publish("two");
    driver.fetch(&wanted, Arc::default()).await.expect("fetches again");
    let (second, left) = ids();
    assert!(second != first && left.contains(&first), "{second} after {first}; {left}");
    // An unreachable registry does not prevent existing images from being started.
    registry.content.lock().clear();
    let doubt = driver.fetch(&wanted, Arc::default()).await.expect("has one").events.remove(1);
    assert!(doubt.contains("may be outdated") && doubt.contains(&registry.image()), "{doubt}");
    driver.collect_garbage(&bench.node.id.short(), &|_| true).await;
    // An image that still had a name during the first pass is removed by the next one.
    driver.collect_garbage(&bench.node.id.short(), &|_| true).await;
    let (named, left) = ids();
    assert!(named.is_empty() && !left.contains(&first) && !left.contains(&second), "{named} {left}");
    assert_eq!(
        std::fs::read_dir(bench.dir.path().join("images"))
            .expect("lists")
            .flatten()
            .filter(|entry| entry.path().extension().is_some_and(|end| end == "image"))
            .count(),
        0
    );
}

#[tokio::test]
#[ignore = "needs root, busybox, docker"]
async fn a_registry_token_in_the_nodes_file_is_sent_as_a_bearer_token() {
    let bench = Bench::new();
    let registry = Registry::start("Bearer");
    let socket = engines::docker_socket();
    let config = bench.dir.path().join("config.json");
    let auths = format!(r#"{{"auths": {{"127.0.0.1:{}": {{"registrytoken": "{TOKEN}"}}}}}}"#, registry.port);
    std::fs::write(&config, auths).expect("writes");
    let mut options = engines::options(Plugin::Docker, &socket);
    (options.images, options.image_unused) = (bench.dir.path().join("images"), Some(Duration::ZERO));
    options.credentials = RegistryCredentials { config: Some(config), helper: None };
    let driver = Docker::new(Plugin::Docker, options);
    registry.publish("for the bearer");
    let events = driver.fetch(&spec(&bench, &driver, &registry.image()), Arc::default()).await.expect("fetches").events;
    assert!(matches!(&events[..], [runtime] if runtime.starts_with("Runtime: Docker")), "{events:?}");
    driver.collect_garbage(&bench.node.id.short(), &|_| true).await;
}
