//! Tests the Java driver: finding the runtime, classes and jars, memory limits. Also provides the
//! program with which the common tests run their scripts in Java.

use crate::common::{Bench, plugin, task};
use drivers::{Driver, Java};
use model::{ConfigValue, Plugin, Resources, Task, TaskDriver};
use std::fs;
use std::path::Path;
use std::process::Command;
use std::sync::OnceLock;

fn text(text: &str) -> ConfigValue {
    ConfigValue::Text(text.to_owned())
}

fn java(pairs: &[(&str, ConfigValue)]) -> Task {
    let resources = Resources { cpu_mhz: 500, memory_mb: 256, ..Resources::default() };
    Task { resources, ..task(plugin(Plugin::Java, pairs)) }
}

/// Runs a command and exits with its status. Signals to the JVM are forwarded to the command.
const RUN: &str = r#"
import java.util.concurrent.CompletableFuture;
import sun.misc.Signal;

public class Run implements sun.misc.SignalHandler {
    static final CompletableFuture<Process> started = new CompletableFuture<>();

    public static void main(String[] command) throws Exception {
        for (String name : new String[] {"HUP", "INT", "TERM"}) Signal.handle(new Signal(name), new Run());
        started.complete(new ProcessBuilder(command).inheritIO().start());
        int code = started.get().waitFor();
        if (code == 128 + 9) tell("KILL", ProcessHandle.current().pid());
        Runtime.getRuntime().halt(code);
    }

    public void handle(Signal signal) {
        tell(signal.getName(), started.join().pid());
    }

    static void tell(String signal, long pid) {
        try {
            new ProcessBuilder("/bin/sh", "-c", "kill -" + signal + " " + pid).start().waitFor();
        } catch (Exception error) {
            throw new IllegalStateException(error);
        }
    }
}"#;

/// Configuration of a task that runs a command through Java. The program is written to the task's
/// directory.
pub fn run(local: &Path, command: &str, args: &[&str]) -> TaskDriver {
    static CLASS: OnceLock<Vec<u8>> = OnceLock::new();
    let class = CLASS.get_or_init(|| {
        let dir = tempfile::tempdir().expect("dir");
        fs::write(dir.path().join("Run.java"), RUN).expect("writes");
        tool(dir.path(), "javac", &["-nowarn", "Run.java"]);
        fs::read(dir.path().join("Run.class")).expect("was compiled")
    });
    fs::create_dir_all(local).and_then(|()| fs::write(local.join("Run.class"), class)).expect("writes");
    let quick = ["-XX:TieredStopAtLevel=1", "-XX:+UseSerialGC"].map(text).into();
    let args = std::iter::once(&command).chain(args).map(|word| text(word)).collect();
    let lists = [("jvm_options", ConfigValue::List(quick)), ("args", ConfigValue::List(args))];
    plugin(Plugin::Java, &[&[("class", text("Run")), ("class_path", text("/local"))], &lists[..]].concat())
}

pub fn jar(path: &str) -> TaskDriver {
    plugin(Plugin::Java, &[("jar_path", text(path))])
}

fn tool(dir: &Path, program: &str, args: &[&str]) {
    let done =
        Command::new(program).args(args).current_dir(dir).output().expect("apt-get install openjdk-17-jdk-headless");
    assert!(done.status.success(), "{program}: {}", String::from_utf8_lossy(&done.stderr));
}

/// Compiles a class into the task's directory that prints what it sees.
fn compile(local: &Path) {
    let program = r#"public class Hello {
        public static void main(String[] args) throws Exception {
            System.out.println(String.join(",", args) + " " + System.getProperty("colour") + " " + System.getenv("NOMAD_TASK_NAME"));
            System.out.println(new java.io.File("/root").exists() + " " + (Runtime.getRuntime().maxMemory() >> 20 <= 256));
            System.exit(7);
        }
    }"#;
    fs::create_dir_all(local).and_then(|()| fs::write(local.join("Hello.java"), program)).expect("writes");
    tool(local, "javac", &["Hello.java"]);
    tool(local, "jar", &["--create", "--file", "hello.jar", "--main-class", "Hello", "Hello.class"]);
}

#[tokio::test]
#[ignore = "needs root, java"]
async fn classes_and_jars_run_isolated_and_sized_by_their_limits() {
    let args = ConfigValue::List(vec![text("a"), text("${NOMAD_ALLOC_INDEX}")]);
    let options = ConfigValue::List(vec![text("-Dcolour=red"), text("-Xshare:auto")]);
    let place = [("work_dir", text("/local")), ("cap_drop", ConfigValue::List(vec![text("all")]))];
    let class = [("class", text("Hello")), ("class_path", text("."))];
    let jar = [("jar_path", text("hello.jar"))];
    for way in [&class[..], &jar[..]] {
        let bench = Bench::new();
        compile(&bench.dirs().local);
        let pairs = [way, &place, &[("args", args.clone()), ("jvm_options", options.clone())]].concat();
        let spec = bench.prepare(&Java, java(&pairs)).expect("prepares");
        let handle = bench.start(&spec).await;
        let status = handle.wait().await.expect("waits");
        assert_eq!(status.exit_code(), 7, "{status}: {}", bench.log("stderr", 0));
        assert_eq!(bench.log("stdout", 0), "a,0 red t\nfalse true\n");
        bench.assert_clean(&handle.status().await.expect("status"));
    }
}

#[test]
#[ignore = "needs root, java"]
fn a_task_without_a_program_is_refused() {
    let refusal = Bench::new().prepare(&Java, java(&[])).expect_err("must be refused").to_string();
    assert!(refusal.contains("jar_path") && refusal.contains("class_path"), "{refusal}");
}

#[test]
#[ignore = "needs root, java"]
fn the_runtime_is_found_with_its_version() {
    let status = Java.fingerprint();
    assert!(status.healthy, "{status:?}");
    let version = Java.attributes().remove("driver.java.version").expect("has one");
    assert!(version.chars().next().is_some_and(|c| c.is_ascii_digit()), "{version}");
}
