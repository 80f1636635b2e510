//! Attempts to escape from exec's isolation, as `nobody` and as root inside the task. Each must fail;
//! docs/reference/security.md lists them.

use crate::common::{Bench, runs};
use drivers::{Exec, LogLimits, ProcessOutcome, TaskSpec};
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::Path;

/// The default user of tasks, and root, which keeps some capabilities.
const USERS: [&str; 2] = ["nobody", "root"];

async fn attempt(bench: &Bench, user: &str, script: &str) -> String {
    let mut spec = bench.script(&Exec, script);
    spec.user = Some(user.to_owned());
    let task = bench.start(&spec).await;
    task.wait().await.expect("waits");
    let output = bench.log("stdout", 0);
    // Show the shell's error messages.
    println!("{}", bench.log("stderr", 0));
    bench.assert_clean(&task.status().await.expect("status"));
    output
}

/// A script that makes system calls by number, which no C library would do.
fn calls(calls: &[(&str, i64, &str)]) -> String {
    let lines: String = calls
        .iter()
        .map(|(name, number, args)| {
            format!(
                "$r = syscall({number}, {args}); print \"{name} \", ($r == -1 ? \"refused $!\" : \"DONE\"), \"\\n\";\n"
            )
        })
        .collect();
    format!("perl -e 'my $s = \"/tmp/x\";\n{}'", lines.replace('\'', ""))
}

#[tokio::test]
#[ignore = "needs root"]
#[cfg(target_arch = "x86_64")]
async fn calls_that_administer_the_machine_or_reach_into_others_are_refused() {
    let script = calls(&[
        ("mount", 165, "$s, $s, $s, 0, 0"),
        ("umount", 166, "$s, 2"),
        ("fsopen", 430, "$s, 0"),
        ("open_tree", 428, "-100, $s, 1"),
        ("pivot_root", 155, "$s, $s"),
        ("unshare", 272, "0x10000000"),
        ("clone of a user namespace", 56, "0x10000011, 0, 0, 0, 0"),
        ("setns", 308, "0, 0"),
        ("ptrace", 101, "16, 1, 0, 0"),
        ("process_vm_readv", 310, "1, 0, 0, 0, 0, 0"),
        ("pidfd_getfd", 438, "0, 0, 0"),
        ("open_by_handle_at", 304, "-100, 0, 0"),
        ("bpf", 321, "0, 0, 0"),
        ("perf_event_open", 298, "0, 0, -1, -1, 0"),
        ("keyctl", 250, "0, -3, 1"),
        ("io_uring_setup", 425, "8, 0"),
        ("userfaultfd", 323, "0"),
        ("init_module", 175, "0, 0, $s"),
        ("kexec_load", 246, "0, 0, 0, 0"),
        ("reboot", 169, "0, 0, 0, 0"),
        ("settimeofday", 164, "0, 0"),
        ("swapon", 167, "$s, 0"),
        ("syslog", 103, "10, 0, 0"),
        ("iopl", 172, "3"),
        ("vsock", 41, "40, 1, 0"),
        ("typing into a terminal", 16, "0, 0x5412, $s"),
        ("crypto socket", 41, "38, 5, 0"),
    ]);
    for user in USERS {
        let output = attempt(&Bench::new(), user, &script).await;
        assert_eq!(output.lines().count(), 27, "{output}");
        for line in output.lines() {
            assert!(line.ends_with("refused Operation not permitted"), "{user}: {line}");
        }
    }
    let fallback =
        calls(&[("clone3", 435, "0, 0"), ("a call of the future", 580, "0"), ("x32", 0x4000_0000 + 165, "0")]);
    let output = attempt(&Bench::new(), "nobody", &fallback).await;
    assert_eq!(output.matches("refused Function not implemented").count(), 3, "{output}");
}

#[tokio::test]
#[ignore = "needs root"]
async fn other_tasks_cannot_be_read() {
    let other = Bench::new();
    let marker = format!("77001.{}", std::process::id());
    let mut spec = other.script(
        &Exec,
        &format!("umask 077; echo s3cret > /local/f; echo s3cret > /secrets/f; echo ready; exec sleep {marker}"),
    );
    spec.env.insert("TOKEN".into(), "s3cret".into());
    let victim = other.start(&spec).await;
    other.saw("ready").await;
    let files = other.root().display().to_string();
    let pid = std::process::id();
    let script = format!(
        "cat {files}/t/local/f {files}/t/secrets/f {files}/t/control/spec.json /secrets/f; \
         cat /proc/*/environ | tr '\\0' '\\n' | grep s3cret; m=77001; m=$m.{pid}; grep -l $m /proc/[0-9]*/cmdline; \
         ls -d {files}; ls /proc/1/root/ /proc/1/cwd/; cat /proc/1/environ /proc/1/maps; cat /proc/1/fd/*; \
         for pid in $(seq 1 40000); do test -d /proc/$pid && grep -q $m /proc/$pid/cmdline && echo found $pid; done"
    );
    for user in USERS {
        assert_eq!(attempt(&Bench::new(), user, &script).await, "", "{user}");
    }
    assert!(runs(&marker));
    victim.kill("SIGKILL", std::time::Duration::ZERO).await.expect("kills");
}

