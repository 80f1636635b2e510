//! Servers and nodes in Auto Scaling groups: they boot without a secret, leave in good order, and are restored.

mod mock;

use anyhow::{Context, Result, ensure};
use netns::{Cluster, ClusterOptions, Process, wait_for};
use serde_json::Value;
use std::fs;
use std::time::Duration;

const TIMEOUT: Duration = Duration::from_secs(90);

const SERVER: &str = r#"
server {
  bootstrap_expect = EXPECT
  server_join { retry_join = ["provider=aws tag_key=role tag_value=server"] }
  snapshots {
    destination = "DESTINATION"
    interval    = "1s"
    retain      = 2
  }
}
autopilot { server_stabilization_time = "100ms" }
aws {
  cluster_secret          = "cluster"
  seal_key_secret         = "seal"
  join_token_secret       = "join"
  management_token_secret = "management"
  autoscaling_group       = "servers"
  launch_hook             = "launch"
  termination_hook        = "terminate"
}
"#;

const AGENT: &str = r#"
leave_on_terminate = true
client {
  cloud             = "aws"
  network_interface = "eth0"
  server_join { retry_join = ["provider=aws tag_key=role tag_value=server"] }
  drain_on_shutdown {
    force              = true
    ignore_system_jobs = true
  }
}
aws {
  join_token_secret = "join"
  autoscaling_group = "nodes"
  launch_hook       = "launch"
  termination_hook  = "terminate"
  spot_notices      = true
}
"#;

const JOB: &str = r#"
job "KIND" {
  type = "KIND"
  group "main" {
    task "sleep" {
      driver = "exec"
      config {
        command = "/bin/busybox"
        args    = ["sleep", "1000000"]
      }
      resources {
        cpu    = 50
        memory = 32
      }
    }
  }
}
"#;

struct Account {
    cluster: Cluster,
    aws: mock::Aws,
}

impl Account {
    /// Creates the machines. Without a destination, snapshots go to a directory.
    fn new(options: ClusterOptions, expect: usize, destination: Option<&str>) -> Result<Self> {
        let mut cluster = Cluster::create("aws", options)?;
        let aws = mock::Aws::default();
        cluster.stop_captures();
        cluster.machines().try_for_each(|machine| aws.serve(machine))?;
        aws.state().servers = cluster.servers.iter().map(|server| server.address.clone()).collect();
        let account = Self { cluster, aws };
        let destination = destination.map_or_else(|| account.path("snapshots"), str::to_owned);
        let server = SERVER.replace("EXPECT", &expect.to_string()).replace("DESTINATION", &destination);
        fs::write(account.path("server.hcl"), server)?;
        fs::write(account.path("agent.hcl"), AGENT)?;
        Ok(account)
    }

    fn path(&self, name: &str) -> String {
        self.cluster.lab.dir().join(name).display().to_string()
    }

    /// A command that finds AWS on loopback, and none of the credentials of whoever runs the tests.
    fn command(&self, arguments: &str) -> String {
        let endpoints =
            format!("AWS_ENDPOINT_URL=http://{0} AWS_EC2_METADATA_SERVICE_ENDPOINT=http://{0}", mock::ADDRESS);
        let unset = std::env::vars().map(|(name, _)| name).filter(|name| name.starts_with("AWS_"));
        let unset: String = unset.map(|name| format!("-u {name} ")).collect();
        format!("env {unset}HOME=/none {endpoints} {} {arguments}", self.cluster.binary())
    }

    fn server_command(&self, index: usize, verb: &str) -> String {
        let server = &self.cluster.servers[index];
        let config = self.path("server.hcl");
        let data = self.cluster.server_dir(index);
        let name = &server.name;
        let address = &server.address;
        let data = data.display();
        self.command(&format!("server {verb} -config {config} -name {name} -rpc {address}:4647 -data-dir {data}"))
    }

    fn spawn(&self, machine: &netns::Machine, command: &str) -> Result<Option<Process>> {
        self.cluster.lab.spawn(machine, machine.name(), &command.split_whitespace().collect::<Vec<_>>()).map(Some)
    }

    fn start_server(&mut self, index: usize) -> Result<()> {
        let process = self.spawn(&self.cluster.servers[index].machine, &self.server_command(index, "run"))?;
        self.cluster.servers[index].process = process;
        Ok(())
    }

    fn kill_server(&mut self, index: usize) -> Result<()> {
        self.cluster.servers[index].process.take().map_or(Ok(()), Process::kill)
    }

    fn start_agent(&mut self, index: usize) -> Result<()> {
        let node = &self.cluster.nodes[index];
        let data = self.cluster.agent_dir(index);
        let pins = self.cluster.lab.pin_root();
        let config = self.path("agent.hcl");
        let name = &node.name;
        let data = data.display();
        let pins = pins.display();
        let command =
            self.command(&format!("agent run -config {config} -name {name} -data-dir {data} -pin-root {pins}"));
        self.cluster.nodes[index].agent = self.spawn(&node.machine, &command)?;
        Ok(())
    }

