//! Tests features that only containers have: images, engine options, networks joined through a sandbox,
//! and refused options.

use crate::common::{Bench, plugin, task};
use crate::engines::{self, IMAGE};
use drivers::{Docker, Driver, Isolation, ProcessOutcome, StartError, State, TaskHandle};
use model::{ConfigValue, NetworkMode, Plugin};
use std::collections::BTreeMap;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::process::Command;
use std::time::Duration;
use wait::{Limit, wait_for};

pub type Pairs<'a> = Vec<(&'a str, ConfigValue)>;

pub fn text(text: &str) -> ConfigValue {
    ConfigValue::Text(text.to_owned())
}

pub fn texts(items: &[&str]) -> ConfigValue {
    ConfigValue::List(items.iter().map(|item| text(item)).collect())
}

pub fn map(pairs: &[(&str, ConfigValue)]) -> ConfigValue {
    ConfigValue::Map(pairs.iter().map(|(key, value)| ((*key).to_owned(), value.clone())).collect())
}

pub fn shell<'a>(script: &str) -> Pairs<'a> {
    vec![("image", text(IMAGE)), ("command", text("/bin/sh")), ("args", texts(&["-c", script]))]
}

fn docker_config(pairs: Pairs<'_>) -> model::Task {
    task(plugin(Plugin::Docker, &pairs))
}

pub async fn output(bench: &Bench, driver: &dyn Driver, pairs: Pairs<'_>) -> String {
    let engine = Plugin::parse(driver.name()).expect("a plugin");
    let spec = bench.prepare(driver, task(plugin(engine, &pairs))).expect("prepares");
    let handle = bench.start(&spec).await;
    let status = handle.wait().await.expect("waits");
    assert!(status.success(), "{status}: {} {}", bench.log("stdout", 0), bench.log("stderr", 0));
    bench.log("stdout", 0)
}

#[tokio::test]
#[ignore = "needs root, busybox, docker"]
async fn options_reach_the_container() {
    options_reach(&engines::docker()).await;
}

#[tokio::test]
#[ignore = "needs root, busybox, podman"]
async fn options_reach_podmans_container() {
    options_reach(&engines::podman()).await;
}

async fn options_reach(driver: &Docker) {
    let script = "hostname; pwd; id -u; id -G; touch /x 2>/dev/null || echo read-only; ulimit -n; cat /proc/sys/net/ipv4/ip_default_ttl; \
                  grep -c 'searched.example' /etc/resolv.conf; grep -c '10.9.8.7.*other' /etc/hosts; \
                  df -m /dev/shm | tail -1 | sed 's/  */ /g' | cut -d' ' -f2; grep CapEff /proc/self/status; touch /scratch/ok && echo scratch";
    let mut pairs = shell(script);
    pairs.extend([
        ("hostname", text("box-${NOMAD_ALLOC_INDEX}")),
        ("work_dir", text("/tmp")),
        ("readonly_rootfs", ConfigValue::Bool(true)),
        ("ulimit", map(&[("nofile", text("100:200")), ("nproc", text("4096"))])),
        ("sysctl", map(&[("net.ipv4.ip_default_ttl", text("33"))])),
        ("dns_search_domains", texts(&["searched.example"])),
        ("extra_hosts", texts(&["other:10.9.8.7"])),
        ("shm_size", ConfigValue::Integer(32 << 20)),
        ("cap_drop", texts(&["ALL"])),
        ("cap_add", texts(&["chown"])),
        ("group_add", texts(&["77"])),
        ("init", ConfigValue::Bool(true)),
        ("mount", ConfigValue::List(vec![map(&[("type", text("tmpfs")), ("target", text("/scratch"))])])),
    ]);
    let bench = Bench::new();
    let out = output(&bench, driver, pairs).await;
    let expect = "box-0\n/tmp\n0\n0 77\nread-only\n100\n33\n1\n1\n32\nCapEff:\t0000000000000001\nscratch\n";
    assert_eq!(out, expect);
}

