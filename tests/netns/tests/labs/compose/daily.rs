//! What people do with a project that runs: its commands, its networks and names, and its images.

use super::project::{Project, REGISTRY, get};
use anyhow::{Context, Result, ensure};
use netns::cluster::START_TIMEOUT;
use netns::mesh::{api, set_mode};
use netns::{artifacts, wait_for};
use std::fs;

const FILE: &str = "
x-app: &app { image: 'REGISTRY/app:latest', init: true, restart: always, command: httpd -f -h /www }
services:
  proxy: { <<: *app, ports: ['8080:80'], networks: [front] }
  api:
    <<: *app
    ports: ['80']
    networks: [front, back]
    depends_on: { db: { condition: service_started, restart: true } }
    environment: [OWN=1]
  db: { <<: *app, expose: [80], networks: [back], volumes: ['data:/www/data'], stop_grace_period: 2m }
networks: { front: {}, back: {} }
volumes: { data: {} }
";
const STRANGER: &str = "services: { tool: { image: 'REGISTRY/app:latest', init: true, command: httpd -f } }";
const UP: &str = "meshctl compose up --wait-timeout 120";

#[test]
#[ignore = "needs lab, registry"]
fn a_running_project_takes_dockers_commands_and_keeps_its_networks_apart() -> Result<()> {
    let mut project = Project::start("daily", 2)?;
    project.push("latest", "one");
    fs::write(project.directory.join("other.yaml"), STRANGER.replace("REGISTRY", REGISTRY))?;
    project.write(FILE)?;
    start_as_release_0_4(&project)?;

    // The first `up` leaves the images and the networks as they are.
    project.push("latest", "two");
    let output = project.expect(0, UP)?;
    ensure!(output.contains("--separate-networks") && output.contains("30s to stop instead of 120s"), "{output}");
    project.expect(0, "meshctl compose -p other -f other.yaml up")?;
    let call_of_stranger = "meshctl compose -p other exec tool timeout 3 wget -qO- db.shop.ns.cluster/image";
    project.expect(1, call_of_stranger)?;
    project.expect(0, "meshctl namespace allow other shop")?;
    wait_for("the namespace to open", START_TIMEOUT, || project.check(call_of_stranger, "one").map(Some))?;

    project.expect(0, &format!("{UP} --separate-networks"))?;
    networks_are_separate(&project)?;
    set_mode(&project.cluster, None, "strict")?;
    networks_are_separate(&project)?;
    names_need_no_search_list(&project)?;
    commands_run_as_under_docker(&project)?;
    a_port_is_forwarded(&project)?;

    // A version that listens for a moment is no success.
    project.write(&FILE.replace(
        "networks: [front] }",
        "networks: [front], command: sh -c 'httpd; sleep 2; exit 3', restart: 'no' }",
    ))?;
    project.expect(1, UP)?;
    let url = format!("{}:8080/image", project.cluster.nodes[0].address);
    wait_for("the old version", START_TIMEOUT, || Ok((get(&project.cluster.client, &url)? == "one").then_some(())))?;

    project.expect(0, "meshctl compose run -d --no-deps api sleep 300; meshctl compose down -v -yes")?;
    let intentions = api(&project.cluster, "/v1/connect/intentions")?.to_string();
    ensure!(!intentions.contains("shop"), "{intentions}");
    for path in ["/v1/jobs?namespace=shop", "/v1/vars?namespace=shop"] {
        ensure!(api(&project.cluster, path)? == serde_json::json!([]), "{path} is not empty");
    }
    project.cluster.lab.passed();
    Ok(())
}

/// Converted jobs name only tags, and have no record.
fn start_as_release_0_4(project: &Project) -> Result<()> {
    project.expect(0, "meshctl compose convert -o jobs > submit.sh && . ./submit.sh").map(drop)
}

