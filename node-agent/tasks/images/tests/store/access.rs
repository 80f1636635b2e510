//! What one namespace has fetched with its own means is not for another.

use crate::common::{TestStore, image, login, request, texts};
use crate::mock::{Registry, status};
use images::Request;

fn in_namespace(namespace: &str, name: &str) -> Request {
    Request { namespace: Some(namespace.to_owned()), ..request(name) }
}

fn private_registry() -> Registry {
    let registry = Registry::start();
    registry.intercept(|call| {
        if call.authorization.is_empty() { status(401, r#"www-authenticate: Basic realm="x""#) } else { None }
    });
    registry
}

#[test]
#[ignore = "needs root"]
fn a_private_image_needs_credentials_in_each_namespace() {
    let registry = private_registry();
    let node = TestStore::new();
    // With the second tag, a failed pull falls back to an image in the store.
    for tag in ["1", "latest"] {
        let name = registry.publish(tag, &[&image(&["secret"])]);
        let of_shop = node.fetch(Request { auth: login("shop", "x"), ..in_namespace("shop", &name) }).unwrap();
        node.assert_refuses(in_namespace("blog", &name), "access denied");
        node.assert_refuses(Request { namespace: None, ..request(&name) }, "access denied");
        assert_eq!(texts(&node.fetch(in_namespace("shop", &name)).unwrap()), ["secret"]);
        let of_blog = node.fetch(Request { auth: login("blog", "y"), ..in_namespace("blog", &name) }).unwrap();
        assert_eq!(of_blog.lease.layers, of_shop.lease.layers, "the disk has them once");
    }
}

#[test]
#[ignore = "needs root"]
fn naming_the_digest_of_a_private_layer_does_not_get_it() {
    let secret = image(&["secret"]);
    let name = private_registry().publish("1", &[&secret]);
    let node = TestStore::new();
    node.fetch(Request { auth: login("shop", "x"), ..in_namespace("shop", &name) }).unwrap();

    let forger = Registry::start();
    let forged = forger.publish("1", &[&secret]);
    forger.intercept(move |call| if call.target.contains(&secret.layers[0].digest) { status(404, "") } else { None });
    node.assert_refuses(in_namespace("blog", &forged), "not found");
}

#[test]
#[ignore = "needs root"]
fn an_archive_cannot_replace_an_image_for_other_namespaces() {
    let name = Registry::start().publish("1", &[&image(&["genuine"])]);
    let node = TestStore::new();
    let path = node.dir.path().join("image.tar");
    std::fs::write(&path, image(&["planted"]).archive(&name)).unwrap();
    let archive = Some(std::fs::File::open(&path).unwrap());
    assert_eq!(texts(&node.fetch(Request { archive, ..in_namespace("blog", &name) }).unwrap()), ["planted"]);
    assert_eq!(texts(&node.fetch(in_namespace("shop", &name)).unwrap()), ["genuine"]);
}