/// A file among the node's own settings, removed after the test.
struct Setting(std::path::PathBuf);

impl Setting {
    fn place() -> Self {
        let dir = Path::new("/etc/meshctl");
        std::fs::create_dir_all(dir).expect("makes");
        let path = dir.join(format!("test-{}", std::process::id()));
        std::fs::write(&path, "s3cret\n").expect("writes");
        Self(path)
    }
}

impl Drop for Setting {
    fn drop(&mut self) {
        let _ = std::fs::remove_file(&self.0);
        // Fails if the directory existed before.
        let _ = std::fs::remove_dir("/etc/meshctl");
    }
}

#[tokio::test]
#[ignore = "needs root"]
async fn the_nodes_own_settings_cannot_be_read() {
    let setting = Setting::place();
    let script =
        format!("cat {}; ls -A /etc/meshctl; test -r /etc/passwd && echo the rest is there", setting.0.display());
    for user in USERS {
        assert_eq!(attempt(&Bench::new(), user, &script).await, "the rest is there\n", "{user}");
    }
}

#[tokio::test]
#[ignore = "needs root"]
async fn what_not_everybody_may_read_below_etc_is_not_there_for_root_and_groups_either() {
    let group = std::fs::metadata("/etc/shadow").expect("is there").gid();
    for user in ["root".to_owned(), format!("65534:{group}")] {
        let bench = Bench::new();
        let secret = Setting(format!("/etc/meshctl-secret-{}", bench.digits()).into());
        // Replaces the file like passwd(1) replaces /etc/shadow.
        let place = || {
            let fresh = secret.0.with_extension("new");
            std::fs::write(&fresh, "s3cret\n").expect("writes");
            std::fs::set_permissions(&fresh, std::fs::Permissions::from_mode(0o640)).expect("closes");
            std::os::unix::fs::chown(&fresh, None, Some(group)).expect("gives");
            std::fs::rename(&fresh, &secret.0).expect("places");
        };
        place();
        let empty = tempfile::tempdir_in("/etc").expect("makes");
        std::fs::set_permissions(empty.path(), std::fs::Permissions::from_mode(0o755)).expect("opens");
        let key = empty.path().join("key");
        let read = format!("cat {} {} /etc/shadow /etc/ssh/ssh_host_*_key", secret.0.display(), key.display());
        let script = format!(
            "{read}; echo ready; while ! test -e /local/placed; do sleep 0.01; done; {read}; grep -c ^root: /etc/passwd"
        );
        let spec = TaskSpec { user: Some(user.clone()), ..bench.script(&Exec, &script) };
        let task = bench.start(&spec).await;
        bench.saw("ready").await;
        place();
        std::fs::write(&key, "s3cret\n").expect("writes");
        std::fs::write(bench.dirs().local.join("placed"), "").expect("writes");
        task.wait().await.expect("waits");
        assert_eq!(bench.log("stdout", 0), "ready\n1\n", "{user}");
    }
}

#[tokio::test]
#[ignore = "needs root"]
async fn sockets_of_the_nodes_services_do_not_answer() {
    use std::os::linux::net::SocketAddrExt;
    use std::os::unix::net::{SocketAddr, UnixListener};
    let name = format!("meshctl-service-{}", std::process::id());
    let address = SocketAddr::from_abstract_name(&name).expect("a name");
    let _service = UnixListener::bind_addr(&address).expect("listens");
    let script = format!(
        "perl -e 'sub try {{ socket(my $s, 1, 1, 0); print connect($s, pack(\"Sa*\", 1, \"\\0$_[0]\")) ? \"DONE\" : $!, \"\\n\" }} \
         socket(my $own, 1, 1, 0); bind($own, pack(\"Sa*\", 1, \"\\0{name}-own\")); listen($own, 1); try(\"{name}\"); try(\"{name}-own\")'"
    );
    for user in USERS {
        assert_eq!(attempt(&Bench::new(), user, &script).await, "Operation not permitted\nDONE\n", "{user}");
    }
}

