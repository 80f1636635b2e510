//! `meshctl dev` on an unprepared machine: after one command and one job, the service answers at its address
//! and by name.

mod https;
mod local;
mod reduced;
mod releases;
mod web_editors;
mod web_objects;

use anyhow::{Context, Result, ensure};
use netns::browser::Browser;
use netns::{Lab, Machine, artifacts, wait_for};
use nix::sys::signal::Signal;
use std::net::UdpSocket;
use std::time::Duration;

const TIMEOUT: Duration = Duration::from_secs(30);
/// The server of another region.
const US: &str = "http://127.0.0.1:5646";

/// A service in the host's network, and a bridge allocation with a static port.
const HOST_NETWORK_JOB: &str = r#"
job "host" {
  group "host" {
    network {
      port "http" {}
    }
    service {
      name = "host"
      port = "http"
      tags = ["urlprefix-/host", "urlprefix-:8082 proto=tcp"]
    }
    task "server" {
      driver = "raw_exec"
      config {
        command = "/proc/self/exe"
        args    = ["example-server", "-port", "${NOMAD_PORT_http}"]
      }
    }
  }
  group "bridge" {
    network {
      mode = "bridge"
      port "http" {
        static = 8083
        to     = 80
      }
    }
    task "server" {
      driver = "exec"
      config {
        command = "/proc/self/exe"
        args    = ["example-server", "-port", "80"]
      }
    }
  }
}
"#;

struct Dev {
    machine: Machine,
    data_dir: String,
    pin_root: String,
    lab: Lab,
}

impl Dev {
    fn set_up() -> Result<Dev> {
        let lab = Lab::new("dev")?;
        let machine = lab.machine("m")?;
        let data_dir = lab.dir().join("m-dev").to_string_lossy().into_owned();
        let pin_root = lab.pin_root().to_string_lossy().into_owned();
        Ok(Dev { machine, data_dir, pin_root, lab })
    }

    fn start(&self) -> Result<netns::Process> {
        self.start_with(&[])
    }

    fn start_with(&self, flags: &[&str]) -> Result<netns::Process> {
        let binary = artifacts::binary();
        let words = [&*binary, "dev", "--region", "eu", "--data-dir", &self.data_dir, "--pin-root", &self.pin_root];
        self.lab.spawn(&self.machine, "dev", &[&words, flags].concat())
    }

    fn meshctl(&self, words: &[&str]) -> Result<String> {
        self.machine.run(&[&[&*artifacts::binary()], words].concat())
    }

    fn run_web(&self) -> Result<String> {
        wait_for("the node", TIMEOUT, || Ok(self.meshctl(&["node", "status"])?.contains("ready").then_some(())))?;
        let job = std::fs::read_to_string(artifacts::repository_file("examples/web.nomad.hcl"))?;
        let action =
            "action \"greet\" {\ncommand = \"/bin/sh\"\nargs = [\"-c\", \"echo hello from $NOMAD_TASK_NAME\"]\n}\n";
        let file = self.lab.dir().join("web.nomad.hcl");
        std::fs::write(&file, job.replace("task \"httpd\" {\n", &format!("task \"httpd\" {{\n{action}")))?;
        self.meshctl(&["job", "run", &file.to_string_lossy()])?;
        wait_for("two active backends", TIMEOUT, || {
            Ok((self.meshctl(&["route"])?.matches(" active ").count() == 2).then_some(()))
        })?;
        let vip = self.machine.run(&["dig", "+short", "-p", "8600", "@127.0.0.1", "web.cluster"])?;
        Ok(vip.trim().to_owned())
    }

