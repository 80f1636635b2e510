//! `meshctl dev` where root or eBPF is missing.

use super::TIMEOUT;
use super::local::{Local, Running, WITHOUT_CAPABILITIES};
use anyhow::{Context, Result, anyhow, ensure};
use netns::wait_for;
use nix::libc::{EPERM, SYS_bpf};
use nix::sched::{CloneFlags, unshare};
use seccompiler::{BpfProgram, SeccompAction, SeccompFilter};
use std::fs;
use std::net::Ipv4Addr;

/// What `docker run` leaves to root.
const DOCKER_CAPABILITIES: &str = "-all,+chown,+dac_override,+fowner,+fsetid,+kill,+setgid,+setuid,+setpcap,\
    +net_bind_service,+net_raw,+sys_chroot,+mknod,+audit_write,+setfcap";

/// Makes the mounts of a private namespace look like a container's, and then runs its arguments.
const CONTAINER_MOUNTS: &str = r#"
for hierarchy in $(findmnt -rn -t cgroup,cgroup2 -o TARGET); do mount -o remount,bind,ro "$hierarchy"; done
if [ -d /sys/fs/bpf ]; then mount -t tmpfs -o ro none /sys/fs/bpf; fi
exec "$@"
"#;

/// A task that names the agent's own user, and leaves a directory that only CAP_DAC_OVERRIDE could empty as it is.
const READ_ONLY_JOB: &str = r#"
job "cache" {
  type = "batch"
  group "cache" {
    task "fill" {
      driver = "raw_exec"
      user   = "root"
      config {
        command = "/bin/sh"
        args    = ["-c", "cd $NOMAD_TASK_DIR && mkdir cache && touch cache/file && chmod 500 cache"]
      }
    }
  }
}
"#;

/// Checks all that the reduced mode promises while the example runs. `cause` is part of the reason that it gives.
fn check_example(local: &Local, dev: &Running, cause: &str) -> Result<()> {
    // These warnings are about the machine, and true: Podman's bridge is in the cluster's address range, and compilers
    // beside the tests keep all cores busy.
    let printed = dev.output();
    let is_about_machine = |line: &str| line.contains("overlaps a local network") || line.contains(" CPU time ");
    let lines: Vec<&str> = printed.lines().filter(|line| !is_about_machine(line)).collect();
    let output = lines.join("\n");
    let notice: Vec<&str> = output.lines().take_while(|line| !line.contains("HTTP on")).collect();
    ensure!(notice.len() == 2, "expected two lines before the addresses:\n{output}");
    ensure!(notice[0].contains(cause) && notice[0].contains("off: virtual addresses"), "no {cause:?} in:\n{output}");
    ensure!(notice[1].contains("to get these"), "no remedy in:\n{output}");
    ensure!(!output.contains("WARN") && !output.contains("ERROR"), "it complains:\n{output}");

    local.expect(&format!("curl -sS http://{}/", local.ingress), "and got: hello from web[")?;
    local.expect(&dev.hint("curl --cacert")?, "and got: hello from web[")?;
    local.expect(&format!("curl -sSf http://{}/ui/", local.http), "<script")?;
    ensure!(local.resolve_web()? == Ipv4Addr::LOCALHOST, "web.cluster is not the address of its instances");

    let routes = local.meshctl("route")?;
    ensure!(routes.matches(" active ").count() == 3 && routes.contains("/web"), "`meshctl route` gave:\n{routes}");
    ensure!(routes.contains("no data path"), "`meshctl route` shows virtual addresses without a notice:\n{routes}");
    Ok(())
}

fn expect_no_processes(local: &Local) -> Result<()> {
    wait_for("all processes to end", TIMEOUT, || {
        let left = local.processes()?;
        ensure!(left.is_empty(), "left behind: {left:?}");
        Ok(Some(()))
    })
}

/// Runs the example as root through `wrapper`, and then `more`.
fn check_as_root(wrapper: &[&str], cause: &str, more: fn(&Local) -> Result<()>) -> Result<()> {
    let local = Local::new()?;
    let dev = local.start(local.as_root(wrapper)?, &["-example"])?;
    check_example(&local, &dev, cause)?;
    more(&local)?;
    dev.interrupt()?;
    expect_no_processes(&local)?;
    let left: Vec<_> = fs::read_dir(local.file("data"))?.flatten().map(|entry| entry.file_name()).collect();
    ensure!(left == ["emptied-by-meshctl-dev"], "left behind: {left:?}");
    Ok(())
}

