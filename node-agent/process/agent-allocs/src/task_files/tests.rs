use super::templates::TemplateSet;
use super::*;
use agent_core::fixtures;
use model::{
    AllocId, Artifact, ChangeMode, ExecConfig, Generation, Instance, InstanceNetwork, JobId, Plugin, PluginConfig,
    RoutedService, RoutingSnapshot, TaskDriver, TemplateSource,
};
use std::cell::RefCell;
use std::os::unix::fs::{PermissionsExt, symlink};
use std::time::Duration;
use tokio::sync::watch as channel;

struct Harness {
    dir: tempfile::TempDir,
    routing: channel::Sender<Option<RoutingSnapshot>>,
    sources: Sources,
    events: RefCell<Vec<EventMessage>>,
}

impl Drop for Harness {
    fn drop(&mut self) {
        unmount_secrets_of_ended(self.dir.path(), |_| false);
    }
}

fn template_at(destination: &str, text: &str) -> model::Template {
    model::Template {
        source: TemplateSource::Inline(text.to_owned()),
        destination: destination.to_owned(),
        on_change: ChangeMode::Restart,
        splay: Duration::ZERO,
        perms: 0o640,
        uid: None,
        gid: None,
        left_delimiter: "{{".to_owned(),
        right_delimiter: "}}".to_owned(),
        env: false,
        once: false,
        error_on_missing_key: false,
        wait: None,
    }
}

fn routing_with(generation: u64, ports: &[u16]) -> RoutingSnapshot {
    let instance = |port: &u16| Instance {
        service: "db".to_owned(),
        job_id: JobId::in_default("db"),
        alloc_id: AllocId::from_random(u128::from(*port)),
        port: *port,
        network: InstanceNetwork::Host,
        meta: BTreeMap::from([("role".to_owned(), "main".to_owned())]),
        ..::fixtures::instance()
    };
    let service = RoutedService::new("db", [10, 43, 0, 1], ports.iter().map(instance));
    RoutingSnapshot {
        generation: Generation(generation),
        services: RoutedService::by_name([service]),
        ..RoutingSnapshot::default()
    }
}

impl Harness {
    fn new() -> Self {
        let dir = tempfile::tempdir().unwrap();
        let (routing, routes) = channel::channel(None);
        let policy = artifact::Policy { file_roots: vec![dir.path().join("store")], ..artifact::Policy::default() };
        std::fs::create_dir(dir.path().join("store")).unwrap();
        let sources = Sources { routing: routes, cluster: None, policy, vault: None, template_wait: None };
        Self { dir, routing, sources, events: RefCell::default() }
    }

    fn inputs(&self, change: impl FnOnce(&mut Task)) -> TaskInputs {
        let alloc = fixtures::allocation(7);
        let mut task = fixtures::task("server");
        change(&mut task);
        let node = agent_core::fixtures::node();
        let root = self.dir.path().join("alloc-7");
        TaskInputs { node, alloc, task, root, address: None, pauses: Default::default(), is_restart: false }
    }

    async fn prepare(&self, inputs: &TaskInputs) -> Result<BTreeMap<String, String>, PrepareFailure> {
        let emit = |message: EventMessage| async move { self.events.borrow_mut().push(message) };
        let prepared = tokio::time::timeout(Duration::from_secs(20), prepare(inputs, &self.sources, emit)).await;
        prepared.expect("it ends").map(|prepared| prepared.env)
    }

    fn read(&self, path: &str) -> String {
        let path = self.dir.path().join("alloc-7/server").join(path);
        std::fs::read_to_string(&path).unwrap_or_else(|error| panic!("{}: {error}", path.display()))
    }
}