#[tokio::test]
#[ignore = "needs root, busybox, docker"]
async fn privileged_options_are_refused_unless_the_node_allows_them() {
    let bench = Bench::new();
    let device = map(&[("host_path", text("/dev/kmsg"))]);
    let host_mount = map(&[("type", text("bind")), ("source", text("/etc")), ("target", text("/host"))]);
    let cases = [
        ("privileged", ConfigValue::Bool(true)),
        ("devices", ConfigValue::List(vec![device])),
        ("volumes", texts(&["/etc:/host"])),
        ("volumes", texts(&["../../../../etc:/host"])),
        ("volumes", texts(&["..:/all"])),
        ("volumes", texts(&["../t/control:/control"])),
        ("volumes", texts(&["../alloc/../../other/alloc:/other"])),
        ("volumes", texts(&["../nobody/local:/other"])),
        ("cgroupns", text("none")),
        ("volumes", texts(&["one"])),
        ("volumes", texts(&["local/a:/a:ro,rslow"])),
        ("volumes", texts(&["local/a:/a:nocopy"])),
        ("mount", ConfigValue::List(vec![host_mount])),
        ("cap_add", texts(&["sys_admin"])),
        ("pid_mode", text("host")),
        ("ipc_mode", text("container:x")),
        ("userns_mode", text("host")),
        ("security_opt", texts(&["seccomp=unconfined"])),
        ("network_mode", text("container:other")),
        ("ulimit", map(&[("nofile", text("many"))])),
        ("ulimit", map(&[("rtprio", text("99"))])),
        ("oom_score_adj", ConfigValue::Integer(-900)),
        ("image_pull_timeout", text("soon")),
        ("ports", texts(&["nope"])),
    ];
    for (key, value) in cases {
        let mut pairs = shell("true");
        pairs.push((key, value));
        let refusal = bench.prepare(&engines::docker(), docker_config(pairs)).expect_err(key).to_string();
        assert!(refusal.contains(key), "{key}: {refusal}");
    }
}

#[tokio::test]
#[ignore = "needs root, busybox, docker"]
async fn shared_directories_can_be_mounted_in_docker() {
    shared_directories_can_be_mounted(&engines::docker()).await;
}

#[tokio::test]
#[ignore = "needs root, busybox, podman"]
async fn shared_directories_can_be_mounted_in_podman() {
    shared_directories_can_be_mounted(&engines::podman()).await;
}

async fn shared_directories_can_be_mounted(driver: &Docker) {
    let bench = Bench::new();
    let script = "sleep 1; echo shared > /data/file; cat /alloc/data/file /all/data/file; \
                  for dir in /all/logs /logs; do touch $dir/x 2>/dev/null || echo read-only; done";
    let volumes = texts(&["../alloc/data:/data", "../alloc:/all", "../alloc/logs:/logs:rw"]);
    let out = output(&bench, driver, [shell(script), vec![("volumes", volumes)]].concat()).await;
    assert_eq!(out, "shared\nshared\nread-only\nread-only\n");
    let mounts = std::fs::read_to_string("/proc/self/mountinfo").expect("reads");
    assert!(!mounts.contains(&bench.dirs().control.display().to_string()), "{mounts}");
}

#[tokio::test]
#[ignore = "needs root, busybox, docker, podman"]
async fn the_engines_own_command_shows_a_bounded_copy_of_the_log() {
    let engines = [
        (engines::docker(), Plugin::Docker, "-H", engines::docker_socket()),
        (engines::podman(), Plugin::Podman, "--url", engines::podman_socket()),
    ];
    for (driver, engine, flag, socket) in engines {
        let bench = Bench::new();
        let script = "echo err >&2; echo out; exec sleep 600";
        let spec = bench.prepare(&driver, task(plugin(engine, &shell(script)))).expect("prepares");
        let handle = bench.start(&spec).await;
        bench.saw("out").await;
        let ask = |args: &[&str]| {
            let mut command = Command::new(driver.name());
            command.args([flag, &format!("unix://{}", socket.display())]).args(args);
            let done = command.arg(format!("meshctl-t-{}", bench.alloc_id)).output().expect("runs");
            [done.stdout, done.stderr].map(|bytes| String::from_utf8_lossy(&bytes).into_owned())
        };
        wait_for("the engine's logs", Limit::secs(30).without_pause(), || {
            let logs = ask(&["logs"]);
            if logs == ["out\n", "err\n"] { Ok(()) } else { Err(format!("{}: {logs:?}", driver.name())) }
        });
        let [settings, _] = ask(&["inspect", "--format", "{{json .HostConfig.LogConfig}}"]);
        assert!(settings.to_lowercase().contains(":\"2m"), "{settings}");
        handle.kill("SIGKILL", Duration::ZERO).await.expect("kills");
        handle.wait().await.expect("waits");
        assert_eq!([bench.log("stdout", 0), bench.log("stderr", 0)], ["out\n", "err\n"]);
    }
}