fn networks_are_separate(project: &Project) -> Result<()> {
    for (caller, url, is_allowed) in [
        ("exec proxy", "api", true),
        ("exec api", "db", true),
        ("run --no-deps api", "db", true),
        ("exec proxy", "db", false),
        ("-p other exec tool", "db.shop.ns.cluster", false),
        ("-p other exec tool", "db.service.shop.ns.consul", false),
        ("-p other exec tool", "proxy-8080.shop.ns.cluster", true),
    ] {
        let line = format!("meshctl compose {caller} timeout 3 wget -qO- {url}/image");
        wait_for(&line, START_TIMEOUT, || project.expect(if is_allowed { 0 } else { 1 }, &line).map(Some))?;
    }
    for (change, verdict, code) in [("create -deny", "Denied", 1), ("delete", "Allowed", 0)] {
        project.expect(0, &format!("meshctl intention {change} shop/api shop/db"))?;
        project.expect(0, &format!("meshctl intention check shop/api shop/db | grep {verdict}"))?;
        let line = "meshctl compose exec api timeout 3 wget -qO- db/image";
        wait_for(verdict, START_TIMEOUT, || project.expect(code, line).map(Some))?;
    }
    let listed: serde_json::Value = serde_json::from_str(&project.expect(0, "meshctl compose ps --json")?)?;
    let dynamic =
        listed[0]["Ports"][0].as_str().and_then(|port| port.strip_suffix("->80")).context("no dynamic port")?;
    for address in [dynamic, &format!("{}:8080", project.cluster.nodes[1].address)] {
        ensure!(get(&project.cluster.client, &format!("{address}/image"))? == "one");
    }
    Ok(())
}

fn names_need_no_search_list(project: &Project) -> Result<()> {
    for name in ["api.", "shop-api-1."] {
        let answer = project.expect(0, &format!("meshctl compose exec proxy nslookup -type=a {name} 127.0.0.11"))?;
        ensure!(answer.contains("Address: 10."), "{answer}");
    }
    Ok(())
}

fn commands_run_as_under_docker(project: &Project) -> Result<()> {
    let show = "sh -c 'echo $(id -u) $PWD $OWN $A; cat'";
    for verb in ["exec", "run --rm"] {
        project.check(&format!("echo in | meshctl compose {verb} -u 7 -w /tmp -e A=2 api {show}"), "7 /tmp 1 2\nin")?;
        project.expect(7, &format!("meshctl compose {verb} api sh -c 'exit 7'"))?;
    }
    project.expect(0, "meshctl compose run db sh -c 'echo row > /www/data/row'")?;
    project.check("meshctl compose run db timeout 3 wget -qO- db/data/row", "row")?;
    project.check("meshctl compose run --entrypoint 'echo a' db b", "a b")?;
    ensure!(project.expect(1, "meshctl compose run db nonsense")?.contains("`nonsense` not found"));
    ensure!(!project.expect(0, "meshctl job status -namespace shop")?.contains("-run-"));
    let restarted = project.expect(0, "meshctl compose restart db")?;
    ensure!(restarted.contains("api:") && !restarted.contains("proxy:"), "{restarted}");
    project.expect(0, "meshctl compose stop api db && meshctl compose start api && meshctl compose exec db true")?;

    // The container of a client that is killed ends too.
    let client = artifacts::client_binary();
    let run = format!("{client:?} compose run --no-deps api sh -c 'echo started; sleep 300' > started");
    project.expect(
        0,
        &format!("{run} & while ! grep -qs started started && kill -0 $!; do sleep 0.1; done; kill -9 $!"),
    )?;
    let ended = "meshctl job status -namespace shop | grep 'api-run-.*dead'";
    wait_for("the container to end", START_TIMEOUT, || project.expect(0, ended).map(Some)).map(drop)
}

