//! Installs meshctl as users do, and checks that a job runs, DNS answers, and requests pass through XDP and the ingress.
//! The traffic checks are shell scripts, because the same ones run here and in virtual machines.

use crate::build::arch::Arch;
use crate::build::{self, copy, empty_directory, root, run as call};
use crate::dist::{self, Artifact};
use crate::setup::{self, Package};
use crate::vm::{Debian, Qemu, only};
use anyhow::{Result, ensure};
use clap::ValueEnum;
use serde_json::Value;
use std::fs;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Instant;

#[derive(Clone, Copy, ValueEnum)]
pub enum Check {
    /// Checksums, lintian, rpm, skopeo and podman on the files of `dist`
    Files,
    /// The example from the .deb, and the time to its first answer
    Deb,
    /// In a virtual machine with systemd: install the .deb, start the units, upgrade, reboot, remove; then install.sh
    Systemd,
    /// The example from `cargo install --git` of the last commit
    Cargo,
}

pub fn run(checks: &[Check]) -> Result<()> {
    setup::lab()?;
    let checks = if checks.is_empty() { Check::value_variants() } else { checks };
    // The checksums are written last, so an interrupted `dist` leaves packages without them.
    let has_files = Artifact::Deb.path(Arch::HOST).exists() && dist::directory().join("SHA256SUMS").exists();
    if checks.iter().any(|check| !matches!(check, Check::Cargo)) && !has_files {
        dist::run(&[Arch::HOST])?;
    }
    for check in checks {
        // Outside the checkout, where neither its files nor its cargo configuration can help.
        let work = empty_directory(std::env::temp_dir().join(format!("meshctl-acceptance-{}", std::process::id())))?;
        let result = match check {
            Check::Files => files(&work),
            Check::Deb => deb(&work),
            Check::Systemd => systemd(&work),
            Check::Cargo => cargo_install(&work),
        };
        fs::remove_dir_all(work)?;
        result?;
    }
    Ok(())
}

pub fn copy_scripts(to: &Path) -> Result<()> {
    for script in fs::read_dir(root().join("xtask/src/dist/acceptance"))? {
        let script = script?;
        copy(&script.path(), &to.join(script.file_name()))?;
    }
    Ok(())
}

fn files(work: &Path) -> Result<()> {
    setup::ensure_installed(&[
        Package::new("lintian", "lintian", "checks the .deb"),
        Package::new("rpm", "rpm", "installs the .rpm into a directory"),
        Package::new("skopeo", "skopeo", "reads the container image"),
        Package::new("podman", "podman", "runs the container image"),
    ])?;
    call(Command::new("sha256sum").args(["--check", "--quiet", "SHA256SUMS"]).current_dir(dist::directory()))?;
    for &arch in Arch::value_variants().iter().filter(|arch| Artifact::Deb.path(**arch).exists()) {
        call(
            Command::new("lintian").args(["--allow-root", "--fail-on", "error,warning"]).arg(Artifact::Deb.path(arch)),
        )?;
        rpm(arch, &empty_directory(work.join("rpm"))?)?;
        let image: Value = serde_json::from_str(&netns::run(Command::new("skopeo").arg("inspect").arg(image(arch)))?)?;
        ensure!(image["Architecture"] == arch.debian(), "skopeo reads the image as {image}");
        println!("ok {}: lintian, rpm and skopeo accept the files", arch.debian());
    }
    let mut podman = Command::new("podman");
    podman.arg("--root").arg(work.join("podman")).arg("--runroot").arg(work.join("run"));
    podman.args(["--storage-driver=vfs", "--cgroup-manager=cgroupfs", "--events-backend=none", "run", "--rm"]);
    podman.args(["--network=none", "--ulimit=nofile=1024", "--ulimit=nproc=1024", &image(Arch::HOST), "version"]);
    println!("ok podman runs the image: {}", netns::run(&mut podman)?.trim());
    Ok(())
}

fn image(arch: Arch) -> String {
    format!("oci-archive:{}", Artifact::Image.path(arch).display())
}

fn rpm(arch: Arch, root: &Path) -> Result<()> {
    let mut rpm = Command::new("rpm");
    rpm.arg("--root").arg(root).args(["--install", "--nodeps", "--noscripts", "--ignorearch", "--force-debian"]);
    netns::run(rpm.arg(Artifact::Rpm.path(arch)))?;
    for file in [
        "usr/bin/meshctl",
        "usr/lib/systemd/system/meshctl.service",
        "usr/share/man/man1/meshctl.1.gz",
        "usr/share/bash-completion/completions/meshctl",
        "usr/share/doc/meshctl/THIRD-PARTY-NOTICES",
        "usr/share/doc/meshctl/sbom.cdx.json",
        "etc/meshctl/agent.hcl.example",
        "etc/ufw/applications.d/meshctl",
        "usr/lib/firewalld/zones/meshctl.xml",
    ] {
        ensure!(root.join(file).is_file(), "the .rpm for {} lacks /{file}", arch.debian());
    }
    Ok(())
}