#[tokio::test]
async fn templates_wait_for_their_data_and_follow_it() {
    let harness = Harness::new();
    let text =
        "{{range service \"db\"}}{{.Address}}:{{.Port}} {{.ServiceMeta.role}} {{end}}{{env \"NOMAD_TASK_NAME\"}}";
    let inputs = harness.inputs(|task| task.templates = vec![template_at("local/conf/db", text)]);
    let pushed = async {
        tokio::task::yield_now().await;
        harness.routing.send_replace(Some(routing_with(1, &[5432])));
    };
    let (prepared, ()) = tokio::join!(harness.prepare(&inputs), pushed);
    assert_eq!(prepared, Ok(BTreeMap::new()));
    assert_eq!(harness.read("local/conf/db"), "10.64.0.1:5432 main server");
    let mode = std::fs::metadata(harness.dir.path().join("alloc-7/server/local/conf/db")).unwrap().permissions().mode();
    assert_eq!(mode & 0o777, 0o640);

    let mut set = TemplateSet::new(&inputs, &harness.sources, inputs.layout(), None).unwrap();
    let emit = |_: EventMessage| async {};
    assert!(set.rerender(&emit).await.is_empty(), "nothing has changed");
    harness.routing.send_replace(Some(routing_with(2, &[5432, 5433])));
    set.data.changed().await;
    let changes = set.rerender(&emit).await;
    assert_eq!(changes.iter().map(|change| change.mode.clone()).collect::<Vec<_>>(), [ChangeMode::Restart]);
    assert_eq!(harness.read("local/conf/db"), "10.64.0.1:5432 main 10.64.0.1:5433 main server");
    // A new snapshot with the same relevant data is not a change.
    harness.routing.send_replace(Some(routing_with(3, &[5432, 5433])));
    assert!(tokio::time::timeout(Duration::from_millis(100), set.data.changed()).await.is_err());
}

#[tokio::test]
async fn a_restart_without_servers_keeps_the_files_and_their_variables() {
    let harness = Harness::new();
    harness.routing.send_replace(Some(routing_with(1, &[5432])));
    let template = template_at("secrets/env", "{{range service \"db\"}}PORT={{.Port}}{{end}}");
    let inputs = harness.inputs(|task| task.templates = vec![model::Template { env: true, ..template }]);
    let first = harness.prepare(&inputs).await.unwrap();
    assert_eq!(first["PORT"], "5432");

    harness.routing.send_replace(None);
    assert_eq!(harness.prepare(&TaskInputs { is_restart: true, ..inputs.clone() }).await, Ok(first));
    let waited = tokio::time::timeout(2 * super::RESTART_PATIENCE, harness.prepare(&inputs)).await;
    assert!(waited.is_err(), "a first start has taken a file that it found");
}

#[tokio::test]
async fn a_failed_write_is_reported_once_and_retried_without_another_change() {
    let harness = Harness::new();
    harness.routing.send_replace(Some(routing_with(1, &[5432])));
    let template = template_at("local/conf/db", "{{range service \"db\"}}{{.Port}}{{end}}");
    let inputs = harness.inputs(|task| task.templates = vec![template]);
    harness.prepare(&inputs).await.unwrap();
    let obstacle = harness.dir.path().join("alloc-7/server/local/conf");
    std::fs::remove_dir_all(&obstacle).unwrap();
    std::fs::write(&obstacle, "not a directory").unwrap();

    harness.routing.send_replace(Some(routing_with(2, &[5433])));
    let mut set = TemplateSet::new(&inputs, &harness.sources, inputs.layout(), None).unwrap();
    let events = RefCell::new(Vec::new());
    let emit = |message: EventMessage| async { events.borrow_mut().push(message) };
    assert!(set.rerender(&emit).await.is_empty());
    assert!(set.rerender(&emit).await.is_empty());
    assert_eq!(events.borrow().iter().filter(|(kind, _)| *kind == "Template").count(), 1, "{events:?}");

    std::fs::remove_file(&obstacle).unwrap();
    tokio::time::timeout(Duration::from_secs(20), set.wait_for_next_rendering()).await.expect("a retry is due");
    assert_eq!(set.rerender(&emit).await.len(), 1);
    assert_eq!(harness.read("local/conf/db"), "5433");
}

#[tokio::test]
async fn a_script_may_be_the_tasks_command() {
    let harness = Harness::new();
    harness.routing.send_replace(Some(routing_with(1, &[])));
    let plain = |destination: &str, text: &str| model::Template { perms: 0o644, ..template_at(destination, text) };
    let templates =
        vec![plain("local/run", "#!/bin/sh\n"), plain("local/conf", "x"), template_at("local/a", "#!/bin/sh\n")];
    harness.prepare(&harness.inputs(|task| task.templates = templates)).await.unwrap();
    let mode = |name: &str| {
        let file = harness.dir.path().join("alloc-7/server/local").join(name);
        std::fs::metadata(file).unwrap().permissions().mode() & 0o777
    };
    assert_eq!(["run", "conf", "a"].map(mode), [0o755, 0o644, 0o640]);
}

