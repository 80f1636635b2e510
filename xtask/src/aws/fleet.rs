//! Gives the instances and ALBs that moto has recorded a machine in the lab, with their addresses and security groups.

use super::account::{Account, instances_dir, line_with};
use super::balancer::haproxy_config;
use super::host::{self, METADATA, MOTO, TIME_LIMIT, finish, text, work_dir};
use super::metadata::Metadata;
use super::state::{EXAMPLE_MODULE, Resource, State, array, string};
use super::tools;
use super::vpc::{EXTERNAL, Vpc, address_in};
use super::{ecr, guide};
use crate::build::{copy, root};
use crate::setup;
use anyhow::{Context, Result, ensure};
use netns::host::Host;
use netns::prometheus::Prometheus;
use netns::{Lab, Process, wait_for};
use serde_json::Value;
use std::collections::BTreeMap;
use std::fs;
use std::time::{Duration, Instant};

const LAUNCH: &str = "autoscaling:EC2_INSTANCE_LAUNCHING";
const TERMINATION: &str = "autoscaling:EC2_INSTANCE_TERMINATING";
const HOOK_LIMIT: Duration = Duration::from_secs(240);
/// Where tasks reach moto: on the operator's machine, outside the VPC.
const PUBLIC_ENDPOINT: &str = "198.51.100.2:5000";

pub struct Fleet<'a> {
    lab: &'a Lab,
    account: &'a Account<'a>,
    state: &'a State,
    vpc: Vpc,
    instances: Vec<Instance<'a>>,
    balancers: Vec<Balancer<'a>>,
}

struct Balancer<'a> {
    resource: &'a Resource,
    file: std::path::PathBuf,
    process: Process,
}

struct Instance<'a> {
    id: String,
    address: String,
    group: &'a Resource,
    host: Host<'a>,
    metadata: Metadata,
}

impl<'a> Fleet<'a> {
    pub fn new(lab: &'a Lab, account: &'a Account<'a>, state: &'a State) -> Result<Self> {
        let mut vpc = Vpc::new(lab)?;
        vpc.attach(&account.operator.machine, &address_in(EXTERNAL, 2)?, EXTERNAL, Vec::new())?;
        Ok(Fleet { lab, account, state, vpc, instances: Vec::new(), balancers: Vec::new() })
    }

    /// Runs the user data on all machines at once, as Auto Scaling does.
    pub fn boot(&mut self) -> Result<String> {
        for group in self.state.all(EXAMPLE_MODULE, "aws_autoscaling_group") {
            let filter = format!("Name=tag:aws:autoscaling:groupName,Values={}", group.text("name"));
            let query = format!("aws ec2 describe-instances --filters {filter} --query 'Reservations[].Instances[]'");
            for description in array(&self.account.json(&query)?) {
                self.add_instance(group, description)?;
            }
        }
        self.vpc.enforce_security_groups(self.state)?;
        let scripts = self.instances.iter().map(|instance| instance.start_user_data(self.state));
        for (mut script, instance) in scripts.collect::<Result<Vec<_>>>()?.into_iter().zip(&self.instances) {
            let output = finish(&mut script)?;
            if instance.group.is_of_servers() {
                line_with(&output, "the setup script ran")?;
            }
        }
        let servers = self.instances.iter().filter(|instance| instance.group.is_of_servers()).count();
        Ok(format!("{servers} servers and {} nodes", self.instances.len() - servers))
    }

    fn add_instance(&mut self, group: &'a Resource, description: &Value) -> Result<()> {
        let [id, address] = ["InstanceId", "PrivateIpAddress"].map(|field| string(&description[field]).to_owned());
        let role = if group.is_of_servers() { "server" } else { "agent" };
        let mut host = host::new(self.lab, &format!("{role}{}", self.instances.len()), Some(role))?;
        host.set("AWS_ENDPOINT_URL_AUTO_SCALING", &format!("http://{METADATA}"));
        host::relay_to(&host, &self.account.moto, MOTO)?;
        if !group.is_of_servers() {
            ecr::prepare(&host)?;
        }
        let subnet = self.state.find("aws_subnet", "id", string(&description["SubnetId"]))?;
        let template = self.state.one(&group.module, "aws_launch_template")?;
        self.vpc.attach(
            &host.machine,
            &address,
            subnet.text("cidr_block"),
            template.texts("vpc_security_group_ids"),
        )?;
        let values = BTreeMap::from([
            ("instance-id", id.clone()),
            ("local-ipv4", address.clone()),
            ("instance-type", template.text("instance_type").to_owned()),
            ("placement/region", subnet.text("region").to_owned()),
            ("placement/availability-zone", subnet.text("availability_zone").to_owned()),
        ]);
        let metadata = Metadata::serve(host::listen(&host, METADATA)?, values);
        fs::write(instances_dir().join(&id), host.pid().to_string())?;
        self.instances.push(Instance { id, address, group, host, metadata });
        Ok(())
    }

