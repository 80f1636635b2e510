//! `cargo xtask kernels`: loads every program of every checked-in object on the kernels that users run.
//!
//! Their verifiers refuse code that a newer one accepts. A run that passes records the digests of the objects, and
//! `cargo xtask tidy` fails for an object that the record lacks. So only a change of an object costs virtual machines.

use super::{Kernel, Qemu, archive_tree, only};
use crate::build::arch::Arch;
use crate::build::{self, root};
use crate::setup::{self, needs};
use crate::{ebpf, workspace};
use anyhow::{Context, Result, ensure};
use sha2::{Digest, Sha256};
use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::panic::resume_unwind;
use std::path::{Path, PathBuf};
use std::thread;

const KERNELS: [Kernel; 2] = [Kernel::Bookworm, Kernel::Trixie];
const RECORD: &str = "ebpf/verified.txt";
const HEADER: &str = "# Written by `cargo xtask kernels`: these kernels have accepted every program of these objects.";

struct Object {
    /// Relative to the repository's root.
    path: PathBuf,
    content: Vec<u8>,
}

pub fn run() -> Result<()> {
    ensure!(Arch::HOST == Arch::Amd64, "the virtual machines run programs of this one: use an amd64 machine");
    setup::ensure_installed(&needs::packages(&needs::named(["busybox", "qemu"])?))?;
    ebpf::update()?;
    let loader = build::object_loader()?;
    let objects = objects()?;

    let results = thread::scope(|scope| {
        let machines = KERNELS.each_ref().map(|kernel| scope.spawn(|| load_on(*kernel, &loader, &objects)));
        machines.map(|machine| machine.join().unwrap_or_else(|panic| resume_unwind(panic)))
    });

    let mut lines = vec![HEADER.to_owned()];
    for release in results {
        lines.push(format!("kernel {}", release?));
    }
    lines.extend(objects.iter().map(Object::record_line));
    fs::write(root().join(RECORD), lines.join("\n") + "\n").with_context(|| format!("failed to write {RECORD}"))?;
    println!("all programs of {} objects load; commit {RECORD} if it has changed", objects.len());
    Ok(())
}

/// Fails unless the objects have passed [`run`] as they are now.
pub fn check_record() -> Result<()> {
    let record = fs::read_to_string(root().join(RECORD)).with_context(|| format!("failed to read {RECORD}"))?;
    let lacking = lacking_in(&record, &objects()?);
    ensure!(lacking.is_empty(), "not verified: {}; run `cargo xtask kernels` and commit {RECORD}", lacking.join(", "));
    Ok(())
}

fn lacking_in(record: &str, objects: &[Object]) -> Vec<String> {
    let mut lacking = Vec::new();
    for kernel in KERNELS {
        let name = format!("kernel {}", kernel.version());
        if !record.lines().any(|line| line.starts_with(&format!("{name}."))) {
            lacking.push(name);
        }
    }
    for object in objects {
        let expected = object.record_line();
        if !record.lines().any(|line| line == expected) {
            lacking.push(object.path.display().to_string());
        }
    }
    lacking
}

/// Wherever they are, and whether they are committed or not.
fn objects() -> Result<Vec<Object>> {
    let mut objects = Vec::new();
    for path in workspace::files("*.o")? {
        let content = fs::read(root().join(&path)).with_context(|| format!("failed to read {}", path.display()))?;
        objects.push(Object { path, content });
    }
    ensure!(!objects.is_empty(), "git lists no eBPF object");
    Ok(objects)
}

/// Returns the kernel's release.
fn load_on(kernel: Kernel, loader: &Path, objects: &[Object]) -> Result<String> {
    let image = only(&kernel.packages(super::CLOUD_IMAGE)?.join("boot"), "vmlinuz-")?;
    let work = tempfile::tempdir()?;
    let tree = work.path().join("root");
    build::copy(Path::new("/bin/busybox"), &tree.join("bin/busybox"))?;
    build::copy(loader, &tree.join("bin/load-objects"))?;
    fs::write(tree.join("init"), include_str!("verifier.sh"))?;
    fs::set_permissions(tree.join("init"), fs::Permissions::from_mode(0o755))?;
    for object in objects {
        let path = tree.join("objects").join(&object.path);
        fs::create_dir_all(path.parent().context("a file without a directory")?)?;
        fs::write(path, &object.content)?;
    }
    let archive = work.path().join("initramfs");
    archive_tree(&tree, &archive)?;

    let has_passed = Qemu { arch: Arch::Amd64, kernel: &image, initramfs: &archive, disk: None }.passes()?;
    ensure!(has_passed, "not every program loads on kernel {}; its output is above", kernel.version());
    Ok(image.file_name().unwrap_or_default().to_string_lossy().trim_start_matches("vmlinuz-").to_owned())
}

impl Object {
    /// As `sha256sum` prints it.
    fn record_line(&self) -> String {
        format!("{}  {}", hex::encode(Sha256::digest(&self.content)), self.path.display())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn changed_objects_new_objects_and_missing_kernels_are_named() {
        let object = |path: &str, content: &str| Object { path: path.into(), content: content.into() };
        let record = format!("kernel 6.1.0-9\nkernel 6.12.3\n{}\n", object("a.o", "old").record_line());
        assert!(lacking_in(&record, &[object("a.o", "old")]).is_empty());
        assert_eq!(lacking_in(&record, &[object("a.o", "new"), object("b.o", "old")]), ["a.o", "b.o"]);
        assert_eq!(lacking_in("kernel 6.12.3\n", &[]), ["kernel 6.1"]);
    }
}
