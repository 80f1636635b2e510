use super::*;
use agent_core::fixtures::allocation;
use agent_core::node::cni_config::networks;
use model::{AllocatedPort, CniNetwork, NetworkMode};
use nix::sched::{CloneFlags, unshare};
use std::net::TcpStream;
use std::os::unix::fs::PermissionsExt;
use std::process::{Child, Command as Program};
use std::sync::Arc;
use std::thread::sleep;

/// Records its calls, and fails if there is a file `broken`.
const PLUGIN: &str = r#"#!/bin/sh
config=$(cat)
echo "$CNI_COMMAND $(basename "$0") $CNI_IFNAME" >> DIR/calls
echo "$CNI_ARGS $config" >> DIR/inputs
[ -e DIR/broken ] && { echo '{"code":11,"msg":"no room","details":"try later"}'; exit 1; }
[ "$CNI_COMMAND" = ADD ] && echo '{"cniVersion":"1.0.0","ips":[{"address":"10.9.0.7/24"}],"dns":{"nameservers":["10.9.0.1"]}}'
[ "$CNI_COMMAND" = VERSION ] && echo '{"supportedVersions":["0.3.1","0.4.0","1.0.0","9.0.0"]}'
exit 0
"#;

struct Harness {
    dir: tempfile::TempDir,
    cni: Cni,
    alloc: Allocation,
}

impl Harness {
    fn new() -> Self {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path();
        for name in ["first", "second"] {
            fs::write(path.join(name), PLUGIN.replace("DIR", path.to_str().unwrap())).unwrap();
            fs::set_permissions(path.join(name), fs::Permissions::from_mode(0o755)).unwrap();
        }
        let plugins = json!([{ "type": "first" }, { "type": "second", "capabilities": { "portMappings": true } }]);
        let list = json!({ "cniVersion": "1.0.0", "name": "mine", "plugins": plugins });
        fs::write(path.join("10-mine.conflist"), list.to_string()).unwrap();
        fs::write(path.join("20-notes.json"), "{}").unwrap();
        let directories = CniDirectories { networks: path.to_owned(), plugins: vec![path.to_owned()] };
        let mut alloc = allocation(1);
        let group = &mut Arc::make_mut(&mut alloc.job).groups[0];
        let args = [("VLAN", "7"), ("NOMAD_JOB_ID", "another")].map(|(key, value)| (key.to_owned(), value.to_owned()));
        let cni = CniNetwork { name: "mine".to_owned(), args: args.into() };
        group.network = Some(model::Network { cni: Some(cni), ..model::Network::of(NetworkMode::Cni, Vec::new()) });
        alloc.ports = vec![AllocatedPort { label: "http".to_owned(), host_port: 20_080, to: 80, address: None }];
        Self { cni: Cni::new(&path.join("data"), directories), alloc, dir }
    }

    async fn attach(&self) -> Result<CniResult, CniError> {
        self.cni.attach(&self.alloc, Path::new("/run/netns/x")).await
    }

    /// The calls since the last time.
    fn calls(&self) -> String {
        let file = self.dir.path().join("calls");
        let calls = fs::read_to_string(&file).unwrap_or_default();
        let _ = fs::remove_file(file);
        calls.trim().replace(" eth0", "").replace('\n', ", ")
    }
}

#[tokio::test]
async fn plugins_run_add_check_and_del_in_order() {
    let harness = Harness::new();
    assert_eq!(networks(&harness.cni.directories), ["mine".to_owned()].into());
    let attachment = harness.attach().await.unwrap();
    assert_eq!(attachment.address.to_string(), "10.9.0.7");
    assert_eq!(attachment.dns.as_ref().unwrap().servers, ["10.9.0.1"]);
    assert_eq!(harness.calls(), "ADD first, ADD second");
    let inputs = fs::read_to_string(harness.dir.path().join("inputs")).unwrap();
    let second = inputs.lines().nth(1).unwrap();
    for part in ["IgnoreUnknown=true;", ";VLAN=7 ", "\"prevResult\":{", "\"containerPort\":80", "\"hostPort\":20080"] {
        assert!(second.contains(part), "{part} in {second}");
    }
    assert!(!second.contains("another"), "{second}");
    assert!(!inputs.lines().next().unwrap().contains("portMappings"));
    // Another agent adopts it.
    assert_eq!(harness.attach().await.unwrap(), attachment);
    assert_eq!(harness.calls(), "CHECK first, CHECK second");
    // The network's file may be gone by then.
    fs::remove_file(harness.dir.path().join("10-mine.conflist")).unwrap();
    assert_eq!(harness.cni.remove_leaks(&|_| true).await, [""; 0]);
    assert_eq!(harness.cni.remove_leaks(&|_| false).await.len(), 1);
    assert_eq!(harness.calls(), "DEL second, DEL first");
    harness.cni.detach(harness.alloc.id).await.unwrap();
    assert_eq!(harness.calls(), "");
}

#[tokio::test]
async fn a_failed_add_is_reported_and_rolled_back() {
    let harness = Harness::new();
    let broken = harness.dir.path().join("broken");
    fs::write(&broken, "").unwrap();
    assert_eq!(harness.attach().await.unwrap_err().to_string(), "CNI plugin first (ADD): no room: try later");
    assert_eq!(harness.cni.detach_all().await.len(), 1);
    fs::remove_file(&broken).unwrap();
    harness.calls();
    harness.attach().await.unwrap();
    assert_eq!(harness.calls(), "DEL second, DEL first, ADD first, ADD second");
    let unknown = Cni { directories: CniDirectories::default(), ..harness.cni.clone() };
    unknown.detach(harness.alloc.id).await.unwrap();
    assert!(
        unknown
            .attach(&harness.alloc, Path::new("/x"))
            .await
            .unwrap_err()
            .to_string()
            .contains("CNI network mine not found")
    );
}

