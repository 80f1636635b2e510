//! Tests guarantees of exec only: a task that sees little of the node and can change even less.

use crate::common::{Bench, task};
use crate::engines;
use drivers::{Driver, Exec, RawExec};
use model::{DnsConfig, Network, NetworkMode, Task, TaskDriver};

async fn shell(script: &str) -> String {
    Bench::new().output(&Exec, script).await
}

#[tokio::test]
#[ignore = "needs root"]
async fn task_runs_as_nobody_without_capabilities() {
    let output =
        shell("id -u; id -g; id -G; grep -E '^(NoNewPrivs|CapPrm|CapEff|CapAmb|Seccomp):' /proc/self/status").await;
    let none = "0000000000000000";
    let lines: Vec<_> = output.lines().map(|line| line.replace('\t', "")).collect();
    assert_eq!(lines[..3], ["65534", "65534", "65534"], "{output}");
    for expect in ["NoNewPrivs:1", &format!("CapPrm:{none}"), &format!("CapEff:{none}"), &format!("CapAmb:{none}")] {
        assert!(lines.iter().any(|line| line == expect), "{expect}: {output}");
    }
}

#[tokio::test]
#[ignore = "needs root"]
async fn a_task_can_open_its_output_by_path_and_has_a_home() {
    assert_eq!(
        shell("echo a >/dev/stdout && : >/dev/stderr && touch ~/.rc && ls -d /dev/mqueue").await.trim(),
        "a\n/dev/mqueue"
    );
}

#[tokio::test]
#[ignore = "needs root"]
async fn root_keeps_only_the_listed_capabilities() {
    let bench = Bench::new();
    let mut spec = bench.script(
        &Exec,
        "id -u; grep -E '^Cap(Bnd|Prm|Eff):' /proc/self/status; mount -t tmpfs x /tmp; \
         echo 1 > /proc/sys/kernel/panic; echo b > /proc/sysrq-trigger; chroot / true && echo chroot; \
         cat /proc/1/environ; ls /proc/1/root; : > /alloc/logs/planted; mknod /tmp/d b 254 0 && dd if=/tmp/d count=1",
    );
    spec.user = Some("root".into());
    let task = bench.start(&spec).await;
    task.wait().await.expect("waits");
    let output = bench.log("stdout", 0);
    // chown dac_override fowner fsetid kill setgid setuid setpcap net_bind_service sys_chroot mknod audit_write setfcap
    let set = "00000000a80405fb";
    assert_eq!(output, format!("0\nCapPrm:\t{set}\nCapEff:\t{set}\nCapBnd:\t{set}\nchroot\n"));
    assert!(!bench.dirs().logs.join("planted").exists());
}

#[tokio::test]
#[ignore = "needs root"]
async fn dropping_all_capabilities_leaves_none() {
    let bench = Bench::new();
    let script = "id -u; grep -E '^Cap(Bnd|Prm|Eff):' /proc/self/status; chown 1 /local 2>/dev/null || echo refused";
    let mut driver = bench.driver_config(&Exec, "/bin/sh", &["-c", script]);
    if let TaskDriver::Exec(config) = &mut driver {
        config.cap_drop = vec!["all".into()];
    }
    let task = Task { user: Some("root".into()), ..task(driver) };
    let task = bench.start(&bench.prepare(&Exec, task).expect("prepares")).await;
    task.wait().await.expect("waits");
    let none = "0000000000000000";
    let expect = format!("0\nCapPrm:\t{none}\nCapEff:\t{none}\nCapBnd:\t{none}\nrefused\n");
    assert_eq!(bench.log("stdout", 0), expect, "{}", bench.log("stderr", 0));
}

