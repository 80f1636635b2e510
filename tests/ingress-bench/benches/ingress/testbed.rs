//! The surroundings of a run: network namespace, cores, files, certificate and child processes.

use anyhow::{Context, Result, ensure};
use bench_report::node::{AGENT_CORE, SERVER_CORE, enter_network};
use bench_report::{on_core, pin_thread};
use nix::sched::{CloneFlags, setns};
use nix::sys::resource::{Resource, getrlimit, setrlimit};
use rustls::pki_types::CertificateDer;
use std::fs::{self, File};
use std::net::TcpStream;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use tempfile::TempDir;
use tokio::runtime::Runtime;
use tokio::signal::unix::{SignalKind, signal};
use tokio::task::JoinHandle;
use wait::{Limit, try_wait_for};

pub const PROXY_CORE: usize = AGENT_CORE;
/// The core of the load generator, the origin and this program.
pub const LOAD_CORE: usize = SERVER_CORE;

/// Server names: proxied as HTTP/1.1, proxied as gRPC, and passed through.
pub const WEB_HOST: &str = "web.test";
pub const GRPC_HOST: &str = "grpc.test";
pub const PASSTHROUGH_HOST: &str = "passthrough.test";

const SYSCTLS: [(&str, &str); 3] = [
    // Sockets in TIME_WAIT would exhaust the ports, and slow down the contender that comes next.
    ("ipv4/tcp_max_tw_buckets", "0"),
    // Above all listening ports.
    ("ipv4/ip_local_port_range", "20000 65000"),
    ("core/somaxconn", "4096"),
];

pub struct Testbed {
    directory: TempDir,
    netns: File,
    pub certificate: CertificateDer<'static>,
    /// Has one worker thread, on the load's core.
    pub runtime: Runtime,
    interrupt: JoinHandle<()>,
}

/// A child process that is killed when this is dropped.
pub struct Process(Child);

impl Testbed {
    /// Moves this thread, and all that it starts, into a new network namespace and onto the load's core.
    pub fn enter() -> Result<Self> {
        enter_network().context("failed to create a network namespace; run this as root")?;
        let netns = File::open("/proc/thread-self/ns/net")?;
        for (key, value) in SYSCTLS {
            fs::write(format!("/proc/sys/net/{key}"), value).with_context(|| format!("failed to set net/{key}"))?;
        }
        let (_, files_max) = getrlimit(Resource::RLIMIT_NOFILE)?;
        setrlimit(Resource::RLIMIT_NOFILE, files_max, files_max)?;
        pin_thread(LOAD_CORE)?;
        let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build()?;
        let interrupt = watch_signals(&runtime)?;
        let key = rcgen::KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256)?;
        let signed =
            rcgen::CertificateParams::new([WEB_HOST, PASSTHROUGH_HOST].map(str::to_owned))?.self_signed(&key)?;
        let certificate = signed.der().clone();
        let testbed = Self { directory: tempfile::tempdir()?, netns, certificate, runtime, interrupt };
        fs::create_dir(testbed.path("certificates"))?;
        fs::write(testbed.pem(), signed.pem() + &key.serialize_pem())?;
        Ok(testbed)
    }

    /// Moves this thread back into this testbed's network namespace. Each node needs a testbed of its own.
    pub fn switch_to(&self) -> Result<()> {
        setns(&self.netns, CloneFlags::CLONE_NEWNET).context("failed to enter a network namespace")
    }

    pub fn directory(&self) -> &Path {
        self.directory.path()
    }

    pub fn path(&self, name: &str) -> PathBuf {
        self.directory().join(name)
    }

    /// The certificate and key that all servers use.
    pub fn pem(&self) -> PathBuf {
        self.path("certificates/web.pem")
    }

    pub fn write(&self, name: &str, content: impl AsRef<[u8]>) -> Result<PathBuf> {
        let path = self.path(name);
        fs::write(&path, content).with_context(|| format!("failed to write {}", path.display()))?;
        Ok(path)
    }

    /// Fails after a signal to stop. The run then ends in order, because the ingress would outlive a killed parent.
    pub fn check_interrupt(&self) -> Result<()> {
        ensure!(!self.interrupt.is_finished(), "interrupted");
        Ok(())
    }
}

impl Process {
    /// Starts a server, and waits until it listens on `port`.
    pub fn start(core: usize, program: &str, flags: &[&str], config: &Path, port: u16) -> Result<Self> {
        let child = on_core(core, program).args(flags).arg(config).stdin(Stdio::null()).stdout(Stdio::null()).spawn();
        let mut process = Self(child.with_context(|| format!("failed to start {program}"))?);
        let what = format!("{program} to listen on port {port}; see its output above");
        let is_listening = try_wait_for(&what, Limit::secs(60), || {
            if TcpStream::connect(("127.0.0.1", port)).is_ok() {
                return Some(true);
            }
            let is_running = matches!(process.0.try_wait(), Ok(None));
            (!is_running).then_some(false)
        })?;
        ensure!(is_listening, "{program} has exited; see its output above");
        Ok(process)
    }

    pub fn pid(&self) -> u32 {
        self.0.id()
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        // It may have exited already.
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// Runs a command that must succeed, and returns what it printed.
pub fn output(command: &mut Command) -> Result<String> {
    let output = command.output().with_context(|| format!("failed to run {command:?}"))?;
    let text = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
    ensure!(output.status.success(), "{command:?} failed:\n{text}");
    Ok(text)
}

/// The rest of the first line that starts with `label`.
pub fn after<'a>(text: &'a str, label: &str) -> Result<&'a str> {
    let rest = text.lines().find_map(|line| line.strip_prefix(label));
    rest.map(str::trim).with_context(|| format!("no line starts with `{label}`"))
}

fn watch_signals(runtime: &Runtime) -> Result<JoinHandle<()>> {
    let _context = runtime.enter();
    let mut interrupt = signal(SignalKind::interrupt())?;
    let mut terminate = signal(SignalKind::terminate())?;
    Ok(runtime.spawn(async move {
        tokio::select! {
            _ = interrupt.recv() => {}
            _ = terminate.recv() => {}
        }
    }))
}
