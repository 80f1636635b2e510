//! Jobs with one mistake each, and the first cause that `job status` has to give.

use super::breaks::{expect_on_page, expect_parts};
use super::write;
use anyhow::{Context, Result, ensure};
use netns::browser::Browser;
use netns::scenarios::Scenarios;
use netns::{Cluster, app};
use std::net::TcpListener;

const SERVE: &str = "exec busybox httpd -f -p 8080 -h /local";
const BRIDGE: &str = "network {\n mode = \"bridge\"\n port \"http\" { to = 8080 }\n}";
const TCP_CHECK: &str = "check {\n type = \"tcp\"\n interval = \"2s\"\n timeout = \"2s\"\n}";

/// A job with one group `g` and its task `app`. The texts are HCL.
#[derive(Clone, Copy)]
struct Break {
    name: &'static str,
    /// What the first cause says, with its hint and its log lines.
    expected: &'static [&'static str],
    /// Empty for any.
    node: &'static str,
    job: &'static str,
    network: &'static str,
    group: &'static str,
    /// The contents of a service that has the job's name. `None`: there is no service.
    service: Option<&'static str>,
    driver: &'static str,
    /// What the shell runs. Empty if `config` has the command.
    script: &'static str,
    config: &'static str,
    resources: &'static str,
    task: &'static str,
}

const WORKS: Break = Break {
    name: "",
    expected: &[],
    node: "n1",
    job: "",
    network: BRIDGE,
    group: "",
    service: None,
    driver: "exec",
    script: SERVE,
    config: "",
    resources: "cpu = 20\nmemory = 32",
    task: "",
};

