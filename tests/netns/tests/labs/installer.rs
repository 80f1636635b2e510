//! packaging/install.sh on a machine of its own, whose /etc/meshctl, /usr/local and /var/lib are directories of the lab
//! and whose systemctl only records what it is asked. `cargo xtask acceptance systemd` runs it under the real one.

use anyhow::{Result, ensure};
use netns::{Lab, Machine, artifacts};
use std::fs;
use std::net::TcpListener;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::Command;

const SYSTEMCTL: &str = r#"#!/bin/sh
[ "$1" != --quiet ] || shift
case $1 in
is-enabled) grep -qx "enable $2" /var/lib/calls 2>/dev/null ;;
is-active) grep -qx "start $2" /var/lib/calls 2>/dev/null ;;
*) echo "$*" >>/var/lib/calls ;;
esac"#;

const ENTER: &str = r#"set -e
mount -t overlay overlay -o "lowerdir=/etc,upperdir=$PWD/root/etc,workdir=$PWD/overlay" /etc
mount --bind root/local /usr/local
mount --bind root/lib /var/lib
mount -t tmpfs run /run
mkdir -p /run/systemd/system "$PWD"
mount --no-canonicalize --bind . "$PWD"
exec sh "$0""#;

type Settings<'a> = &'a [(&'a str, &'a str)];

struct Host {
    machine: Machine,
    lab: Lab,
}

impl Host {
    fn set_up() -> Result<Host> {
        let lab = Lab::new("install")?;
        let machine = lab.machine("m")?;
        for line in ["link add eth0 type veth", "address add 10.9.0.5/24 dev eth0", "link set eth0 up"] {
            machine.sh(&format!("ip {line}"))?;
        }
        machine.sh("ip route add default via 10.9.0.1")?;
        let host = Host { machine, lab };
        for directory in ["root/etc", "root/local", "root/lib", "overlay", "bin"] {
            fs::create_dir_all(host.path(directory))?;
        }
        program(&host.path("bin/systemctl"), SYSTEMCTL)?;
        host.publish("first")?;
        Ok(host)
    }

    fn path(&self, name: &str) -> PathBuf {
        self.lab.dir().join(name)
    }

    /// Makes a release whose binary is a script that runs the real one.
    fn publish(&self, version: &str) -> Result<()> {
        program(
            &self.path("release/m/bin/meshctl"),
            &format!("#!/bin/sh\n# {version}\nexec {} \"$@\"", artifacts::binary()),
        )?;
        program(&self.path("release/m/lib/systemd/system/meshctl.service"), "[Service]")?;
        program(&self.path("release/m/share/man/man1/meshctl.1"), "page")?;
        let pack =
            "for a in amd64 arm64; do tar -czf meshctl-1.0.0-linux-$a.tar.gz m; done; sha256sum *.gz >SHA256SUMS";
        netns::run(Command::new("sh").args(["-ec", pack]).current_dir(self.path("release"))).map(drop)
    }

    /// Returns what it printed, or its complaint as the error.
    fn install(&self, settings: Settings<'_>) -> Result<String> {
        self.run_script(&artifacts::repository_file("packaging/install.sh"), settings)
    }

    fn run_script(&self, script: &str, settings: Settings<'_>) -> Result<String> {
        let mut command = self.machine.command(&["unshare", "--mount", "sh", "-c", ENTER, script]);
        command.current_dir(self.lab.dir()).env("MESHCTL_URL", self.path("release")).envs(settings.iter().copied());
        netns::run(command.env("PATH", format!("{}:/usr/sbin:/usr/bin:/sbin:/bin", self.path("bin").display())))
    }

    /// Every file and directory that the installer may touch, with its inode and time.
    fn state(&self) -> Result<String> {
        netns::run(Command::new("find").arg(self.path("root")).args(["-mindepth", "2", "-printf", "%P %i %T@ %m\n"]))
    }

    fn read(&self, file: &str) -> Result<String> {
        Ok(fs::read_to_string(self.path("root").join(file))?)
    }

    fn refuses(&self, settings: Settings<'_>, complaint: &str) -> Result<()> {
        let before = self.state()?;
        let result = self.install(settings).map_err(|error| error.to_string());
        ensure!(result.as_ref().is_err_and(|error| error.contains(complaint)), "not {complaint:?}, but {result:?}");
        ensure!(self.state()? == before, "it changed files before it said {complaint:?}");
        Ok(())
    }