#[tokio::test]
#[ignore = "needs root"]
async fn devices_are_those_of_every_program() {
    let script = "cd /tmp; for d in 'sda b 8 0' 'vda b 254 0' 'mem c 1 1' 'kmsg c 1 11' 'tun c 10 200' 'fuse c 10 229'; do \
                  set -- $d; mknod /tmp/$1 $2 $3 $4 2>/dev/null; for at in /tmp/$1 /local/$1 /dev/$1; do \
                  head -c 1 $at >/dev/null 2>&1 && echo read $at; done; done; \
                  echo b > /proc/sysrq-trigger; echo x > /dev/kmsg; dd if=/dev/mem count=1 2>/dev/null | wc -c";
    for user in USERS {
        assert_eq!(attempt(&Bench::new(), user, script).await, "0\n", "{user}");
    }
}

#[tokio::test]
#[ignore = "needs root, busybox"]
async fn set_user_id_programs_give_nothing() {
    let bench = Bench::new();
    // One is planted by the node's owner, and the task creates another.
    std::fs::create_dir_all(bench.dirs().local).expect("makes");
    let planted = bench.dirs().local.join("planted");
    std::fs::copy("/bin/busybox", &planted).expect("copies");
    std::fs::set_permissions(&planted, std::fs::Permissions::from_mode(0o6755)).expect("marks");
    let script = "/local/planted id -u; cp /bin/busybox /tmp/own && chmod 6755 /tmp/own && /tmp/own id -u; \
                  for p in /usr/bin/su /bin/su /usr/bin/passwd /usr/bin/newgrp; do test -u $p && $p -c 'id -u' </dev/null 2>/dev/null; done; id -u";
    let output = attempt(&bench, "daemon", script).await;
    assert!(output.lines().all(|line| line == "1"), "{output}");
}

#[tokio::test]
#[ignore = "needs root"]
async fn kernel_settings_are_read_only() {
    let script = "for f in /proc/sys/kernel/core_pattern /proc/sys/kernel/hostname /proc/sys/vm/panic_on_oom /sys/kernel/uevent_helper \
                  /sys/power/state /proc/sysrq-trigger; do (echo x > $f) 2>/dev/null && echo wrote $f; done; \
                  ls /sys/fs/cgroup /sys/fs/bpf /sys/kernel/debug /sys/firmware 2>/dev/null | grep -v : | grep . ; \
                  cat /proc/kcore 2>/dev/null | head -c 9 | wc -c; cat /proc/keys 2>/dev/null; \
                  mount -o remount,rw / 2>/dev/null && echo remounted; touch /usr/x /etc/x 2>/dev/null && echo wrote; \
                  ln -s /etc/shadow /alloc/logs/t.stdout.1 2>/dev/null && echo planted; hostname other 2>/dev/null && echo renamed; exit 0";
    for user in USERS {
        assert_eq!(attempt(&Bench::new(), user, script).await, "0\n", "{user}");
    }
}

#[tokio::test]
#[ignore = "needs root"]
async fn endless_output_takes_no_more_disk_than_was_asked_for() {
    holds_output("256M").await;
}

#[tokio::test]
#[ignore = "slow: takes up to a minute; needs root"]
async fn ten_gigabytes_of_output_take_no_more_disk_than_was_asked_for() {
    holds_output("10G").await;
}

async fn holds_output(size: &str) {
    let bench = Bench::new();
    let mut spec = bench.script(&Exec, &format!("head -c {size} /dev/zero; echo end >&2"));
    spec.logs = LogLimits { files_max: 2, file_bytes_max: 1 << 20 };
    let other = Bench::new();
    let steady = other.start(&other.script(&Exec, "while :; do echo tick; sleep 0.02; done")).await;
    let task = bench.start(&spec).await;
    let used = || -> u64 {
        let files = std::fs::read_dir(bench.dirs().logs).expect("lists").flatten();
        files.filter_map(|entry| entry.metadata().ok()).map(|meta| meta.len()).sum()
    };
    let end = tokio::spawn(async move { task.wait().await });
    while !end.is_finished() {
        // A file that is about to be deleted may be listed beside its successors.
        assert!(used() <= 3 << 20, "{} bytes", used());
        tokio::time::sleep(std::time::Duration::from_millis(5)).await;
    }
    assert_eq!(end.await.expect("joins").expect("waits").outcome, ProcessOutcome::Exited(0));
    assert!(used() <= (2 << 20) + 16, "{} bytes", used());
    assert_eq!(bench.log("stderr", 0), "end\n");
    let logged = other.log("stdout", 0).len();
    other.saw(&"tick\n".repeat(logged / 5 + 5)).await;
    steady.kill("SIGKILL", std::time::Duration::ZERO).await.expect("kills");
}