const BREAKS: &[Break] = &[
    Break {
        name: "wrong-port",
        script: "exec busybox httpd -f -p 0.0.0.0:8000",
        service: Some(TCP_CHECK),
        expected: &["the task listens on 0.0.0.0:8000", "the check dialled 10.", ":8080"],
        ..WORKS
    },
    Break {
        name: "bound-to-loopback",
        script: "exec busybox httpd -f -p 127.0.0.1:8080",
        service: Some(TCP_CHECK),
        expected: &["the task listens on 127.0.0.1:8080", "the check dialled 10."],
        ..WORKS
    },
    Break {
        name: "wrong-port-without-check",
        script: "exec busybox httpd -f -p 0.0.0.0:3000",
        service: Some(""),
        expected: &["nothing accepts connections at port 8080; the task listens on 0.0.0.0:3000"],
        ..WORKS
    },
    Break {
        name: "wrong-check-path",
        service: Some("check {\n type = \"http\"\n path = \"/healthz\"\n interval = \"2s\"\n timeout = \"2s\"\n}"),
        expected: &["got 404 from /healthz"],
        ..WORKS
    },
    Break {
        name: "misspelt-key",
        task: "template {\n destination = \"local/app.conf\"\n \
               data = \"\\n{{ with nomadVar \\\"nomad/jobs/misspelt-key\\\" }}{{ .pasword }}{{ end }}\"\n}",
        expected: &["template `local/app.conf` has no value for `pasword` in line 2"],
        ..WORKS
    },
    Break {
        name: "missing-key-crashes",
        task: "template {\n destination = \"local/port\"\n data = \"{{ (parseJSON `{}`).port }}\"\n}",
        script: "exec busybox httpd -f -p \"$(cat /local/port)\"",
        expected: &["has no value for `port` in line 1"],
        ..WORKS
    },
    Break {
        name: "absent-kv-key",
        task: "template {\n destination = \"local/a\"\n data = \"{{ key \\\"app/config\\\" }}\"\n}",
        expected: &["waits for", "app/config"],
        ..WORKS
    },
    Break {
        name: "template-error",
        task: "template {\n destination = \"local/a\"\n data = \"{{ parseInt \\\"ten\\\" }}\"\n}",
        expected: &["failed to render template `local/a`", "ten"],
        ..WORKS
    },
    Break {
        name: "command-not-found",
        script: "",
        config: "command = \"/opt/app/server\"",
        expected: &["did not start", "/opt/app/server"],
        ..WORKS
    },
    Break {
        name: "not-executable",
        task: "template {\n destination = \"local/run\"\n data = \"echo hello\"\n perms = \"0600\"\n}",
        script: "/local/run",
        expected: &["exited with code 126", "Permission denied"],
        ..WORKS
    },
    Break {
        name: "unknown-user",
        task: "user = \"deploy-nobody\"",
        expected: &["did not start", "deploy-nobody"],
        ..WORKS
    },
    Break {
        name: "crash-at-start",
        script: "for try in 1 2; do echo Traceback; echo ' File app.py'; echo 'KeyError: DB_URL'; done >&2; exit 3",
        expected: &["exited with code 3", "KeyError: DB_URL"],
        ..WORKS
    },
    Break {
        name: "goes-to-background",
        script: "busybox httpd -p 8080",
        expected: &["exited with code 0", "keep it in the foreground"],
        ..WORKS
    },
    Break {
        name: "out-of-memory",
        script: "exec tail /dev/zero",
        expected: &["was killed: out of memory", "its limit is 32 MiB"],
        ..WORKS
    },
    Break {
        name: "segmentation-fault",
        script: "kill -SEGV $(exec sh -c 'echo $PPID')",
        expected: &["was killed by SIGSEGV"],
        ..WORKS
    },
    Break {
        name: "artifact-unreachable",
        task: "artifact {\n source = \"http://10.77.0.21:1/releases/2026/12/29/a/long/path/app.tar.gz\"\n}",
        expected: &["failed to fetch", "Connection refused"],
        ..WORKS
    },
    Break {
        name: "failing-migration",
        group: "task \"migrate\" {\n driver = \"exec\"\n lifecycle { hook = \"prestart\" }\n \
                config {\n command = \"/bin/sh\"\n args = [\"-c\", \"exit 2\"]\n}\n \
                resources {\n cpu = 20\n memory = 32\n}\n}",
        expected: &["task `migrate` exited with code 2"],
        ..WORKS
    },
    Break {
        name: "ephemeral-disk",
        group: "ephemeral_disk { size = 10 }\nreschedule {\n attempts = 0\n unlimited = false\n}\n\
                update { max_parallel = 0 }",
        script: "head -c 15000000 /dev/zero >/local/cache; exec sleep 1000",
        expected: &["was killed", "10 M"],
        ..WORKS
    },
    Break {
        name: "port-of-another-program",
        network: "network {\n port \"http\" { static = 7500 }\n}",
        script: "exec busybox httpd -f -p 7500",
        expected: &["exited with code 1", "7500"],
        ..WORKS
    },
    Break {
        name: "static-port-twice",
        network: "network {\n port \"http\" { static = 7501 }\n}",
        group: "count = 2",
        script: "exec sleep 1000",
        expected: &["port 7501", "is in use on 1 node"],
        ..WORKS
    },
    Break {
        name: "too-much-memory",
        resources: "cpu = 20\nmemory = 9000000",
        expected: &["memory exhausted", "each allocation needs 9000000 MiB"],
        ..WORKS
    },
    Break {
        name: "misspelt-constraint",
        node: "",
        group: "constraint {\n attribute = \"${attr.kernel.name}\"\n value = \"Linux\"\n}",
        expected: &["attr.kernel.name", "excludes 3 of 3 nodes"],
        ..WORKS
    },
    Break {
        name: "wrong-datacenter",
        node: "",
        job: "datacenters = [\"eu-west\"]",
        expected: &["datacenter"],
        ..WORKS
    },
    Break {
        name: "driver-not-installed",
        node: "",
        driver: "podman",
        script: "",
        config: "image = \"redis\"",
        expected: &["driver `podman` is unavailable on 3 of 3 nodes"],
        ..WORKS
    },
    Break {
        name: "unknown-volume",
        node: "",
        group: "volume \"v\" {\n type = \"host\"\n source = \"mysql\"\n}",
        expected: &["host volume mysql is missing on 3 of 3 nodes"],
        ..WORKS
    },
    Break {
        name: "cpu-limit",
        script: "while :; do :; done",
        config: "cpu_hard_limit = true",
        expected: &["task `app` is throttled at its CPU limit of 20 MHz"],
        ..WORKS
    },
    Break {
        name: "egress-rule",
        service: Some("meta = { \"mesh.egress\" = \"192.0.2.0/24\" }"),
        script: "exec busybox nc 10.77.0.21 5432",
        expected: &["the egress policy denies connections to 10.77.0.21:5432"],
        ..WORKS
    },
];

/// Its task keeps running beside the full disk.
const FULL_DISK: Break = Break {
    name: "full-disk",
    node: "n2",
    group: "ephemeral_disk { size = 60 }",
    // The small disk is in memory.
    resources: "cpu = 20\nmemory = 128",
    script: "head -c 62000000 /dev/zero >/local/dump; exec sleep 1000",
    expected: &["node `n2` is low on disk space; most is used by allocation", "of job `full-disk`"],
    ..WORKS
};