#[test]
#[ignore = "needs lab, registry"]
fn a_service_keeps_its_files_and_serves_until_its_heir_can_start() -> Result<()> {
    let mut project = Project::start("heir", 1)?;
    project.push("latest", "one");
    let file =
        "services: { db: { image: 'REGISTRY/app:latest', init: true, command: httpd -f, volumes: ['./src:/local'] } }";
    project.write(file)?;
    project.expect(0, &format!("mkdir src && echo old > src/page && {UP}"))?;

    let refusal = project.expect(1, "echo new > src/page && meshctl compose run db true")?;
    ensure!(refusal.contains("`meshctl compose up db` first"), "{refusal}");
    project.check("echo old > src/page && meshctl compose run db cat /local/page", "old")?;

    project.write(&file.replace("httpd", "htppd"))?;
    ensure!(project.expect(1, UP)?.contains("nothing was stopped"));

    // A version that has never started cannot have converted the data.
    project.write(&file.replace("init: true", "init: true, user: nobdy"))?;
    ensure!(project.expect(1, UP)?.contains("rolling back"));
    let again = "meshctl compose stop && meshctl compose start && meshctl compose exec db true";
    project.expect(0, again)?;

    let renamed = file.replace("db:", "store:");
    project.write(&renamed.replace("httpd", "htppd"))?;
    ensure!(project.expect(1, &format!("{UP} -yes --remove-orphans"))?.contains("nothing was stopped"));
    project.check("meshctl compose -p shop exec db cat /local/page", "old")?;
    project.write(&renamed)?;
    project.expect(0, &format!("{UP} -yes --remove-orphans"))?;
    project.check("meshctl compose exec store cat /local/page", "old")?;
    project.expect(0, &format!("chmod +x src/page && {UP} && meshctl compose exec store test -x /local/page"))?;

    // A reader that runs before the writer finds the new files.
    let reader =
        "services: { check: { image: 'REGISTRY/app:latest', command: grep new /src/page, volumes: ['./src:/src:ro'] },";
    let order = "depends_on: { check: { condition: service_completed_successfully } }, init:";
    project.write(&renamed.replace("services: {", reader).replace("init:", order))?;
    project.expect(0, &format!("echo new > src/page && {UP}"))?;

    an_images_volume_lasts_until_down(&project)?;
    project.cluster.lab.passed();
    Ok(())
}

fn an_images_volume_lasts_until_down(project: &Project) -> Result<()> {
    project.push_store();
    let file =
        "services: { cache: { image: 'REGISTRY/store:latest', init: true, command: httpd -f, restart: always } }";
    project.expect(0, "meshctl compose down")?;
    project.write(file)?;
    project.expect(0, &format!("{UP} && meshctl compose exec cache sh -c 'echo 42 > /data/kept'"))?;
    let read = format!("{UP} >&2 && meshctl compose exec cache ls /data");
    project.check(&format!("meshctl compose stop >&2 && {read}"), "kept")?;
    project.write(&file.replace("always", "on-failure"))?;
    project.check(&read, "kept")?;
    project.expect(1, &format!("meshctl compose down && {read}/kept")).map(drop)
}

fn a_port_is_forwarded(project: &Project) -> Result<()> {
    let machine = &project.cluster.servers[0].machine;
    let line = format!("cd {:?} && exec {:?} port-forward db 18080:80", project.directory, artifacts::client_binary());
    let _forwarder = project.cluster.lab.spawn(machine, "port-forward", &["sh", "-c", &line])?;
    wait_for("the forwarded port", START_TIMEOUT, || get(machine, "127.0.0.1:18080/image").map(Some))?;
    ensure!(machine.sh("ss -Hltn sport = :18080")?.contains("127.0.0.1:18080"));
    let written = project
        .expect(0, "meshctl compose exec db sh -c 'head -c 9000000 /dev/urandom | tee /www/data/large | md5sum'")?;
    project.check("curl -s --noproxy '*' 127.0.0.1:18080/data/large | md5sum", written.trim())?;

    // It follows the service, and reaches nothing that only the node has.
    project.expect(0, &format!("{UP} --no-deps --force-recreate db"))?;
    ensure!(get(machine, "127.0.0.1:18080/data/row")? == "row");
    ensure!(project.expect(1, "NOMAD_NAMESPACE=default meshctl port-forward db 0:5000")?.contains("refused"));
    ensure!(project.expect(1, "COMPOSE_FILE=absent.yaml meshctl port-forward db 0:80")?.contains("-namespace"));
    Ok(())
}

