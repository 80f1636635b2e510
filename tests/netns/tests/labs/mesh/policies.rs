//! Intentions, their withdrawal, audit mode and egress policies, for each kind of caller and callee in a strict cluster.

use anyhow::{Context, Result, ensure};
use netns::app::{self, App};
use netns::mesh::{TIMEOUT, set_mode};
use netns::{Cluster, artifacts, wait_for};
use std::io::{BufRead, BufReader, Write};
use std::net::SocketAddr;
use std::process::{Child, ChildStdout, Command, Stdio};

const ON_N1: App<'_> = App { node: Some("n1"), ..App::named("") };
const ON_N2: App<'_> = App { node: Some("n2"), ..App::named("") };
const LISTS_CALLEES: &[(&str, &str)] = &[("mesh.egress", "rule-bridge, rule-host")];

const CALLEES: [App<'_>; 2] =
    [App { name: "rule-bridge", ..ON_N2 }, App { name: "rule-host", host_port: Some(7421), ..ON_N2 }];
/// No egress policy lists the last two, which are callees as well.
const CALLERS: [App<'_>; 6] = [
    App { name: "rule-far-limited", meta: LISTS_CALLEES, ..ON_N1 },
    App { name: "rule-near-limited", meta: LISTS_CALLEES, ..ON_N2 },
    App { name: "rule-far-bridge", ..ON_N1 },
    App { name: "rule-far-host", host_port: Some(7422), ..ON_N1 },
    App { name: "rule-near-bridge", ..ON_N2 },
    App { name: "rule-near-host", host_port: Some(7423), ..ON_N2 },
];

/// `ask FD` sends a request on an open connection, and `call IP PORT` on a new one.
const FUNCTIONS: &str = r#"
ask() (
  trap '' PIPE
  printf 'POST / HTTP/1.1\r\nContent-Length: 4\r\n\r\nend\n' >&$1 || exit 1
  while read -t 15 -r line <&$1; do [[ $line == *end ]] && exit 0; done
  exit 1
)
call() ( exec 9<>/dev/tcp/$1/$2 && ask 9 )
"#;

/// A shell in a task, or on a node.
struct Caller {
    name: &'static str,
    shell: Child,
    output: BufReader<ChildStdout>,
}

struct Scene<'a> {
    cluster: &'a Cluster,
    callers: Vec<Caller>,
    /// The virtual address and the instance's own, for each of [`CALLEES`].
    callees: Vec<SocketAddr>,
}

pub fn every_policy_holds_for_every_kind_of_caller_and_callee(cluster: &mut Cluster) -> Result<()> {
    let apps = [&CALLEES[..], &CALLERS].concat();
    app::submit_together(cluster, "rule", &apps)?;
    apps.iter().try_for_each(|app| app.wait_until_routed(cluster))?;
    let checked = Scene::start(cluster).and_then(|mut scene| scene.check());
    set_mode(cluster, None, "off")?;
    cluster.meshctl(&["mesh", "revocation", "keep"])?;
    cluster.meshctl(&["job", "stop", "-detach", "rule"])?;
    checked
}

fn is_node(caller: &str) -> bool {
    !caller.starts_with("rule-")
}

impl<'a> Scene<'a> {
    fn start(cluster: &'a Cluster) -> Result<Self> {
        let mut callers = Vec::new();
        for (name, node) in ["n1", "n2"].into_iter().zip(&cluster.nodes) {
            callers.push(Caller::start(name, node.machine.command(&["/bin/bash"]))?);
        }
        for App { name, .. } in CALLERS {
            let alloc = app::instance(cluster, name)?.alloc_id;
            let exec = [&artifacts::binary(), "alloc", "exec", "-t=false", &alloc, "/bin/bash"];
            callers.push(Caller::start(name, cluster.servers[0].machine.command(&exec))?);
        }
        Ok(Self { cluster, callers, callees: addresses(cluster, &CALLEES)? })
    }