#[tokio::test]
async fn a_file_is_rewritten_only_when_its_data_has_changed() {
    let harness = Harness::new();
    harness.routing.send_replace(Some(routing_with(1, &[5432])));
    let now = "{{timestamp \"15:04:05.000000000\"}}";
    let inputs = harness.inputs(|task| {
        task.templates = vec![
            template_at("local/started", now),
            template_at("local/db", "{{range service \"db\"}}{{.Port}} {{end}}"),
            template_at("local/count", "{{service \"db\" | len}}"),
        ];
    });
    harness.prepare(&inputs).await.unwrap();
    let started = harness.read("local/started");
    std::fs::write(harness.dir.path().join("alloc-7/server/local/count"), "its own").unwrap();
    let emit = |_: EventMessage| async {};
    // As after the start, and after a restart of the agent.
    let mut set = TemplateSet::new(&inputs, &harness.sources, inputs.layout(), None).unwrap();
    assert!(set.rerender(&emit).await.is_empty(), "only the time and the task's own writes differ");
    harness.routing.send_replace(Some(routing_with(2, &[5433])));
    let mut set = TemplateSet::new(&inputs, &harness.sources, inputs.layout(), None).unwrap();
    assert_eq!(set.rerender(&emit).await.len(), 1, "the data changed while the agent was down");
    let mut next = TemplateSet::new(&inputs, &harness.sources, inputs.layout(), None).unwrap();
    assert_eq!(next.rerender(&emit).await.len(), 1, "the change has not been acted on yet");
    next.store_checksums();
    let mut next = TemplateSet::new(&inputs, &harness.sources, inputs.layout(), None).unwrap();
    assert!(next.rerender(&emit).await.is_empty());
    let files = ["started", "db", "count"].map(|name| harness.read(&format!("local/{name}")));
    assert_eq!(files, [started.as_str(), "5433 ", "its own"]);
}

#[tokio::test]
async fn a_file_that_a_template_reads_is_polled() {
    let harness = Harness::new();
    harness.prepare(&harness.inputs(|_| {})).await.unwrap();
    let own = harness.dir.path().join("alloc-7/server/local/own");
    std::fs::write(&own, "old").unwrap();
    let inputs = harness.inputs(|task| task.templates = vec![template_at("local/copy", "{{file \"local/own\"}}")]);
    harness.prepare(&inputs).await.unwrap();
    let emit = |_: EventMessage| async {};
    let mut set = TemplateSet::new(&inputs, &harness.sources, inputs.layout(), None).unwrap();
    assert!(set.rerender(&emit).await.is_empty());
    std::fs::write(&own, "new").unwrap();
    tokio::time::pause();
    tokio::time::timeout(Duration::from_secs(60), set.data.changed()).await.expect("the change is detected");
    assert_eq!(set.rerender(&emit).await.len(), 1);
    assert_eq!(harness.read("local/copy"), "new");
}

#[tokio::test]
#[ignore = "needs root"]
async fn every_task_has_its_secrets_in_memory() {
    let harness = Harness::new();
    let is_in_memory = || {
        let secrets = harness.dir.path().join("alloc-7/server/secrets");
        nix::sys::statfs::statfs(&secrets).is_ok_and(|on| on.filesystem_type() == nix::sys::statfs::TMPFS_MAGIC)
    };
    let exec = TaskDriver::Exec(model::ExecConfig::default());
    harness.prepare(&harness.inputs(|task| task.driver = exec)).await.unwrap();
    assert!(is_in_memory());
    unmount_secrets_of_ended(harness.dir.path(), |_| false);
    let config = model::PluginConfig { driver: model::Plugin::Docker, config: BTreeMap::new() };
    let inputs = harness.inputs(|task| {
        task.driver = TaskDriver::Plugin(config);
        task.user = Some("known-in-the-image".to_owned());
    });
    harness.prepare(&inputs).await.unwrap();
    assert!(is_in_memory());
    unmount_secrets_of_ended(harness.dir.path(), |_| false);
    harness.prepare(&harness.inputs(|_| {})).await.unwrap();
    assert!(is_in_memory());
    let other = harness.dir.path().join("alloc-8");
    std::fs::create_dir_all(other.join("alloc")).unwrap();
    symlink(harness.dir.path().join("alloc-7/server/secrets"), other.join("alloc/secrets")).unwrap();
    unmount_secrets(&other);
    assert!(is_in_memory(), "a link that a task leaves unmounts nothing");
}