const VOLUME_DOWN: Break = Break {
    name: "volume-on-dead-node",
    node: "",
    group: "volume \"v\" {\n type = \"host\"\n source = \"data\"\n}",
    expected: &["volume `data` is on node `n3`, which is down"],
    ..WORKS
};

const NEIGHBOUR: Break =
    Break { name: "neighbour", script: "for n in 1 2 3 4; do while :; do :; done & done; wait", ..WORKS };
const SATURATED: Break = Break {
    name: "saturated-node",
    // That is `neighbour`, unless other tests keep the machine busier.
    expected: &["node `n1` is low on CPU time; most is used by"],
    ..WORKS
};

/// The third node is down afterwards, and the first one has a new agent.
pub fn check(cluster: &mut Cluster, browser: &Browser, scenarios: &Scenarios) -> Result<()> {
    let other_program = cluster.nodes[0].machine.enter(|| TcpListener::bind("0.0.0.0:7500"))?;
    let _other_program = other_program.join().ok().flatten().context("the listener's thread panicked")??;
    cluster.meshctl(&["var", "put", "nomad/jobs/misspelt-key", "password=secret"])?;
    let breaks: Vec<&Break> = BREAKS.iter().chain([&FULL_DISK]).collect();
    breaks.iter().chain([&&VOLUME_DOWN]).try_for_each(|one| one.submit(cluster))?;
    for one in &breaks {
        one.check(cluster, browser, scenarios);
    }
    scenarios.run("one traceback", || {
        let status = cluster.meshctl(&["job", "status", "crash-at-start"])?;
        ensure!(status.matches("KeyError").count() == 1, "{status}");
        Ok(())
    });
    breaks.iter().try_for_each(|one| cluster.meshctl(&["job", "stop", "-detach", one.name]).map(drop))?;

    cluster.disconnect(&cluster.nodes[2].machine)?;
    VOLUME_DOWN.check(cluster, browser, scenarios);

    let settings = write(cluster, "cpu.hcl", "client {\n pressure { max_cpu_wait_percent = 1 }\n}\n")?;
    cluster.agent_flags.extend(["--config".to_owned(), settings]);
    cluster.nodes[0].agent.take().context("no agent")?.stop()?;
    cluster.start_agent(0, None)?;
    [SATURATED, NEIGHBOUR].iter().try_for_each(|one| one.submit(cluster))?;
    SATURATED.check(cluster, browser, scenarios);
    cluster.meshctl(&["job", "stop", "-detach", NEIGHBOUR.name])?;
    Ok(())
}

impl Break {
    fn submit(&self, cluster: &Cluster) -> Result<()> {
        let Self { name, job, network, group, driver, config, resources, task, .. } = self;
        let constraint = match self.node {
            "" => String::new(),
            node => format!("constraint {{\n attribute = \"${{node.unique.name}}\"\n value = {node:?}\n}}"),
        };
        let service = self.service.map(|rest| format!("service {{\n name = {name:?}\n port = \"http\"\n {rest}\n}}"));
        let service = service.unwrap_or_default();
        let command = match self.script {
            "" => String::new(),
            script => format!("command = \"/bin/sh\"\n args = [\"-c\", {script:?}]"),
        };
        let text = format!(
            "job {name:?} {{\n {job}\n group \"g\" {{\n {constraint}\n {network}\n {group}\n {service}\n \
             restart {{\n attempts = 3\n interval = \"1h\"\n delay = \"15m\"\n}}\n \
             task \"app\" {{\n driver = {driver:?}\n config {{\n {command}\n {config}\n}}\n \
             resources {{\n {resources}\n}}\n logs {{\n max_files = 1\n max_file_size = 1\n}}\n {task}\n}}\n}}\n}}\n"
        );
        app::submit_text(cluster, name, &text).with_context(|| format!("failed to submit {name}"))
    }

    fn check(&self, cluster: &Cluster, browser: &Browser, scenarios: &Scenarios) {
        scenarios.run(self.name, || {
            let cause = expect_parts("the first cause", self.expected, || {
                let status = cluster.meshctl(&["job", "status", self.name])?;
                let causes = status.split_once("\nCauses\n* ").with_context(|| format!("no cause in:\n{status}"))?.1;
                let section = causes.split("\n\n").next().unwrap_or_default();
                Ok(section.split("\n* ").next().unwrap_or_default().to_owned())
            })?;
            println!("{cause}");
            expect_on_page(browser, &format!("jobs/{}", self.name), ".causes > *", self.expected)
        });
    }
}