/// The package is unpacked rather than installed, to leave this machine alone. [`systemd`] installs it.
fn deb(work: &Path) -> Result<()> {
    let started = Instant::now();
    call(Command::new("dpkg-deb").arg("-x").arg(Artifact::Deb.path(Arch::HOST)).arg(work))?;
    println!("ok unpacked the .deb in {:.1?}", started.elapsed());
    example(work, &work.join("usr/bin"))
}

fn cargo_install(work: &Path) -> Result<()> {
    // A system's protoc or BPF compiler must not be what makes this work.
    let hidden = empty_directory(work.join("hidden"))?;
    ["protoc", "bpf-linker", "c++", "cmake"].iter().try_for_each(|name| symlink("/bin/false", hidden.join(name)))?;
    let path = format!("{}:{}", hidden.display(), std::env::var("PATH")?);
    let started = Instant::now();
    let mut cargo = build::cargo();
    cargo
        .args(["install", "--locked", "--git", &format!("file://{}", root().display()), "meshctl", "--root"])
        .arg(work);
    call(cargo.current_dir(work).env("PATH", path).env_remove("RUSTC_WORKSPACE_WRAPPER"))?;
    let size = fs::metadata(work.join("bin/meshctl"))?.len() as f64 / 1e6;
    println!("ok cargo install took {:.0} s; the binary has {size:.1} MB", started.elapsed().as_secs_f64());
    example(work, &work.join("bin"))
}

/// Runs the example with the meshctl in `bin`, in namespaces of its own that end with the script.
fn example(work: &Path, bin: &Path) -> Result<()> {
    copy_scripts(&work.join("scripts"))?;
    let mut unshare = Command::new("unshare");
    unshare.args(["--net", "--mount", "--pid", "--fork", "--kill-child", "--mount-proc", "sh", "-ec"]);
    unshare.arg("mount -t tmpfs -o mode=755 run /run; mount -t bpf bpf /sys/fs/bpf; scripts/example.sh");
    call(unshare.current_dir(work).env("PATH", format!("{}:{}", bin.display(), std::env::var("PATH")?)))
}

fn systemd(work: &Path) -> Result<()> {
    setup::ensure_installed(&[Package::new("e2fsprogs", "mke2fs", "makes the virtual machine's disk")])?;
    let system = Debian { arch: Arch::HOST, suite: "bookworm" }.installed()?;
    let tree = work.join("root");
    let disk = work.join("disk");
    call(Command::new("cp").arg("-a").args([&system, &tree]))?;
    let files = tree.join("acceptance");
    copy_scripts(&files)?;
    copy(&root().join("examples/hello.nomad.hcl"), &files.join("hello.nomad.hcl"))?;
    copy(&Artifact::Deb.path(Arch::HOST), &files.join("first.deb"))?;
    copy(&next_version(work)?, &files.join("second.deb"))?;
    for file in
        [Artifact::Tarball.path(Arch::HOST), dist::directory().join("SHA256SUMS"), dist::directory().join("install.sh")]
    {
        copy(&file, &files.join("dist").join(file.file_name().unwrap_or_default()))?;
    }
    for unit in ["acceptance.service", "acceptance-network.service"] {
        copy(&files.join(unit), &tree.join("etc/systemd/system").join(unit))?;
        symlink(format!("../{unit}"), tree.join("etc/systemd/system/multi-user.target.wants").join(unit))?;
    }
    call(Command::new("mke2fs").args(["-q", "-t", "ext4", "-d"]).args([&tree, &disk]).arg("8G"))?;
    let kernel = only(&system.join("boot"), "vmlinuz-")?;
    let initramfs = only(&system.join("boot"), "initrd.img-")?;
    let machine = Qemu { arch: Arch::HOST, kernel: &kernel, initramfs: &initramfs, disk: Some(&disk) };
    ensure!(machine.passes()?, "the check under systemd failed");
    Ok(())
}

/// The same package with a higher version and a binary that differs by a byte at its end.
fn next_version(work: &Path) -> Result<PathBuf> {
    let repack = r#"dpkg-deb -R "$0" next; sed -i 's/^Version: .*/&+next/' next/DEBIAN/control
        echo >>next/usr/bin/meshctl; dpkg-deb -Znone -b next next.deb >/dev/null"#;
    call(Command::new("sh").args(["-ec", repack]).arg(Artifact::Deb.path(Arch::HOST)).current_dir(work))?;
    Ok(work.join("next.deb"))
}