#[test]
#[ignore = "needs root, busybox, docker"]
fn defaults_for_logs_and_credentials_are_nomads() {
    let bench = Bench::new();
    let driver = Docker::new(Plugin::Docker, engines::options(Plugin::Docker, Path::new("/nowhere/docker.sock")));
    let made = |task: model::Task| match bench.prepare(&driver, task).expect("prepares").isolation {
        Isolation::Container(made) => made.container,
        _ => panic!("not a container"),
    };
    let auth = ("auth", map(&[("username", text("")), ("password", text(""))]));
    let mut task = docker_config([shell("true"), vec![auth]].concat());
    let container = made(task.clone());
    assert_eq!(container.pull.auth, None, "the node's credentials apply");
    let logging = container.logging.expect("has a log");
    assert_eq!([&logging.driver, &logging.options["max-file"], &logging.options["max-size"]], ["json-file", "2", "2m"]);
    task.logs.disabled = true;
    assert_eq!(made(task).logging, None);
}

#[test]
#[ignore = "needs root, busybox, docker"]
fn mount_and_host_entries_that_cannot_be_honoured_are_refused() {
    let mut bench = Bench::new();
    bench.group.network = Some(model::Network::of(NetworkMode::Bridge, Vec::new()));
    bench.network = Some(("/run/netns/none".into(), [10, 64, 0, 9].into()));
    let driver = Docker::new(Plugin::Docker, engines::options(Plugin::Docker, Path::new("/nowhere/docker.sock")));
    let mount = |kind: &str, options| map(&[("type", text(kind)), ("target", text("/a")), options]);
    for (key, value) in [
        ("extra_hosts", texts(&["db 10.0.0.1"])),
        ("extra_hosts", texts(&["db:no-address"])),
        ("mount", mount("bind", ("bind_options", map(&[("propagation", text("rsharde"))])))),
        ("mount", mount("tmpfs", ("tmpfs_options", map(&[("size", ConfigValue::Integer(-1))])))),
    ] {
        let task = docker_config([shell("true"), vec![(key, value)]].concat());
        let refusal = bench.prepare(&driver, task).expect_err(key).to_string();
        assert!(refusal.contains(key), "{key}: {refusal}");
    }
}

#[tokio::test]
#[ignore = "needs root, busybox, docker"]
async fn an_owner_can_allow_what_is_refused() {
    let bench = Bench::new();
    let mut options = engines::options(Plugin::Docker, &engines::docker_socket());
    (options.allow_privileged, options.volumes) = (true, true);
    let driver = Docker::new(Plugin::Docker, options);
    let shared = bench.dir.path().join("shared");
    std::fs::create_dir(&shared).expect("makes");
    let mut pairs = shell("echo there > /host/file; test -c /dev/mine && echo device; grep CapEff /proc/self/status");
    let volume = format!("{}:/host", shared.display());
    let device = map(&[("host_path", text("/dev/null")), ("container_path", text("/dev/mine"))]);
    pairs.extend([
        ("volumes", texts(&[&volume])),
        ("devices", ConfigValue::List(vec![device])),
        ("cap_drop", texts(&["all"])),
        ("cap_add", texts(&["cap_net_raw"])),
    ]);
    assert_eq!(output(&bench, &driver, pairs).await, "device\nCapEff:\t0000000000002000\n");
    assert_eq!(std::fs::read_to_string(shared.join("file")).expect("reads"), "there\n");
}

/// Objects of the engine that are removed when this is dropped.
struct Made<'a>(&'a dyn Fn(&[&str]) -> String, [&'a str; 3]);

impl Drop for Made<'_> {
    fn drop(&mut self) {
        (self.0)(&self.1);
    }
}