#[tokio::test]
async fn the_highest_common_version_is_used_until_the_connection_ends() {
    let harness = Harness::new();
    let offer = |versions: Value| {
        let list =
            json!({ "cniVersion": "0.3.1", "cniVersions": versions, "name": "mine", "plugins": [{ "type": "first" }] });
        fs::write(harness.dir.path().join("10-mine.conflist"), list.to_string()).unwrap();
    };
    offer(json!(["0.4.0", "1.0.0", "1.1.0", "9.0.0"]));
    harness.attach().await.unwrap();
    offer(json!("1.0.0"));
    harness.cni.detach(harness.alloc.id).await.unwrap();
    assert_eq!(harness.calls(), "VERSION first, ADD first, DEL first");
    let inputs = fs::read_to_string(harness.dir.path().join("inputs")).unwrap();
    assert!(inputs.lines().skip(1).all(|input| input.contains(r#""cniVersion":"1.0.0""#)), "{inputs}");
    assert!(harness.attach().await.unwrap_err().to_string().contains("invalid `cniVersions`"));
}

#[tokio::test]
async fn children_of_a_plugin_are_killed_with_it() {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("pid");
    let mut process = Command::new("sh");
    process.args(["-c", "sleep 1000 & echo $! > pid.new; mv pid.new pid; wait"]).current_dir(dir.path());
    process.stdin(Stdio::piped()).stdout(Stdio::piped()).kill_on_drop(true);
    let started = async {
        while !file.exists() {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    };
    tokio::select! {
        ended = run_with_input(process, String::new()) => panic!("{ended:?}"),
        () = started => {}
    }
    let id = fs::read_to_string(file).unwrap();
    // A process that nobody has waited for yet has no command line any more.
    let command = PathBuf::from(format!("/proc/{}/cmdline", id.trim()));
    let is_gone = || fs::read(&command).unwrap_or_default().is_empty();
    assert!((0..1000).any(|_| is_gone() || {
        sleep(Duration::from_millis(10));
        false
    }));
}

/// A namespace with a web server, until it is dropped.
struct Netns(Child);

impl Netns {
    fn new() -> Self {
        let script = "ip link set lo up && exec /bin/busybox httpd -f -p 80 -h /tmp";
        let server = Program::new("unshare").args(["-n", "sh", "-c", script]).spawn().unwrap();
        let netns = Self(server);
        let identity = |path: &Path| fs::read_link(path).ok();
        while identity(&netns.path()) == identity(Path::new("/proc/thread-self/ns/net")) {
            sleep(Duration::from_millis(5));
        }
        netns
    }

    fn path(&self) -> PathBuf {
        format!("/proc/{}/ns/net", self.0.id()).into()
    }
}

impl Drop for Netns {
    fn drop(&mut self) {
        let _ = self.0.kill().and_then(|()| self.0.wait());
    }
}

/// With Debian's plugins, in a namespace that plays the node.
#[test]
#[ignore = "needs root, cni-plugins, ip, iptables"]
fn the_usual_plugins_connect_a_namespace_and_map_its_ports() {
    let work = || {
        unshare(CloneFlags::CLONE_NEWNET).expect("this test needs root for a network namespace");
        assert!(Program::new("ip").args(["link", "set", "lo", "up"]).status().unwrap().success());
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        runtime.block_on(reach());
    };
    std::thread::spawn(work).join().unwrap();
}

async fn reach() {
    let Harness { dir, mut cni, alloc } = Harness::new();
    let leases = dir.path().join("leases");
    let ipam = json!({ "type": "host-local", "dataDir": leases, "ranges": [[{ "subnet": "10.9.0.0/24" }]] });
    let bridge = json!({ "type": "bridge", "bridge": "cni0", "isGateway": true, "ipam": ipam });
    let portmap = json!({ "type": "portmap", "capabilities": { "portMappings": true } });
    let list = json!({ "cniVersion": "1.0.0", "name": "mine", "plugins": [bridge, portmap] });
    fs::write(dir.path().join("10-mine.conflist"), list.to_string()).unwrap();
    cni.directories.plugins = vec!["/usr/lib/cni".into()];
    let netns = Netns::new();
    let attachment = cni.attach(&alloc, &netns.path()).await.expect("apt-get install containernetworking-plugins");
    // The server may just be starting.
    let answers = |address: &str| {
        (0..1000).any(|_| {
            TcpStream::connect(address).is_ok() || {
                sleep(Duration::from_millis(10));
                false
            }
        })
    };
    assert!(answers(&format!("{}:80", attachment.address)), "{attachment:?}");
    assert!(answers("10.9.0.1:20080"), "the port of the node");
    assert_eq!(cni.attach(&alloc, &netns.path()).await.unwrap(), attachment, "it stays attached");
    cni.detach(alloc.id).await.unwrap();
    assert!(TcpStream::connect("10.9.0.1:20080").is_err());
    assert_eq!(
        fs::read_dir(leases.join("mine"))
            .unwrap()
            .filter(|entry| { entry.as_ref().unwrap().file_name().to_string_lossy().starts_with("10.") })
            .count(),
        0,
        "its address is free again"
    );
}