    fn api(&self, path: &str) -> Result<Value> {
        Ok(serde_json::from_str(&self.cluster.meshctl(&["operator", "api", path])?)?)
    }

    fn list(&self, path: &str) -> Result<Vec<Value>> {
        self.api(path)?.as_array().cloned().context("expected a list")
    }

    fn run_job(&self, kind: &str) -> Result<()> {
        fs::write(self.path("job.hcl"), JOB.replace("KIND", kind))?;
        self.cluster.meshctl(&["job", "run", "-detach", &self.path("job.hcl")]).map(drop)
    }

    /// The names of the nodes on which a job runs.
    fn nodes_of(&self, job: &str) -> Result<Vec<String>> {
        let allocs = self.list(&format!("/v1/job/{job}/allocations"))?;
        let running = allocs.iter().filter(|alloc| alloc["ClientStatus"] == "running");
        Ok(running.filter_map(|alloc| alloc["NodeName"].as_str()).map(str::to_owned).collect())
    }

    /// Waits until the service job runs on one node, and returns its index and name.
    fn service_node(&self) -> Result<(usize, String)> {
        let name = wait_for("the service to run", TIMEOUT, || Ok(self.nodes_of("service")?.pop()))?;
        Ok((self.cluster.nodes.iter().position(|node| node.name == name).context("unknown node")?, name))
    }

    fn node_field(&self, name: &str, field: &str) -> Result<Value> {
        let node = self.list("/v1/nodes")?.into_iter().find(|node| node["Name"] == name);
        Ok(node.context("unknown node")?[field].take())
    }

    fn wait_for_hook(&self, hook: &str, instance: &str) -> Result<()> {
        let call = format!("CompleteLifecycleAction {hook} {instance}");
        until(&call, || Ok(self.aws.state().hook_calls.contains(&call)))
    }
}

fn until(what: &str, mut holds: impl FnMut() -> Result<bool>) -> Result<()> {
    wait_for(what, TIMEOUT, || Ok(holds()?.then_some(())))
}

#[test]
#[ignore = "needs lab"]
fn servers_form_one_cluster_are_replaced_and_are_restored_from_s3_and_the_seal_key() -> Result<()> {
    let mut account = Account::new(ClusterOptions { servers: 4, nodes: 1 }, 3, Some("s3://backups/prod"))?;
    account.start_agent(0)?;
    (0..3).try_for_each(|index| account.start_server(index))?;
    ["s1", "s2", "s3", "n1"].iter().try_for_each(|instance| account.wait_for_hook("launch", instance))?;
    ensure!(account.cluster.voters()? == 3);
    let management = wait_for("the management token", TIMEOUT, || Ok(account.aws.secret("management")))?;
    account.cluster.meshctl(&["var", "put", "-token", &management, "app", "password=sealed"])?;
    account.run_job("service")?;
    account.service_node()?;
    let tasks = netns::tasks::running(&account.cluster, 0)?;

    replace_the_leader(&mut account)?;
    let versions = |account: &Account| account.aws.state().secrets.values().map(Vec::len).collect::<Vec<_>>();
    ensure!(versions(&account) == [1; 4], "a secret was written twice");

    // The second snapshot from now was taken after all changes so far.
    let old: Vec<String> = account.aws.state().objects.keys().cloned().collect();
    until("two new snapshots, and no others", || {
        let state = account.aws.state();
        let snapshots: Vec<_> = state.objects.keys().filter(|key| !key.ends_with("-owner")).collect();
        Ok(snapshots.len() == 2 && snapshots.iter().all(|key| key.starts_with("prod/") && !old.contains(key)))
    })?;
    lose_all_servers_and_restore(&mut account)?;
    let of_lost = account.aws.state().objects.clone();
    let stores = ["operator", "stores", "-token", &management];
    ensure!(account.cluster.meshctl(&stores)?.contains("belongs to another cluster"));
    ensure!(account.aws.state().objects == of_lost, "the restored cluster has changed the store");
    account.cluster.meshctl(&[&stores[..], &["-take-over"]].concat())?;
    until("a snapshot of the new cluster", || {
        Ok(account.aws.state().objects.keys().any(|key| !of_lost.contains_key(key)))
    })?;
    let password = account.cluster.meshctl(&["var", "get", "-token", &management, "-item", "password", "app"])?;
    ensure!(password.trim() == "sealed");

    until("a new join token", || Ok(account.aws.state().secrets["join"].len() == 2))?;
    account.cluster.nodes[0].agent.take().context("no agent")?.kill()?;
    account.start_agent(0)?;
    until("the node to join again", || Ok(account.node_field("n1", "Status")? == "ready"))?;
    ensure!(account.nodes_of("service")? == ["n1"] && netns::tasks::running(&account.cluster, 0)? == tasks);
    account.cluster.lab.passed();
    Ok(())
}