#[tokio::test]
#[ignore = "needs root, busybox, docker"]
async fn networks_volumes_and_logs_of_the_engines_own_are_used_as_asked() {
    let bench = Bench::new();
    let socket = engines::docker_socket();
    let host = format!("unix://{}", socket.display());
    let docker = |args: &[&str]| {
        let done = Command::new("docker").args(["-H", &host]).args(args).output().expect("runs");
        String::from_utf8_lossy(&[done.stdout, done.stderr].concat()).into_owned()
    };
    let name = format!("own-{}", std::process::id());
    let number = std::process::id() % 250;
    let subnet = format!("10.199.{number}.0/24");
    let address = format!("10.199.{number}.77");
    docker(&["network", "create", "--subnet", &subnet, &name]);
    let _network = Made(&docker, ["network", "rm", &name]);
    let mut options = engines::options(Plugin::Docker, &socket);
    options.volumes = true;
    let volume =
        map(&[("labels", map(&[("kept", text("for ${NOMAD_TASK_NAME}"))])), ("no_copy", ConfigValue::Bool(true))]);
    let mount = [("type", text("volume")), ("target", text("/v")), ("source", text(&name)), ("volume_options", volume)];
    let mut pairs = shell("echo hello; exec sleep 600");
    pairs.extend([
        ("network_mode", text(&name)),
        ("network_aliases", texts(&["front-${NOMAD_ALLOC_INDEX}"])),
        ("ipv4_address", text(&address)),
        ("logging", map(&[("type", text("json-file")), ("config", map(&[("max-size", text("1m"))]))])),
        ("mounts", ConfigValue::List(vec![map(&mount)])),
    ]);
    let spec = bench.prepare(&Docker::new(Plugin::Docker, options), docker_config(pairs)).expect("prepares");
    let handle = bench.start(&spec).await;
    bench.saw("hello").await;
    let _volume = Made(&docker, ["volume", "rm", &name]);
    let container = format!("meshctl-t-{}", bench.alloc_id);
    let network = docker(&["inspect", "--format", "{{json .NetworkSettings.Networks}}", &container]);
    assert!(network.contains("front-0") && network.contains(&address), "{network}");
    assert_eq!(docker(&["volume", "inspect", "--format", "{{.Labels.kept}}", &name]), "for t\n");
    assert_eq!(
        docker(&["inspect", "--format", "{{index .HostConfig.LogConfig.Config \"max-size\"}}", &container]),
        "1m\n"
    );
    assert_eq!(docker(&["logs", &container]), "hello\n");
    handle.kill("SIGKILL", Duration::ZERO).await.expect("kills");
    let endless = [shell("true"), vec![("logging", map(&[("type", text("json-file"))]))]].concat();
    let spec = bench.prepare(&engines::docker(), docker_config(endless)).expect("prepares");
    let bounds = [("max-file", "3"), ("max-size", "1m")].map(|(name, value)| (name.to_owned(), value.to_owned()));
    let logging = if let Isolation::Container(made) = spec.isolation { made.container.logging } else { None };
    assert_eq!(logging.expect("is asked for").options, bounds.into());
    let alone = bench
        .prepare(&engines::docker(), docker_config([shell("true"), vec![("ipv4_address", text(&address))]].concat()));
    assert!(alone.expect_err("has no such network").to_string().contains("network_mode"));
}

#[tokio::test]
#[ignore = "needs root, busybox, docker"]
async fn the_engine_is_asked_to_label_the_tasks_directories_for_selinux_and_no_others() {
    let bench = Bench::new();
    let socket = engines::docker_socket();
    let mut options = engines::options(Plugin::Docker, &socket);
    options.volumes = true;
    let host_mount = map(&[("type", text("bind")), ("source", text("/usr/share")), ("target", text("/host"))]);
    let pairs =
        [shell("until [ -e /local/done ]; do sleep 0.1; done"), vec![("mount", ConfigValue::List(vec![host_mount]))]]
            .concat();
    let spec = bench.prepare(&Docker::new(Plugin::Docker, options), docker_config(pairs)).expect("prepares");
    let Isolation::Container(task) = &spec.isolation else { panic!("not a container") };
    let handle = bench.start(&spec).await;

    let mut inspect = Command::new("docker");
    inspect.args(["-H", &format!("unix://{}", socket.display()), "inspect", &task.container.name]);
    inspect.args(["--format", "{{range .Mounts}}{{.Destination}}={{.Mode}} {{end}}"]);
    let mounts = String::from_utf8(inspect.output().expect("runs").stdout).expect("is text");
    std::fs::write(bench.dirs().local.join("done"), "").expect("writes");
    handle.wait().await.expect("waits");
    for expected in ["/alloc=rw,z ", "/alloc/logs=ro,z ", "/local=rw,z ", "/secrets=rw,z ", "/host= "] {
        assert!(mounts.contains(expected), "{expected} is not in {mounts}");
    }
}

#[tokio::test]
#[ignore = "needs root, busybox, docker"]
async fn a_volume_of_earlier_releases_is_not_replaced_by_an_empty_directory() {
    let bench = Bench::new();
    let socket = engines::docker_socket();
    let host = format!("unix://{}", socket.display());
    let docker = |args: &[&str]| {
        let done = Command::new("docker").args(["-H", &host]).args(args).output().expect("runs");
        String::from_utf8_lossy(&[done.stdout, done.stderr].concat()).into_owned()
    };
    let name = format!("former-{}", std::process::id());
    docker(&["volume", "create", &name]);
    let _volume = Made(&docker, ["volume", "rm", &name]);
    let mut options = engines::options(Plugin::Docker, &socket);
    options.volumes = true;
    let pairs = [shell("true"), vec![("volumes", texts(&[&format!("{name}:/data")]))]].concat();
    let spec = bench.prepare(&Docker::new(Plugin::Docker, options), docker_config(pairs)).expect("prepares");
    let refusal = bench.launcher().start(&spec).await.expect_err("must not start").to_string();
    assert!(refusal.contains(&name) && refusal.contains("volume_driver = \"local\""), "{refusal}");
    assert!(!bench.dirs().local.join(&name).exists(), "the next start would find it");
}