#[tokio::test]
#[ignore = "needs root"]
async fn allowed_added_capabilities_apply_to_any_user() {
    // A raw socket requires a capability for the network namespace, which is not the task's own.
    let script =
        "id -u; grep CapEff /proc/self/status; perl -e 'socket(my $s, 2, 3, 1) ? print \"raw\\n\" : print \"$!\\n\"'";
    let mut bench = Bench::new();
    let wanted = |bench: &Bench, cap: &str| {
        let mut driver = bench.driver_config(&Exec, "/bin/sh", &["-c", script]);
        if let TaskDriver::Exec(config) = &mut driver {
            config.cap_add = vec![cap.into()];
        }
        bench.prepare(&Exec, task(driver))
    };
    let refusal = wanted(&bench, "net_raw").expect_err("not by itself").to_string();
    assert!(refusal.contains("CAP_NET_RAW") && refusal.contains("allow_caps"), "{refusal}");
    bench.allow_caps = Some(["net_raw".to_owned()].into());
    assert!(wanted(&bench, "chown").is_err(), "the node's list is the whole list");
    let task = bench.start(&wanted(&bench, "net_raw").expect("prepares")).await;
    task.wait().await.expect("waits");
    let log = bench.log("stdout", 0);
    assert_eq!(log, "65534\nCapEff:\t0000000000002000\nraw\n", "{}", bench.log("stderr", 0));
}

#[tokio::test]
#[ignore = "needs root"]
async fn limits_are_those_that_the_job_names() {
    for driver in [&Exec as &dyn Driver, &RawExec { enabled: true }] {
        let bench = Bench::new();
        let script = "ulimit -Sn; ulimit -Hn; ulimit -c; ulimit -s";
        let mut wanted = bench.driver_config(driver, "/bin/sh", &["-c", script]);
        if let TaskDriver::Exec(config) | TaskDriver::RawExec(config) = &mut wanted {
            let limits = [("nofile", "100:200"), ("core", "0"), ("stack", "1048576")];
            config.ulimits = limits.map(|(name, text)| (name.to_owned(), text.to_owned())).into();
            config.pids_max = 77;
            let mut hasty = config.clone();
            hasty.ulimits.insert("rtprio".to_owned(), "99".to_owned());
            assert!(
                model::job::driver::validation::exec(&hasty)
                    .is_err_and(|refusal| refusal.as_str().contains("real time"))
            );
        }
        let spec = bench.prepare(driver, task(wanted)).expect("prepares");
        assert_eq!(spec.limits.pids_max, 77);
        let task = bench.start(&spec).await;
        task.wait().await.expect("waits");
        assert_eq!(bench.log("stdout", 0), "100\n200\n0\n1024\n", "{}: {}", driver.name(), bench.log("stderr", 0));
    }
}

#[tokio::test]
#[ignore = "needs root, ip"]
async fn capabilities_are_confined_to_a_user_namespace_and_files_keep_their_owners() {
    let namespace = || std::fs::read_link("/proc/self/ns/user").expect("reads").display().to_string();
    let script = "readlink /proc/self/ns/user; tr -s ' ' </proc/self/uid_map; : >/alloc/data/f; chown 1234:5 /alloc/data/f; \
                  mknod /tmp/p p && echo pipe; mknod /tmp/n c 1 3 || echo no device";
    let name = format!("mctl-usr-{}", std::process::id());
    let ip = |args: &[&str]| std::process::Command::new("ip").args(args).status().expect("runs").success();
    assert!(ip(&["netns", "add", &name]), "`ip netns add` failed");
    let bench = Bench::new();
    let mut spec = bench.script(&Exec, script);
    (spec.user, spec.netns) = (Some("root".into()), Some(format!("/run/netns/{name}").into()));
    let task = bench.start(&spec).await;
    let status = task.wait().await.expect("waits");
    assert!(ip(&["netns", "del", &name]));
    let output = bench.log("stdout", 0);
    let lines: Vec<&str> = output.lines().map(str::trim).collect();
    assert_eq!(lines[1..], ["0 0 4294967295", "pipe", "no device"], "{status} {}", bench.log("stderr", 0));
    assert!(lines[0].starts_with("user:") && lines[0] != namespace(), "{output}");
    let owner = std::fs::metadata(bench.dirs().alloc.join("data/f")).expect("is there");
    assert_eq!((std::os::unix::fs::MetadataExt::uid(&owner), std::os::unix::fs::MetadataExt::gid(&owner)), (1234, 5));
    assert_ne!(shell("readlink /proc/self/ns/user").await.trim(), namespace(), "as nobody, too");
}