#[tokio::test]
#[ignore = "needs root"]
async fn secrets_are_in_memory_and_environment_templates_are_parsed() {
    let harness = Harness::new();
    let text = "# db\nexport USER=me\nPASS=\"a \\\"b\\\"\"\nRAW='x=y'\n\nID={{env \"NOMAD_ALLOC_INDEX\"}}\n";
    let template = model::Template { env: true, ..template_at("${NOMAD_SECRETS_DIR}/db.env", text) };
    let inputs = harness.inputs(|task| task.templates = vec![template]);
    let env = harness.prepare(&inputs).await.unwrap();
    let expect = [("ID", "0"), ("PASS", "a \"b\""), ("RAW", "x=y"), ("USER", "me")];
    assert_eq!(env, expect.map(|(key, value)| (key.to_owned(), value.to_owned())).into());
    assert!(harness.read("secrets/db.env").contains("RAW="));
    let on_disk = nix::sys::statfs::statfs(&harness.dir.path().join("alloc-7/server/secrets")).unwrap();
    assert_eq!(on_disk.filesystem_type(), nix::sys::statfs::TMPFS_MAGIC);
    // Prepare again, as for a restart; afterwards everything can still be removed.
    harness.prepare(&inputs).await.unwrap();
    unmount_secrets_of_ended(harness.dir.path(), |_| false);
    std::fs::remove_dir_all(harness.dir.path().join("alloc-7")).unwrap();
}

#[tokio::test]
#[ignore = "needs root"]
async fn artifacts_are_fetched_once_and_templates_may_come_with_them() {
    let harness = Harness::new();
    let store = harness.dir.path().join("store/web.tpl");
    std::fs::write(&store, "{{file \"local/x/name\"}}").unwrap();
    std::fs::write(harness.dir.path().join("store/name"), "content").unwrap();
    let artifact = |name: &str, destination: &str| Artifact {
        source: format!("file://{}/store/{name}", harness.dir.path().display()),
        destination: destination.to_owned(),
        ..::fixtures::artifact()
    };
    let template = model::Template {
        source: TemplateSource::File("local/web.tpl".to_owned()),
        ..template_at("${NOMAD_ALLOC_DIR}/data/out", "")
    };
    let inputs = harness.inputs(|task| {
        task.artifacts = vec![artifact("web.tpl", "local/"), artifact("name", "${NOMAD_TASK_DIR}/x")];
        task.templates = vec![template];
    });
    harness.prepare(&inputs).await.unwrap();
    assert_eq!(harness.read("../alloc/data/out"), "content");
    assert_eq!(harness.events.borrow().len(), 1, "{:?}", harness.events);
    std::fs::remove_file(&store).unwrap();
    harness.prepare(&inputs).await.unwrap();
    assert_eq!(harness.events.borrow().len(), 1, "a restart fetches nothing");

    let secret = harness.inputs(|task| {
        task.artifacts = vec![artifact("name", "secrets/"), artifact("name", "local/y")];
    });
    harness.prepare(&secret).await.unwrap();
    let own = harness.dir.path().join("alloc-7/server/local/y/name");
    std::fs::write(&own, "the task's").unwrap();
    // As after a reboot.
    unmount_secrets_of_ended(harness.dir.path(), |_| false);
    harness.prepare(&secret).await.unwrap();
    assert_eq!((harness.read("secrets/name"), harness.read("local/y/name")), ("content".into(), "the task's".into()));

    let gone = harness.inputs(|task| task.artifacts = vec![artifact("none?token=s3cret", "local/")]);
    let failure = harness.prepare(&gone).await.unwrap_err();
    assert!(
        !failure.fatal && failure.reason.contains("none") && failure.reason.contains("No such file"),
        "{failure:?}"
    );
    assert!(!failure.reason.contains("s3cret"), "{failure:?}");
    assert_eq!(harness.events.borrow().last().unwrap().0, "Failed Artifact Download");

    // At the top of an isolated task's root, which its driver clears and covers.
    std::fs::write(harness.dir.path().join("store/usr"), "").unwrap();
    let hidden = harness.inputs(|task| {
        (task.driver, task.artifacts) = (TaskDriver::Exec(ExecConfig::default()), vec![artifact("usr", "/")]);
    });
    let failure = harness.prepare(&hidden).await.unwrap_err();
    assert!(failure.fatal && failure.reason.contains("`usr` is a reserved name"), "{failure:?}");

    // What supervisors write and trust.
    for (name, destination) in [("control", "/"), ("logs", "${NOMAD_ALLOC_DIR}")] {
        std::fs::write(harness.dir.path().join("store").join(name), "").unwrap();
        let forged = harness.inputs(|task| task.artifacts = vec![artifact(name, destination)]);
        let failure = harness.prepare(&forged).await.unwrap_err();
        assert!(failure.fatal && failure.reason.contains("is a reserved name"), "{failure:?}");
    }
}