    /// As [`Self::refuses`], while `name ARGUMENT` prints `answer`.
    fn refuses_if(&self, [name, argument, answer]: [&str; 3], complaint: &str) -> Result<()> {
        let file = self.path("bin").join(name);
        program(&file, &format!("#!/bin/sh\n[ \"$1\" = {argument} ] && echo {answer} || /usr/bin/{name} \"$@\""))?;
        self.refuses(&[], complaint)?;
        Ok(fs::remove_file(file)?)
    }
}

fn program(path: &Path, text: &str) -> Result<()> {
    fs::create_dir_all(path.parent().unwrap_or(path))?;
    // By another process: while one of this process's threads has it open, a child of another could not run it.
    netns::run(Command::new("sh").args(["-c", "printf '%s\\n' \"$1\" >\"$0\""]).arg(path).arg(text))?;
    Ok(fs::set_permissions(path, fs::Permissions::from_mode(0o755))?)
}

#[test]
#[ignore = "needs lab"]
fn bad_input_stops_the_installer_before_it_changes_anything() -> Result<()> {
    let mut host = Host::set_up()?;
    host.refuses_if(["id", "-u", "1000"], "needs root")?;
    host.refuses_if(["uname", "-m", "riscv64"], "architecture riscv64 is not supported")?;
    host.refuses(&[("MESHCTL_ROLE", "master")], "invalid MESHCTL_ROLE")?;
    host.refuses(&[("MESHCTL_UPGRADE", "maybe")], "invalid MESHCTL_UPGRADE")?;
    host.refuses(&[("MESHCTL_UPGRADE", "1")], "to upgrade")?;
    host.refuses(&[("MESHCTL_SERVERS", "10.9.0.1"), ("MESHCTL_JOIN_TOKEN", "mesh1.cut")], "missing or incomplete")?;
    host.refuses(&[("MESHCTL_SERVERS", "a\"]\n}")], "invalid MESHCTL_SERVERS")?;
    host.refuses(&[("MESHCTL_SERVERS", "a:b:c"), ("MESHCTL_ROLE", "server")], "the settings are invalid")?;
    host.refuses(&[("MESHCTL_SERVERS", "a,b,c"), ("MESHCTL_ROLE", "server")], "64 hexadecimal digits")?;
    host.refuses(&[("MESHCTL_INTERFACE", "eth9")], "interface eth9 is missing")?;
    host.refuses(&[("MESHCTL_URL", "/no/such")], "failed to fetch /no/such/SHA256SUMS")?;

    let listener = host.machine.enter(|| TcpListener::bind("127.0.0.1:4647"))?.join();
    host.refuses(&[], "tcp port 4647 is in use")?;
    drop(listener);

    program(&host.path("root/lib/meshctl/server/raft.redb"), "")?;
    host.refuses(&[], "has data of an earlier installation")?;
    for arch in ["amd64", "arm64"] {
        fs::write(host.path(&format!("release/meshctl-1.0.0-linux-{arch}.tar.gz")), "damaged")?;
    }
    host.refuses(&[], "checksum mismatch")?;
    host.lab.passed();
    Ok(())
}

#[test]
#[ignore = "needs lab"]
fn the_kernel_is_judged_by_its_features_and_not_by_its_number() -> Result<()> {
    let mut host = Host::set_up()?;
    let token = format!("mesh1.{}", "A".repeat(66));
    let settings = [("MESHCTL_SERVERS", "10.9.0.1"), ("MESHCTL_JOIN_TOKEN", &token)];
    // `cargo xtask vm` checks that the real program prints such a line.
    program(
        &host.path("bin/meshctl"),
        "#!/bin/sh\necho 'kernel   problem  kernel 6.1 lacks sk_lookup programs'; exit 1",
    )?;
    host.refuses(
        &[settings[0], settings[1], ("MESHCTL_SKIP_DOWNLOAD", "1")],
        "lacks sk_lookup programs, which an agent",
    )?;
    program(
        &host.path("bin/meshctl"),
        "#!/bin/sh\necho 'bpf programs  problem  the kernel refuses a program'; exit 1",
    )?;
    host.refuses(&[settings[0], settings[1], ("MESHCTL_SKIP_DOWNLOAD", "1")], "refuses a program, which an agent")?;
    fs::remove_file(host.path("bin/meshctl"))?;

    program(&host.path("bin/uname"), "#!/bin/sh\n[ \"$1\" = -r ] && echo 5.14.0-570.el9 || /usr/bin/uname \"$@\"")?;
    host.install(&settings)?;
    host.lab.passed();
    Ok(())
}

