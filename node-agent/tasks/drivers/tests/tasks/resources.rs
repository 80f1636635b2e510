//! Tests resources of the node for tasks: host volumes, device files, reserved cores. For processes and
//! containers alike.

use crate::common::{Bench, alloc, task};
use crate::engines;
use drivers::{CpuQuota, Driver, EnvInputs, Exec, Isolation, Java, RawExec};
use model::{
    ConfigValue, DeviceName, DnsConfig, GrantedDevice, Grants, HostVolume, JobId, Network, NetworkMode, Propagation,
    Task, TaskDriver, TaskGroup, VolumeMount, VolumeRequest,
};
use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, Permissions};
use std::os::unix::fs::{PermissionsExt, symlink};
use std::path::Path;
use std::process::Command;
use std::sync::Arc;

/// A node with a directory that everybody may write to as a volume, which the group requests as `d`.
fn bench_with(volume: &str) -> (Bench, std::path::PathBuf) {
    let mut bench = Bench::new();
    let dir = bench.dir.path().join(volume);
    fs::create_dir(&dir).expect("makes");
    fs::set_permissions(&dir, Permissions::from_mode(0o777)).expect("opens");
    let offered = HostVolume { path: dir.display().to_string(), read_only: false };
    bench.node.inventory.volumes.insert("data[0]".to_owned(), offered);
    bench.group.volumes = vec![VolumeRequest { name: "d".to_owned(), per_alloc: true, ..fixtures::volume_request() }];
    (bench, dir)
}

fn mount(destination: &str, read_only: bool) -> VolumeMount {
    let propagation = Propagation::default();
    VolumeMount { volume: "d".to_owned(), destination: destination.to_owned(), read_only, propagation }
}

async fn output(bench: &Bench, driver: &dyn Driver, volume_mounts: Vec<VolumeMount>, script: &str) -> String {
    let config = bench.driver_config(driver, "/bin/sh", &["-c", script]);
    let spec = bench.prepare(driver, Task { volume_mounts, ..task(config) }).expect("prepares");
    let handle = bench.start(&spec).await;
    let status = handle.wait().await.expect("waits");
    assert!(status.success(), "{} {status}: {}", driver.name(), bench.log("stderr", 0));
    bench.assert_clean(&handle.status().await.expect("status"));
    bench.log("stdout", 0)
}

#[test]
#[ignore = "needs root, busybox, docker"]
fn cpu_hard_limit_is_enforced() {
    let mut bench = Bench::new();
    let cpu = [("cpu.numcores", "2"), ("cpu.totalcompute", "4000")];
    bench.node.attributes = cpu.map(|(key, value)| (key.to_owned(), value.to_owned())).into();
    let engine = engines::docker();
    for driver in [&Exec as &dyn Driver, &RawExec { enabled: true }, &engine] {
        let quota = |limited: bool| {
            let mut config = bench.driver_config(driver, "/bin/true", &[]);
            match &mut config {
                TaskDriver::Exec(config) | TaskDriver::RawExec(config) => config.cpu_hard_limit = limited,
                TaskDriver::Plugin(plugin) => {
                    plugin.config.insert("cpu_hard_limit".to_owned(), ConfigValue::Bool(limited));
                }
            }
            bench.prepare(driver, task(config)).expect("prepares").limits.cpu_quota
        };
        // 100 of 4,000 MHz are 5 % of one of two cores.
        let ceiling = CpuQuota { us: 5_000, period_us: 100_000 };
        assert_eq!((quota(false), quota(true)), (None, Some(ceiling)), "{}", driver.name());
    }
}

#[tokio::test]
#[ignore = "needs root, busybox, docker, java, podman"]
async fn host_volumes_are_where_and_as_they_were_asked_for() {
    for driver in [&Exec as &dyn Driver, &Java, &engines::docker(), &engines::podman()] {
        let (bench, dir) = bench_with("shared");
        fs::write(dir.join("seen"), "seen\n").expect("writes");
        let script =
            "cat /data/seen; echo new > /data/new; touch /deep/down/x 2>/dev/null || echo fixed; ls /deep/down";
        let mounts = vec![mount("/data", false), mount("/deep/down", true)];
        assert_eq!(output(&bench, driver, mounts, script).await, "seen\nfixed\nnew\nseen\n", "{}", driver.name());
        assert_eq!(fs::read_to_string(dir.join("new")).expect("was written"), "new\n");
    }
}

