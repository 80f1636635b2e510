//! A Compose project through its life on three nodes with a strict mesh, with images that no registry has.

mod daily;
mod docker;
mod project;

use anyhow::{Context, Result, ensure};
use netns::cluster::START_TIMEOUT;
use netns::compose::{PASSWORD, Shop};
use netns::mesh::{api, set_mode};
use netns::{Cluster, ClusterOptions, Machine, artifacts, wait_for};
use std::fs;

const UP: &str = "compose up --wait-timeout 120";
/// Replaces the shop's file at the end, because only that namespace has the image.
const EXTRA: &str = "
x-idle: &idle { image: 'shop-app:1', init: true, command: sleep 3600, stop_grace_period: 1s }
services:
  files: { <<: *idle, volumes: ['./files:/files', 'notes:/notes'] }
  tool: { <<: *idle, profiles: [tools], volumes: ['tool:/tool'] }
volumes: { notes: {}, tool: {} }
";

#[test]
#[ignore = "needs lab, postgresql, redis"]
fn a_project_keeps_its_data_and_its_requests_through_updates_and_down() -> Result<()> {
    let mut cluster = Cluster::create("compose", ClusterOptions { servers: 1, nodes: 3 })?;
    cluster.stop_captures();
    let settings = cluster.lab.dir().join("tls.hcl");
    fs::write(&settings, "server { auto_tls = true }")?;
    cluster.server_flags.extend(["--config".to_owned(), settings.display().to_string()]);
    let store = cluster.lab.dir().join("store.hcl");
    // No backup is made, so any file will do for the password.
    let keys = format!("destination = {:?}\npassword_file = {settings:?}", cluster.lab.dir());
    fs::write(&store, format!("client {{\nbackup_store \"default\" {{\n{keys}\n}}\n}}\n"))?;
    cluster.agent_flags.extend(["--config".to_owned(), store.display().to_string()]);
    let shop = Shop::prepare(&mut cluster)?;

    shop.run(&cluster, UP)?;
    visit(&cluster, 1)?;
    wait_for("the worker's count", START_TIMEOUT, || {
        Ok(shop.run(&cluster, "compose logs worker")?.contains("| :2").then_some(()))
    })?;
    let again = shop.run(&cluster, UP)?;
    ensure!(again.matches(": unchanged").count() == 4 && again.contains("migrate: run again"), "{again}");

    // A strict mesh would hide an open host port.
    nothing_is_exposed(&cluster, &shop)?;
    set_mode(&cluster, None, "strict")?;
    another_machine_can_use_the_api(&cluster)?;
    updates_fail_no_request(&cluster, &shop)?;

    // Redis saves when it stops.
    shop.run(&cluster, "compose down")?;
    ensure!(shop.run(&cluster, "compose down -v").is_err(), "volumes were deleted without an answer");
    shop.run(&cluster, UP)?;
    visit(&cluster, 2)?;
    let log = shop.run(&cluster, "compose logs cache")?;
    ensure!(log.contains("DB loaded from disk"), "{log}");

    // New settings of a volume leave the owner that it has from the image.
    edit(&shop, "container_name:", "x-meshctl: { backup: { keep_last: 3 } }\n    container_name:")?;
    ensure!(shop.run(&cluster, UP)?.contains("volume shop_data: change its backups"));
    ensure!(
        shop.run(&cluster, "alloc exec -namespace shop -job db stat -c %u /var/lib/postgresql/data")?.trim() == "999"
    );

    // A volume that has become external is not the project's to delete.
    edit(&shop, "volumes:\n  data:", "volumes:\n  data: { external: true, name: shop_data }")?;
    let output = shop.run(&cluster, "compose down -v -yes")?;
    ensure!(output.contains("Keeping volume shop_data") && !output.contains("Deleted volume shop_data"), "{output}");
    shop.run(&cluster, "volume delete -namespace shop -type host -yes shop_data")?;

    fs::write(shop.directory.join("compose.yaml"), EXTRA)?;
    files_and_directories_replace_each_other(&cluster, &shop)?;
    shop.run(&cluster, &format!("{UP} --profile tools"))?;
    a_service_with_a_volume_stops_only_for_what_can_start(&cluster, &shop)?;
    down_keeps_a_recreated_volume(&cluster, &shop)?;
    down_leaves_inactive_profiles(&cluster, &shop)?;
    for path in ["/v1/volumes?type=host&namespace=shop", "/v1/vars?prefix=nomad&namespace=shop"] {
        ensure!(api(&cluster, path)? == serde_json::json!([]), "{path} is not empty");
    }
    images_leave_a_node_that_may_go_away(&cluster)?;
    cluster.lab.passed();
    Ok(())
}