#[test]
#[ignore = "needs root, busybox, docker"]
fn a_tasks_network_goes_before_its_groups_and_volumes_are_paths_unless_a_driver_has_them() {
    let mut bench = Bench::new();
    bench.group.network = Some(model::Network::of(NetworkMode::Bridge, Vec::new()));
    bench.network = Some(("/run/netns/none".into(), [10, 64, 0, 9].into()));
    let mut options = engines::options(Plugin::Docker, Path::new("/nowhere/docker.sock"));
    options.volumes = true;
    let driver = Docker::new(Plugin::Docker, options);
    let made = |more: Pairs<'_>| {
        let pairs = [shell("true"), more, vec![("volumes", texts(&["data:/data"]))]].concat();
        match bench.prepare(&driver, docker_config(pairs)).expect("prepares").isolation {
            Isolation::Container(made) => made.container,
            _ => panic!("not a container"),
        }
    };
    let plain = made(vec![("network_mode", text("host"))]);
    assert!(matches!(plain.network, docker_client::Network::Host), "{:?}", plain.network);
    assert_eq!(Path::new(&plain.volumes[0].source), bench.dirs().local.join("data"));
    assert_eq!(made(vec![("volume_driver", text("local"))]).volumes[0].source, "data");
}

#[test]
#[ignore = "needs root, busybox, podman"]
fn podmans_memory_reservation_leaves_the_limit_as_it_is() {
    let bench = Bench::new();
    let options = engines::options(Plugin::Podman, Path::new("/nowhere/podman.sock"));
    let driver = Docker::new(Plugin::Podman, options);
    let limits = |more: Pairs<'_>| {
        let config = plugin(Plugin::Podman, &[shell("true"), more].concat());
        bench.prepare(&driver, task(config)).expect("prepares").limits
    };
    let plain = limits(Vec::new());
    let reserved = limits(vec![("memory_reservation", ConfigValue::Integer(8 << 20))]);
    assert_eq!((reserved.memory_bytes, reserved.memory_ceiling()), (8 << 20, plain.memory_bytes));
}

#[tokio::test]
#[ignore = "needs root, busybox, docker"]
async fn an_image_names_its_stop_signal_and_a_health_check_that_the_task_may_have_off() {
    let host = format!("unix://{}", engines::docker_socket().display());
    let docker = |args: &[&str]| {
        let done = Command::new("docker").args(["-H", &host]).args(args).output().expect("runs");
        String::from_utf8_lossy(&[done.stdout, done.stderr].concat()).into_owned()
    };
    let name = format!("checked-{}", std::process::id());
    docker(&["create", "--stop-signal", "SIGQUIT", "--name", &name, IMAGE, "/bin/true"]);
    docker(&["commit", "--change", "HEALTHCHECK CMD true", &name, &name]);
    docker(&["rm", &name]);
    let _image = Made(&docker, ["image", "rm", &name]);
    for (off, seen) in [(false, "checked\n"), (true, "\n")] {
        let bench = Bench::new();
        let mut pairs = shell("echo up; exec sleep 600");
        pairs.retain(|(key, _)| *key != "image");
        pairs.extend([("image", text(&name)), ("healthchecks", map(&[("disable", ConfigValue::Bool(off))]))]);
        let spec = bench.prepare(&engines::docker(), docker_config(pairs)).expect("prepares");
        let handle = bench.start(&spec).await;
        bench.saw("up").await;
        let container = format!("meshctl-t-{}", bench.alloc_id);
        assert_eq!(docker(&["inspect", "--format", "{{if .State.Health}}checked{{end}}", &container]), seen);
        assert_eq!(handle.stop_signal().await.as_deref(), Some("SIGQUIT"));
        handle.kill("SIGKILL", Duration::ZERO).await.expect("kills");
    }
}

#[tokio::test]
#[ignore = "needs root, busybox, docker"]
async fn containers_have_the_tasks_directories_and_cannot_plant_logs() {
    let bench = Bench::new();
    let script = "id -u; touch /local/a /alloc/b /alloc/data/b /secrets/c && stat -c %u /local /secrets; touch /alloc/logs/x 2>/dev/null || echo kept; \
                  cat /given/inside";
    let mut pairs = shell(script);
    let local = bench.dirs().local.join("given");
    std::fs::create_dir_all(&local).expect("makes");
    std::fs::write(local.join("inside"), "inside\n").expect("writes");
    pairs.push(("volumes", texts(&["local/given:/given:ro"])));
    let mut wanted = docker_config(pairs);
    wanted.user = Some("web".to_owned());
    let spec = bench.prepare(&engines::docker(), wanted).expect("prepares");
    let handle = bench.start(&spec).await;
    assert!(handle.wait().await.expect("waits").success(), "{}", bench.log("stderr", 0));
    assert_eq!(bench.log("stdout", 0), "33\n33\n33\nkept\ninside\n");
    assert!(bench.dirs().alloc.join("data/b").exists());
}

