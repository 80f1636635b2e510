use super::*;
use crate::allocs::fixtures;
use model::{
    AllocId, Artifact, ArtifactMode, ExecConfig, Generation, Health, Index, Instance, InstanceNetwork, JobId, Plugin,
    PluginConfig, RoutedService, RoutingSnapshot, TaskDriver,
};
use std::cell::RefCell;
use std::os::unix::fs::{PermissionsExt, symlink};
use tokio::sync::watch as channel;

struct Bench {
    dir: tempfile::TempDir,
    routing: channel::Sender<Option<RoutingSnapshot>>,
    sources: Sources,
    told: RefCell<Vec<Told>>,
}

impl Drop for Bench {
    fn drop(&mut self) {
        release_ended(self.dir.path(), |_| false);
    }
}

fn written(destination: &str, text: &str) -> model::Template {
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

fn picture(generation: u64, ports: &[u16]) -> RoutingSnapshot {
    let instance = |port: &u16| Instance {
        service: "db".to_owned(),
        job_id: JobId::in_default("db"),
        alloc_id: AllocId::from_random(u128::from(*port)),
        node_id: model::NodeId::from_random(1),
        node_name: "n1".to_owned(),
        datacenter: "dc1".to_owned(),
        address: [10, 64, 0, 1].into(),
        port: *port,
        vip_port: None,
        tags: Vec::new(),
        weight: 1,
        network: InstanceNetwork::Host,
        health: Health::Passing,
        draining: false,
        meta: BTreeMap::from([("role".to_owned(), "main".to_owned())]),
        modified_at_index: Index(1),
        steering: Default::default(),
        told_at: None,
        connect_port: None,
    };
    let service = RoutedService::new("db", [10, 43, 0, 1], ports.iter().map(instance));
    RoutingSnapshot {
        generation: Generation(generation),
        services: RoutedService::by_name([service]),
        ..RoutingSnapshot::default()
    }
}

impl Bench {
    fn new() -> Self {
        let dir = tempfile::tempdir().unwrap();
        let (routing, routes) = channel::channel(None);
        let policy = artifact::Policy { file_roots: vec![dir.path().join("store")], ..artifact::Policy::default() };
        std::fs::create_dir(dir.path().join("store")).unwrap();
        let sources = Sources { routing: routes, cluster: None, policy, vault: None };
        Self { dir, routing, sources, told: RefCell::default() }
    }

    fn wanted(&self, change: impl FnOnce(&mut Task)) -> Wanted {
        let alloc = fixtures::allocation(7);
        let mut task = fixtures::task("server");
        change(&mut task);
        let (node, root) = (crate::fingerprint::tests::node(), self.dir.path().join("alloc-7"));
        Wanted { node, alloc, task, root, address: None }
    }

    async fn prepare(&self, wanted: &Wanted) -> Result<BTreeMap<String, String>, Unprepared> {
        let tell = |told: Told| async move { self.told.borrow_mut().push(told) };
        let prepared = tokio::time::timeout(Duration::from_secs(20), prepare(wanted, &self.sources, tell)).await;
        prepared.expect("it ends").map(|prepared| prepared.env)
    }

    fn read(&self, path: &str) -> String {
        let path = self.dir.path().join("alloc-7/server").join(path);
        std::fs::read_to_string(&path).unwrap_or_else(|error| panic!("{}: {error}", path.display()))
    }
}

#[tokio::test]
async fn templates_wait_for_their_data_and_follow_it() {
    let bench = Bench::new();
    let text =
        "{{range service \"db\"}}{{.Address}}:{{.Port}} {{.ServiceMeta.role}} {{end}}{{env \"NOMAD_TASK_NAME\"}}";
    let wanted = bench.wanted(|task| task.templates = vec![written("local/conf/db", text)]);
    let pushed = async {
        tokio::task::yield_now().await;
        bench.routing.send_replace(Some(picture(1, &[5432])));
    };
    let (prepared, ()) = tokio::join!(bench.prepare(&wanted), pushed);
    assert_eq!(prepared, Ok(BTreeMap::new()));
    assert_eq!(bench.read("local/conf/db"), "10.64.0.1:5432 main server");
    let mode = std::fs::metadata(bench.dir.path().join("alloc-7/server/local/conf/db")).unwrap().permissions().mode();
    assert_eq!(mode & 0o777, 0o640);

    let mut set = Set::of(&wanted, &bench.sources, wanted.layout(), None).unwrap();
    let tell = |_: Told| async {};
    assert!(set.rerender(&tell).await.is_empty(), "nothing has changed");
    bench.routing.send_replace(Some(picture(2, &[5432, 5433])));
    set.view.changed().await;
    let changes = set.rerender(&tell).await;
    assert_eq!(changes.iter().map(|change| change.wish.clone()).collect::<Vec<_>>(), [ChangeMode::Restart]);
    assert_eq!(bench.read("local/conf/db"), "10.64.0.1:5432 main 10.64.0.1:5433 main server");
    // A new snapshot with the same relevant data is not a change.
    bench.routing.send_replace(Some(picture(3, &[5432, 5433])));
    assert!(tokio::time::timeout(Duration::from_millis(100), set.view.changed()).await.is_err());
}

#[tokio::test]
async fn a_script_may_be_the_tasks_command() {
    let bench = Bench::new();
    bench.routing.send_replace(Some(picture(1, &[])));
    let plain = |destination: &str, text: &str| model::Template { perms: 0o644, ..written(destination, text) };
    let templates =
        vec![plain("local/run", "#!/bin/sh\n"), plain("local/conf", "x"), written("local/a", "#!/bin/sh\n")];
    bench.prepare(&bench.wanted(|task| task.templates = templates)).await.unwrap();
    let mode = |name: &str| {
        let file = bench.dir.path().join("alloc-7/server/local").join(name);
        std::fs::metadata(file).unwrap().permissions().mode() & 0o777
    };
    assert_eq!(["run", "conf", "a"].map(mode), [0o755, 0o644, 0o640]);
}

#[tokio::test]
async fn a_file_is_made_anew_only_when_what_it_shows_has_changed() {
    let bench = Bench::new();
    bench.routing.send_replace(Some(picture(1, &[5432])));
    let now = "{{timestamp \"15:04:05.000000000\"}}";
    let wanted = bench.wanted(|task| {
        task.templates = vec![
            written("local/started", now),
            written("local/db", "{{range service \"db\"}}{{.Port}} {{end}}"),
            written("local/count", "{{service \"db\" | len}}"),
        ];
    });
    bench.prepare(&wanted).await.unwrap();
    let started = bench.read("local/started");
    std::fs::write(bench.dir.path().join("alloc-7/server/local/count"), "its own").unwrap();
    let tell = |_: Told| async {};
    // As after the start, and after a restart of the agent.
    let mut set = Set::of(&wanted, &bench.sources, wanted.layout(), None).unwrap();
    assert!(set.rerender(&tell).await.is_empty(), "only the time is another, and what the task wrote");
    bench.routing.send_replace(Some(picture(2, &[5433])));
    let mut set = Set::of(&wanted, &bench.sources, wanted.layout(), None).unwrap();
    assert_eq!(set.rerender(&tell).await.len(), 1, "the data changed while nobody looked");
    let mut next = Set::of(&wanted, &bench.sources, wanted.layout(), None).unwrap();
    assert_eq!(next.rerender(&tell).await.len(), 1, "nobody has acted on it yet");
    next.remember();
    let mut next = Set::of(&wanted, &bench.sources, wanted.layout(), None).unwrap();
    assert!(next.rerender(&tell).await.is_empty());
    let files = ["started", "db", "count"].map(|name| bench.read(&format!("local/{name}")));
    assert_eq!(files, [started.as_str(), "5433 ", "its own"]);
}

#[tokio::test]
async fn a_file_that_a_template_shows_is_looked_at_again() {
    let bench = Bench::new();
    bench.prepare(&bench.wanted(|_| {})).await.unwrap();
    let own = bench.dir.path().join("alloc-7/server/local/own");
    std::fs::write(&own, "old").unwrap();
    let wanted = bench.wanted(|task| task.templates = vec![written("local/copy", "{{file \"local/own\"}}")]);
    bench.prepare(&wanted).await.unwrap();
    let tell = |_: Told| async {};
    let mut set = Set::of(&wanted, &bench.sources, wanted.layout(), None).unwrap();
    assert!(set.rerender(&tell).await.is_empty());
    std::fs::write(&own, "new").unwrap();
    tokio::time::pause();
    tokio::time::timeout(Duration::from_secs(60), set.view.changed()).await.expect("it notices");
    assert_eq!(set.rerender(&tell).await.len(), 1);
    assert_eq!(bench.read("local/copy"), "new");
}

#[tokio::test]
async fn every_task_has_its_secrets_in_memory() {
    let bench = Bench::new();
    let is_in_memory = || {
        let secrets = bench.dir.path().join("alloc-7/server/secrets");
        nix::sys::statfs::statfs(&secrets).is_ok_and(|on| on.filesystem_type() == nix::sys::statfs::TMPFS_MAGIC)
    };
    let exec = TaskDriver::Exec(model::ExecConfig::default());
    bench.prepare(&bench.wanted(|task| task.driver = exec)).await.unwrap();
    assert!(is_in_memory());
    release_ended(bench.dir.path(), |_| false);
    let config = model::PluginConfig { driver: model::Plugin::Docker, config: BTreeMap::new() };
    let wanted = bench.wanted(|task| {
        task.driver = TaskDriver::Plugin(config);
        task.user = Some("known-in-the-image".to_owned());
    });
    bench.prepare(&wanted).await.unwrap();
    assert!(is_in_memory());
    release_ended(bench.dir.path(), |_| false);
    bench.prepare(&bench.wanted(|_| {})).await.unwrap();
    assert!(is_in_memory());
    let other = bench.dir.path().join("alloc-8");
    std::fs::create_dir_all(other.join("alloc")).unwrap();
    symlink(bench.dir.path().join("alloc-7/server/secrets"), other.join("alloc/secrets")).unwrap();
    release(&other);
    assert!(is_in_memory(), "a link that a task leaves unmounts nothing");
}

#[tokio::test]
async fn secrets_lie_in_memory_and_environment_templates_are_read() {
    let bench = Bench::new();
    let text = "# db\nexport USER=me\nPASS=\"a \\\"b\\\"\"\nRAW='x=y'\n\nID={{env \"NOMAD_ALLOC_INDEX\"}}\n";
    let template = model::Template { env: true, ..written("${NOMAD_SECRETS_DIR}/db.env", text) };
    let wanted = bench.wanted(|task| task.templates = vec![template]);
    let env = bench.prepare(&wanted).await.unwrap();
    let expect = [("ID", "0"), ("PASS", "a \"b\""), ("RAW", "x=y"), ("USER", "me")];
    assert_eq!(env, expect.map(|(key, value)| (key.to_owned(), value.to_owned())).into());
    assert!(bench.read("secrets/db.env").contains("RAW="));
    let on_disk = nix::sys::statfs::statfs(&bench.dir.path().join("alloc-7/server/secrets")).unwrap();
    assert_eq!(on_disk.filesystem_type(), nix::sys::statfs::TMPFS_MAGIC);
    // Prepare again, as for a restart; afterwards everything can still be removed.
    bench.prepare(&wanted).await.unwrap();
    release_ended(bench.dir.path(), |_| false);
    std::fs::remove_dir_all(bench.dir.path().join("alloc-7")).unwrap();
}

#[tokio::test]
async fn artifacts_are_fetched_once_and_templates_may_come_with_them() {
    let bench = Bench::new();
    let store = bench.dir.path().join("store/web.tpl");
    std::fs::write(&store, "{{file \"local/x/name\"}}").unwrap();
    std::fs::write(bench.dir.path().join("store/name"), "told").unwrap();
    let artifact = |name: &str, destination: &str| Artifact {
        source: format!("file://{}/store/{name}", bench.dir.path().display()),
        destination: destination.to_owned(),
        mode: ArtifactMode::Any,
        options: BTreeMap::new(),
        headers: BTreeMap::new(),
        insecure: false,
        chown: false,
    };
    let template = model::Template {
        source: TemplateSource::File("local/web.tpl".to_owned()),
        ..written("${NOMAD_ALLOC_DIR}/data/out", "")
    };
    let wanted = bench.wanted(|task| {
        task.artifacts = vec![artifact("web.tpl", "local/"), artifact("name", "${NOMAD_TASK_DIR}/x")];
        task.templates = vec![template];
    });
    bench.prepare(&wanted).await.unwrap();
    assert_eq!(bench.read("../alloc/data/out"), "told");
    assert_eq!(bench.told.borrow().len(), 1, "{:?}", bench.told);
    std::fs::remove_file(&store).unwrap();
    bench.prepare(&wanted).await.unwrap();
    assert_eq!(bench.told.borrow().len(), 1, "a restart fetches nothing");

    let secret = bench.wanted(|task| {
        task.artifacts = vec![artifact("name", "secrets/"), artifact("name", "local/y")];
    });
    bench.prepare(&secret).await.unwrap();
    let own = bench.dir.path().join("alloc-7/server/local/y/name");
    std::fs::write(&own, "the task's").unwrap();
    // As after a reboot.
    release_ended(bench.dir.path(), |_| false);
    bench.prepare(&secret).await.unwrap();
    assert_eq!((bench.read("secrets/name"), bench.read("local/y/name")), ("told".into(), "the task's".into()));

    let gone = bench.wanted(|task| task.artifacts = vec![artifact("none?token=s3cret", "local/")]);
    let failure = bench.prepare(&gone).await.unwrap_err();
    assert!(
        !failure.fatal && failure.reason.contains("none") && failure.reason.contains("cannot be read"),
        "{failure:?}"
    );
    assert!(!failure.reason.contains("s3cret"), "{failure:?}");
    assert_eq!(bench.told.borrow().last().unwrap().0, "Failed Artifact Download");

    // At the top of an isolated task's root, which its driver clears and covers.
    std::fs::write(bench.dir.path().join("store/usr"), "").unwrap();
    let hidden = bench.wanted(|task| {
        (task.driver, task.artifacts) = (TaskDriver::Exec(ExecConfig::default()), vec![artifact("usr", "/")]);
    });
    let failure = bench.prepare(&hidden).await.unwrap_err();
    assert!(failure.fatal && failure.reason.contains("\"usr\" would be where"), "{failure:?}");

    // What supervisors write and trust.
    for (name, destination) in [("control", "/"), ("logs", "${NOMAD_ALLOC_DIR}")] {
        std::fs::write(bench.dir.path().join("store").join(name), "").unwrap();
        let forged = bench.wanted(|task| task.artifacts = vec![artifact(name, destination)]);
        let failure = bench.prepare(&forged).await.unwrap_err();
        assert!(failure.fatal && failure.reason.contains("would be where the node"), "{failure:?}");
    }
}

#[tokio::test]
async fn wrong_templates_and_places_fail_the_task_by_name() {
    let bench = Bench::new();
    bench.routing.send_replace(Some(picture(1, &[])));
    let check = async |destination: &str, text: &str, reason: &str| {
        let wanted = bench.wanted(|task| task.templates = vec![written(destination, text)]);
        let failure = bench.prepare(&wanted).await.expect_err(reason);
        assert!(failure.reason.contains(reason) && failure.reason.contains(destination), "{failure:?}");
    };
    check("local/a", "{{nope}}", "function \"nope\" is not defined").await;
    check("local/a", "x\n{{index (service \"none\") 3}}", "line 2: index: index out of range").await;
    check("local/a", "{{key \"x\"}}", "no servers to ask").await;
    check("local/a", "{{file \"/etc/passwd\"}}", "outside of what the task sees").await;
    check("local/a", "{{file \"control/state\"}}", "files of its own").await;
    check("../x", "", "outside of what the task sees").await;
    check("./control/x", "", "files of its own").await;
    check("local/../control/x", "", "leave `..` out").await;
    check("${NOMAD_ALLOC_DIR}/logs/x", "", "output is kept").await;
    check("secrets", "x", "is a directory").await;

    // Links planted by an earlier run of the task.
    let local = bench.dir.path().join("alloc-7/server/local");
    symlink("/etc", local.join("out")).unwrap();
    symlink("/etc/hostname", local.join("name")).unwrap();
    check("local/out/x", "x", "is a link, which is not followed").await;
    check("local/a", "{{file \"local/name\"}}", "is a link, which is not followed").await;
    let wanted = bench.wanted(|task| task.templates = vec![written("local/name", "mine")]);
    bench.prepare(&wanted).await.unwrap();
    assert_eq!(bench.read("local/name"), "mine");
    assert!(!local.join("name").is_symlink());
}

#[tokio::test]
async fn files_beside_the_tasks_directories_are_where_its_program_looks() {
    let bench = Bench::new();
    bench.routing.send_replace(Some(picture(1, &[])));
    let container = PluginConfig { driver: Plugin::Docker, config: BTreeMap::new() };
    for (driver, file, tmp) in [
        (TaskDriver::RawExec(ExecConfig::default()), "a.toml", "tmp/x"),
        (TaskDriver::Plugin(container), "local/a.toml", "local/tmp/x"),
        (TaskDriver::Exec(ExecConfig::default()), "root/a.toml", "tmp/x"),
    ] {
        let wanted = bench.wanted(|task| {
            let arch = "{{env \"attr.cpu.arch\"}} {{env \"NOMAD_TASK_NAME\"}}";
            (task.driver, task.templates) = (driver.clone(), vec![written("a.toml", arch), written("/tmp/x", "x")]);
        });
        bench.prepare(&wanted).await.unwrap();
        let left = bench.dir.path().join("alloc-7/server").join(tmp).with_file_name("lock");
        std::fs::write(&left, "").unwrap();
        bench.prepare(&wanted).await.unwrap();
        assert_eq!((bench.read(file), bench.read(tmp)), ("amd64 server".to_owned(), "x".to_owned()));
        assert_eq!(left.exists(), !matches!(driver, TaskDriver::Exec(_)), "its /tmp is empty at each start");
    }
}

#[tokio::test]
async fn an_isolated_task_sees_every_file_that_it_is_given() {
    let bench = Bench::new();
    bench.routing.send_replace(Some(picture(1, &[])));
    let wanted = |destination: &str| {
        bench.wanted(|task| {
            task.driver = TaskDriver::Exec(ExecConfig::default());
            task.env = BTreeMap::from([("DIR".to_owned(), "/etc".to_owned())]);
            task.templates = vec![written(destination, "x")];
        })
    };
    bench.prepare(&wanted("alloc/data/x")).await.unwrap();
    assert_eq!(bench.read("../alloc/data/x"), "x");
    let failure = bench.prepare(&wanted("${DIR}/x")).await.unwrap_err();
    assert!(failure.fatal && failure.reason.contains("\"/etc/x\" is in a directory"), "{failure:?}");
}

#[tokio::test]
async fn a_dispatch_brings_its_payload() {
    let bench = Bench::new();
    let mut wanted = bench.wanted(|task| task.payload_file = Some("in/put.json".to_owned()));
    std::sync::Arc::make_mut(&mut wanted.alloc.job).payload = b"{}".to_vec();
    bench.prepare(&wanted).await.unwrap();
    assert_eq!(bench.read("local/in/put.json"), "{}");
}

#[tokio::test]
async fn an_invalid_environment_line_fails_the_task_with_its_number() {
    let bench = Bench::new();
    let template = model::Template { env: true, ..written("local/env", "A={{ toJSON \"a&b\" }}\nB") };
    let error = bench.prepare(&bench.wanted(|task| task.templates = vec![template])).await.unwrap_err();
    assert!(error.fatal && error.reason.contains("line 2: missing `=`"), "{error:?}");
}

#[tokio::test]
async fn queries_select_by_datacenter_namespace_state_and_mesh_port() {
    let bench = Bench::new();
    let mut routing = picture(1, &[]);
    let base = Instance::clone(&picture(1, &[1]).services.get("db").unwrap().instances[0]);
    let own = bench.wanted(|_| {}).node.datacenter;
    let instances = [
        Instance { port: 1, datacenter: own.clone(), connect_port: Some(9001), ..base.clone() },
        Instance { port: 2, datacenter: "far".to_owned(), ..base.clone() },
        Instance { port: 3, datacenter: own.clone(), draining: true, ..base },
    ];
    routing.services = RoutedService::by_name([RoutedService::new("db", [10, 43, 0, 1], instances)]);
    bench.routing.send_replace(Some(routing));
    let text = r#"{{range service "db?ns=default@DC"}}{{.Port}}{{end}}
        {{range service "db|passing,warning"}}{{.Port}}{{end}} {{range service "db|maintenance"}}{{.Port}}{{end}}
        {{range connect "db"}}{{.Port}}{{end}} {{len (services "@DC")}} {{len (services "?ns=dev")}} {{datacenters}}"#;
    let wanted = bench.wanted(|task| task.templates = vec![written("local/a", &text.replace("DC", &own))]);
    bench.prepare(&wanted).await.unwrap();
    let found = bench.read("local/a");
    assert_eq!(found.split_whitespace().collect::<Vec<_>>(), ["1", "12", "3", "9001", "1", "0", &format!("[{own}]")]);
}

#[tokio::test]
async fn what_a_server_said_of_data_that_does_not_come_is_told() {
    let mut bench = Bench::new();
    let link = crate::session::LinkStatus { servers: vec![([127, 0, 0, 1], 1).into()], ..Default::default() };
    let credentials = crate::enrol::tests::enrolment(&bench.dir.path().join("data")).await;
    bench.sources.cluster = Some(crate::lookup::ClusterData::new(credentials, channel::channel(link).1));
    let wanted = bench.wanted(|task| task.templates = vec![written("local/a", "{{key \"x\"}}")]);
    wanted.layout().create().unwrap();
    let mut set = Set::of(&wanted, &bench.sources, wanted.layout(), None).unwrap();
    let missing = set.render().await.unwrap().remove(0).text.unwrap_err();
    let told = set.view.missing(missing.first().unwrap());
    assert!(told.contains("(127.0.0.1:1: "), "{told}");
}
