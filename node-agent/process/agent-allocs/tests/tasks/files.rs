//! Tests templates and artifacts with running tasks.

use super::*;
use model::{Artifact, ChangeMode, RoutedService, Template, TemplateSource};
use std::os::unix::fs::PermissionsExt;
use std::os::unix::process::CommandExt;
use wait::{Limit, wait_for_async};

fn template(destination: &str, text: &str, on_change: ChangeMode, env: bool) -> Template {
    Template {
        source: TemplateSource::Inline(text.to_owned()),
        destination: destination.to_owned(),
        on_change,
        splay: Duration::ZERO,
        perms: 0o644,
        uid: None,
        gid: None,
        left_delimiter: "{{".to_owned(),
        right_delimiter: "}}".to_owned(),
        env,
        once: false,
        error_on_missing_key: false,
        wait: None,
    }
}

fn routing(generation: u64, names: &[&str]) -> RoutingSnapshot {
    let service = |name: &&str| RoutedService::new(*name, [10, 43, 0, 1], []);
    RoutingSnapshot {
        generation: Generation(generation),
        services: RoutedService::by_name(names.iter().map(service)),
        ..RoutingSnapshot::default()
    }
}

fn artifact(source: String) -> Artifact {
    Artifact { source, ..::fixtures::artifact() }
}

/// The file is rendered before the task starts, its variables are in the environment, a change restarts
/// the task, and the secrets are unmounted in the end.
#[test]
#[ignore = "needs root"]
fn templates_are_rendered_before_the_start_and_on_changes() {
    let harness = &Harness::new();
    std::fs::write(harness.dir.path().join("run.sh"), "cat \"$NOMAD_SECRETS_DIR/conf\"; echo $FROM; exec sleep 600\n")
        .unwrap();
    let (routes, watched) = watch::channel(None);
    let agent = harness.agent_with(|shell| {
        shell.sources.routing = watched;
        shell.sources.policy.file_roots = vec![harness.dir.path().to_owned()];
    });
    let mut alloc = harness.alloc(1, "exec sh \"$NOMAD_TASK_DIR/run.sh\"", 1);
    let group = &mut Arc::make_mut(&mut alloc.job).groups[0];
    group.services.clear();
    // No scheduler is there to permit the restart.
    group.update = Some(model::UpdatePolicy { max_parallel: 0, ..Default::default() });
    group.tasks[0].artifacts = vec![artifact(format!("file://{}/run.sh", harness.dir.path().display()))];
    group.tasks[0].templates = vec![
        template("secrets/conf", "{{with node \"gone\"}}{{else}}{{nodes | len}}{{end}}", ChangeMode::Restart, false),
        template("local/env", "FROM={{env \"NOMAD_TASK_NAME\"}}", ChangeMode::Noop, true),
    ];
    agent.push(1, std::slice::from_ref(&alloc));
    let waits = |update: &AllocUpdate| {
        let events = &update.task_states["server"].events;
        events.iter().any(|event| event.message.starts_with("Missing: ") && event.message.contains("node gone"))
    };
    agent.wait_one(&alloc, "the event about missing data", waits);
    routes.send_replace(Some(routing(1, &["a"])));
    agent.wait_one(&alloc, "a start", |update| update.client == ClientStatus::Running);
    wait_for_output(harness, &agent, &alloc, "0server\n");
    let mut more = routing(2, &["a"]);
    more.nodes = [Arc::new(model::RoutedNode { address: [127, 0, 0, 1].into(), ..::fixtures::routed_node() })].into();
    routes.send_replace(Some(more));
    let restarted = |update: &AllocUpdate| {
        let state = &update.task_states["server"];
        state.phase == model::TaskPhase::Running
            && state.events.iter().any(|event| event.message.contains("re-rendered"))
    };
    agent.wait_one(&alloc, "a restart", restarted);
    wait_for_output(harness, &agent, &alloc, "0server\n1server\n");
    alloc.desired = model::DesiredStatus::Stop;
    agent.push(2, std::slice::from_ref(&alloc));
    agent.wait_one(&alloc, "an end", |update| update.client.is_terminal());
    agent.wait_removed(&harness.control(&alloc));
    let secrets = harness.data.alloc(alloc.id).join("server/secrets/conf");
    agent.block_on(wait_for_async("the secrets to be unmounted", Limit::secs(10).every_ms(20), async || {
        !secrets.exists()
    }));
}