#[tokio::test]
#[ignore = "needs root"]
async fn read_only_host_volume_cannot_be_written() {
    let (mut bench, _) = bench_with("shown");
    bench.node.inventory.volumes.get_mut("data[0]").expect("is offered").read_only = true;
    let script = "touch /data/x 2>/dev/null || echo fixed";
    assert_eq!(output(&bench, &Exec, vec![mount("/data", false)], script).await, "fixed\n");
    bench.node.inventory.volumes.clear();
    let config = bench.driver_config(&Exec, "/bin/true", &[]);
    let wanted = Task { volume_mounts: vec![mount("/data", false)], ..task(config) };
    let refusal = bench.prepare(&Exec, wanted).expect_err("it is gone").to_string();
    assert!(refusal.contains("data[0]"), "{refusal}");
}

#[tokio::test]
#[ignore = "needs root"]
async fn a_volume_that_cannot_be_written_fails_its_task_by_name() {
    let (bench, dir) = bench_with("roots");
    fs::set_permissions(&dir, Permissions::from_mode(0o755)).expect("closes");
    let config = bench.driver_config(&Exec, "/bin/true", &[]);
    let wanted = |read_only| Task { volume_mounts: vec![mount("/data", read_only)], ..task(config.clone()) };
    let spec = bench.prepare(&Exec, wanted(false)).expect("prepares");
    let refusal = bench.launcher().start(&spec).await.expect_err("nobody writes there").to_string();
    assert!(refusal.contains("/data") && refusal.contains("read_only"), "{refusal}");
    let spec = bench.prepare(&Exec, wanted(true)).expect("prepares");
    assert!(bench.start(&spec).await.wait().await.expect("waits").success());

    let run = |program: &str, words: &[&str]| Command::new(program).args(words).arg(&dir).status().expect("runs");
    assert!(run("mount", &["-t", "tmpfs", "-o", "ro", "none"]).success());
    let refusal = bench.prepare(&Exec, wanted(false)).map(drop);
    assert!(run("umount", &[]).success());
    assert!(refusal.is_err_and(|refusal| refusal.to_string().contains("read-only file system")));
    fs::remove_dir(&dir).expect("removes");
    let refusal = bench.prepare(&Exec, wanted(true)).expect_err("it is gone").to_string();
    assert!(refusal.contains("create that directory"), "{refusal}");
}

/// The container is started anyway, because its program may only need to read.
#[tokio::test]
#[ignore = "needs root, busybox, docker, podman"]
async fn failed_container_reports_an_unwritable_volume() {
    for driver in [engines::docker(), engines::podman()] {
        let (bench, dir) = bench_with("roots");
        fs::set_permissions(&dir, Permissions::from_mode(0o755)).expect("closes");
        let config = bench.driver_config(&driver, "/bin/sh", &["-c", "ls /data && touch /data/x"]);
        for (user, is_rejected) in [("web", true), ("root", false)] {
            let volume_mounts = vec![mount("/data", false)];
            let wanted = Task { volume_mounts, user: Some(user.to_owned()), ..task(config.clone()) };
            let handle = bench.start(&bench.prepare(&driver, wanted).expect("prepares")).await;
            let status = handle.wait().await.expect("waits");
            assert_eq!(status.success(), !is_rejected, "{status}");
            let words = ["/data", &dir.display().to_string(), "33"].map(|word| status.to_string().contains(word));
            assert_eq!(words, [is_rejected; 3], "{status}");
            handle.forget().await.expect("forgets");
        }
    }
}

#[tokio::test]
#[ignore = "needs root"]
async fn a_planted_link_does_not_lead_a_volume_out_of_the_task() {
    let (bench, _) = bench_with("led");
    let victim = bench.dir.path().join("victim");
    fs::create_dir(&victim).expect("makes");
    bench.dirs().create().expect("makes");
    let planted = bench.dirs().alloc.join("data/link");
    symlink(&victim, &planted).expect("links");
    let config = bench.driver_config(&Exec, "/bin/true", &[]);
    let wanted = Task { volume_mounts: vec![mount("/alloc/data/link/x", false)], ..task(config) };
    let spec = bench.prepare(&Exec, wanted).expect("prepares");
    if let Ok(started) = bench.launcher().start(&spec).await {
        started.wait().await.expect("waits");
    }
    assert_eq!(fs::read_dir(&victim).expect("lists").count(), 0, "something was made on the node");
}

