//! What is particular to the built-in runtime. `conformance` runs against it, too, and `differential` compares it with
//! Docker.

use crate::common::{Bench, plugin, task};
use crate::containers::{Pairs, map, output, shell, text, texts};
use crate::engines::IMAGE;
use drivers::{BuiltIn, BuiltInOptions, ContainerNetwork, DockerOptions, Driver, PrepareError, TaskSpec};
use images::{Request, Settings, Store};
use model::{ConfigValue, Plugin};
use serde_json::json;
use std::fs;
use std::net::UdpSocket;
use std::os::unix::fs::{MetadataExt, symlink};
use std::sync::{Arc, LazyLock};
use std::time::Duration;
use test_images::{Image, Layer, programs};

static BUSYBOX: LazyLock<Image> = LazyLock::new(|| programs::busybox(json!({})));

fn store(bench: &Bench) -> Store {
    Store::new(Settings { root: bench.dir.path().join("store"), image_bytes_max: 1 << 30, registries: [].into() })
}

fn options(bench: &Bench) -> BuiltInOptions {
    let volumes = bench.dir.path().join("volumes");
    BuiltInOptions {
        store: store(bench),
        volumes,
        prefers_engine: false,
        has_data_path: true,
        allows_new_privileges: false,
    }
}

pub fn driver(bench: &Bench, allow: impl FnOnce(&mut DockerOptions)) -> BuiltIn {
    let mut restrictions = DockerOptions::new(Plugin::Docker, bench.dir.path().join("records"));
    allow(&mut restrictions);
    BuiltIn::new(Plugin::Docker, restrictions, options(bench))
}

/// With the setting of a new installation.
pub fn permissive_driver(bench: &Bench, restrictions: DockerOptions) -> BuiltIn {
    BuiltIn::new(Plugin::Docker, restrictions, BuiltInOptions { allows_new_privileges: true, ..options(bench) })
}

/// Puts the bench's image into the store, and lets the driver find it there.
pub fn fetch(bench: &Bench, driver: &dyn Driver, mut spec: TaskSpec) -> Result<TaskSpec, PrepareError> {
    let path = bench.dir.path().join("image.tar");
    fs::write(&path, bench.image.as_ref().unwrap_or(&BUSYBOX).archive(IMAGE)).expect("writes");
    let load = Request {
        name: IMAGE.to_owned(),
        archive: Some(fs::File::open(path).expect("opens")),
        force: true,
        timeout: Duration::from_secs(60),
        ..Request::default()
    };
    block_on(store(bench).fetch(load, Arc::default())).expect("loads");
    let fetched = block_on(driver.fetch(&spec, Arc::default())).expect("is in the store");
    fetched.apply_to(&mut spec)?;
    Ok(spec)
}

/// Runs on another thread, because the caller is inside a runtime.
fn block_on<T: Send>(work: impl Future<Output = T> + Send) -> T {
    let runtime = || tokio::runtime::Builder::new_current_thread().build().expect("a runtime");
    std::thread::scope(|scope| scope.spawn(|| runtime().block_on(work)).join().expect("ends"))
}

/// A network namespace that exists as long as this program.
pub fn unconnected_network() -> ContainerNetwork {
    let (sender, path) = std::sync::mpsc::channel();
    std::thread::spawn(move || {
        nix::sched::unshare(nix::sched::CloneFlags::CLONE_NEWNET).expect("needs root");
        sender.send(format!("/proc/{}/task/{}/ns/net", std::process::id(), nix::unistd::gettid())).expect("is awaited");
        loop {
            std::thread::park();
        }
    });
    let netns = path.recv().expect("was created").into();
    ContainerNetwork { netns, address: [172, 17, 240, 2].into(), gateway: [10, 64, 0, 1].into() }
}

fn with<'a>(mut pairs: Pairs<'a>, key: &'a str, value: ConfigValue) -> Pairs<'a> {
    pairs.push((key, value));
    pairs
}

/// Why the task is not started.
async fn refusal(bench: &Bench, driver: &BuiltIn, pairs: Pairs<'_>) -> String {
    match bench.prepare(driver, task(plugin(Plugin::Docker, &pairs))) {
        Ok(spec) => bench.launcher().start(&spec).await.expect_err("must not start").to_string(),
        Err(error) => error.to_string(),
    }
}