/// Web servers start as root and serve files as another user, whom a prestart task admits. Secrets are not for that
/// user, and nothing is for any other.
#[test]
#[ignore = "needs root"]
fn a_program_that_gives_up_root_still_opens_its_files() {
    let harness = &Harness::new();
    // The test's own directory is in the way, which a node's data directory is not.
    std::fs::set_permissions(harness.dir.path(), std::fs::Permissions::from_mode(0o711)).unwrap();
    let read = "cat $NOMAD_TASK_DIR/page; cat $NOMAD_SECRETS_DIR/key || echo closed";
    let script = format!("exec setpriv --reuid=65534 --regid=65534 --clear-groups sh -c '{read}; exec sleep 600'");
    let mut alloc = harness.alloc(1, &script, 1);
    let group = &mut Arc::make_mut(&mut alloc.job).groups[0];
    group.services.clear();
    group.tasks[0].templates = vec![
        template("local/page", "hello\n", ChangeMode::Noop, false),
        template("secrets/key", "secret\n", ChangeMode::Noop, false),
    ];
    let driver = TaskDriver::RawExec(ExecConfig { command: "/bin/true".to_owned(), ..ExecConfig::default() });
    let lifecycle = Some(model::Lifecycle { hook: model::LifecycleHook::Prestart, sidecar: false });
    group.tasks.push(model::Task { user: Some("65534".to_owned()), lifecycle, ..model::Task::named("admit", driver) });
    let agent = harness.agent();
    agent.push(1, std::slice::from_ref(&alloc));
    agent.wait_one(&alloc, "a start", |update| update.client == ClientStatus::Running);
    wait_for_output(harness, &agent, &alloc, "hello\nclosed\n");
    let log = harness.data.logs(alloc.id).join("server.stdout.0");
    let reads = |id| std::process::Command::new("cat").arg(&log).uid(id).gid(id).output().unwrap().status.success();
    assert_eq!([65534, 7001].map(reads), [true, false]);
}

fn wait_for_output(harness: &Harness, agent: &TestAgent, alloc: &Allocation, wanted: &str) {
    let output = harness.data.logs(alloc.id).join("server.stdout.0");
    agent.block_on(wait_for_async(&format!("the output {wanted:?}"), Limit::secs(10).every_ms(20), async || {
        let written = std::fs::read_to_string(&output).unwrap_or_default();
        if written == wanted { Ok(()) } else { Err(written) }
    }));
}

/// Waits until the allocation has failed, and returns its task history. Checks that no temporary files
/// are left.
fn failure(harness: &Harness, agent: &TestAgent, generation: u64, mut alloc: Allocation) -> String {
    let group = &mut Arc::make_mut(&mut alloc.job).groups[0];
    group.services.clear();
    group.restart.attempts = 0;
    agent.push(generation, std::slice::from_ref(&alloc));
    let update = agent.wait_one(&alloc, "a failure", |update| update.client == ClientStatus::Failed);
    let local = harness.data.alloc(alloc.id).join("server/local");
    assert_eq!(std::fs::read_dir(local).map_or(0, Iterator::count), 0, "partial files were left");
    update.task_states["server"].events.iter().map(|event| event.message.as_str()).collect::<Vec<_>>().join("\n")
}

#[test]
#[ignore = "needs root"]
fn a_wrong_checksum_or_user_fails_the_task_by_name() {
    let harness = &Harness::new();
    std::fs::write(harness.dir.path().join("run.sh"), "exit 0\n").unwrap();
    let agent = harness.agent_with(|shell| shell.sources.policy.file_roots = vec![harness.dir.path().to_owned()]);
    let mut changed = harness.alloc(1, "exec sleep 600", 1);
    let mut wanted = artifact(format!("file://{}/run.sh", harness.dir.path().display()));
    wanted.options.insert("checksum".to_owned(), format!("sha256:{}", "0".repeat(64)));
    Arc::make_mut(&mut changed.job).groups[0].tasks[0].artifacts = vec![wanted];
    let events = failure(harness, &agent, 1, changed);
    assert!(
        events.contains("run.sh") && events.contains("checksum mismatch") && events.contains("outdated"),
        "{events}"
    );
    let mut foreign = harness.alloc(2, "exec sleep 600", 1);
    Arc::make_mut(&mut foreign.job).groups[0].tasks[0].user = Some("no-such-user".to_owned());
    let events = failure(harness, &agent, 2, foreign);
    assert!(events.contains("no-such-user") && events.contains("create it, or use a numeric id"), "{events}");
}

/// The task does not start, and the history says what is missing and what to do.
#[test]
#[ignore = "needs root"]
fn a_missing_artifact_fails_its_task_by_name() {
    let harness = &Harness::new();
    let agent = harness.agent();
    let mut alloc = harness.alloc(1, "exec sleep 600", 1);
    let missing = vec![artifact("http://127.0.0.1:1/none.tar.gz".to_owned())];
    Arc::make_mut(&mut alloc.job).groups[0].tasks[0].artifacts = missing;
    let events = failure(harness, &agent, 1, alloc);
    assert!(events.contains("none.tar.gz") && events.contains("failed to connect"), "{events}");
}