#[test]
#[ignore = "needs lab, registry"]
fn up_returns_when_its_restarts_are_over_and_undoes_a_failed_change_of_type() -> Result<()> {
    let mut project = Project::start("undo", 1)?;
    project.push("latest", "one");
    let file = "
x-app: &app { image: 'REGISTRY/app:latest', init: true, command: httpd -f, healthcheck: { test: 'true', interval: 1h } }
services:
  db: { <<: *app, environment: [A=1], volumes: [/www] }
  web: { <<: *app, depends_on: { db: { condition: service_healthy, restart: true } } }";
    project.write(file)?;
    project.expect(0, UP)?;
    project.push("latest", "two");
    ensure!(project.expect(0, &format!("{UP} --pull always db"))?.contains("/www of `db` keeps its files"));
    project.expect(0, &format!("{UP} && meshctl compose exec web touch /old"))?;

    // An update in place does not wait for the check's interval.
    let file = file.replace("[A=1]", "[A=1], networks: { default: { aliases: [store] } }, expose: [80]");
    project.write(&file)?;
    project.expect(0, &format!("{UP} && meshctl compose exec web test ! -e /old"))?;
    let file = file.replace("[store] }", "[store] }, back: {}") + "\nnetworks: { back: {} }";
    project.write(&file)?;
    project.expect(0, &format!("{UP} db"))?;

    // A server that leaves the foreground has failed, and its new network is shut out again.
    project.write(&file.replace("depends_on", "networks: [back], command: httpd, depends_on"))?;
    let output = project.expect(1, UP)?;
    let intentions = api(&project.cluster, "/v1/connect/intentions")?;
    let of_back = intentions.as_array().into_iter().flatten().filter(|one| one["SourceName"] == "compose-network-back");
    let opened: Vec<_> = of_back.map(|one| &one["DestinationName"]).collect();
    ensure!(
        opened.iter().any(|name| *name == "db") && opened.iter().all(|name| *name != "web"),
        "{opened:?}\n{output}"
    );

    project.write(&file.replace("depends_on", "profiles: [tools], depends_on"))?;
    ensure!(!project.expect(0, "meshctl compose restart")?.contains("web"));

    project.write(&file.replace("depends_on", "deploy: { mode: global }, command: sh -c 'exit 3', depends_on"))?;
    ensure!(project.expect(1, UP)?.contains("rolling back"));
    let old_version = || project.expect(0, "meshctl compose exec web pidof httpd").map(Some);
    wait_for("the old version", START_TIMEOUT, old_version)?;

    project.write(&file.replace("depends_on", "command: sh -c 'exit 3', depends_on"))?;
    ensure!(project.expect(1, &format!("meshctl compose stop web && {UP}"))?.contains("rolling back"));
    wait_for("the version that was stopped", START_TIMEOUT, old_version)?;
    project.cluster.lab.passed();
    Ok(())
}