fn nothing_is_exposed(cluster: &Cluster, shop: &Shop) -> Result<()> {
    for job in ["db", "web"] {
        let text = shop.run(cluster, &format!("job inspect -namespace shop {job}"))?;
        ensure!(!text.contains("s3cret") && !text.contains("the key"), "{text}");
    }
    let query = |from: &Machine, host: &str| {
        from.run(&["psql", &format!("host={host} port=15432 user=postgres connect_timeout=3"), "-c", ""])
    };
    for node in &cluster.nodes {
        query(&node.machine, "127.0.0.1")?;
        ensure!(query(&cluster.client, &node.address).is_err(), "a port on 127.0.0.1 is open to the network");
    }
    let allocs = api(cluster, "/v1/allocations?namespace=shop&resources=true")?;
    let web = allocs.as_array().into_iter().flatten().find(|alloc| alloc["JobID"] == "web").context("no web")?;
    let port = &web["AllocatedResources"]["Shared"]["Ports"][0];
    let url = format!("http://{}:{}/version", port["HostIP"].as_str().context("no port")?, port["Value"]);
    ensure!(cluster.client.run(&["curl", "-s", "--noproxy", "*", "-m", "3", &url]).is_err(), "{url} is open");
    let refusal = shop.run(cluster, "compose -p other up").err().context("two projects have one port")?;
    ensure!(refusal.to_string().contains("has port 8080"), "{refusal}");
    ensure!(api(cluster, "/v1/mesh/images")? == serde_json::json!([]), "another namespace has the images");
    ensure!(shop.run(cluster, "image remove -namespace shop shop-app:1").is_err(), "an image in use was removed");
    Ok(())
}

fn another_machine_can_use_the_api(cluster: &Cluster) -> Result<()> {
    let setup = cluster.meshctl(&["operator", "ca", "client"])?;
    let token = cluster.servers[0].management_token()?;
    let script =
        format!("HOME={:?}\n{setup}\n{} compose -p shop ps -token {token}", cluster.lab.dir(), artifacts::binary());
    let listed = cluster.client.run(&["sh", "-ec", &script])?;
    ensure!(setup.contains("https://") && listed.contains(":8080->80") && listed.contains("Completed"), "{listed}");
    Ok(())
}

fn updates_fail_no_request(cluster: &Cluster, shop: &Shop) -> Result<()> {
    let pushed = shop.push(cluster, "shop-app:1", &Shop::app("second"))?;
    ensure!(pushed.contains("sent 1 of 4 layers"), "{pushed}");
    let update = || -> Result<()> {
        let output = shop.run(cluster, UP)?;
        ensure!(output.contains("service db: unchanged") && output.contains("service web: update"), "{output}");
        edit(shop, "httpd -f -p 80 -h /www\n    restart: unless-stopped", "httpd -f -h /missing")?;
        let failure = shop.run(cluster, UP).err().context("a broken update succeeded")?;
        ensure!(failure.to_string().contains("`web` has failed"), "{failure}");
        edit(shop, "httpd -f -h /missing", "httpd -f -p 80 -h /www")?;
        shop.run(cluster, UP).map(drop)
    };
    std::thread::scope(|scope| {
        let updating = scope.spawn(update);
        for node in (0..3).cycle().take_while(|_| !updating.is_finished()) {
            get(cluster, node, "/version")?;
        }
        updating.join().ok().context("the update panicked")?
    })?;
    ensure!(get(cluster, 0, "/version")? == "second");
    Ok(())
}

fn files_and_directories_replace_each_other(cluster: &Cluster, shop: &Shop) -> Result<()> {
    let exec = "alloc exec -namespace shop -job files";
    replace_files(shop, &["a/old", "b", "c/old"])?;
    shop.run(cluster, UP)?;
    shop.run(cluster, &format!("{exec} cp /files/c/old /files/c/own"))?;

    replace_files(shop, &["a", "b/new", "c"])?;
    let refusal = shop.run(cluster, UP).err().context("files were deleted without an answer")?.to_string();
    ensure!(refusal.contains("\n  a/old\n  b\n  c/old\n"), "{refusal}");
    shop.run(cluster, &format!("{exec} test -e /files/a/old"))?;
    let output = shop.run(cluster, &format!("{UP} -yes"))?;
    ensure!(output.contains("warning: Not updated in the volume: `c`, where"), "{output}");
    let contents = shop.run(cluster, &format!("{exec} cat /files/a /files/b/new /files/c/own"))?;
    ensure!(contents.trim() == "a;b/new;c/old;", "{contents}");
    Ok(())
}