    /// Exit code, output and errors, for commands that may fail.
    fn ask(&self, words: &[&str]) -> Result<(Option<i32>, String, String)> {
        let output = self.machine.command(&[&[&*artifacts::binary()], words].concat()).output()?;
        let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).trim().to_owned();
        Ok((output.status.code(), text(&output.stdout), text(&output.stderr)))
    }

    /// Runs commands in allocations and reads their files and logs. Only the node has these; the server
    /// forwards the requests.
    fn inspect_allocation(&self) -> Result<()> {
        let script = "echo in $NOMAD_TASK_NAME as $(id -u); echo oops >&2; exit 7";
        let ran = self.ask(&["alloc", "exec", "-job", "web", "sh", "-c", script])?;
        ensure!(ran == (Some(7), "in httpd as 65534".to_owned(), "oops".to_owned()), "alloc exec gave {ran:?}");
        let piped = format!("echo some words | {} alloc exec -job web /bin/busybox wc -w", artifacts::binary());
        let piped = self.machine.run(&["sh", "-c", &piped])?;
        ensure!(piped.trim() == "2", "what is piped in came out as {piped:?}");

        let acted = self.ask(&["job", "action", "-job", "web", "greet"])?;
        ensure!(acted == (Some(0), "hello from httpd".to_owned(), String::new()), "job action gave {acted:?}");

        let (_, listing, _) = self.ask(&["alloc", "fs", "-job", "web", "httpd/local/www"])?;
        ensure!(listing.ends_with("index.html"), "alloc fs listed {listing:?}");
        let (_, page, _) = self.ask(&["alloc", "fs", "-job", "web", "httpd/local/www/index.html"])?;
        ensure!(page.starts_with("hello from "), "alloc fs gave {page:?}");
        for hidden in ["httpd/secrets/x", "httpd/control/state.json", "httpd/local/../../../../state.redb"] {
            let refused = self.ask(&["alloc", "fs", "-job", "web", hidden])?;
            ensure!(refused.0 == Some(1) && refused.1.is_empty(), "{hidden}: {refused:?}");
        }
        let (_, log, _) = self.ask(&["alloc", "logs", "-job", "-stderr", "-tail", "-n", "1", "web"])?;
        ensure!(log.lines().count() == 1 && log.contains("response:200"), "the log's last line is {log:?}");
        Ok(())
    }

    /// Resolves names outside the cluster: an allocation asks its node, which asks the machine's own
    /// nameserver.
    fn resolve_external_names(&self) -> Result<()> {
        let resolv_conf = std::fs::read_to_string("/etc/resolv.conf")?;
        let server = resolv_conf.lines().find_map(|line| line.strip_prefix("nameserver "));
        let server: std::net::Ipv4Addr = server.context("this machine has no nameserver")?.trim().parse()?;
        self.machine.sh(&format!("ip address add {server}/32 dev lo"))?;
        let socket =
            self.machine.enter(move || UdpSocket::bind((server, 53)))?.join().ok().flatten().context("thread")??;
        socket.set_read_timeout(Some(TIMEOUT))?;
        std::thread::spawn(move || answer_everything(&socket));
        let (_, found, trouble) =
            self.ask(&["alloc", "exec", "-job", "web", "/bin/busybox", "nslookup", "example.org"])?;
        ensure!(found.contains("192.0.2.9"), "example.org is {found:?} {trouble:?}");
        Ok(())
    }

    /// Starts a server of another region, `us`, and links it as the command says that it prints there.
    fn link_another_region(&self) -> Result<netns::Process> {
        let binary = artifacts::binary();
        let data_dir = format!("{}-us", self.data_dir);
        let words = [&*binary, "server", "init", "-region", "us", "-name", "us", "-data-dir", &data_dir];
        let ports = ["-rpc", "127.0.0.1:5647", "-http", "127.0.0.1:5646"];
        let process = self.lab.spawn(&self.machine, "us", &[&words[..], &ports].concat())?;
        let invite = || Ok(self.meshctl(&["-address", US, "region", "invite"]).ok());
        let printed = wait_for("an invitation", TIMEOUT, invite)?;
        let join: Vec<&str> = printed.lines().last().context("no command")?.split(' ').skip(1).collect();
        let linked = self.meshctl(&join)?;
        ensure!(linked.starts_with("Linked: us"), "{join:?} gave {linked:?}");
        Ok(process)
    }

    /// Runs a program in this region at the other one's server, which has no node.
    fn inspect_allocation_from_other_region(&self) -> Result<()> {
        let flags = ["-address", US, "-region", "eu"];
        let ran = self
            .ask(&[&flags[..], &["alloc", "exec", "-job", "web", "sh", "-c", "echo $NOMAD_REGION; exit 7"]].concat())?;
        ensure!(ran == (Some(7), "eu".to_owned(), String::new()), "alloc exec in another region gave {ran:?}");
        let status = self.meshctl(&["-address", US, "region", "list"])?;
        ensure!(status.contains("eu") && status.contains("reachable"), "region list gave {status:?}");
        Ok(())
    }

    /// Sends the requests that Consul's clients send to their agent, including waits for changes.
    fn ask_as_consuls_clients(&self) -> Result<()> {
        let curl = |words: &[&str]| self.machine.run(&[&["curl", "-s", "--max-time", "5"], words].concat());
        // Service names are case-insensitive, as in Consul.
        let passing = curl(&["http://127.0.0.1:8500/v1/health/service/Web?passing"])?;
        let passing: serde_json::Value = serde_json::from_str(&passing)?;
        let entries = passing.as_array().context("health/service is a list")?;
        ensure!(entries.len() == 2 && entries[0]["Service"]["Service"] == "web", "health/service/web gave {passing}");
        ensure!(entries[0]["Checks"][0]["CheckID"] == "serfHealth", "its checks are {}", entries[0]["Checks"]);
        let services = curl(&["-i", "http://127.0.0.1:8500/v1/catalog/services"])?;
        let index = services.lines().find_map(|line| line.strip_prefix("x-consul-index: "));
        let index = index.with_context(|| format!("no index among {services}"))?.trim();
        let waited = curl(&[
            "-w",
            "%{time_total}",
            &format!("http://127.0.0.1:8500/v1/catalog/services?index={index}&wait=1s"),
        ])?;
        ensure!(waited.starts_with("{\"web\":"), "after a wait: {waited}");
        let waited: f64 = waited.rsplit('}').next().unwrap_or_default().parse()?;
        ensure!(waited > 0.9, "nothing had changed, and yet it answered after {waited} s");
        let many = format!("http://127.0.0.1:8500/v1/health/service/s[1-150]?index={index}&wait=1s");
        // Otherwise curl waits for a first answer, to see whether one connection could carry all requests.
        let at_once = ["--parallel", "--parallel-immediate", "--parallel-max", "150"];
        let many = curl(&[&at_once[..], &["-o", "/dev/null", "-w", "%{http_code} ", &many]].concat())?;
        ensure!(many == "200 ".repeat(150), "many who wait at once are told {many}");
        let within = r#"{"Name":"ad","Address":"10.43.0.99"}"#;
        let within = curl(&["-X", "PUT", "-d", within, "http://127.0.0.1:8500/v1/agent/service/register"])?;
        ensure!(within.contains("inside the overlay"), "unexpected reply to an invalid registration: {within:?}");
        curl(&["-X", "PUT", "-d", r#"{"Name":"ad"}"#, "http://127.0.0.1:8500/v1/agent/service/register"])?;
        let ad: serde_json::Value = serde_json::from_str(&curl(&["http://127.0.0.1:8500/v1/agent/service/ad"])?)?;
        let same = format!("http://127.0.0.1:8500/v1/agent/service/ad?wait=300ms&hash={}", ad["ContentHash"]);
        let waited = curl(&["-w", "%{time_total}", &same.replace('"', "")])?;
        let waited: f64 = waited.rsplit('}').next().unwrap_or_default().parse()?;
        ensure!(waited >= 0.3, "{ad} had not changed, and yet it was told after {waited} s");
        curl(&["-X", "PUT", "http://127.0.0.1:8500/v1/agent/service/deregister/ad"])?;
        let session = curl(&["-X", "PUT", "-d", r#"{"Checks":[]}"#, "http://127.0.0.1:8500/v1/session/create"])?;
        ensure!(session.contains("ID"), "no session was opened: {session}");
        let sessions = curl(&["http://127.0.0.1:8500/v1/session/list"])?;
        ensure!(sessions.contains(r#""NodeChecks":[]"#), "its node's end would end the session: {sessions}");
        curl(&["-X", "PUT", "-d", "10", "http://127.0.0.1:8500/v1/kv/limit"])?;
        ensure!(curl(&["http://127.0.0.1:8500/v1/kv/limit?raw"])? == "10", "a key is not what it was set to");
        Ok(())
    }

    /// Looks at a job, scales it, reads a log, runs a program in a task, runs a changed job file,
    /// stores a variable and stops the job, all with a browser.
    fn use_the_web_interface(&self, browser: &Browser) -> Result<()> {
        browser.visit("http://127.0.0.1:4646/")?;
        browser.see("1 of 1")?;
        browser.click("Jobs")?;
        browser.see("Run a job")?;
        browser.enter("main input[type=search]", "we")?;
        browser.click("web")?;
        browser.see("Allocations")?;
        browser.evaluate("history.back()")?;
        let sought = "document.querySelector('main input[type=search]')?.value";
        wait_for("the search", TIMEOUT, || Ok((browser.evaluate(sought)? == "we").then_some(())))?;
        browser.click("web")?;
        browser.click("+")?;
        browser.see("web\t3\t3\t")?;
        browser.evaluate("document.querySelector('td a.id').click()")?;
        browser.see("Task started by the node")?;
        browser.enter("select[aria-label=Output]", "stderr")?;
        browser.see("response:200")?;
        browser.click("Files")?;
        browser.click("httpd/")?;
        browser.click("local/")?;
        browser.see("www/")?;
        browser.visit("http://127.0.0.1:4646/ui/exec/web/web/httpd?command=/bin/busybox+echo+here+I+am")?;
        browser.click("Start")?;
        browser.see("here I am")?;
        browser.see("exited with code 0")?;
        browser.visit("http://127.0.0.1:4646/ui/jobs/web@default/definition")?;
        let file = std::fs::read_to_string(self.lab.dir().join("web.nomad.hcl"))?;
        wait_for("the file", TIMEOUT, || {
            Ok((browser.evaluate("document.querySelector('textarea')?.value")? == file.as_str()).then_some(()))
        })?;
        browser.enter("textarea", &file.replace("count = 2", "count = 1"))?;
        browser.click("Plan")?;
        browser.see("Count: 3 → 1")?;
        browser.click("Run")?;
        browser.see("web\t1\t1\t")?;
        browser.click("Topology")?;
        browser.see("1 allocation")?;
        browser.click("Services")?;
        browser.click("web")?;
        browser.see("/tcp")?;
        browser.see("passing")?;
        browser.visit("http://127.0.0.1:4646/ui/services/100%")?;
        browser.see("100%")?;
        self.keep_a_secret(browser)?;
        browser.visit("http://127.0.0.1:4646/ui/jobs/web@default")?;
        browser.click("Stop")?;
        browser.see("Stopped")?;
        browser.has_no_errors()
    }

    /// Stores a variable and changes it, with a browser.
    fn keep_a_secret(&self, browser: &Browser) -> Result<()> {
        let read = || self.meshctl(&["var", "get", "-item", "password", "app/db"]);
        browser.visit("http://127.0.0.1:4646/ui/variables/new")?;
        browser.see("New variable")?;
        browser.enter("input[placeholder='nomad/jobs/web']", "app/db")?;
        browser.enter("input[placeholder=Name]", "password")?;
        browser.enter("main textarea", "one")?;
        browser.click("Add an item")?;
        let second = ".items div:nth-child(2) input";
        browser.enter(second, "password")?;
        browser.click("Save")?;
        browser.see("Two items have the name password")?;
        browser.enter(second, "")?;
        let value = ".items div:nth-child(2) textarea";
        browser.enter(value, "three")?;
        browser.click("Save")?;
        browser.see("An item has a value but no name")?;
        browser.enter(value, "")?;
        browser.click("Save")?;
        browser.see("app/db")?;
        ensure!(read()?.trim() == "one", "the variable is {:?}", read()?);
        browser.click("Show values")?;
        browser.enter("main textarea", "two")?;
        browser.click("Save")?;
        wait_for("the change", TIMEOUT, || Ok((read()?.trim() == "two").then_some(())))
    }

    /// Waits until the machine gets a response with this text from the URL.
    fn expect_response(&self, url: &str, text: &str) -> Result<()> {
        wait_for(&format!("{text:?} from {url}"), TIMEOUT, || {
            let body = self.machine.run(&["curl", "-s", "--max-time", "3", url])?;
            ensure!(body.contains(text), "got {body:?}");
            Ok(Some(()))
        })
    }

    /// Requests the URL from a bridge allocation of the example. `None` if that fails.
    fn fetch_from_allocation(&self, url: &str) -> Option<String> {
        let wget = ["/bin/busybox", "timeout", "2", "/bin/busybox", "wget", "-qO-", url];
        self.meshctl(&[&["alloc", "exec", "-job", "hello"], &wget[..]].concat()).ok()
    }

    /// The machine and a bridge allocation both reach the service by this name and port.
    fn expect_by_name(&self, name: &str, port: &str, text: &str) -> Result<()> {
        let address = wait_for(name, TIMEOUT, || {
            let found = self.machine.run(&["dig", "+short", "-p", "8600", "@127.0.0.1", name])?;
            Ok(found.lines().next().map(str::to_owned))
        })?;
        self.expect_response(&format!("http://{address}:{port}/"), text)?;
        let url = format!("http://{name}:{port}/");
        wait_for(&url, TIMEOUT, || Ok(self.fetch_from_allocation(&url).filter(|body| body.contains(text)).map(drop)))
    }

    fn run_job(&self, name: &str, text: &str) -> Result<()> {
        let file = self.lab.dir().join(name);
        std::fs::write(&file, text)?;
        self.meshctl(&["job", "run", "-detach", &file.to_string_lossy()]).map(drop)
    }

    /// The usual job of a fabio user: host network, dynamic port, an HTTP route.
    fn serve_from_the_host_network(&self) -> Result<()> {
        self.run_job("host.hcl", HOST_NETWORK_JOB)?;
        self.expect_response("http://127.0.0.1:9999/host", "hello from host[0]")?;
        self.expect_response("http://127.0.0.1:8082/", "hello from host[0]")?;
        let record = self.machine.run(&["dig", "+short", "-p", "8600", "@127.0.0.1", "host.service.cluster", "SRV"])?;
        let port = record.split(' ').nth(2).with_context(|| format!("no port in {record:?}"))?;
        self.expect_by_name("host.cluster", port, "hello from host[0]")?;
        self.expect_response("http://127.0.0.1:8083/", "hello from bridge[0]")
    }

    /// A program that listens on 127.0.0.1 alone and registers through Consul's API.
    fn serve_from_loopback(&self) -> Result<()> {
        let root = self.lab.dir().join("www");
        std::fs::create_dir_all(root.join("local"))?;
        for page in ["index.html", "local/index.html"] {
            std::fs::write(root.join(page), "hello from loopback")?;
        }
        let httpd = ["/bin/busybox", "httpd", "-f", "-p", "127.0.0.1:7000", "-h", &root.to_string_lossy()];
        let program = self.lab.spawn(&self.machine, "httpd", &httpd)?;
        let service = r#"{"Name":"local","Address":"127.0.0.1","Port":7000,"Tags":["urlprefix-/local"]}"#;
        self.machine.run(&["curl", "-sf", "-X", "PUT", "-d", service, "127.0.0.1:8500/v1/agent/service/register"])?;
        self.expect_response("http://127.0.0.1:9999/local/", "hello from loopback")?;
        self.expect_by_name("local.cluster", "7000", "hello from loopback")?;
        self.expect_by_name("local.service.cluster", "7000", "hello from loopback")?;
        let api = self.fetch_from_allocation("http://local.service.cluster:4646/v1/jobs");
        ensure!(api.is_none(), "an allocation reached a loopback port that no service has: {api:?}");
        program.kill()
    }

    /// The server's and the node's metrics are on one page.
    fn read_metrics(&self) -> Result<()> {
        let page = self.meshctl(&["operator", "metrics", "-format", "prometheus"])?;
        for name in ["meshctl_raft_term", "meshctl_route_packets_total{"] {
            ensure!(page.lines().any(|line| line.starts_with(name)), "no {name} among {page}");
        }
        Ok(())
    }

    /// Lists the processes, the BPF pins, with their directory, and the network interfaces that are left. The machine
    /// must keep none.
    fn left_behind(&self) -> Result<String> {
        let pins = if std::path::Path::new(&self.pin_root).exists() {
            netns::sh(&format!("find {}", self.pin_root))?
        } else {
            String::new()
        };
        let links = self.machine.sh("ip -o link")?.lines().filter(|line| !line.contains(": lo")).collect::<String>();
        let commands = std::fs::read_dir("/proc")?.flatten().map(|entry| entry.path().join("cmdline"));
        let commands =
            commands.filter_map(|file| Some(String::from_utf8_lossy(&std::fs::read(file).ok()?).into_owned()));
        let processes: String = commands.filter(|command| command.contains(&self.data_dir)).collect();
        Ok(format!("{processes}{pins}{links}"))
    }
}

/// Answers every DNS query with the address 192.0.2.9.
fn answer_everything(socket: &UdpSocket) {
    const HEADER: usize = 12;
    let mut request = [0; 512];
    while let Ok((length, client)) = socket.recv_from(&mut request) {
        let name = request[HEADER..length].iter().position(|byte| *byte == 0).unwrap_or_default();
        let question = &request[HEADER..HEADER + name + 5];
        let is_a = question[name + 2] == 1;
        let record: &[u8] = if is_a { &[0xc0, 12, 0, 1, 0, 1, 0, 0, 0, 9, 0, 4, 192, 0, 2, 9] } else { &[] };
        let header = [request[0], request[1], 0x81, 0x80, 0, 1, 0, u8::from(is_a), 0, 0, 0, 0];
        let _ = socket.send_to(&[&header[..], question, record].concat(), client);
    }
}

#[test]
#[ignore = "needs lab"]
fn service_answers_on_its_address_and_by_name_and_leaves_nothing() -> Result<()> {
    let mut dev = Dev::set_up()?;
    let process = dev.start()?;
    let vip = dev.run_web()?;
    ensure!(vip.starts_with("10.43."), "web.cluster gave {vip:?}");
    let mut answers = std::collections::BTreeSet::new();
    for _ in 0..20 {
        answers.insert(dev.machine.run(&["curl", "-s", "--max-time", "3", &format!("http://{vip}/")])?);
    }
    ensure!(answers.len() == 2, "20 connections to the virtual address gave {answers:?}");
    let instances = dev.machine.run(&["dig", "+short", "-p", "8600", "@127.0.0.1", "web.service.cluster"])?;
    ensure!(instances.lines().count() == 2, "web.service.cluster gave {instances:?}");
    dev.inspect_allocation()?;
    dev.resolve_external_names()?;
    dev.read_metrics()?;
    dev.ask_as_consuls_clients()?;
    releases::check(&dev)?;
    dev.meshctl(&["job", "stop", "web"])?;
    wait_for("the instances to leave", TIMEOUT, || Ok((!dev.meshctl(&["route"])?.contains(" active ")).then_some(())))?;
    let status = process.stop().context("dev did not stop")?;
    ensure!(status.success(), "dev ended with {status}");
    let left = dev.left_behind()?;
    ensure!(left.is_empty(), "left behind: {left}");
    dev.lab.passed();
    Ok(())
}

#[test]
#[ignore = "needs lab, nft"]
fn the_example_and_all_kinds_of_services_answer_without_an_uplink() -> Result<()> {
    let mut dev = Dev::set_up()?;
    let process = dev.start_with(&["-example"])?;
    let output = wait_for("the example", TIMEOUT, || Ok(Some(process.log()).filter(|log| log.contains("Ctrl-C"))))?;
    for text in ["called http://web.cluster/ and got: hello from web[", "127.0.0.1:9999/", "127.0.0.1:4646/ui/"] {
        ensure!(output.contains(text), "no {text:?} in {output}");
    }
    ensure!(!output.contains("reduced mode"), "a privileged run is reduced: {output}");
    let secure = dev.machine.sh(&local::hint(&output, "curl --cacert")?)?;
    ensure!(output.contains("https://localhost:9443/") && secure.contains("hello from web["), "HTTPS gave {secure:?}");
    dev.expect_response("http://127.0.0.1:8081/", "hello from web[")?;
    dev.serve_from_the_host_network()?;
    dev.serve_from_loopback()?;

    let file = dev.lab.dir().join("example.nomad.hcl").to_string_lossy().into_owned();
    dev.meshctl(&["job", "stop", "hello"])?;
    dev.meshctl(&["job", "init", &file])?;
    dev.meshctl(&["job", "run", "-detach", &file])?;
    wait_for("the job of `job init`", TIMEOUT, || {
        Ok((dev.meshctl(&["job", "allocs", "web"])?.matches("running").count() == 2).then_some(()))
    })?;
    let vip = dev.machine.run(&["dig", "+short", "-p", "8600", "@127.0.0.1", "web.cluster"])?;
    dev.expect_response(&format!("http://{}/", vip.trim()), "hello from web[")?;
    dev.meshctl(&["job", "init", "-docker", &format!("{file}.docker")])?;
    dev.meshctl(&["job", "validate", &format!("{file}.docker")])?;

    process.stop()?;
    let left = dev.left_behind()? + &dev.machine.sh("nft list tables")?;
    ensure!(left.is_empty(), "left behind: {left}");
    dev.lab.passed();
    Ok(())
}

#[test]
#[ignore = "needs lab, python-clients"]
fn python_clients_of_nomad_and_consul_understand_every_answer() -> Result<()> {
    let mut dev = Dev::set_up()?;
    let process = dev.start()?;
    let python = artifacts::python();
    let folder = artifacts::repository_file("tests/conformance");
    let ask = |script: &str, about: &str| dev.machine.run(&[&python, &format!("{folder}/{script}"), about]);
    wait_for("the node", TIMEOUT, || Ok(dev.meshctl(&["node", "status"])?.contains("ready").then_some(())))?;
    ask("nomad_client.py", &artifacts::repository_file("examples/web.nomad.hcl"))?;
    dev.run_web()?;
    ask("consul_client.py", "web")?;
    let other = dev.link_another_region()?;
    ask("region_client.py", "web")?;
    dev.inspect_allocation_from_other_region()?;
    other.stop()?;
    process.stop()?;
    dev.lab.passed();
    Ok(())
}

#[test]
#[ignore = "needs lab, chromium"]
fn the_web_interface_shows_what_runs_and_changes_it() -> Result<()> {
    let mut dev = Dev::set_up()?;
    let process = dev.start()?;
    dev.run_web()?;
    let browser = Browser::open(&dev.lab, &dev.machine)?;
    browser.resize(1440, 900)?;
    dev.use_the_web_interface(&browser)?;
    web_objects::check(&dev, &browser)?;
    web_editors::check(&dev, &browser)?;
    drop(browser);
    process.stop()?;
    dev.lab.passed();
    Ok(())
}

/// Its terminal is closed, or the program that its output is piped to has ended.
#[test]
#[ignore = "needs lab"]
fn dev_with_closed_output_cleans_up() -> Result<()> {
    let mut dev = Dev::set_up()?;
    let binary = artifacts::binary();
    let pipe = format!("{}.pipe", dev.data_dir);
    let script = format!(
        "mkfifo {pipe}; true < {pipe} & exec {binary} dev --data-dir {} --pin-root {} > {pipe}",
        dev.data_dir, dev.pin_root
    );
    let mut process = dev.lab.spawn(&dev.machine, "dev", &["sh", "-c", &script])?;
    wait_for("the node", TIMEOUT, || Ok(dev.meshctl(&["node", "status"])?.contains("ready").then_some(())))?;
    process.signal(Signal::SIGHUP)?;
    let status = wait_for("the end", TIMEOUT, || process.ended())?;
    ensure!(status.success(), "dev ended with {status}");
    let left = dev.left_behind()?;
    ensure!(left.is_empty(), "left behind: {left}");
    dev.lab.passed();
    Ok(())
}

#[test]
#[ignore = "needs lab"]
fn killed_dev_is_cleared_by_the_next() -> Result<()> {
    let mut dev = Dev::set_up()?;
    let first = dev.start()?;
    dev.run_web()?;
    first.kill()?;
    let second = dev.start()?;
    wait_for("the fresh node", TIMEOUT, || Ok(dev.meshctl(&["node", "status"])?.contains("ready").then_some(())))?;
    ensure!(dev.meshctl(&["job", "status"])?.contains("No running jobs"), "the killed one's job is still there");
    second.stop()?;
    let left = dev.left_behind()?;
    ensure!(left.is_empty(), "left behind: {left}");
    dev.lab.passed();
    Ok(())
}
