//! Makes a release's files in target/dist/: tarballs, packages, container images, debug symbols, the installer, the
//! SBOM and their checksums.

pub(crate) mod acceptance;
mod drop_in;
mod image;
mod notices;
mod sbom;
mod third_party;

use crate::build::arch::Arch;
use crate::build::{self, copy, empty_directory, root, run as call};
use crate::setup;
use anyhow::{Context, Result};
use clap::ValueEnum;
use sha2::{Digest, Sha256};
use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

const VERSION: &str = env!("CARGO_PKG_VERSION");
const SBOM: &str = "sbom.cdx.json";
const CARGO_DEB: &str = "3.8.0";
const CARGO_GENERATE_RPM: &str = "0.21.1";
/// Packages must name a maintainer. Whoever publishes them sets MESHCTL_MAINTAINER.
const MAINTAINER: &str = "meshctl project <packages@meshctl.invalid>";

/// Where each shell looks for completions, below `share`.
const COMPLETIONS: [(&str, &str); 3] = [
    ("bash", "bash-completion/completions/meshctl"),
    ("zsh", "zsh/site-functions/_meshctl"),
    ("fish", "fish/vendor_completions.d/meshctl.fish"),
];

#[derive(Clone, Copy)]
pub enum Artifact {
    Tarball,
    DebugSymbols,
    Deb,
    Rpm,
    Image,
}

impl Artifact {
    pub fn path(self, arch: Arch) -> PathBuf {
        let debian = arch.debian();
        let machine = arch.machine();
        directory().join(match self {
            Self::Tarball => format!("meshctl-{VERSION}-linux-{debian}.tar.gz"),
            Self::DebugSymbols => format!("meshctl-{VERSION}-linux-{debian}.debug"),
            Self::Deb => format!("meshctl_{VERSION}-1_{debian}.deb"),
            Self::Rpm => format!("meshctl-{VERSION}-1.{machine}.rpm"),
            Self::Image => format!("meshctl-{VERSION}-linux-{debian}.oci.tar"),
        })
    }
}

pub fn directory() -> PathBuf {
    root().join("target/dist")
}

/// Makes the files for these architectures, or for all.
pub fn run(architectures: &[Arch]) -> Result<()> {
    let architectures = if architectures.is_empty() { Arch::value_variants() } else { architectures };
    if architectures.iter().any(|arch| *arch != Arch::HOST) {
        eprintln!(
            "each architecture is a build of its own; `--arch {}` makes only this machine's",
            Arch::HOST.debian()
        );
    }
    let native = build::release(Arch::HOST)?;
    let work = empty_directory(root().join("target/dist-work"))?;
    let share = work.join("share");
    write_shared_files(&native, &share)?;
    empty_directory(directory())?;
    for &arch in architectures {
        let binary = if arch == Arch::HOST { native.clone() } else { build::release(arch)? };
        let release = Release { arch, stage: work.join(arch.debian()), time: commit_time()? };
        release.stage(&binary, &share)?;
        copy(&binary.with_extension("debug"), &Artifact::DebugSymbols.path(arch))?;
        release.tarball()?;
        release.deb()?;
        release.rpm()?;
        image::write(&release)?;
        println!("{}: the stripped binary has {:.1} MB", arch.debian(), fs::metadata(&binary)?.len() as f64 / 1e6);
    }
    drop_in::write(&work.join("drop-in"), &directory(), &commit_time()?)?;
    copy(&root().join("packaging/install.sh"), &directory().join("install.sh"))?;
    copy(&share.join("doc/meshctl").join(SBOM), &directory().join(format!("meshctl-{VERSION}.cdx.json")))?;
    write_checksums()
}

fn maintainer() -> String {
    std::env::var("MESHCTL_MAINTAINER").ok().filter(|name| !name.is_empty()).unwrap_or_else(|| MAINTAINER.to_owned())
}

fn sha256(file: &Path) -> Result<String> {
    Ok(hex::encode(Sha256::digest(fs::read(file).with_context(|| format!("failed to read {}", file.display()))?)))
}

/// What is the same for all architectures: man pages, completions, licences and the SBOM.
fn write_shared_files(meshctl: &Path, share: &Path) -> Result<()> {
    let pages = empty_directory(share.join("man/man1"))?;
    call(Command::new(meshctl).arg("man").arg(&pages).stdout(Stdio::null()))?;
    for (shell, file) in COMPLETIONS {
        let file = share.join(file);
        fs::create_dir_all(file.parent().context("a file without a directory")?)?;
        fs::write(file, netns::run(Command::new(meshctl).args(["completion", shell]))?)?;
    }
    let doc = share.join("doc/meshctl");
    ["LICENSE", "CHANGELOG.md"].iter().try_for_each(|file| copy(&root().join(file), &doc.join(file)))?;
    // The manual refers to these. Only tracked files are taken, so that no token or key that lies among them is shipped.
    let listing = ["ls-files", "-z", "deploy/bgp", "deploy/grafana", "deploy/prometheus", "examples"];
    for file in crate::workspace::git_paths(&listing)? {
        copy(&root().join(&file), &share.join("meshctl").join(file))?;
    }
    let crates = third_party::crates()?;
    fs::write(doc.join("THIRD-PARTY-NOTICES"), notices::collect(&crates)?)?;
    let sbom = sbom::document(&crates, &sbom::Toolchain::of_this_machine()?);
    fs::write(doc.join(SBOM), serde_json::to_string_pretty(&sbom)?)?;
    call(Command::new("gzip").args(["-9nr"]).arg(pages))
}