#[tokio::test]
#[ignore = "needs root, busybox, docker"]
async fn task_directories_stay_writable_after_a_container_switches_user() {
    let bench = Bench::new();
    let host = format!("unix://{}", engines::docker_socket().display());
    let script = "echo s3cret > /secrets/file; echo up; exec sleep 600";
    let spec = bench.prepare(&engines::docker(), docker_config(shell(script))).expect("prepares");
    let handle = bench.start(&spec).await;
    bench.saw("up").await;
    let container = format!("meshctl-t-{}", bench.alloc_id);
    let other =
        ["exec", "--user", "33", &container, "/bin/sh", "-c", "cat /secrets/file; touch /local/x && echo wrote"];
    let done = Command::new("docker").args(["-H", &host]).args(other).output().expect("runs");
    assert_eq!(String::from_utf8_lossy(&done.stdout), "s3cret\nwrote\n", "{}", String::from_utf8_lossy(&done.stderr));
    let above = bench.root().join("t").metadata().expect("is there");
    assert_eq!(above.permissions().mode() & 0o777, 0o700, "nobody else of the node gets there");
    handle.kill("SIGKILL", Duration::ZERO).await.expect("kills");
}

#[tokio::test]
#[ignore = "needs root, busybox, docker"]
async fn a_link_that_a_task_planted_is_not_mounted_when_it_starts_again() {
    planted_links_are_refused(&engines::docker()).await;
}

#[tokio::test]
#[ignore = "needs root, busybox, podman"]
async fn a_link_that_a_task_planted_is_not_mounted_by_podman() {
    planted_links_are_refused(&engines::podman()).await;
}

async fn planted_links_are_refused(driver: &Docker) {
    let bench = Bench::new();
    // Missing directories are created, as Docker does for Nomad.
    let mut pairs = shell("touch /seen/inside && rm -r /local/made && busybox ln -s / /local/made");
    pairs.push(("volumes", texts(&["local/made/deep:/seen:rw,rprivate"])));
    let kind = Plugin::parse(driver.name()).expect("a plugin");
    let spec = bench.prepare(driver, task(plugin(kind, &pairs))).expect("prepares");
    let handle = bench.start(&spec).await;
    let status = handle.wait().await.expect("waits");
    assert!(status.success(), "{status}: {}", bench.log("stderr", 0));
    handle.forget().await.expect("forgets");
    let refusal = bench.launcher().start(&spec).await.expect_err("must not start").to_string();
    assert!(refusal.contains("local/made/deep") && refusal.contains("a symbolic link"), "{refusal}");
    assert!(!Path::new("/deep").exists(), "made behind the link");
}

#[tokio::test]
#[ignore = "needs root, busybox, docker"]
async fn a_terminals_output_is_one_stream() {
    let mut pairs = shell("test -t 1 && echo terminal; echo problem >&2");
    pairs.push(("tty", ConfigValue::Bool(true)));
    let bench = Bench::new();
    assert_eq!(output(&bench, &engines::docker(), pairs).await, "terminal\r\nproblem\r\n");
}

#[tokio::test]
#[ignore = "needs root, busybox, docker, podman"]
async fn failed_pull_names_the_image() {
    for driver in [engines::docker(), engines::podman()] {
        let bench = Bench::new();
        let pairs = [("image", text("localhost:1/none:7")), ("command", text("true"))];
        let engine = Plugin::parse(driver.name()).expect("a plugin");
        let spec = bench.prepare(&driver, task(plugin(engine, &pairs))).expect("prepares");
        let error = bench.launcher().start(&spec).await.expect_err("must not start");
        let words = error.to_string();
        assert!(matches!(error, StartError::NotStarted(_)), "{error:?}");
        assert!(words.contains("localhost:1/none:7") && words.contains("registry"), "{words}");
        assert!(!bench.dirs().control.exists());
    }
}

#[tokio::test]
#[ignore = "needs root, busybox, docker"]
async fn port_in_use_is_reported() {
    let socket = engines::docker_socket();
    let host = format!("unix://{}", socket.display());
    let docker = |args: &[&str]| {
        let done = Command::new("docker").args(["-H", &host]).args(args).output().expect("runs");
        String::from_utf8_lossy(&[done.stdout, done.stderr].concat()).into_owned()
    };
    let name = format!("ports-{}", std::process::id());
    docker(&["network", "create", "--subnet", "10.198.7.0/24", &name]);
    let _network = Made(&docker, ["network", "rm", &name]);
    let holder = std::net::TcpListener::bind("127.0.0.1:20001");
    assert!(holder.is_ok(), "{holder:?}");
    let mut bench = Bench::new();
    bench.node.address = [127, 0, 0, 1].into();
    let pairs = [shell("true"), vec![("network_mode", text(&name)), ("ports", texts(&["http"]))]].concat();
    let spec = bench.prepare(&engines::docker(), docker_config(pairs)).expect("prepares");
    let words = bench.launcher().start(&spec).await.expect_err("must not start").to_string();
    assert!(words.contains("20001") && words.contains("ss -ltnp") && words.contains("reserved_ports"), "{words}");
}