#[test]
#[ignore = "needs lab, registry"]
fn up_finishes_an_interrupted_restart_and_refuses_files_that_an_orphan_would_undo() -> Result<()> {
    let mut project = Project::start("owed", 1)?;
    project.push("latest", "one");
    let file = "
x-app: &app { image: 'REGISTRY/app:latest', init: true, command: httpd -f }
services:
  api: { <<: *app, environment: [A=1] }
  web: { <<: *app, volumes: ['./site:/site'], depends_on: { api: { condition: service_started, restart: true } } }
  worker: { <<: *app, volumes: ['./site:/site'] }";
    project.write(file)?;
    project.expect(0, &format!("mkdir site && echo old > site/page && {UP} && meshctl compose exec web touch /old"))?;

    let file = file.replace("A=1", "A=2");
    project.write(&file)?;
    project.expect(1, "meshctl compose up --wait-timeout 0")?;
    wait_for("the update", START_TIMEOUT, || {
        Ok(project.expect(0, "meshctl compose up --dry-run")?.find("service api: unchanged"))
    })?;
    project.expect(0, &format!("{UP} && meshctl compose exec web test ! -e /old"))?;
    ensure!(!project.expect(0, UP)?.contains("restarting"));

    project.write(&file.replace("  worker:", "# worker:"))?;
    project.expect(0, &format!("{UP} && echo new > site/page"))?;
    ensure!(project.expect(1, UP)?.contains("`worker` would put the old ones back"));
    project.expect(0, &format!("{UP} --remove-orphans"))?;
    project.check("meshctl compose exec web cat /site/page", "new")?;
    project.cluster.lab.passed();
    Ok(())
}

#[test]
#[ignore = "needs lab, registry"]
fn a_service_starts_only_after_its_migration_has_completed() -> Result<()> {
    let mut project = Project::start("once", 1)?;
    project.push("latest", "one");
    let file = "
x-app: &app { image: 'REGISTRY/app:latest', init: true, volumes: ['data:/data'] }
services:
  migrate: { <<: *app, command: sh -c 'sleep 2; echo migrated >> /data/log; test ! -e /data/fail' }
  web:
    <<: *app
    command: sh -c 'echo started >> /data/log; exec httpd -f'
    depends_on: { migrate: { condition: service_completed_successfully } }
volumes: { data: {} }";
    project.write(file)?;
    project.expect(0, UP)?;
    project.write(&file.replace("migrate: { <<: *app,", "migrate: { <<: *app, stop_grace_period: 20s,"))?;
    project.expect(0, &format!("{UP} && meshctl compose stop && meshctl compose start"))?;
    project.check("meshctl compose exec web cat /data/log", "migrated\nstarted\nmigrated\nmigrated\nstarted")?;

    // A one-off command runs at most once, and leaves no job if it is interrupted before its start.
    let run = "meshctl compose run --no-deps";
    let job =
        project.expect(0, &format!("{run} -d web sh -c 'echo once >> /data/once; exec sleep 300' 2>/dev/null"))?;
    let allocs = || api(&project.cluster, &format!("/v1/job/{}/allocations?namespace=shop", job.trim()));
    wait_for("the command", START_TIMEOUT, || {
        project.check("meshctl compose exec web cat /data/once", "once").map(Some)
    })?;
    let id = allocs()?[0]["ID"].take();
    project.expect(0, &format!("meshctl alloc stop -detach -namespace shop {id}"))?;
    wait_for("the refusal", START_TIMEOUT, || Ok(allocs()?.to_string().find("must not run twice")))?;
    project.check("meshctl compose exec web cat /data/once", "once")?;

    let node = api(&project.cluster, "/v1/nodes")?[0]["ID"].take();
    let has_job = "meshctl job status -namespace shop | grep -q migrate-run-";
    project.expect(0, &format!("meshctl node eligibility -disable {node}"))?;
    // The shell's function `meshctl` would run in a subshell, which would get the signal.
    let unplaced = format!("{:?} compose run --no-deps migrate true", netns::artifacts::client_binary());
    project
        .expect(1, &format!("{unplaced} & while ! {has_job} && kill -0 $!; do sleep 0.1; done; kill $!; wait $!"))?;
    project.expect(1, has_job)?;
    project.expect(0, &format!("meshctl node eligibility -enable {node}"))?;

    project.expect(0, "meshctl compose exec web touch /data/fail && meshctl compose stop")?;
    ensure!(project.expect(1, "meshctl compose start web")?.contains("`migrate` is not ready"));
    project.expect(1, "meshctl compose exec web true")?;
    project.cluster.lab.passed();
    Ok(())
}