/// Each file contains its path and a semicolon.
fn replace_files(shop: &Shop, paths: &[&str]) -> Result<()> {
    let directory = shop.directory.join("files");
    if directory.exists() {
        fs::remove_dir_all(&directory)?;
    }
    for path in paths {
        let file = directory.join(path);
        fs::create_dir_all(file.parent().context("no parent")?)?;
        fs::write(file, format!("{path};"))?;
    }
    Ok(())
}

fn down_keeps_a_recreated_volume(cluster: &Cluster, shop: &Shop) -> Result<()> {
    let delete = "volume delete -namespace shop -type host -yes shop_notes";
    shop.run(cluster, "compose down")?;
    shop.run(cluster, "compose convert -o converted")?;
    shop.run(cluster, delete)?;
    shop.run(cluster, "volume create -namespace shop converted/shop_notes.volume.hcl")?;
    let output = shop.run(cluster, "compose down -v -yes")?;
    ensure!(output.contains("Keeping volume shop_notes: `up` did not create it"), "{output}");
    ensure!(output.contains("Deleted volume shop_files-"), "{output}");
    shop.run(cluster, delete).map(drop)
}

/// `tool` was started before the last `down -v`.
fn down_leaves_inactive_profiles(cluster: &Cluster, shop: &Shop) -> Result<()> {
    shop.run(cluster, "alloc exec -namespace shop -job tool touch /tool/alive")?;
    let output = shop.run(cluster, "compose --profile tools down")?;
    ensure!(output.contains("Removed tool"), "{output}");
    let output = shop.run(cluster, "compose down -v -yes")?;
    ensure!(output.contains("Keeping volume shop_tool: its profile is not active"), "{output}");
    let output = shop.run(cluster, "compose --profile tools down -v -yes")?;
    ensure!(output.contains("Deleted volume shop_tool"), "{output}");
    Ok(())
}

fn images_leave_a_node_that_may_go_away(cluster: &Cluster) -> Result<()> {
    let holders = || -> Result<Vec<String>> {
        Ok(serde_json::from_value(api(cluster, "/v1/mesh/images?namespace=shop")?[0]["Nodes"].take())?)
    };
    let before = holders()?;
    ensure!(before.len() == 2, "{before:?}");
    cluster.meshctl(&["node", "eligibility", "-disable", &before[0]])?;
    wait_for("a new copy", START_TIMEOUT, || Ok(holders()?.iter().any(|node| !before.contains(node)).then_some(())))
}

fn visit(cluster: &Cluster, number: usize) -> Result<()> {
    wait_for("the port", START_TIMEOUT, || get(cluster, 0, "/version").map(Some))?;
    let answer = get(cluster, 0, "/cgi-bin/visit")?;
    ensure!(answer == format!("{number}|{PASSWORD}|the key"), "{answer}");
    Ok(())
}

fn get(cluster: &Cluster, node: usize, path: &str) -> Result<String> {
    let url = format!("http://{}:8080{path}", cluster.nodes[node].address);
    Ok(cluster.client.run(&["curl", "-sSf", "--noproxy", "*", "-m", "20", &url])?.trim().to_owned())
}

fn a_service_with_a_volume_stops_only_for_what_can_start(cluster: &Cluster, shop: &Shop) -> Result<()> {
    let up = format!("{UP} --profile tools");
    edit(shop, "profiles: [tools]", "privileged: true, profiles: [tools]")?;
    let failure = shop.run(cluster, &up).err().context("a forbidden option was deployed")?;
    let allocs = api(cluster, "/v1/job/tool/allocations?namespace=shop")?;
    ensure!(allocs[0]["DesiredStatus"] == "run" && allocs[1].is_null(), "{failure}: {allocs}");
    edit(shop, "privileged: true", "environment: [BUILD=2]")?;
    shop.run(cluster, &up).map(drop)
}

fn edit(shop: &Shop, old: &str, new: &str) -> Result<()> {
    let file = shop.directory.join("compose.yaml");
    Ok(fs::write(&file, fs::read_to_string(&file)?.replace(old, new))?)
}