#[test]
#[ignore = "needs root, busybox, docker"]
fn an_installed_engine_is_preferred_even_while_it_is_stopped() {
    let bench = Bench::new();
    let stopped = DockerOptions { socket: bench.dir.path().join("sock"), ..DockerOptions::new(Plugin::Docker, "") };
    let driver = BuiltIn::new(Plugin::Docker, stopped, BuiltInOptions { prefers_engine: true, ..options(&bench) });
    let status = driver.fingerprint();
    assert!(!status.healthy && status.description.contains("does not replace an installed engine"), "{status:?}");
    assert!(bench.script(&driver, "true").image().is_none());

    // Likewise, an engine that is installed later does not hide the data in the built-in runtime's volumes.
    fs::create_dir_all(bench.dir.path().join("volumes/data")).expect("makes");
    assert_eq!(driver.attributes()["driver.docker.runtime"], "built-in");
}

#[tokio::test]
#[ignore = "needs root, busybox"]
async fn the_nodes_restrictions_apply_and_nothing_is_ignored() {
    let bench = Bench::new();
    let driver = driver(&bench, |_| {});
    for (key, value, reason) in [
        ("pid_mode", text("container:db"), "does not support pid_mode"),
        ("pid_mode", text("host"), "requires privileged mode"),
        ("privileged", ConfigValue::Bool(true), "requires privileged mode"),
        ("security_opt", texts(&["seccomp=unconfined"]), "requires privileged mode"),
        ("group_add", texts(&["nosuch"]), "group_add: "),
        ("dns_servers", texts(&["${attr.missing}"]), "expected an IP address"),
        ("volumes", texts(&["local:/dev"]), "/dev/null"),
        ("cap_add", texts(&["sys_admin"]), "SYS_ADMIN is not allowed on this node"),
        ("cap_drop", texts(&["flying"]), "unknown capability"),
        ("volumes", texts(&["/etc:/host"]), "disabled on this node"),
        ("volumes", texts(&["local:/proc/sys"]), "outside /proc"),
        ("volumes", texts(&["local:/etc/passwd"]), "one side is a directory"),
        ("devices", map(&[("host_path", text("/dev/kmsg"))]), "is not allowed on this node"),
        ("sysctl", map(&[("vm.swappiness", text("1"))]), "not a parameter of the container's namespaces"),
        ("sysctl", map(&[("net./../vm/swappiness", text("1"))]), "not a parameter of the container's namespaces"),
        ("sysctl", map(&[("net.none", text("1"))]), "failed to set sysctl net.none"),
        ("ulimit", map(&[("files", text("1"))]), "unknown ulimit"),
    ] {
        let error = refusal(&bench, &driver, with(shell("true"), key, value)).await;
        assert!(error.contains(reason), "{key}: {error}");
    }
    let of_node =
        with(with(shell("true"), "network_mode", text("host")), "sysctl", map(&[("net.core.somaxconn", text("1"))]));
    assert!(refusal(&bench, &driver, of_node).await.contains("the node's own network"));
    assert!(refusal(&bench, &driver, vec![("image", text(IMAGE))]).await.contains("it has no command"));
}

#[tokio::test]
#[ignore = "needs root, busybox"]
async fn a_missing_socket_of_an_engine_is_not_created() {
    let bench = Bench::new();
    let socket = bench.dir.path().join("docker.sock");
    let driver = driver(&bench, |options| options.volumes = true);
    let mounted = with(shell("true"), "volumes", texts(&[&format!("{}:/docker.sock", socket.display())]));
    assert!(refusal(&bench, &driver, mounted).await.contains("this node has no engine"));
    assert!(!socket.exists());
}

#[tokio::test]
#[ignore = "needs root, busybox"]
async fn links_in_the_image_or_in_the_tasks_directory_lead_nowhere_on_the_node() {
    let mut bench = Bench::new();
    let outside = bench.dir.path().join("outside");
    fs::create_dir(&outside).expect("makes");
    let target = outside.to_str().expect("utf-8");
    let links = ["etc/hosts", "etc/resolv.conf", "alloc", "local", "proc", "dev", "sys", "work"];
    let layer =
        links.into_iter().fold(Layer::default(), |layer, name| layer.symlink(name, &format!("{target}/{name}")));
    bench.image = Some(BUSYBOX.clone().layer(layer.symlink("magic", "/proc/self/fd/5").fifo("etc/group")));
    let driver = driver(&bench, |_| {});

    let script = "touch /local/a; grep -c localhost /etc/hosts; test -e /proc/self/status && pwd -P";
    let seen = output(&bench, &driver, with(shell(script), "work_dir", text("/work"))).await;
    assert_eq!(seen, format!("2\n{target}/work\n"));
    assert!(bench.dirs().local.join("a").exists());
    assert_eq!(fs::read_dir(&outside).expect("lists").count(), 0);

    drivers::TaskHandle::adopt(&bench.dirs().control)
        .await
        .expect("adopts")
        .expect("a task")
        .forget()
        .await
        .expect("forgets");
    assert!(
        refusal(&bench, &driver, with(shell("true"), "volumes", texts(&["local:/magic/x"])))
            .await
            .contains("into /proc")
    );
    symlink(&outside, bench.dirs().local.join("planted")).expect("links");
    let error = refusal(&bench, &driver, with(shell("true"), "volumes", texts(&["local/planted:/x"]))).await;
    assert!(error.contains("symbolic link"), "{error}");
}