    pub fn wait_for_launch_hooks(&self) -> Result<String> {
        for instance in &self.instances {
            let what = format!("{} to complete its launch hook", instance.host.machine.name());
            wait_for(&what, HOOK_LIMIT, || Ok(instance.has_completed(LAUNCH).then_some(())))?;
        }
        Ok(String::new())
    }

    pub fn start_balancers(&mut self) -> Result<String> {
        let certificate = text(&work_dir().join("alb.pem"));
        self.account.shell(&format!(
            "openssl req -x509 -newkey rsa:2048 -nodes -subj /CN=alb -keyout '{certificate}.key' -out '{certificate}'"
        ))?;
        for (number, balancer) in (10..).zip(self.state.all(EXAMPLE_MODULE, "aws_lb")) {
            let name = format!("alb{number}");
            let subnets = balancer.texts("subnets");
            let subnet = self.state.find("aws_subnet", "id", subnets.first().context("an ALB without subnets")?)?;
            let machine = self.lab.machine(&name)?;
            let address = self.vpc.unused_address(subnet.text("cidr_block"))?;
            self.vpc.attach(&machine, &address, subnet.text("cidr_block"), balancer.texts("security_groups"))?;
            self.account.shell(&format!("echo {address} {} >>/etc/hosts", balancer.text("dns_name")))?;
            let file = work_dir().join(format!("{name}.cfg"));
            fs::write(&file, self.balancer_config(balancer)?)?;
            netns::sh(&format!("haproxy -c -f {}", text(&file)))?;
            self.vpc.enforce_security_groups(self.state)?;
            let process = self.lab.spawn(&machine, &name, &["haproxy", "-W", "-db", "-f", &text(&file)])?;
            self.balancers.push(Balancer { resource: balancer, file, process });
        }
        Ok(String::new())
    }

    fn balancer_config(&self, balancer: &Resource) -> Result<String> {
        let rules =
            |arn: &str| self.account.json(&format!("aws elbv2 describe-rules --listener-arn {arn} --query Rules"));
        haproxy_config(self.state, balancer, &text(&work_dir().join("alb.pem")), |arn| self.targets(arn), rules)
    }

    /// Switches following the tags on or off, and sends requests until the rules and the nodes are as they should be. The
    /// stand-in for the ALB gets each change some seconds late.
    pub fn follow_tags(&self, is_on: bool) -> Result<String> {
        let balancer = self.balancers.iter().find(|one| one.resource.module.contains("load_balancers"));
        let balancer = balancer.context("the example has no ALB for its nodes")?;
        let listener = self.state.one(&balancer.resource.module, "aws_lb_listener")?.text("arn");
        let tag = format!("Key=meshctl:follow-tags,Value={is_on}");
        self.account.shell(&format!("aws elbv2 add-tags --resource-arns {listener} --tags {tag}"))?;

        let url = self.account.shell("tofu output -raw url")?;
        let started = Instant::now();
        let mut sent = 0;
        loop {
            let config = self.balancer_config(balancer.resource)?;
            for (path, service) in [("", "web"), ("api", "api")] {
                let answers =
                    self.account.shell(&format!("curl -fsS -m 30 --fail-early '{url}/{path}[1-20]'; sleep 1"))?;
                let count = answers.matches(&format!("hello from {service}")).count();
                ensure!(count == 20, "requests for {service} have got:\n{answers}");
                sent += count;
            }
            if config != fs::read_to_string(&balancer.file)? {
                fs::write(&balancer.file, config)?;
                balancer.process.signal(nix::sys::signal::Signal::SIGUSR2)?;
                continue;
            }

            let routes = self.account.json("meshctl operator api '/v1/mesh/cluster/routes?service=web'")?;
            let way = &routes["Routes"][0]["Way"];
            let is_done = if is_on {
                way["Kernel"] == true && way["SlotTraffic"]["Requests"].as_u64() > Some(0)
            } else {
                way["Kernel"] == false && !config.contains("x-real-ip") && !config.contains("^(/api")
            };
            if is_done {
                return Ok(format!("0 of {sent} requests failed"));
            }
            ensure!(started.elapsed() < HOOK_LIMIT * 2, "the way of web is {way}, and the ALB has:\n{config}");
        }
    }