#[tokio::test]
#[ignore = "needs root, busybox, docker"]
async fn missing_engine_is_reported() {
    let bench = Bench::new();
    let driver = Docker::new(Plugin::Docker, engines::options(Plugin::Docker, Path::new("/nowhere/docker.sock")));
    assert!(!driver.fingerprint().detected && driver.fingerprint().description.contains("/nowhere/docker.sock"));
    let spec = bench.prepare(&driver, docker_config(shell("true"))).expect("prepares");
    let error = bench.launcher().start(&spec).await.expect_err("must not start").to_string();
    assert!(error.contains("/nowhere/docker.sock") && error.contains("start it"), "{error}");
}

/// A named network namespace, which is always removed.
struct Netns(String);

impl Netns {
    fn make(tag: &str) -> Self {
        let name = format!("mctl-{tag}-{}", std::process::id());
        assert!(Command::new("ip").args(["netns", "add", &name]).status().expect("runs").success());
        Self(name)
    }

    fn path(&self) -> String {
        format!("/run/netns/{}", self.0)
    }
}

impl Drop for Netns {
    fn drop(&mut self) {
        let _ = Command::new("ip").args(["netns", "del", &self.0]).status();
    }
}

/// Returns the names of objects to remove afterwards.
async fn joins_the_allocations_network(driver: &Docker, kind: Plugin, tag: &str) -> Vec<String> {
    let netns = Netns::make(tag);
    let veth = format!("mv{}", std::process::id() % 100_000);
    let args = ["-n", &netns.0, "link", "add", &veth, "type", "veth", "peer", "name", "eth0"];
    assert!(Command::new("ip").args(args).status().expect("runs").success());
    let mut bench = Bench::new();
    bench.network = Some((netns.path().into(), [10, 64, 0, 9].into()));
    let script = "grep -o eth0 /proc/net/dev; grep nameserver /etc/resolv.conf; grep 10.64.0.9 /etc/hosts; hostname; \
                  echo 10.1.2.3 mine >>/etc/hosts && grep -c mine /etc/hosts; { echo >>/etc/resolv.conf; } 2>/dev/null || echo kept";
    let spec = bench.prepare(driver, task(plugin(kind, &shell(script)))).expect("prepares");
    for _ in 0..2 {
        let handle = bench.start(&spec).await;
        let status = handle.wait().await.expect("waits");
        assert!(status.success(), "{status} {}", bench.log("stderr", 0));
        handle.forget().await.expect("forgets");
    }
    let id = bench.alloc_id.to_string();
    let short = if id[..8].parse::<u32>().is_ok() { &id[..13] } else { &id[..8] };
    let once = format!("eth0\nnameserver 10.64.0.1\n10.64.0.9 {short}\n{short}\n1\nkept\n");
    assert_eq!(bench.log("stdout", 0), once.repeat(2));
    driver.release(bench.alloc_id).await.expect("releases");
    driver.collect_garbage(&bench.node.id.short(), &|_| false).await
}

#[tokio::test]
#[ignore = "needs root, busybox, docker, ip"]
async fn docker_joins_the_allocations_network() {
    let dir = tempfile::tempdir().expect("dir");
    let mut options = engines::options(Plugin::Docker, &engines::docker_socket());
    (options.images, options.image_unused) = (dir.path().to_owned(), Some(Duration::ZERO));
    let left = joins_the_allocations_network(&Docker::new(Plugin::Docker, options), Plugin::Docker, "dk").await;
    assert!(matches!(&left[..], [image] if image.contains("removed unused image meshctl-sandbox:")), "{left:?}");
}

#[tokio::test]
#[ignore = "needs root, busybox, ip, podman"]
async fn podman_joins_the_allocations_network() {
    let left = joins_the_allocations_network(&engines::podman(), Plugin::Podman, "pm").await;
    assert_eq!(left, Vec::<String>::new(), "a container is left");
}