#[tokio::test]
async fn invalid_templates_and_destinations_fail_the_task_with_their_name() {
    let harness = Harness::new();
    harness.routing.send_replace(Some(routing_with(1, &[])));
    let check = async |destination: &str, text: &str, reason: &str| {
        let inputs = harness.inputs(|task| task.templates = vec![template_at(destination, text)]);
        let failure = harness.prepare(&inputs).await.expect_err(reason);
        assert!(failure.reason.contains(reason) && failure.reason.contains(destination), "{failure:?}");
    };
    check("local/a", "{{nope}}", "function \"nope\" is not defined").await;
    check("local/a", "x\n{{index (service \"none\") 3}}", "line 2: index: index out of range").await;
    check("local/a", "{{key \"x\"}}", "this agent has no servers").await;
    check("local/a", "{{file \"/etc/passwd\"}}", "outside the task's directories").await;
    check("local/a", "{{file \"control/state\"}}", "reserved for the agent").await;
    check("../x", "", "outside the task's directories").await;
    check("./control/x", "", "reserved for the agent").await;
    check("local/../control/x", "", "without `..`").await;
    check("${NOMAD_ALLOC_DIR}/logs/x", "", "log directory").await;
    check("secrets", "x", "is a directory").await;

    // Links planted by an earlier run of the task.
    let local = harness.dir.path().join("alloc-7/server/local");
    symlink("/etc", local.join("out")).unwrap();
    symlink("/etc/hostname", local.join("name")).unwrap();
    check("local/out/x", "x", "is a link, which is not followed").await;
    check("local/a", "{{file \"local/name\"}}", "is a link, which is not followed").await;
    let inputs = harness.inputs(|task| task.templates = vec![template_at("local/name", "mine")]);
    harness.prepare(&inputs).await.unwrap();
    assert_eq!(harness.read("local/name"), "mine");
    assert!(!local.join("name").is_symlink());
}

#[tokio::test]
#[ignore = "needs root"]
async fn files_beside_the_tasks_directories_are_where_its_program_looks() {
    let harness = Harness::new();
    harness.routing.send_replace(Some(routing_with(1, &[])));
    let container = PluginConfig { driver: Plugin::Docker, config: BTreeMap::new() };
    for (driver, file, tmp) in [
        (TaskDriver::RawExec(ExecConfig::default()), "a.toml", "tmp/x"),
        (TaskDriver::Plugin(container), "local/a.toml", "local/tmp/x"),
        (TaskDriver::Exec(ExecConfig::default()), "root/a.toml", "tmp/x"),
    ] {
        let inputs = harness.inputs(|task| {
            let arch = "{{env \"attr.cpu.arch\"}} {{env \"NOMAD_TASK_NAME\"}}";
            (task.driver, task.templates) =
                (driver.clone(), vec![template_at("a.toml", arch), template_at("/tmp/x", "x")]);
        });
        harness.prepare(&inputs).await.unwrap();
        let left = harness.dir.path().join("alloc-7/server").join(tmp).with_file_name("lock");
        std::fs::write(&left, "").unwrap();
        harness.prepare(&inputs).await.unwrap();
        assert_eq!((harness.read(file), harness.read(tmp)), ("amd64 server".to_owned(), "x".to_owned()));
        assert_eq!(left.exists(), !matches!(driver, TaskDriver::Exec(_)), "its /tmp is empty at each start");
    }
}