    fn targets(&self, target_group_arn: &str) -> Vec<String> {
        let is_target = |instance: &&Instance<'_>| {
            instance.group.texts("target_group_arns").iter().any(|arn| arn == target_group_arn)
        };
        self.instances.iter().filter(is_target).map(|instance| instance.address.clone()).collect()
    }

    pub fn run_job(&self) -> Result<String> {
        // The lab has no way to the image's registry, so the cluster gets a stand-in under its name.
        const IMAGE: &str = "hashicorp/http-echo:1.0";
        let archive = work_dir().join("http-echo.tar");
        fs::write(&archive, test_images::programs::http_echo().archive(IMAGE))?;
        self.account.shell(&format!("meshctl image push -archive '{}' {IMAGE}", text(&archive)))?;
        let output = self.account.guide_output("Run a job")?;
        Ok([line_with(&output, "hello from web")?, line_with(&output, "hello from api")?].join("\n"))
    }

    pub fn check_web_interface(&self) -> Result<String> {
        let name = self.account.shell("tofu output -raw web_interface_dns_name")?;
        let get = |path: &str, options: &str| {
            self.account.shell(&format!("curl -sSk -m 30 -w ' %{{http_code}}' {options} https://{name}{path}"))
        };
        ensure!(get("/ui/", "--retry 10")?.ends_with(" 200"), "the web interface does not load");
        ensure!(get("/v1/jobs", "")?.ends_with(" 403"), "the API does not ask for a token");
        // The region comes from `config` in example_override.tf.
        line_with(&get("/v1/regions", "")?, "\"lab\"")?;
        line_with(&get("/v1/jobs", "-H \"X-Nomad-Token: $MESHCTL_TOKEN\"")?, "\"shop\"")?;
        Ok(String::new())
    }

    /// Runs deploy/prometheus/aws.yml on a machine in the security group that example_override.tf admits.
    pub fn check_metrics(&mut self) -> Result<String> {
        setup::lab_with(&["prometheus", "prometheus-consul"])?;
        let host = host::new(self.lab, "monitor", None)?;
        host::relay_to(&host, &self.account.moto, MOTO)?;
        let group = self.state.find("aws_security_group", "name", "prometheus")?.text("id").to_owned();
        let subnet = self.state.one("", "aws_subnet")?.text("cidr_block");
        let address = self.vpc.unused_address(subnet)?;
        self.vpc.attach(&host.machine, &address, subnet, vec![group])?;
        self.vpc.enforce_security_groups(self.state)?;

        let port = "        port: 4646\n";
        let mock = format!("{port}        endpoint: http://{MOTO}\n        access_key: a\n        secret_key: b\n");
        let config = fs::read_to_string(root().join("deploy/prometheus/aws.yml"))?;
        let file = work_dir().join("prometheus.yml");
        fs::write(&file, config.replace(port, &mock).replace(": 15s", ": 5s"))?;
        copy(&root().join("deploy/prometheus/alerts.yml"), &work_dir().join("alerts.yml"))?;
        let prometheus = Prometheus::start(self.lab, &host.machine, &file)?;

        for instance in &self.instances {
            let (job, metric) = if instance.group.is_of_servers() {
                ("meshctl-server", "meshctl_raft_is_leader")
            } else {
                ("meshctl-agent", "nomad_client_host_memory_total")
            };
            prometheus.require_data(&format!("{metric}{{job=\"{job}\",instance=\"{}\"}}", instance.id))?;
        }
        prometheus.require_data("meshctl_snapshot_last_success_timestamp_seconds > 0")?;
        let targets = prometheus.query("up")?.len();
        ensure!(targets == self.instances.len(), "Prometheus has {targets} targets, some of another cluster");
        Ok(format!("{targets} targets"))
    }

    /// Amazon Linux has the AWS CLI. Here it is a copy below /usr, where tasks see it, that calls only moto.
    pub fn install_aws_cli(&self) -> Result<String> {
        host::relay_to(&self.account.operator, &self.account.moto, PUBLIC_ENDPOINT)?;
        let script = format!(
            "#!/bin/sh\nexport AWS_ENDPOINT_URL=http://{PUBLIC_ENDPOINT} AWS_EC2_METADATA_DISABLED=true\n\
             PYTHONPATH=/usr/local/lib/aws exec /usr/bin/python3 -S -m awscli \"$@\""
        );
        for node in self.instances.iter().filter(|instance| !instance.group.is_of_servers()) {
            let local = work_dir().join("hosts").join(node.host.machine.name()).join("local");
            node.run(&format!(
                "cp -al '{}'/lib/python3*/site-packages '{}'
                echo '{script}' >/usr/local/bin/aws
                chmod +x /usr/local/bin/aws",
                text(&tools::python()),
                text(&local.join("lib/aws"))
            ))?;
        }
        Ok(String::new())
    }

    /// Terminates a node with an instance of `api`.
    pub fn scale_in(&self) -> Result<String> {
        let allocations = self.account.json("meshctl operator api /v1/job/shop/allocations")?;
        let allocation = array(&allocations).iter().find(|allocation| allocation["TaskGroup"] == "api");
        let node = string(&allocation.context("the job has no allocation of api")?["NodeName"]);
        let leaving = self.instances.iter().find(|instance| instance.id == node).context("an unknown node")?;
        let url = self.account.shell("tofu output -raw url")?;
        let started = Instant::now();
        let mut sent = 0;
        leaving.metadata.terminate();
        while !leaving.has_completed(TERMINATION) {
            ensure!(started.elapsed() < TIME_LIMIT / 3, "{node} has not completed its termination hook");
            self.account.shell(&format!("curl -fsS -m 30 --fail-early '{url}/api/[1-20]'; sleep 0.2"))?;
            sent += 20;
        }
        let allocations = self.account.json("meshctl operator api /v1/job/shop/allocations")?;
        let running = array(&allocations).iter().filter(|allocation| allocation["ClientStatus"] == "running");
        let nodes: Vec<&str> = running.map(|allocation| string(&allocation["NodeName"])).collect();
        ensure!(nodes.len() == 4 && !nodes.contains(&node), "after {node} has drained, the job runs on {nodes:?}");
        Ok(format!("0 of {sent} requests failed"))
    }

    /// Replaces the servers by empty ones, so that only the bucket and the secrets are left to restore from.
    pub fn lose_and_restore_servers(&self) -> Result<String> {
        self.account.shell("meshctl var put nomad/jobs/shop password=sealed")?;
        self.account.wait_for_snapshot()?;
        let in_service = self.instances.iter().filter(|instance| !instance.has_completed(TERMINATION));
        let (servers, nodes): (Vec<_>, Vec<_>) = in_service.partition(|instance| instance.group.is_of_servers());
        let lose = "systemctl kill --signal KILL meshctl-server; find /var/lib/meshctl/server -mindepth 1 -delete";
        servers.iter().try_for_each(|server| server.run(lose))?;
        servers.iter().try_for_each(|server| server.run("systemctl start meshctl-server"))?;
        servers.first().context("there are no servers")?.run(&guide::section("All servers are lost")?)?;
        wait_for("the servers to join", HOOK_LIMIT, || self.count("/v1/status/peers", |_| true, servers.len()))?;
        nodes.iter().try_for_each(|node| node.run("systemctl restart meshctl"))?;
        let is_ready = |node: &Value| node["Status"] == "ready";
        wait_for("the nodes to join again", HOOK_LIMIT, || self.count("/v1/nodes", is_ready, nodes.len()))?;
        line_with(&self.account.shell("meshctl var get -item password nomad/jobs/shop")?, "sealed")?;
        self.account.shell("url=$(tofu output -raw url); curl -fsS --retry 8 --fail-early $url/ $url/api/")?;
        Ok("the token, a sealed variable, the nodes and the job are back".to_owned())
    }

    /// Succeeds if a list of the API has `expected` matching entries.
    fn count(&self, path: &str, matches: impl Fn(&Value) -> bool, expected: usize) -> Result<Option<()>> {
        let list = self.account.json(&format!("sleep 1; meshctl operator api {path}"))?;
        ensure!(array(&list).iter().filter(|entry| matches(entry)).count() == expected, "{path} returned {list}");
        Ok(Some(()))
    }
}