#[test]
#[ignore = "needs lab"]
fn an_agent_is_installed_once_and_upgraded_only_on_request() -> Result<()> {
    let mut host = Host::set_up()?;
    let token = format!("mesh1.{}", "A".repeat(66));
    let settings = [("MESHCTL_SERVERS", "10.9.0.1, s2.example:4647,"), ("MESHCTL_JOIN_TOKEN", &token)];
    host.install(&settings)?;
    let config = host.read("etc/meshctl/agent.hcl")?;
    assert!(config.contains(r#"["10.9.0.1", "s2.example:4647"]"#) && config.contains("\"eth0\""), "{config}");
    assert_eq!(host.read("etc/meshctl/token")?.trim(), token);
    assert_eq!(fs::metadata(host.path("root/etc/meshctl/token"))?.permissions().mode() & 0o777, 0o600);
    assert_eq!(host.read("lib/calls")?, "daemon-reload\nenable meshctl\nstart meshctl\n");

    let installed = host.state()?;
    assert!(host.install(&settings)?.contains("nothing changed"));
    assert_eq!(host.state()?, installed);
    host.refuses(&[("MESHCTL_SERVERS", "10.9.0.2"), settings[1]], "agent.hcl has other settings")?;

    host.publish("second")?;
    host.refuses(&settings, "set MESHCTL_UPGRADE=1")?;
    host.install(&[("MESHCTL_UPGRADE", "1")])?;
    assert!(host.read("local/bin/meshctl")?.contains("second"));
    assert_eq!(host.read("etc/meshctl/agent.hcl")?, config);
    assert!(host.read("lib/calls")?.ends_with("try-restart meshctl-server meshctl\n"));
    host.lab.passed();
    Ok(())
}

#[test]
#[ignore = "needs lab"]
fn servers_expect_as_many_as_are_named() -> Result<()> {
    let mut host = Host::set_up()?;
    let secret = "ab".repeat(32);
    host.install(&[("MESHCTL_ROLE", "server"), ("MESHCTL_SERVERS", "a,b,c"), ("MESHCTL_JOIN_TOKEN", &secret)])?;
    let config = host.read("etc/meshctl/server.hcl")?;
    assert!(config.contains("bootstrap_expect = 3") && config.contains("\"10.9.0.5\""), "{config}");
    assert_eq!(host.read("etc/meshctl/secret")?.trim(), secret);
    assert!(!host.path("root/etc/meshctl/agent.hcl").exists());
    host.lab.passed();
    Ok(())
}

#[test]
#[ignore = "needs lab"]
fn the_installer_of_a_published_release_downloads_from_it() -> Result<()> {
    const URL: &str = "http://127.0.0.1:8080/published";
    let mut host = Host::set_up()?;
    let packaging = artifacts::repository_file("packaging");
    let shell = |line: &str| netns::run(Command::new("sh").args(["-ec", line, &packaging]).current_dir(host.lab.dir()));
    for arch in ["amd64", "arm64"] {
        shell(&format!(
            "mkdir {arch}; cd {arch}; cp ../release/*-{arch}.tar.gz \"$0/install.sh\" .; sha256sum * >SHA256SUMS"
        ))?;
    }
    let merge = |version: &str| shell(&format!("\"$0/merge-release.sh\" {version} {URL} published amd64 arm64"));
    assert!(merge("1.0.1").unwrap_err().to_string().contains("amd64 has no files of 1.0.1"));
    merge("1.0.0")?;
    assert_eq!(shell("cd published; sha256sum --check SHA256SUMS")?.lines().count(), 3);

    let directory = host.lab.dir().display().to_string();
    let _server =
        host.lab.spawn(&host.machine, "httpd", &["busybox", "httpd", "-f", "-p", "8080", "-h", &directory])?;
    let download = format!("curl -fsS -o {directory}/install.sh {URL}/install.sh");
    netns::wait_for("the web server", netns::cluster::START_TIMEOUT, || host.machine.sh(&download).map(Some))?;
    let secret = "ab".repeat(32);
    let settings = [
        ("MESHCTL_URL", ""),
        ("MESHCTL_ROLE", "server"),
        ("MESHCTL_SERVERS", "a,b,c"),
        ("MESHCTL_JOIN_TOKEN", &secret),
    ];
    host.run_script("install.sh", &settings)?;
    assert!(host.read("local/bin/meshctl")?.contains("first"));
    host.lab.passed();
    Ok(())
}
