//! Container engines for the tests: started in a temporary directory when the first test needs one, and
//! removed at the end.

use drivers::{Docker, DockerOptions, Driver};
use model::Plugin;
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use std::fs;
use std::os::unix::fs::symlink;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::{OnceLock, mpsc};
use std::time::Duration;
use wait::{Limit, try_wait_for, wait_for};

/// The image for all test containers.
pub const IMAGE: &str = "localhost/lab:1";

const APPLETS: [&str; 37] = [
    "cat", "chroot", "cp", "cut", "dd", "df", "echo", "env", "expr", "false", "grep", "head", "hostname", "id", "kill",
    "ls", "mkdir", "mknod", "mount", "nproc", "printf", "ps", "pwd", "readlink", "sed", "seq", "setsid", "sh", "sleep",
    "stat", "stty", "tail", "test", "touch", "true", "wc", "yes",
];

pub fn docker() -> Docker {
    known(Docker::new(Plugin::Docker, options(Plugin::Docker, &docker_socket())))
}

/// Checks the engine's state first, as an agent does before it uses a driver.
fn known(driver: Docker) -> Docker {
    let status = driver.fingerprint();
    assert!(status.healthy, "{status:?}");
    driver
}

pub fn docker_socket() -> PathBuf {
    static SOCKET: OnceLock<PathBuf> = OnceLock::new();
    SOCKET.get_or_init(|| start_docker(&scratch("docker"), &[]).0).clone()
}

/// Returns the engine's socket, and the process to end it with.
fn start_docker(dir: &Path, options: &[&str]) -> (PathBuf, Pid) {
    let at = |name: &str| dir.join(name).display().to_string();
    let socket = dir.join("sock");
    let host = format!("unix://{}", socket.display());
    let data = at("data");
    let exec = at("exec");
    let pid = at("pid");
    let places = ["--data-root", &data, "--exec-root", &exec, "-p", &pid, "-H", &host];
    let daemon = [&["dockerd"], &places[..], &["--iptables=false", "--bridge=none"], options].concat();
    let watchdog = start(dir, &daemon, &socket);
    import(&["docker", "-H", &host, "import", "-", IMAGE]);
    (socket, watchdog)
}

/// An engine for a single test, which can be stopped.
pub struct OwnDocker {
    dir: PathBuf,
    pub socket: PathBuf,
    watchdog: Pid,
}

impl OwnDocker {
    pub fn start(name: &str, options: &[&str]) -> Self {
        let dir = scratch(name);
        let (socket, watchdog) = start_docker(&dir, options);
        fs::write(dir.join(RETURNS), "").expect("writes");
        Self { dir, socket, watchdog }
    }

    pub fn driver(&self) -> Docker {
        known(Docker::new(Plugin::Docker, options(Plugin::Docker, &self.socket)))
    }

    /// Kills the engine, so that it cannot notify its containers.
    pub fn take_away(&self) {
        fs::write(self.dir.join(AWAY), "").expect("writes");
        let pid = fs::read_to_string(self.dir.join("pid")).expect("runs").trim().parse().expect("a number");
        kill(Pid::from_raw(pid), Signal::SIGKILL).expect("kills");
        while UnixStream::connect(&self.socket).is_ok() {
            std::thread::sleep(Duration::from_millis(5));
        }
    }

    pub fn bring_back(&self) {
        fs::remove_file(self.dir.join(AWAY)).expect("was away");
        await_socket(&self.dir, &self.socket);
    }

    /// Lists all containers, running or not.
    pub fn containers(&self) -> String {
        let host = format!("unix://{}", self.socket.display());
        let listed = Command::new("docker").args(["-H", &host, "ps", "--all"]).output().expect("runs");
        assert!(listed.status.success(), "{}", String::from_utf8_lossy(&listed.stderr));
        String::from_utf8_lossy(&listed.stdout).lines().skip(1).collect::<Vec<_>>().join("\n")
    }
}

impl Drop for OwnDocker {
    fn drop(&mut self) {
        let _ = kill(self.watchdog, Signal::SIGTERM);
        let _ = try_wait_for("the watchdog to clean up", Limit::secs(30).every_ms(20), || !self.dir.exists());
        // If containerd is killed while it starts containers, their shims are left without any.
        for pid in crate::common::pids(&format!("{}/exec/containerd", self.dir.display())) {
            let _ = kill(Pid::from_raw(pid), Signal::SIGKILL);
        }
    }
}

pub fn podman() -> Docker {
    known(Docker::new(Plugin::Podman, options(Plugin::Podman, &podman_socket())))
}

pub fn podman_socket() -> PathBuf {
    static SOCKET: OnceLock<PathBuf> = OnceLock::new();
    let socket = SOCKET.get_or_init(|| {
        let dir = scratch("podman");
        let socket = dir.join("sock");
        let root = dir.join("root").display().to_string();
        let run = dir.join("run").display().to_string();
        let address = format!("unix://{}", socket.display());
        let tmp = dir.join("tmp").display().to_string();
        // By default Podman raises limits, which is not permitted on every machine that runs tests.
        fs::write(
            dir.join("containers.conf"),
            "[containers]\ndefault_ulimits = [\"nofile=1024:1024\", \"nproc=4096:4096\"]\n",
        )
        .expect("writes");
        let podman = [
            "podman",
            "--root",
            &root,
            "--runroot",
            &run,
            "--tmpdir",
            &tmp,
            "--cgroup-manager",
            "cgroupfs",
            "--runtime",
            "runc",
        ];
        let service = ["system", "service", "--time", "0", &address];
        start(&dir, &[&podman[..], &service].concat(), &socket);
        import(&[&podman[..], &["import", "-", IMAGE]].concat());
        socket
    });
    socket.clone()
}