    fn check(&mut self) -> Result<()> {
        let callees = self.callees.clone();
        let unlisted = addresses(self.cluster, &CALLERS[4..])?;
        for mode in ["off", "strict"] {
            set_mode(self.cluster, None, mode)?;
            self.expect_calls(&format!("no intention, {mode}"), &callees, |_| true)?;
            self.expect_calls(&format!("egress, {mode}"), &unlisted, |caller| !caller.ends_with("limited"))?;
        }
        for caller in &mut self.callers {
            for (index, to) in callees.iter().enumerate() {
                let open = format!("exec {0}<>/dev/tcp/{1}/{2} && ask {0}", index + 3, to.ip(), to.port());
                ensure!(caller.succeeds(&open)?, "{} failed to open a connection to {to}", caller.name);
            }
        }

        self.for_callees(|callee| vec!["intention", "create", "-deny", "*", callee])?;
        self.expect_calls("default deny", &callees, is_node)?;
        self.expect_open("default deny", |_| true)?;

        self.for_callees(|callee| vec!["mesh", "audit", "-service", callee, "on"])?;
        self.expect_calls("audit mode by default", &callees, is_node)?;
        self.for_callees(|callee| vec!["mesh", "audit", "-service", callee, "inherit"])?;
        self.for_callees(|callee| vec!["mesh", "audit", "-service", callee, "-denials", "suspend", "on"])?;
        self.expect_calls("audit mode", &callees, |_| true)?;
        self.expect_calls("egress in audit mode", &unlisted, |caller| !caller.ends_with("limited"))?;
        self.for_callees(|callee| vec!["mesh", "audit", "-service", callee, "inherit"])?;
        self.expect_calls("audit mode ended", &callees, is_node)?;

        for App { name, .. } in CALLERS {
            self.for_callees(|callee| vec!["intention", "create", name, callee])?;
        }
        self.expect_calls("allowed by name", &callees, |_| true)?;

        // Each kind of caller loses its intention once while the others keep theirs.
        self.cluster.meshctl(&["mesh", "revocation", "close"])?;
        let mut withdrawn = Vec::new();
        for names in [["rule-far-bridge", "rule-near-host"], ["rule-near-bridge", "rule-far-host"]] {
            for name in names {
                self.for_callees(|callee| vec!["intention", "delete", name, callee])?;
            }
            withdrawn.extend(names);
            self.expect_calls("withdrawn", &callees, |caller| !withdrawn.contains(&caller))?;
            self.expect_open("withdrawn", |caller| !withdrawn.contains(&caller))?;
        }
        Ok(())
    }

    fn for_callees(&self, command: impl Fn(&'static str) -> Vec<&'static str>) -> Result<()> {
        CALLEES.iter().try_for_each(|callee| self.cluster.meshctl(&command(callee.name)).map(drop))
    }

    fn expect_calls(&mut self, step: &str, callees: &[SocketAddr], is_allowed: impl Fn(&str) -> bool) -> Result<()> {
        let calls: Vec<_> = callees.iter().map(|to| format!("call {} {}", to.ip(), to.port())).collect();
        self.expect(&format!("new connections: {step}"), &calls, is_allowed)
    }

    fn expect_open(&mut self, step: &str, is_allowed: impl Fn(&str) -> bool) -> Result<()> {
        let asks: Vec<_> = (0..self.callees.len()).map(|index| format!("ask {}", index + 3)).collect();
        self.expect(&format!("open connections: {step}"), &asks, is_allowed)
    }

    /// Waits until these commands succeed for exactly the allowed callers.
    fn expect(&mut self, what: &str, commands: &[String], is_allowed: impl Fn(&str) -> bool) -> Result<()> {
        wait_for(what, TIMEOUT, || {
            let mut wrong = Vec::new();
            for caller in &mut self.callers {
                for command in commands {
                    if caller.succeeds(command)? != is_allowed(caller.name) {
                        wrong.push(format!("{}: {command}", caller.name));
                    }
                }
            }
            ensure!(wrong.is_empty(), "wrong results of {wrong:?}");
            Ok(Some(()))
        })
    }
}

fn addresses(cluster: &Cluster, apps: &[App<'_>]) -> Result<Vec<SocketAddr>> {
    let mut addresses = Vec::new();
    for App { name, .. } in apps {
        addresses.extend([app::vip(cluster, name)?, app::instance(cluster, name)?.address]);
    }
    Ok(addresses)
}

impl Caller {
    fn start(name: &'static str, mut command: Command) -> Result<Self> {
        let mut shell = command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::null()).spawn()?;
        let output = BufReader::new(shell.stdout.take().context("no output")?);
        shell.stdin.as_ref().context("no input")?.write_all(FUNCTIONS.as_bytes())?;
        Ok(Self { name, shell, output })
    }

    fn succeeds(&mut self, command: &str) -> Result<bool> {
        writeln!(self.shell.stdin.as_ref().context("no input")?, "{command}; echo $?")?;
        let mut status = String::new();
        ensure!(self.output.read_line(&mut status)? > 0, "the shell of {} has ended", self.name);
        Ok(status.trim() == "0")
    }
}

impl Drop for Caller {
    fn drop(&mut self) {
        // Waiting closes its input.
        drop(self.shell.wait());
    }
}
