//! Pulls from Debian's `docker-registry`, with TLS and passwords.

use crate::common::{TestStore, image, login, request, texts};
use images::{RegistrySettings, Request};
use std::fs;
use std::net::{TcpListener, TcpStream};
use std::process::{Child, Command, Stdio};
use test_images::MediaTypes;
use test_images::registry::Storage;
use wait::{Limit, wait_for};

/// The password of `ann` is `secret`.
const HTPASSWD: &str = "ann:$2b$04$abcdefghijklmnopqrstuu2r9OfJnfCsdneAXAGHnS4UpFFP8WIrW\n";

struct Server(Child);

impl Drop for Server {
    fn drop(&mut self) {
        self.0.kill().unwrap();
        self.0.wait().unwrap();
    }
}

#[test]
#[ignore = "needs root, registry"]
fn a_private_ca_and_a_password_are_both_needed() {
    let mut node = TestStore::new();
    let dir = node.dir.path().join("registry");
    let storage = Storage::new(&dir);
    let [mut other, mut own] = [image(&["other"]), image(&["base", "own"])];
    other.architecture = "s390x";
    other.media_types = MediaTypes::Oci;
    own.media_types = MediaTypes::Oci;
    storage.publish("team/app", "1", &[&other, &own]);

    let certified = rcgen::generate_simple_self_signed(["127.0.0.1".to_owned()]).unwrap();
    fs::write(dir.join("cert.pem"), certified.cert.pem()).unwrap();
    fs::write(dir.join("key.pem"), certified.signing_key.serialize_pem()).unwrap();
    fs::write(dir.join("htpasswd"), HTPASSWD).unwrap();
    let host = TcpListener::bind("127.0.0.1:0").unwrap().local_addr().unwrap().to_string();
    let settings = "  tls: {certificate: cert.pem, key: key.pem}\nauth: {htpasswd: {realm: test, path: htpasswd}}\n";
    let [program, arguments @ ..] = storage.command(&host, settings);
    let _server =
        Server(Command::new(program).args(arguments).current_dir(&dir).stderr(Stdio::null()).spawn().unwrap());
    wait_for("docker-registry", Limit::secs(30), || TcpStream::connect(&host).is_ok());

    let name = format!("{host}/team/app:1");
    let as_ann = |password| Request { auth: login("ann", password), force: true, ..request(&name) };
    node.assert_refuses(as_ann("secret"), "set `ca_file` of this registry");
    node.configure(&host, RegistrySettings { ca_file: Some(dir.join("cert.pem")), ..RegistrySettings::default() });
    node.assert_refuses(request(&name), "authentication required");
    node.assert_refuses(as_ann("wrong"), "access denied");
    assert_eq!(texts(&node.fetch(as_ann("secret")).unwrap()), ["base", "own"]);
    node.configure(&host, RegistrySettings { insecure: true, ..RegistrySettings::default() });
    node.fetch(as_ann("secret")).unwrap();
}