#[tokio::test]
#[ignore = "needs root"]
async fn an_isolated_task_sees_every_file_that_it_is_given() {
    let harness = Harness::new();
    harness.routing.send_replace(Some(routing_with(1, &[])));
    let inputs = |destination: &str| {
        harness.inputs(|task| {
            task.driver = TaskDriver::Exec(ExecConfig::default());
            task.env = BTreeMap::from([("DIR".to_owned(), "/etc".to_owned())]);
            task.templates = vec![template_at(destination, "x")];
        })
    };
    harness.prepare(&inputs("alloc/data/x")).await.unwrap();
    assert_eq!(harness.read("../alloc/data/x"), "x");
    let failure = harness.prepare(&inputs("${DIR}/x")).await.unwrap_err();
    assert!(failure.fatal && failure.reason.contains("`/etc/x` is in a directory"), "{failure:?}");
}

#[tokio::test]
async fn a_dispatch_brings_its_payload() {
    let harness = Harness::new();
    let mut inputs = harness.inputs(|task| task.payload_file = Some("in/put.json".to_owned()));
    std::sync::Arc::make_mut(&mut inputs.alloc.job).payload = b"{}".to_vec();
    harness.prepare(&inputs).await.unwrap();
    assert_eq!(harness.read("local/in/put.json"), "{}");
}

#[tokio::test]
async fn an_invalid_environment_line_fails_the_task_with_its_number() {
    let harness = Harness::new();
    let template = model::Template { env: true, ..template_at("local/env", "A={{ toJSON \"a&b\" }}\nB") };
    let error = harness.prepare(&harness.inputs(|task| task.templates = vec![template])).await.unwrap_err();
    assert!(error.fatal && error.reason.contains("line 2: missing `=`"), "{error:?}");
}

#[tokio::test]
async fn queries_select_by_datacenter_namespace_state_and_mesh_port() {
    let harness = Harness::new();
    let mut routing = routing_with(1, &[]);
    let base = Instance::clone(&routing_with(1, &[1]).services.get("db").unwrap().instances[0]);
    let own = harness.inputs(|_| {}).node.datacenter;
    let instances = [
        Instance { port: 1, datacenter: own.clone(), connect_port: Some(9001), ..base.clone() },
        Instance { port: 2, datacenter: "far".to_owned(), ..base.clone() },
        Instance { port: 3, datacenter: own.clone(), draining: true, ..base },
    ];
    routing.services = RoutedService::by_name([RoutedService::new("db", [10, 43, 0, 1], instances)]);
    harness.routing.send_replace(Some(routing));
    let text = r#"{{range service "db?ns=default@DC"}}{{.Port}}{{end}}
        {{range service "db|passing,warning"}}{{.Port}}{{end}} {{range service "db|maintenance"}}{{.Port}}{{end}}
        {{range connect "db"}}{{.Port}}{{end}} {{len (services "@DC")}} {{len (services "?ns=dev")}} {{datacenters}}"#;
    let inputs = harness.inputs(|task| task.templates = vec![template_at("local/a", &text.replace("DC", &own))]);
    harness.prepare(&inputs).await.unwrap();
    let found = harness.read("local/a");
    assert_eq!(found.split_whitespace().collect::<Vec<_>>(), ["1", "12", "3", "9001", "1", "0", &format!("[{own}]")]);
}

#[tokio::test]
async fn a_lookup_error_is_shown_with_the_missing_dependency() {
    let mut harness = Harness::new();
    let status = agent_core::cluster::SessionStatus { servers: vec![([127, 0, 0, 1], 1).into()], ..Default::default() };
    let credentials = agent_core::fixtures::credentials(&harness.dir.path().join("data")).await;
    harness.sources.cluster =
        Some(agent_core::cluster::client::ServerClient::new(credentials, channel::channel(status).1));
    let inputs = harness.inputs(|task| task.templates = vec![template_at("local/a", "{{key \"x\"}}")]);
    inputs.layout().create().unwrap();
    let mut set = TemplateSet::new(&inputs, &harness.sources, inputs.layout(), None).unwrap();
    let missing = set.render().await.unwrap().remove(0).text.unwrap_err();
    let message = set.data.describe_missing(missing.first().unwrap());
    assert!(message.contains("(127.0.0.1:1: "), "{message}");
}