#[tokio::test]
#[ignore = "needs root"]
async fn the_task_sees_only_its_own_processes() {
    let output = shell("cat /proc/1/comm; ls /proc | grep -c '^[0-9]'; ls -l /proc/self/ns/pid").await;
    let own = std::fs::read_link("/proc/self/ns/pid").expect("reads");
    let lines: Vec<_> = output.lines().collect();
    assert!(lines[1].parse::<u32>().expect("number") <= 5, "{output}");
    assert!(!output.contains(own.to_str().expect("utf-8")), "{output}");
}

#[tokio::test]
#[ignore = "needs root"]
async fn names_are_the_allocations_own() {
    let output = shell(
        "cat /proc/sys/kernel/hostname /etc/hostname; grep nameserver /etc/resolv.conf; grep -c $(cat /etc/hostname) /etc/hosts; \
                        echo $NOMAD_SHORT_ALLOC_ID; echo x 2>/dev/null >/etc/resolv.conf || echo fixed",
    )
    .await;
    let lines: Vec<_> = output.lines().collect();
    assert_eq!(lines[0], lines[1]);
    assert_eq!(lines[2..4], ["nameserver 10.64.0.1", "1"]);
    assert_eq!([lines[0], "fixed"], lines[4..]);
}

#[tokio::test]
#[ignore = "needs root"]
async fn names_stay_when_the_node_replaces_its_own() {
    let bench = Bench::new();
    let script =
        "echo ready; while ! test -e /local/replaced; do sleep 0.01; done; grep -c $(cat /etc/hostname) /etc/hosts";
    let task = bench.start(&bench.script(&Exec, script)).await;
    bench.saw("ready").await;
    // Replaces the file like `sed -i`.
    let fresh = format!("/etc/hosts.{}", bench.digits());
    std::fs::copy("/etc/hosts", &fresh).expect("copies");
    std::fs::rename(&fresh, "/etc/hosts").expect("replaces");
    std::fs::write(bench.dirs().local.join("replaced"), "").expect("writes");
    task.wait().await.expect("waits");
    assert_eq!(bench.log("stdout", 0), "ready\n1\n", "{}", bench.log("stderr", 0));
}

#[tokio::test]
#[ignore = "needs root"]
async fn root_is_writable_and_leftover_links_redirect_no_mount() {
    let bench = Bench::new();
    let script = "pwd; cat kept 2>/dev/null && readlink /sbin; echo kept >kept; ln -sfn /alloc/data /sbin";
    for expect in ["/\n", "/\n/\nkept\nusr/sbin\n"] {
        let mut spec = bench.script(&Exec, script);
        spec.user = Some("0".into());
        let task = bench.start(&spec).await;
        assert!(task.wait().await.expect("waits").success(), "{}", bench.log("stderr", 0));
        assert_eq!(bench.log("stdout", 0), expect);
        task.forget().await.expect("forgets");
    }
}

#[tokio::test]
#[ignore = "needs root, busybox, docker"]
async fn a_groups_own_names_are_what_its_tasks_find() {
    for driver in [&Exec as &dyn Driver, &engines::docker()] {
        let mut bench = Bench::new();
        let texts = |text: &str| vec![text.to_owned()];
        let dns = DnsConfig { servers: texts("9.9.9.9"), searches: texts("lan.example"), options: texts("ndots:2") };
        let host = Network::of(NetworkMode::Host, Vec::new());
        bench.group.network =
            Some(Network { hostname: Some("box-${NOMAD_ALLOC_INDEX}".to_owned()), dns: Some(dns), ..host });
        let script = "hostname; cat /etc/hostname; grep -c -x -e 'nameserver 9.9.9.9' -e 'search lan.example' \
                      -e 'options ndots:2' /etc/resolv.conf; grep -c . /etc/resolv.conf";
        assert_eq!(bench.output(driver, script).await, "box-0\nbox-0\n3\n3\n", "{}", driver.name());
    }
}

