//! `cargo xtask bench ingress`: compares this proxy with nginx and HAProxy, alternating in a single run
//! with the same requests.
//!
//! ```text
//!   wrk ──> proxy, one thread on one core ──> nginx that answers 1 KB        client and server share the other core
//! ```
//!
//! Each proxy passes the client's address on to the server. Writes target/bench/ingress.json; the proxy
//! must reach 90 % of nginx's throughput.

use drivers::daemon::DaemonDir;
use ingress::{Options, Update};
use route_tags::{Instance, ServiceTags};
use std::collections::BTreeMap;
use std::error::Error;
use std::fs;
use std::net::{SocketAddr, TcpStream};
use std::path::Path;
use std::process::{Child, Command, ExitCode, Stdio};
use std::time::{Duration, Instant};

const ROUNDS: usize = 5;
const SECONDS: u32 = 2;
const CONNECTIONS: u32 = 64;
const BAR: f64 = 0.9;
const SERVER: u16 = 18_080;
const WAYS: [(&str, u16); 4] = [("meshctl", 18_081), ("nginx", 18_082), ("HAProxy", 18_083), ("direct", SERVER)];

fn main() -> ExitCode {
    // The proxy is this program, which starts itself.
    if let Some(code) = ingress::DAEMON.hidden_main(std::env::args_os()) {
        return code;
    }
    match run() {
        Ok(true) => ExitCode::SUCCESS,
        Ok(false) => ExitCode::FAILURE,
        Err(error) => {
            eprintln!("{error}");
            ExitCode::FAILURE
        }
    }
}

/// A process that is killed when this is dropped.
struct Process(Child);

impl Drop for Process {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// The proxy's directory; dropping this ends the proxy.
struct Served<'a>(&'a Path);

impl Drop for Served<'_> {
    fn drop(&mut self) {
        if let Err(error) = ingress::DAEMON.remove(self.0, Some(&node())) {
            eprintln!("{error}");
        }
    }
}

fn run() -> Result<bool, Box<dyn Error>> {
    let dir = tempfile::tempdir()?;
    let _servers =
        [nginx(dir.path(), "server", &server())?, nginx(dir.path(), "nginx", &balancer())?, haproxy(dir.path())?];
    let own = dir.path().join("ingress");
    let _ours = Served(&own);
    serve(&own)?;
    for (name, port) in WAYS {
        await_port(name, port)?;
    }
    let mut samples: BTreeMap<&str, Vec<Sample>> = BTreeMap::new();
    for round in 0..ROUNDS {
        for turn in 0..WAYS.len() {
            // The order changes each time, so that none is always the first after a pause.
            let (name, port) = WAYS[(turn + round) % WAYS.len()];
            samples.entry(name).or_default().push(measure(port)?);
        }
    }
    report(&samples)
}

/// Id of the node, which determines the name of the cgroup.
fn node() -> String {
    format!("bench{}", std::process::id())
}

fn serve(dir: &Path) -> Result<(), Box<dyn Error>> {
    let address = |port| SocketAddr::from(([127, 0, 0, 1], port));
    let options = Options { listen: address(WAYS[0].1), admin: address(18_084), ..Options::default() };
    // The proxy uses one thread per available core, and child processes inherit their parent's cores.
    Command::new("taskset").args(["-p", "-c", "0", &std::process::id().to_string()]).stdout(Stdio::null()).status()?;
    let daemon_dir = DaemonDir { directory: dir.to_owned(), node: node(), program: Some("/proc/self/exe".into()) };
    let daemon = ingress::client(daemon_dir, &options);
    let behind = vec![Instance { address: address(SERVER), weight: 1 }];
    let tags = ServiceTags {
        service: "web".to_owned(),
        tags: [("urlprefix-/".to_owned(), behind)].into(),
        ..ServiceTags::default()
    };
    let update = Update { generation: 1, is_full: true, services: vec![tags], ..Update::default() };
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    runtime.block_on(async { daemon.connect().await?.call(&update).await })?;
    Ok(())
}

const NGINX: &str = "daemon off; master_process off; error_log stderr;\nevents { worker_connections 4096; }\n";

fn server() -> String {
    let text = "x".repeat(1024);
    format!(
        "{NGINX}http {{ access_log off; keepalive_requests 10000000;\n  server {{ listen {SERVER} backlog=4096; location / {{ return 200 \"{text}\"; }} }} }}\n"
    )
}

fn balancer() -> String {
    let port = WAYS[1].1;
    format!(
        "{NGINX}http {{ access_log off; keepalive_requests 10000000;\n  \
         upstream web {{ server 127.0.0.1:{SERVER}; keepalive 256; keepalive_requests 10000000; }}\n  \
         server {{ listen {port} backlog=4096; location / {{ proxy_pass http://web; proxy_http_version 1.1;\n    \
         proxy_set_header Connection \"\"; proxy_set_header Host $http_host; proxy_set_header X-Real-Ip $remote_addr;\n    \
         proxy_set_header X-Forwarded-For $proxy_add_x_forwarded_for; proxy_set_header X-Forwarded-Proto $scheme;\n    \
         proxy_set_header X-Forwarded-Host $http_host; proxy_set_header X-Forwarded-Port $server_port; }} }} }}\n"
    )
}