#[tokio::test]
#[ignore = "needs root, busybox"]
async fn root_in_a_container_cannot_change_the_node() {
    let bench = Bench::new();
    let driver = driver(&bench, |_| {});
    let attempts = [
        "mount -t tmpfs none /tmp",
        "unshare -U true",
        "mknod /tmp/disk b 8 0",
        "echo x > /proc/sys/kernel/hostname",
        "echo h > /proc/sysrq-trigger",
        "mkdir /sys/fs/cgroup/x || mkdir /sys/fs/cgroup/memory/x",
        "touch /alloc/logs/x",
        "ls /proc/1/root/ /proc/1/fd/",
        "test -s /proc/kcore",
    ];
    let script = attempts.map(|attempt| format!("({attempt}) >/dev/null 2>&1 && echo '{attempt}'; ")).concat();
    let script = format!("{script} grep -E 'NoNewPrivs|Seccomp:' /proc/self/status");
    let seen = output(&bench, &driver, with(shell(&script), "init", ConfigValue::Bool(true))).await;
    assert_eq!(seen, "NoNewPrivs:\t1\nSeccomp:\t2\n");
}

#[tokio::test]
#[ignore = "needs root, busybox"]
async fn podman_fills_a_tmpfs_and_keeps_temporary_directories_writable() {
    let bench = Bench::new();
    let restrictions = DockerOptions::new(Plugin::Podman, bench.dir.path().join("engine"));
    let driver = BuiltIn::new(Plugin::Podman, restrictions, options(&bench));
    let script =
        "touch /etc/x /run/x /tmp/x /var/tmp/x && grep -c ^root: /etc/passwd; touch /x 2>/dev/null || echo read-only";
    let tmpfs = ConfigValue::List(vec![map(&[("type", text("tmpfs")), ("target", text("/etc"))])]);
    let pairs = with(with(shell(script), "mount", tmpfs), "readonly_rootfs", ConfigValue::Bool(true));
    let spec = bench.prepare(&driver, task(plugin(Plugin::Podman, &pairs))).expect("prepares");
    bench.start(&spec).await.wait().await.expect("waits");
    assert_eq!(bench.log("stdout", 0), "1\nread-only\n", "{}", bench.log("stderr", 0));
}

#[tokio::test]
#[ignore = "needs root, busybox"]
async fn a_node_that_lists_default_capabilities_limits_them() {
    let bench = Bench::new();
    let driver = driver(&bench, |options| options.allow_capabilities = ["chown".to_owned()].into());
    assert_eq!(output(&bench, &driver, shell("grep CapEff /proc/self/status")).await, "CapEff:\t0000000000000001\n");
    assert!(
        refusal(&bench, &driver, with(shell("true"), "cap_add", texts(&["kill"])))
            .await
            .contains("KILL is not allowed")
    );
}

#[tokio::test]
#[ignore = "needs root, busybox"]
async fn added_capabilities_reach_a_program_that_a_script_starts_as_another_user() {
    let mut bench = Bench::new();
    bench.image = Some(programs::busybox(json!({ "User": "web" })));
    let driver = driver(&bench, |options| options.allow_capabilities = ["IPC_LOCK".to_owned()].into());
    let pairs = with(shell("grep CapEff /proc/self/status; true"), "cap_add", texts(&["ipc_lock"]));
    assert_eq!(output(&bench, &driver, pairs).await, "CapEff:\t0000000000004000\n");
}

/// A task can run `task-init`'s own file, and then reach that file as the executable of one of its processes.
#[tokio::test]
#[ignore = "needs root, busybox"]
async fn isolated_tasks_get_the_runtimes_program_read_only() {
    let bench = Bench::new();
    let builtin = driver(&bench, |_| {});
    let with_init = bench
        .prepare(&builtin, task(plugin(Plugin::Docker, &with(shell("sleep 600"), "init", ConfigValue::Bool(true)))))
        .expect("prepares");
    for spec in [bench.script(&drivers::Exec, "sleep 600"), with_init] {
        let handle = bench.start(&spec).await;
        let drivers::Phase::Running { pid, .. } = handle.status().await.expect("status").phase else { unreachable!() };
        let program = format!("/proc/{pid}/exe");
        let unchanged = fs::metadata(&program).expect("exists").permissions();
        let error = fs::set_permissions(&program, unchanged).expect_err("is read-only");
        assert_eq!(error.kind(), std::io::ErrorKind::ReadOnlyFilesystem);
        handle.kill("SIGKILL", Duration::ZERO).await.expect("kills");
        handle.forget().await.expect("forgets");
    }
}