pub fn options(plugin: Plugin, socket: &Path) -> DockerOptions {
    let images = socket.with_file_name("images");
    DockerOptions { socket: socket.to_owned(), ..DockerOptions::new(plugin, images) }
}

/// A directory named after this process. Leftovers of killed runs are removed first.
fn scratch(engine: &str) -> PathBuf {
    let top = std::env::temp_dir();
    let prefix = format!("meshctl-{engine}-");
    for entry in fs::read_dir(&top).expect("lists").flatten() {
        let name = entry.file_name().into_string().unwrap_or_default();
        let owner = name.strip_prefix(&prefix).and_then(|pid| pid.parse::<u32>().ok());
        if owner.is_some_and(|pid| !Path::new(&format!("/proc/{pid}")).exists()) {
            let _ = fs::remove_dir_all(entry.path());
        }
    }
    let dir = top.join(format!("{prefix}{}", std::process::id()));
    fs::create_dir_all(&dir).expect("makes");
    dir
}

/// An engine that has ended is restarted if the first of these files exists, but not before the second
/// one is removed.
const RETURNS: &str = "returns";
const AWAY: &str = "away";

/// A shell script that runs the engine. The kernel notifies it when the test process ends, and it then
/// stops the engine and cleans up. Pid files of a killed engine are deleted, because other processes
/// may have these ids by now.
const WATCHDOG: &str = r#"dir=$1; shift; over=; trap 'over=1; kill $pid' TERM
while rm -f $dir/pid $dir/exec/containerd/containerd.pid; "$@" >>$dir/log 2>&1 & pid=$!; do
    while kill -0 $pid 2>/dev/null; do wait $pid; done
    test -e $dir/returns || break
    while test -z "$over" && test -e $dir/away; do sleep 0.05; done
    test -z "$over" || break
done
for m in $(grep -o "$dir[^ ]*" /proc/self/mounts | sort -r); do umount -l $m; done; rm -rf "$dir""#;

/// Starts the script and returns its process.
fn start(dir: &Path, daemon: &[&str], socket: &Path) -> Pid {
    // The script removes the log when the engine ends.
    let log = fs::File::options().create(true).append(true).read(true).open(dir.join("log")).expect("opens");
    let mut command = Command::new("setpriv");
    command.args(["--pdeathsig", "TERM", "sh", "-c", WATCHDOG, "sh"]).arg(dir).args(daemon);
    command
        // Podman's conmon leaves a file there when a container runs out of memory.
        .current_dir(dir)
        .env("CONTAINERS_CONF", dir.join("containers.conf"))
        .env_remove("CARGO")
        .stdin(Stdio::null())
        .stdout(Stdio::null())
        .stderr(Stdio::null());
    // The signal is sent when the thread that started the process ends, so this thread lives as long as
    // the tests.
    let (started, watchdog) = mpsc::channel();
    std::thread::spawn(move || {
        let mut engine = command.spawn().expect("setpriv of util-linux");
        let _ = started.send(engine.id());
        let _ = engine.wait();
    });
    await_socket(dir, socket);
    assert!(ping(socket).is_ok(), "the engine has ended:\n{}", std::io::read_to_string(log).unwrap_or_default());
    Pid::from_raw(watchdog.recv().expect("was started").cast_signed())
}

/// Docker listens before it has started, and answers afterwards.
fn ping(socket: &Path) -> std::io::Result<()> {
    use std::io::{Read, Write};
    let mut stream = UnixStream::connect(socket)?;
    stream.write_all(b"GET /_ping HTTP/1.0\r\n\r\n")?;
    stream.read_exact(&mut [0])
}

fn await_socket(dir: &Path, socket: &Path) {
    // These tests also run on an emulated processor.
    wait_for("the engine to start (apt-get install docker.io podman)", Limit::secs(120).every_ms(20), || {
        UnixStream::connect(socket).map_err(|_| fs::read_to_string(dir.join("log")).unwrap_or_default())
    });
}

/// Imports an image with busybox, links for its commands, and some users.
fn import(command: &[&str]) {
    let dir = tempfile::tempdir().expect("dir");
    let root = dir.path();
    for name in ["bin", "etc", "tmp", "root"] {
        fs::create_dir(root.join(name)).expect("makes");
    }
    test_images::programs::copy_busybox(root);
    for name in APPLETS {
        symlink("busybox", root.join("bin").join(name)).expect("links");
    }
    let passwd = "root:x:0:0::/root:/bin/sh\ndaemon:x:1:1::/:/bin/sh\nweb:x:33:34::/:/bin/sh\n";
    fs::write(root.join("etc/passwd"), passwd).expect("writes");
    fs::write(root.join("etc/group"), "root:x:0:\n").expect("writes");
    let mut tar =
        Command::new("tar").arg("-C").arg(root).args(["-c", "."]).stdout(Stdio::piped()).spawn().expect("tar");
    let from = tar.stdout.take().expect("is piped");
    let done = Command::new(command[0]).args(&command[1..]).stdin(from).output().expect("runs");
    assert!(done.status.success() && tar.wait().expect("waits").success(), "{}", String::from_utf8_lossy(&done.stderr));
}