#[tokio::test]
#[ignore = "needs root, busybox, docker"]
async fn only_orphaned_containers_are_removed() {
    let bench = Bench::new();
    let driver = engines::docker();
    let spec = bench.prepare(&driver, docker_config(shell("sleep 600"))).expect("prepares");
    let handle = bench.start(&spec).await;
    let node = bench.node.id.short();
    assert_eq!(driver.collect_garbage(&node, &|id| id == bench.alloc_id).await, Vec::<String>::new());
    assert_eq!(driver.collect_garbage(&node, &|_| false).await.len(), 1);
    let status = handle.wait().await.expect("waits");
    assert!(!status.success(), "{status}");
}

#[tokio::test]
#[ignore = "needs root, busybox, docker"]
async fn writable_layer_size_is_reported() {
    let bench = Bench::new();
    let driver = engines::docker();
    let script = "dd if=/dev/zero of=/file bs=1024 count=3000 2>/dev/null; echo wrote; exec sleep 600";
    let spec = bench.prepare(&driver, docker_config(shell(script))).expect("prepares");
    let handle = bench.start(&spec).await;
    bench.saw("wrote").await;
    let written = driver.disk_usage(&bench.node.id.short()).await;
    assert!((3_000 << 10..4_000 << 10).contains(&written[&bench.alloc_id]), "{written:?}");
    handle.kill("SIGKILL", Duration::ZERO).await.expect("kills");
}

#[tokio::test]
#[ignore = "needs root, busybox, docker"]
async fn an_image_from_a_file_is_loaded_once_and_collected_when_unused() {
    let bench = Bench::new();
    let socket = engines::docker_socket();
    let host = format!("unix://{}", socket.display());
    let docker =
        |args: &[&str]| Command::new("docker").args(["-H", &host]).args(args).status().expect("runs").success();
    let name = format!("localhost/loaded-{}:1", std::process::id());
    std::fs::create_dir_all(bench.dirs().local).expect("makes");
    let file = bench.dirs().local.join("image.tar").display().to_string();
    assert!(docker(&["tag", IMAGE, &name]) && docker(&["save", "-o", &file, &name]) && docker(&["rmi", &name]));
    let pairs = vec![("image", text(&name)), ("load", text("image.tar")), ("command", text("true"))];
    let mut options = engines::options(Plugin::Docker, &socket);
    options.images = bench.dir.path().join("images");
    options.image_unused = Some(Duration::ZERO);
    let driver = Docker::new(Plugin::Docker, options);
    let spec = bench.prepare(&driver, docker_config(pairs)).expect("prepares");
    let handle = bench.start(&spec).await;
    assert_eq!(handle.wait().await.expect("waits").outcome, ProcessOutcome::Exited(0));
    assert!(docker(&["image", "inspect", "--format", ".", &name]));
    let gone = driver.collect_garbage(&bench.node.id.short(), &|id| id == bench.alloc_id).await;
    assert_eq!(gone.len(), 1, "{gone:?}");
    assert!(
        !docker(&["image", "inspect", "--format", ".", &name]) && docker(&["image", "inspect", "--format", ".", IMAGE])
    );
}

#[tokio::test]
#[ignore = "needs root, busybox, docker"]
async fn a_kill_ends_a_start_that_waits_for_its_image() {
    let bench = Bench::new();
    // A registry that accepts connections but never answers.
    let registry = std::net::TcpListener::bind("127.0.0.1:0").expect("binds");
    let image = format!("127.0.0.1:{}/slow:1", registry.local_addr().expect("address").port());
    let spec = bench.prepare(&engines::docker(), docker_config(vec![("image", text(&image))])).expect("prepares");
    let starting = tokio::spawn({
        let launcher = bench.launcher();
        let spec = spec.clone();
        async move { launcher.start(&spec).await.map(drop) }
    });
    let control = bench.dirs().control;
    while !matches!(State::read(&control), Ok(Some(_))) {
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
    let handle = TaskHandle::adopt(&control).await.expect("adopts").expect("a task");
    let status = handle.kill("SIGTERM", Duration::from_secs(60)).await.expect("kills");
    assert!(matches!(status.outcome, ProcessOutcome::NotStarted(_)), "{status}");
    assert!(starting.await.expect("joins").is_err());
}

#[test]
#[ignore = "needs root, busybox, docker"]
fn the_engine_is_found_with_its_version() {
    let driver = engines::docker();
    assert!(driver.fingerprint().healthy);
    let attributes = driver.attributes();
    assert_eq!(attributes["driver.docker.os_type"], "linux");
    assert!(attributes["driver.docker.runtimes"].split(',').any(|runtime| runtime == "runc"), "{attributes:?}");
    assert!(attributes.contains_key("driver.docker.version"), "{attributes:?}");
    assert_eq!(attributes.get("driver.docker.privileged.enabled"), None);
    let _: BTreeMap<String, String> = attributes;
}