#[tokio::test]
#[ignore = "needs root"]
async fn the_node_is_read_only_and_mostly_absent() {
    let script = "for f in /usr/x /etc/x /bin/x /run/x /dev/x /proc/sys/x /sys/x; do touch $f 2>/dev/null && echo wrote $f; done; \
                  for f in /root /home /var /srv /boot /old_root; do test -e $f && echo sees $f; done; \
                  for f in /x /tmp/x /local/x /secrets/x /alloc/x /alloc/data/x /alloc/tmp/x /dev/shm/x; do touch $f || echo cannot $f; done; \
                  mv /alloc/data /alloc/other 2>/dev/null && echo took it away; \
                  fallocate -l 80M /tmp/larger-than-its-memory || echo no room; \
                  echo hello > /dev/null; head -c 3 /dev/zero | wc -c; test -c /dev/ptmx && echo ptmx; ls /dev | tr '\\n' ' '; \
                  ls /proc/self/fd | wc -l";
    let expect = "3\nptmx\nfd full mqueue null ptmx pts random shm stderr stdin stdout tty urandom zero 4\n";
    assert_eq!(shell(script).await, expect);
}

#[tokio::test]
#[ignore = "needs root"]
async fn a_root_task_cannot_write_the_nodes_files_either() {
    let bench = Bench::new();
    // `/run` is the task's own, so that a server can write its pid file.
    let own = format!("/run/task-{}", bench.digits());
    let script = format!("for f in /usr/x /etc/x {own} /dev/x /sys/x; do touch $f && echo wrote $f; done; exit 0");
    let mut spec = bench.script(&Exec, &script);
    spec.user = Some("0".into());
    let task = bench.start(&spec).await;
    assert!(task.wait().await.expect("waits").success());
    assert_eq!(bench.log("stdout", 0), format!("wrote {own}\n"));
    assert!(!std::path::Path::new(&own).exists());
}

#[tokio::test]
#[ignore = "needs root"]
async fn pid_1_collects_orphans() {
    // Twenty orphaned processes end; if they were not reaped, they would be listed as zombies.
    let script = "i=0; while [ $i -lt 20 ]; do (true &); i=$((i+1)); done; sleep 0.2; grep -l 'State:.Z' /proc/[0-9]*/status | wc -l";
    assert_eq!(shell(script).await, "0\n");
}

#[tokio::test]
#[ignore = "needs root"]
async fn users_come_from_etc_passwd() {
    let bench = Bench::new();
    let mut spec = bench.script(&Exec, "id -u; stat -c %u /local /secrets");
    spec.user = Some("daemon".into());
    let task = bench.start(&spec).await;
    assert!(task.wait().await.expect("waits").success());
    assert_eq!(bench.log("stdout", 0), "1\n1\n1\n");
}

#[tokio::test]
#[ignore = "needs root, ip"]
async fn a_prepared_network_namespace_is_joined() {
    let name = format!("mctl-drv-{}", std::process::id());
    let ip = |args: &[&str]| std::process::Command::new("ip").args(args).status().expect("runs").success();
    assert!(ip(&["netns", "add", &name]), "`ip netns add` failed");
    for driver in [&Exec as &dyn Driver, &RawExec { enabled: true }] {
        let bench = Bench::new();
        let mut spec = bench.script(driver, "tail -n +3 /proc/net/dev | wc -l; cat /proc/net/dev");
        spec.netns = Some(format!("/run/netns/{name}").into());
        let task = bench.start(&spec).await;
        task.wait().await.expect("waits");
        let output = bench.log("stdout", 0);
        assert!(output.contains("lo:") && !output.contains("eth0"), "{output}");
    }
    assert!(ip(&["netns", "del", &name]));
}

#[test]
#[ignore = "needs root"]
fn raw_exec_is_off_unless_enabled() {
    assert!(!RawExec::default().fingerprint().detected);
}