#[tokio::test]
#[ignore = "needs root, busybox"]
async fn a_named_volume_is_filled_once_and_outlives_the_container() {
    let mut bench = Bench::new();
    let data = Layer::default().owner(33, 34).dir("data", 0o750).file("data/seed", 0o640, "seed\n");
    bench.image = Some(BUSYBOX.clone().layer(data));
    let driver = driver(&bench, |options| options.volumes = true);
    let volume = map(&[("type", text("volume")), ("source", text("db")), ("target", text("/data"))]);
    let script = "cat /data/seed; echo changed > /data/seed; test -e /scratch && echo stale; touch /scratch";
    for _ in 0..2 {
        output(&bench, &driver, with(shell(script), "mount", volume.clone())).await;
        drivers::TaskHandle::adopt(&bench.dirs().control)
            .await
            .expect("adopts")
            .expect("a task")
            .forget()
            .await
            .expect("forgets");
    }
    assert_eq!(bench.log("stdout", 0), "seed\nchanged\n");
    let kept = fs::metadata(bench.dir.path().join("volumes/db")).expect("is kept");
    assert_eq!((kept.uid(), kept.mode() & 0o777), (33, 0o750));
}

#[tokio::test]
#[ignore = "needs root, busybox"]
async fn containers_that_start_together_find_their_shared_volume_filled() {
    let mut benches = [Bench::new(), Bench::new()];
    let data = (0..3000).fold(Layer::default(), |layer, number| layer.file(&format!("data/{number}"), 0o644, "x"));
    let image = BUSYBOX.clone().layer(data);
    benches.iter_mut().for_each(|bench| bench.image = Some(image.clone()));
    let driver = driver(&benches[0], |options| options.volumes = true);
    let volume = map(&[("type", text("volume")), ("source", text("db")), ("target", text("/data"))]);
    let count = |bench| output(bench, &driver, with(shell("ls /data | wc -l"), "mount", volume.clone()));
    let counts = tokio::join!(count(&benches[0]), count(&benches[1]));
    assert_eq!([counts.0.trim(), counts.1.trim()], ["3000"; 2]);
}

#[tokio::test]
#[ignore = "needs root, busybox"]
async fn a_running_container_keeps_its_image_and_stops_by_its_signal() {
    let mut bench = Bench::new();
    bench.image = Some(programs::busybox(json!({ "StopSignal": "SIGRTMIN+3" })));
    let driver = driver(&bench, |_| {});
    let handle =
        bench.start(&bench.script(&driver, "trap 'exit 5' 37; echo ready; while :; do sleep 0.02; done")).await;
    bench.saw("ready").await;
    assert!(store(&bench).prune(Duration::ZERO).expect("prunes").images.is_empty());
    let signal = handle.stop_signal().await.expect("has one");
    assert_eq!(handle.kill(&signal, Duration::from_secs(30)).await.expect("kills").exit_code(), 5);
    handle.forget().await.expect("forgets");
    assert_eq!(store(&bench).prune(Duration::ZERO).expect("prunes").images.len(), 1);
}

#[tokio::test]
#[ignore = "needs root, busybox"]
async fn output_also_goes_to_syslog() {
    let bench = Bench::new();
    let receiver = UdpSocket::bind("127.0.0.1:0").expect("binds");
    receiver.set_read_timeout(Some(Duration::from_secs(20))).expect("sets");
    let address = format!("udp://{}", receiver.local_addr().expect("is bound"));
    let config = map(&[("syslog-address", text(&address)), ("syslog-facility", text("local0")), ("tag", text("web"))]);
    let logging = map(&[("type", text("syslog")), ("config", config)]);
    assert_eq!(output(&bench, &driver(&bench, |_| {}), with(shell("echo hello"), "logging", logging)).await, "hello\n");
    let mut message = [0; 2048];
    let length = receiver.recv(&mut message).expect("a message");
    let message = String::from_utf8_lossy(&message[..length]);
    assert!(message.starts_with("<134>1 ") && message.contains(" web ") && message.ends_with("] hello"), "{message}");
}