/// Runs a test on a thread with a network namespace of its own. Otherwise the tasks of two tests could get the same port.
fn in_own_network(test: fn() -> Result<()>) -> Result<()> {
    let thread = std::thread::spawn(move || {
        unshare(CloneFlags::CLONE_NEWNET).context("failed to create a network namespace")?;
        netns::sh("ip link set lo up")?;
        test()
    });
    thread.join().map_err(|_| anyhow!("the test has panicked"))?
}

#[test]
#[ignore = "needs meshctl, curl"]
fn any_user_runs_the_example_and_the_first_job_and_leaves_nothing() -> Result<()> {
    let local = Local::new()?;
    let first = local.start(local.unprivileged()?, &["-example"])?;
    check_example(&local, &first, "reduced mode, because")?;
    first.kill()?;
    let orphans = local.processes()?;
    ensure!(orphans.len() >= 3, "the killed run should have left its tasks, but left {orphans:?}");

    let second = local.start(local.unprivileged()?, &[])?;
    wait_for("the killed run's processes to end", TIMEOUT, || {
        Ok((!local.processes()?.iter().any(|process| orphans.contains(process))).then_some(()))
    })?;
    local.shell(&second.hint("job init")?)?;
    local.shell(&format!("{} -detach", second.hint("job run")?))?;
    local.expect(&second.hint("curl http://")?, "hello from web[")?;
    local.expect(&second.hint("curl --cacert")?, "hello from web[")?;

    second.interrupt()?;
    expect_no_processes(&local)?;
    let left: Vec<_> = fs::read_dir(local.tmp())?.flatten().map(|entry| entry.path()).collect();
    ensure!(left.is_empty(), "left behind: {left:?}");
    Ok(())
}

#[test]
#[ignore = "needs meshctl"]
fn an_uplink_is_refused_without_privileges() -> Result<()> {
    let local = Local::new()?;
    let output = local.dev(local.unprivileged()?, &["-uplink", "no-such-if"]).output()?;
    let error = String::from_utf8_lossy(&output.stderr);
    ensure!(!output.status.success(), "it has started");
    ensure!(error.contains("-uplink needs the eBPF data path") && error.contains("leave the flag out"), "{error}");
    ensure!(fs::read_dir(local.tmp())?.next().is_none(), "it has left a directory");
    Ok(())
}

#[test]
#[ignore = "needs root, meshctl, curl, ip"]
fn root_without_any_capability_runs_the_example() -> Result<()> {
    in_own_network(|| {
        check_as_root(&WITHOUT_CAPABILITIES, "root lacks capabilities", |local| {
            fs::write(local.file("cache.hcl"), READ_ONLY_JOB)?;
            local.meshctl("job run -detach cache.hcl")?;
            wait_for("the batch job", TIMEOUT, || {
                Ok(local.meshctl("job allocs cache")?.contains("complete").then_some(()))
            })
        })
    })
}

#[test]
#[ignore = "needs root, meshctl, curl, ip"]
fn root_in_an_ordinary_container_runs_the_example() -> Result<()> {
    in_own_network(|| {
        let capabilities = format!("--bounding-set={DOCKER_CAPABILITIES}");
        let wrapper = ["unshare", "--mount", "sh", "-ec", CONTAINER_MOUNTS, "sh", "setpriv", &capabilities];
        check_as_root(&wrapper, "root lacks capabilities", |_| Ok(()))
    })
}

#[test]
#[ignore = "needs root, ebpf, meshctl, curl, ip"]
fn root_to_whom_the_kernel_refuses_ebpf_runs_the_example() -> Result<()> {
    in_own_network(|| {
        // The filter holds for this thread and the processes that it starts.
        let refusal = SeccompAction::Errno(EPERM.cast_unsigned());
        let architecture = std::env::consts::ARCH.try_into()?;
        let filter = SeccompFilter::new([(SYS_bpf, Vec::new())].into(), SeccompAction::Allow, refusal, architecture)?;
        seccompiler::apply_filter(&BpfProgram::try_from(filter)?)?;
        check_as_root(&["env"], "the kernel refuses to load eBPF programs", |_| Ok(()))
    })
}
