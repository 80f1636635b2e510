//! A lab of several regions: each is a [`Cluster`] with the same addresses as the others, and a [`Wan`] connects them.

mod failover;
mod wan;

pub use failover::Failover;
pub use wan::{Access, Quality, Uplink, Wan};

use crate::cluster::START_TIMEOUT;
use crate::{Cluster, ClusterOptions, Machine, app, mesh, wait_for};
use anyhow::{Context, Result};
use std::net::{IpAddr, SocketAddr};

const RPC_PORT: u16 = 4647;
const INGRESS_PORT: u16 = 9999;

/// A region to create. It has one server, and its only datacenter is `<name>1`.
#[derive(Clone, Copy)]
pub struct RegionOptions {
    pub name: &'static str,
    pub access: Access,
    /// For each node, whether it is a gateway.
    pub gateways: &'static [bool],
}

pub struct Region {
    pub options: RegionOptions,
    pub uplink: Uplink,
    pub cluster: Cluster,
    /// A global management token, once the regions are linked.
    token: Option<String>,
}

pub struct Federation {
    pub regions: Vec<Region>,
    pub wan: Wan,
}

impl Federation {
    /// Starts all regions, and joins each of the others to the first, which must be public. They replicate its tokens.
    pub fn start(quality: Quality, options: &[RegionOptions]) -> Result<Federation> {
        let mut wan = Wan::create(quality)?;
        let regions = options.iter().map(|options| Region::create(*options, &mut wan)).collect::<Result<_>>()?;
        let mut federation = Federation { regions, wan };
        let authoritative = options.first().context("expected at least one region")?.name;
        std::thread::scope(|scope| {
            let regions = federation.regions.iter_mut();
            let threads: Vec<_> = regions.map(|region| scope.spawn(|| region.start(authoritative))).collect();
            threads.into_iter().try_for_each(|thread| thread.join().ok().context("a region's thread panicked")?)
        })?;
        let (first, others) = federation.regions.split_first().context("expected at least one region")?;
        others.iter().try_for_each(|region| region.join(first))?;
        let token = first.meshctl("acl token create -global -type management -json")?;
        let token: serde_json::Value = serde_json::from_str(&token)?;
        for region in &mut federation.regions {
            region.token = Some(token["SecretID"].as_str().context("no SecretID")?.to_owned());
            wait_for("the global token to arrive", mesh::TIMEOUT, || region.meshctl("acl token self").map(Some))?;
        }
        Ok(federation)
    }

    /// Reports success, so that the logs are not preserved.
    pub fn passed(&mut self) {
        self.regions.iter_mut().for_each(|region| region.cluster.lab.passed());
        self.wan.lab.passed();
    }
}

impl Region {
    fn create(options: RegionOptions, wan: &mut Wan) -> Result<Region> {
        let mut cluster = Cluster::create(options.name, ClusterOptions { servers: 1, nodes: options.gateways.len() })?;
        cluster.stop_captures();
        let uplink = wan.connect(&cluster, options.access)?;
        Ok(Region { options, uplink, cluster, token: None })
    }

    fn start(&mut self, authoritative: &str) -> Result<()> {
        let name = self.options.name;
        let advertise = self.server_address().map(|address| format!("advertise = [{address:?}]")).unwrap_or_default();
        let settings = format!(
            r#"server {{
                 federation {{
                   transitive = true
                   gateways = ["n*"]
                   authoritative_region = "{authoritative}"
                   replicas = ["*"]
                   {advertise}
                 }}
               }}"#
        );
        let settings = self.write("federation.hcl", &settings)?;
        self.cluster.server_flags = words(&format!("--region {name} --datacenter {name}1 --config {settings}"));
        self.cluster.start_servers()?;
        for node in 0..self.cluster.nodes.len() {
            let token = self.cluster.token("agent")?;
            self.start_agent(node, Some(&token))?;
        }
        wait_for("every node to be ready", START_TIMEOUT, || {
            let ready = self.meshctl("node status")?.lines().filter(|line| line.contains("ready")).count();
            Ok((ready == self.cluster.nodes.len()).then_some(()))
        })
    }

    /// Starts one agent. Without a token it uses the certificate in its data directory.
    pub fn start_agent(&mut self, node: usize, token: Option<&str>) -> Result<()> {
        let volume = self.write("volume.hcl", &app::volume_settings()?)?;
        let gateway = match self.uplink.public_address(&self.cluster.nodes[node].address) {
            _ if !self.options.gateways[node] => String::new(),
            Some(address) => format!("--gateway-advertise {address}"),
            None => "--gateway".to_owned(),
        };
        self.cluster.agent_flags = words(&format!("--config {volume} --datacenter {}1 {gateway}", self.options.name));
        self.cluster.start_agent(node, token)
    }

    fn server_address(&self) -> Option<String> {
        let address = self.uplink.public_address(&self.cluster.servers[0].address)?;
        Some(format!("{address}:{RPC_PORT}"))
    }

    fn join(&self, member: &Region) -> Result<()> {
        let invitation = member.meshctl("region invite")?;
        let token = invitation.split_whitespace().find(|word| word.starts_with("mesh1."));
        let token = token.with_context(|| format!("no token in {invitation}"))?;
        let server = member.server_address().context("a region behind NAT cannot invite")?;
        self.meshctl(&format!("region join -servers {server} {token}")).map(drop)
    }

    /// Splits `line` at white space, and runs `meshctl` with it on the server.
    pub fn meshctl(&self, line: &str) -> Result<String> {
        let token = self.token.iter().flat_map(|token| ["-token", token]);
        self.cluster.meshctl(&token.chain(line.split_whitespace()).collect::<Vec<_>>())
    }

    /// Writes a file into the region's lab, and returns its path.
    pub fn write(&self, name: &str, text: &str) -> Result<String> {
        let file = self.cluster.lab.dir().join(name);
        std::fs::write(&file, text)?;
        Ok(file.display().to_string())
    }

    pub fn node(&self, node: usize) -> &Machine {
        &self.cluster.nodes[node].machine
    }

    /// The HTTP ingress of the first node, for the region's client.
    pub fn ingress(&self) -> Result<SocketAddr> {
        Ok(SocketAddr::new(self.cluster.nodes[0].address.parse()?, INGRESS_PORT))
    }

    /// Asks the first node for a name's address. `None` if it has none.
    pub fn resolve(&self, name: &str) -> Result<Option<IpAddr>> {
        let answer = self.node(0).run(&["dig", "+short", "+tries=1", "-p", "8600", "@127.0.0.1", name])?;
        Ok(answer.lines().find_map(|line| line.parse().ok()))
    }

    /// Waits until a name has an address, and returns its port 80.
    pub fn wait_for_name(&self, name: &str) -> Result<SocketAddr> {
        let address = wait_for(&format!("an address of {name}"), mesh::TIMEOUT, || self.resolve(name))?;
        Ok(SocketAddr::new(address, 80))
    }

    /// Cuts the region off and kills its server, as a power failure would look from outside.
    pub fn stop(&mut self) -> Result<()> {
        self.uplink.cut()?;
        self.cluster.servers[0].process.take().context("the server is not running")?.kill()
    }

    pub fn resume(&mut self) -> Result<()> {
        self.cluster.resume_server(0)?;
        self.uplink.restore()
    }
}

fn words(line: &str) -> Vec<String> {
    line.split_whitespace().map(str::to_owned).collect()
}