fn replace_the_leader(account: &mut Account) -> Result<()> {
    account.start_server(3)?;
    account.wait_for_hook("launch", "s4")?;
    let leader = wait_for("a leader", TIMEOUT, || account.cluster.leader().map(Some))?;
    let name = account.cluster.servers[leader].name.clone();
    let address = account.cluster.servers[leader].address.clone();
    account.aws.state().terminating.insert(name.clone());
    account.wait_for_hook("terminate", &name)?;
    account.kill_server(leader)?;
    account.aws.state().terminating.clear();
    let voters =
        wait_for("three voters", TIMEOUT, || Ok(Some(account.list("/v1/status/peers")?).filter(|all| all.len() == 3)))?;
    ensure!(!voters.contains(&format!("{address}:4647").into()), "{voters:?}");
    Ok(())
}

fn lose_all_servers_and_restore(account: &mut Account) -> Result<()> {
    for index in 0..4 {
        account.kill_server(index)?;
        fs::remove_dir_all(account.cluster.server_dir(index))?;
    }
    (0..3).try_for_each(|index| account.start_server(index))?;
    let log = account.path("s1.log");
    until("the new servers to found no cluster", || Ok(fs::read_to_string(&log)?.contains("meshctl server restore")))?;
    account.kill_server(1)?;
    let restore = account.server_command(1, "restore -the-others-are-lost");
    let machine = account.cluster.servers[1].machine.clone();
    ensure!(machine.sh(&format!("{restore} -snapshot missing.snap")).is_err());
    machine.sh(&restore)?;
    account.start_server(1)?;
    until("the others to join", || Ok(account.cluster.voters()? == 3))
}

#[test]
#[ignore = "needs lab"]
fn nodes_drain_themselves_before_scale_in_spot_interruption_and_shutdown() -> Result<()> {
    let mut account = Account::new(ClusterOptions { servers: 1, nodes: 3 }, 1, None)?;
    account.start_server(0)?;
    (0..3).try_for_each(|index| account.start_agent(index))?;
    ["n1", "n2", "n3"].iter().try_for_each(|instance| account.wait_for_hook("launch", instance))?;
    account.run_job("system")?;
    account.run_job("service")?;
    until("the system job to run", || Ok(account.nodes_of("system")?.len() == 3))?;

    let (index, name) = account.service_node()?;
    ensure!(account.cluster.nodes[index].agent.take().context("no agent")?.stop()?.success());
    ensure!(!account.nodes_of("service")?.contains(&name) && account.nodes_of("system")?.contains(&name));
    ensure!(account.node_field(&name, "SchedulingEligibility")? == "ineligible");
    // A node that has joined needs no Secrets Manager.
    account.aws.state().secrets_are_down = true;
    account.start_agent(index)?;
    until("the node to be eligible", || Ok(account.node_field(&name, "SchedulingEligibility")? == "eligible"))?;

    let (_, name) = account.service_node()?;
    fs::write(account.path("volume.hcl"), "type = \"host\"\nname = \"db\"")?;
    let unasked = account.cluster.meshctl(&["volume", "create", &account.path("volume.hcl")]);
    ensure!(unasked.is_err_and(|error| format!("{error:#}").contains("a spot instance loses its disks")));
    let id = account.node_field(&name, "ID")?;
    fs::write(
        account.path("volume.hcl"),
        format!("type = \"host\"\nname = \"db\"\nnode_id = {id}\nmove {{ rate = \"1MB\" }}"),
    )?;
    account.cluster.meshctl(&["volume", "create", &account.path("volume.hcl")])?;
    let volume = |account: &Account| Ok::<_, anyhow::Error>(account.api("/v1/volumes/status?volume=db")?[0].take());
    let table = |volume: &Value| format!("{}/table", volume["HostPath"].as_str().unwrap_or_default());
    fs::write(table(&volume(&account)?), vec![1; 5 << 20])?;
    until("the node to protect itself", || Ok(account.aws.state().protected == [(name.clone(), true)].into()))?;

    // The volume has no `on_drain`, and no allocation holds up the drain for it.
    account.aws.state().terminating.insert(name.clone());
    account.wait_for_hook("terminate", &name)?;
    let moved = volume(&account)?;
    ensure!(moved["NodeName"] != *name && fs::read(table(&moved))?.len() == 5 << 20, "the machine took {moved}");
    ensure!(!account.nodes_of("service")?.contains(&name) && !account.nodes_of("system")?.contains(&name));
    ensure!(account.aws.state().hook_calls.contains(&format!("RecordLifecycleActionHeartbeat terminate {name}")));

    let (_, name) = account.service_node()?;
    account.aws.state().interrupted.insert(name.clone());
    until("only one node to be left", || {
        let service = account.nodes_of("service")?;
        let system = account.nodes_of("system")?;
        Ok(service.len() == 1 && service == system && service[0] != name)
    })?;

    until("two snapshots and their owner in the directory", || {
        Ok(fs::read_dir(account.path("snapshots"))?.count() == 3)
    })?;
    let metrics = account.api("/v1/metrics")?;
    let is_last_success = |gauge: &&Value| gauge["Name"] == "meshctl_snapshot_last_success_timestamp_seconds";
    let last_success = metrics["Gauges"].as_array().and_then(|gauges| gauges.iter().find(is_last_success));
    ensure!(last_success.context("no metric")?["Value"].as_u64() > Some(0));
    account.cluster.lab.passed();
    Ok(())
}