#[tokio::test]
#[ignore = "needs root, busybox, docker, java, podman"]
async fn devices_and_cores_are_the_tasks_own() {
    assert!(Path::new("/dev/kmsg").exists(), "a device file to give");
    for driver in [&Exec as &dyn Driver, &Java, &engines::docker(), &engines::podman()] {
        let mut bench = Bench::new();
        let device = DeviceName::parse("test/log/kernel").expect("a name");
        let granted = GrantedDevice { task: "t".to_owned(), device, units: BTreeSet::from(["/dev/kmsg".to_owned()]) };
        let cores = BTreeMap::from([("t".to_owned(), BTreeSet::from([1]))]);
        bench.grants = Some(Box::new(Grants { cpu_mhz: 2_000, cores, devices: vec![granted], ..Grants::default() }));
        let script = "test -c /dev/kmsg && echo device; nproc; echo $NOMAD_CPU_CORES $NOMAD_CPU_LIMIT";
        assert_eq!(output(&bench, driver, Vec::new(), script).await, "device\n1\n1 2000\n", "{}", driver.name());
    }
}

#[test]
#[ignore = "needs root"]
fn optional_resources_appear_in_the_environment() {
    let bench = Bench::new();
    let env = |memory_max_mb: u64, parent: Option<&str>| {
        let mut wanted = task(bench.driver_config(&Exec, "true", &[]));
        wanted.resources.memory_max_mb = memory_max_mb;
        let group = TaskGroup { tasks: vec![wanted], ..bench.group.clone() };
        let mut alloc = alloc(bench.alloc_id, &bench.node, group);
        Arc::make_mut(&mut alloc.job).parent = parent.map(JobId::in_default);
        let task = &alloc.job.groups[0].tasks[0];
        let dir = Path::new("/");
        let dirs = EnvInputs {
            node: &bench.node,
            alloc: &alloc,
            task,
            alloc_dir: dir,
            task_dir: dir,
            secrets_dir: dir,
            address: None,
        };
        let env = drivers::task_env(&dirs);
        ["NOMAD_MEMORY_MAX_LIMIT", "NOMAD_JOB_PARENT_ID", "NOMAD_PARENT_CGROUP"].map(|name| env.get(name).cloned())
    };
    let cgroup = Some(format!("/meshctl/{}", bench.node.id.short()));
    assert_eq!(env(0, None), [None, None, cgroup.clone()]);
    assert_eq!(env(128, Some("nightly")), [Some("128".to_owned()), Some("nightly".to_owned()), cgroup]);
    assert_eq!(env(u64::MAX, None)[0].as_deref(), Some("-1"));
}

#[test]
#[ignore = "needs root"]
fn secrets_that_look_like_references_stay_as_they_are() {
    let mut bench = Bench::new();
    let secret = "a${node.unique.name}b${GREETING}";
    let node = bench.node.name.clone();
    bench.secrets = [("secret.db.password".to_owned(), secret.to_owned())].into();
    bench.env = [("FROM_TEMPLATE".to_owned(), secret.to_owned())].into();
    let config = bench.driver_config(&Exec, "echo", &["${secret.db.password} ${node.unique.name}"]);
    let mut wanted = task(config);
    let own = [("PASSWORD", "${secret.db.password}"), ("COPY", "${FROM_TEMPLATE}"), ("FROM_TEMPLATE", "overridden")];
    wanted.env.extend(own.map(|(name, value)| (name.to_owned(), value.to_owned())));
    let spec = bench.prepare(&Exec, wanted).expect("prepares");
    assert_eq!(spec.argv, ["echo".to_owned(), format!("{secret} {node}")]);
    for name in ["PASSWORD", "COPY", "FROM_TEMPLATE"] {
        assert_eq!(spec.env[name], secret, "{name}");
    }
}

#[test]
#[ignore = "needs root"]
fn task_settings_interpolate_node_and_directory_variables() {
    let (mut bench, _) = bench_with("shared");
    bench.node.attributes.insert("unique.network.ip-address".to_owned(), "192.0.2.7".to_owned());
    let servers = vec!["${attr.unique.network.ip-address}".to_owned()];
    let searches = vec!["${node.region}.example".to_owned()];
    let dns = Some(DnsConfig { servers, searches, ..DnsConfig::default() });
    bench.group.network = Some(Network { dns, ..Network::of(NetworkMode::Host, Vec::new()) });
    let config = bench.driver_config(&Exec, "/bin/true", &[]);
    let at = |destination: &str| {
        bench.prepare(&Exec, Task { volume_mounts: vec![mount(destination, false)], ..task(config.clone()) })
    };
    let Isolation::Exec(root) = at("${NOMAD_TASK_DIR}/data").expect("prepares").isolation else {
        panic!("it is not isolated")
    };
    assert_eq!(root.volumes[0].target, Path::new("/local/data"));
    assert!(at("${NOPE}/data").expect_err("it is nowhere").to_string().contains("must be an absolute path"));
    let resolver = root.resolv_conf.expect("its own");
    assert!(resolver.starts_with("nameserver 192.0.2.7\nsearch global.example\n"), "{resolver}");
}