fn nginx(dir: &Path, name: &str, config: &str) -> Result<Process, Box<dyn Error>> {
    let file = dir.join(format!("{name}.conf"));
    let paths = ["client_body", "proxy", "fastcgi", "uwsgi", "scgi"];
    let paths: String = paths.iter().map(|kind| format!("{kind}_temp_path {};\n", dir.display())).collect();
    // nginx deletes this file when it ends.
    let pid = dir.join(format!("{name}.pid"));
    fs::write(&file, format!("pid {};\n{}", pid.display(), config.replacen("http {", &format!("http {{ {paths}"), 1)))?;
    let core = if name == "server" { "1" } else { "0" };
    start(core, &["nginx", "-e", "stderr", "-c", &file.to_string_lossy()])
}

fn haproxy(dir: &Path) -> Result<Process, Box<dyn Error>> {
    let (file, port) = (dir.join("haproxy.cfg"), WAYS[2].1);
    let config = format!(
        "global\n  nbthread 1\n  maxconn 4096\ndefaults\n  mode http\n  option forwardfor\n  http-reuse always\n  \
         timeout connect 2s\n  timeout client 30s\n  timeout server 30s\nlisten web\n  bind 127.0.0.1:{port}\n  \
         http-request set-header X-Forwarded-Proto http\n  http-request set-header X-Real-Ip %[src]\n  \
         server a 127.0.0.1:{SERVER}\n"
    );
    fs::write(&file, config)?;
    start("0", &["haproxy", "-db", "-f", &file.to_string_lossy()])
}

fn start(core: &str, words: &[&str]) -> Result<Process, Box<dyn Error>> {
    let mut command = Command::new("taskset");
    Ok(Process(command.args(["-c", core]).args(words).stdout(Stdio::null()).stderr(Stdio::null()).spawn()?))
}

fn await_port(name: &str, port: u16) -> Result<(), Box<dyn Error>> {
    let until = Instant::now() + Duration::from_secs(10);
    while TcpStream::connect(("127.0.0.1", port)).is_err() {
        if Instant::now() > until {
            return Err(format!("{name} does not listen on port {port}").into());
        }
        std::thread::sleep(Duration::from_millis(20));
    }
    Ok(())
}

/// Requests per second; median and 99th percentile in milliseconds.
#[derive(Clone, Copy)]
struct Sample([f64; 3]);

fn measure(port: u16) -> Result<Sample, Box<dyn Error>> {
    let (connections, seconds) = (format!("-c{CONNECTIONS}"), format!("-d{SECONDS}s"));
    let url = format!("http://127.0.0.1:{port}/");
    let words = ["-c", "1", "wrk", "-t1", &connections, &seconds, "--latency", &url];
    let output = Command::new("taskset").args(words).output()?;
    let stdout = String::from_utf8_lossy(&output.stdout).into_owned();
    if stdout.contains("Non-2xx") || stdout.contains("Socket errors") {
        return Err(format!("not every request was answered: {stdout}").into());
    }
    let word = |key: &str| stdout.lines().find_map(|line| line.trim().strip_prefix(key)).map(str::trim);
    let figures =
        [word("Requests/sec:").and_then(|rate| rate.parse().ok()), word("50%").and_then(ms), word("99%").and_then(ms)];
    match figures {
        [Some(rate), Some(half), Some(most)] => Ok(Sample([rate, half, most])),
        _ => Err(format!("unexpected output of wrk: {stdout}").into()),
    }
}

fn ms(text: &str) -> Option<f64> {
    let scales = [("us", 0.001), ("ms", 1.0), ("s", 1000.0)];
    scales.iter().find_map(|(unit, scale)| Some(text.strip_suffix(unit)?.parse::<f64>().ok()? * scale))
}

fn median(samples: &[Sample], figure: usize) -> f64 {
    let mut values: Vec<f64> = samples.iter().map(|sample| sample.0[figure]).collect();
    values.sort_by(f64::total_cmp);
    values[values.len() / 2]
}

fn report(samples: &BTreeMap<&str, Vec<Sample>>) -> Result<bool, Box<dyn Error>> {
    let mut rows = serde_json::Map::new();
    println!("{:8} {:>12} {:>9} {:>9}", "", "requests/s", "p50 ms", "p99 ms");
    for (name, _) in WAYS {
        let [rate, half, most] = [0, 1, 2].map(|figure| median(&samples[name], figure));
        println!("{name:8} {rate:12.0} {half:9.2} {most:9.2}");
        rows.insert(
            name.to_owned(),
            serde_json::json!({ "requests_per_second": rate, "p50_ms": half, "p99_ms": most }),
        );
    }
    let ratio = median(&samples["meshctl"], 0) / median(&samples["nginx"], 0);
    let holds = ratio >= BAR;
    println!("requests/s: {ratio:.2} of nginx (bar: {BAR}) {}", if holds { "holds" } else { "MISSED" });
    let to = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../target/bench");
    fs::create_dir_all(&to)?;
    fs::write(to.join("ingress.json"), serde_json::to_vec_pretty(&rows)?)?;
    Ok(holds)
}