impl Instance<'_> {
    /// Runs a script as root. Its output, and that of the units that it starts, goes to the machine's log.
    fn run(&self, script: &str) -> Result<()> {
        finish(&mut self.host.spawn(self.host.machine.name(), script)?).map(drop)
    }

    fn start_user_data(&self, state: &State) -> Result<Process> {
        let name = self.host.machine.name();
        let file = work_dir().join(format!("{name}-user-data.sh"));
        fs::write(&file, state.one(&self.group.module, "aws_launch_template")?.user_data()?)?;
        self.host.spawn(name, &format!("sh '{}'", text(&file)))
    }

    /// Whether meshctl has completed the hook that the group has for this transition.
    fn has_completed(&self, transition: &str) -> bool {
        let hooks = array(&self.group.attributes["initial_lifecycle_hook"]);
        hooks.iter().filter(|hook| hook["lifecycle_transition"] == transition).any(|hook| {
            self.metadata.was_called_with(&[
                "Action=CompleteLifecycleAction".to_owned(),
                "LifecycleActionResult=CONTINUE".to_owned(),
                format!("AutoScalingGroupName={}", self.group.text("name")),
                format!("LifecycleHookName={}", string(&hook["name"])),
                format!("InstanceId={}", self.id),
            ])
        })
    }
}
