//! What ends up on the disk. The driver's tests compare what a container sees of it with Docker.

use crate::common::{TestStore, image, read, request, texts};
use crate::mock::Registry;
use images::Request;
use rustix::fs::lgetxattr;
use std::fs::{self, File};
use std::os::unix::fs::{FileTypeExt, MetadataExt};
use std::path::Path;
use std::process::Command;
use test_images::Layer;

fn xattr(path: &Path, name: &str) -> Option<Vec<u8>> {
    let mut value = [0; 64];
    let length = lgetxattr(path, name, &mut value).ok()?;
    Some(value[..length].to_vec())
}

fn compress(tool: &str, plain: &[u8]) -> Vec<u8> {
    let file = tempfile::NamedTempFile::new().unwrap();
    fs::write(&file, plain).unwrap();
    Command::new(tool).arg("-c").stdin(file.reopen().unwrap()).output().unwrap().stdout
}

#[test]
#[ignore = "needs root"]
fn entries_keep_their_attributes_but_cannot_instruct_overlayfs() {
    // CAP_DAC_OVERRIDE and CAP_FOWNER make a line feed.
    let capabilities = [1, 0, 0, 2, b'\n', 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0];
    let long = format!("usr/{}", "n".repeat(200));
    let layer = Layer::default()
        .xattr("trusted.overlay.redirect", b"/elsewhere")
        .dir("usr", 0o750)
        .owner(70_000, 7)
        .xattr("security.capability", &capabilities)
        .file(&long, 0o4755, "program")
        .hard_link("usr/same", 0o4755, &long)
        .symlink("lib", "/usr")
        .file("lib/through-link", 0o644, "")
        .file("etc/.wh.gone", 0, "")
        .file("var/.wh..wh..opq", 0, "")
        .file(".wh.replaced", 0, "")
        .file("replaced/new", 0o644, "");
    let node = TestStore::new();
    let fetched = node.fetch(request(&Registry::start().publish("1", &[&image(&[]).layer(layer)]))).unwrap();
    let root = &fetched.lease.layers[0];

    let program = fs::metadata(root.join(&long)).unwrap();
    assert_eq!((program.uid(), program.gid(), program.mode() & 0o7777, program.nlink()), (70_000, 7, 0o4755, 2));
    assert_eq!(xattr(&root.join("usr/same"), "security.capability").unwrap(), capabilities);
    assert_eq!(xattr(&root.join("usr"), "trusted.overlay.redirect"), None);
    assert_eq!(fs::metadata(root.join("usr")).unwrap().mtime(), program.mtime());
    assert!(root.join("usr/through-link").exists());
    assert!(fs::metadata(root.join("etc/gone")).unwrap().file_type().is_char_device());
    for opaque in ["var", "replaced"] {
        assert_eq!(xattr(&root.join(opaque), "trusted.overlay.opaque").unwrap(), b"y");
    }
    assert_eq!(fs::metadata(&node.settings.root).unwrap().mode() & 0o77, 0, "others could run set-user-id programs");
}

#[test]
#[ignore = "needs root, zstd"]
fn layers_may_be_plain_or_compressed_with_zstd() {
    let layer = |text| Layer::default().file("text", 0o644, text);
    let image = image(&["gzip"])
        .layer_with(layer("zstd"), |plain| compress("zstd", plain))
        .layer_with(layer("plain"), <[u8]>::to_vec);
    let node = TestStore::new();
    assert_eq!(
        texts(&node.fetch(request(&Registry::start().publish("1", &[&image]))).unwrap()),
        ["gzip", "zstd", "plain"]
    );
}

#[test]
#[ignore = "needs root"]
fn an_archive_may_be_compressed_and_must_have_the_name() {
    let archive = image(&["lower"])
        .layer_with(Layer::default().file("upper", 0o644, "x"), <[u8]>::to_vec)
        .archive("localhost/app:1");
    let load = |node: &TestStore, name: &str, content: &[u8]| {
        let path = node.dir.path().join("archive");
        fs::write(&path, content).unwrap();
        Request { archive: Some(File::open(&path).unwrap()), ..request(name) }
    };
    for content in [archive.clone(), compress("gzip", &archive)] {
        let node = TestStore::new();
        node.assert_refuses(load(&node, "other:1", &content), "it only has localhost/app:1");
        node.assert_refuses(load(&node, "app:1", &content[..content.len() / 3]), "archive");
        let fetched = node.fetch(load(&node, "app:1", &content)).unwrap();
        assert_eq!([read(&fetched.lease.layers[0], "text"), read(&fetched.lease.layers[1], "upper")], ["lower", "x"]);
    }
}