/// The time of the last commit, which every file gets, so that packing the same binary twice gives the same bytes.
fn commit_time() -> Result<String> {
    let from_git = || netns::run(Command::new("git").args(["log", "-1", "--format=%ct"]));
    let time = std::env::var("SOURCE_DATE_EPOCH").or_else(|_| from_git());
    Ok(time.context("failed to read the time of the last commit: set SOURCE_DATE_EPOCH")?.trim().to_owned())
}

struct Release {
    arch: Arch,
    /// A copy of packaging/, with the packages' contents under root/.
    stage: PathBuf,
    time: String,
}

impl Release {
    fn stage(&self, binary: &Path, share: &Path) -> Result<()> {
        copy_directory(&root().join("packaging"), &self.stage)?;
        copy(binary, &self.stage.join("root/usr/bin/meshctl"))?;
        copy_directory(share, &self.stage.join("root/usr/share"))?;
        copy_directory(&self.stage.join("systemd"), &self.stage.join("root/usr/lib/systemd/system"))?;
        copy_directory(&self.stage.join("etc"), &self.stage.join("root/etc/meshctl"))?;
        let maintainer = maintainer();
        let manifest = fs::read_to_string(self.stage.join("packages.toml"))?;
        let manifest = manifest.replace("@VERSION@", VERSION).replace("@MAINTAINER@", &maintainer);
        fs::write(self.stage.join("Cargo.toml"), manifest)?;
        let date = netns::run(Command::new("date").args(["-Ru", "-d", &format!("@{}", self.time)]))?;
        let entry = format!("meshctl ({VERSION}-1) stable; urgency=medium\n\n  * See changelog.gz.\n");
        Ok(fs::write(self.stage.join("changelog"), format!("{entry}\n -- {maintainer}  {date}"))?)
    }

    /// The tarball unpacks into /usr/local, so its units name the binary there.
    fn tarball(&self) -> Result<()> {
        let name = format!("meshctl-{VERSION}-linux-{}", self.arch.debian());
        let tree = self.stage.join(&name);
        copy_directory(&self.stage.join("root/usr"), &tree)?;
        copy_directory(&self.stage.join("etc"), &tree.join("share/doc/meshctl/examples"))?;
        for firewall in ["ufw", "firewalld"] {
            copy_directory(&self.stage.join(firewall), &tree.join("share/doc/meshctl/examples").join(firewall))?;
        }
        for unit in fs::read_dir(tree.join("lib/systemd/system"))? {
            let unit = unit?.path();
            fs::write(&unit, fs::read_to_string(&unit)?.replace("/usr/bin/meshctl", "/usr/local/bin/meshctl"))?;
        }
        call(self.tar(&self.stage, &Artifact::Tarball.path(self.arch)).args(["--gzip", &name]))
    }

    /// A tar command whose output does not depend on who runs it, or when.
    fn tar(&self, from: &Path, archive: &Path) -> Command {
        let mut tar = Command::new("tar");
        tar.args(["--create", "--sort=name", "--owner=0", "--group=0", "--numeric-owner", "--mode=u+w,go-w,a+rX"]);
        tar.arg(format!("--mtime=@{}", self.time)).arg("--file").arg(archive).arg("--directory").arg(from);
        tar
    }

    /// Debian wants documents compressed, the licence by reference, and zsh's completions in a directory of its own.
    fn deb(&self) -> Result<()> {
        let share = self.stage.join("debian-share");
        copy_directory(&self.stage.join("root/usr/share"), &share)?;
        fs::remove_file(share.join("doc/meshctl/LICENSE"))?;
        fs::rename(share.join("doc/meshctl/CHANGELOG.md"), share.join("doc/meshctl/changelog"))?;
        call(Command::new("gzip").arg("-9nr").arg(share.join("doc")))?;
        fs::rename(share.join("zsh/site-functions"), share.join("zsh/vendor-completions"))?;
        let mut deb = self.packager("cargo-deb", CARGO_DEB)?;
        deb.args(["--no-build", "--no-strip", "--quiet", "--target", self.arch.triple(), "--output"]);
        call(deb.arg(Artifact::Deb.path(self.arch)))
    }

    fn rpm(&self) -> Result<()> {
        let mut rpm = self.packager("cargo-generate-rpm", CARGO_GENERATE_RPM)?;
        call(rpm.args(["--arch", self.arch.machine(), "--output"]).arg(Artifact::Rpm.path(self.arch)))
    }

    fn packager(&self, name: &str, version: &str) -> Result<Command> {
        let mut packager = Command::new(setup::cargo_tool(name, version)?);
        packager.current_dir(&self.stage).env("SOURCE_DATE_EPOCH", &self.time).stdout(Stdio::null());
        Ok(packager)
    }
}

fn copy_directory(from: &Path, to: &Path) -> Result<()> {
    fs::create_dir_all(to)?;
    call(Command::new("cp").arg("-rT").args([from, to]))
}

fn write_checksums() -> Result<()> {
    let mut files: Vec<PathBuf> = fs::read_dir(directory())?.flatten().map(|entry| entry.path()).collect();
    files.sort();
    let mut sums = String::new();
    for file in &files {
        let name = file.file_name().unwrap_or_default().to_string_lossy();
        sums += &format!("{}  {name}\n", sha256(file)?);
        println!("{:7.1} MB  target/dist/{name}", fs::metadata(file)?.len() as f64 / 1e6);
    }
    Ok(fs::write(directory().join("SHA256SUMS"), sums)?)
}
