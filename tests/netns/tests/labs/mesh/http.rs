//! HTTP between services: splits, routes, retries, path intentions and gRPC, for a program that knows nothing of them.

use anyhow::{Context, Result, ensure};
use http::{HeaderMap, Request};
use netns::app::{App, Instance, instances, submit_together, vip};
use netns::mesh::{TIMEOUT, get, requests, set_mode, wait_for_status, write_config};
use netns::{Cluster, Machine, wait_for};
use std::net::{Ipv4Addr, SocketAddr};
use std::time::Duration;

const API: &str = "http-api";
const GRPC: &str = "http-grpc";
const GRPC_PORT: u16 = 9090;
const GRPC_SERVICE: &str = r#"service {
      name         = "http-grpc"
      port         = "9090"
      address_mode = "alloc"
      meta         = { vip_port = "80" }
    }"#;

const RESOLVER: &str = r#"
Kind = "service-resolver"
Name = "http-api"
Subsets = {
  v1  = { Filter = "Service.Meta.version == v1" }
  v2  = { Filter = "Service.Meta.version == v2" }
  any = { Filter = "Service.Meta.version != none" }
}"#;
const SPLITTER: &str = r#"
Kind = "service-splitter"
Name = "http-api"
Splits = [
  { Weight = 90, ServiceSubset = "v1" },
  { Weight = 10, ServiceSubset = "v2" },
]"#;
const ROUTER: &str = r#"
Kind = "service-router"
Name = "http-api"
Routes = [
  {
    Match       = { HTTP = { PathPrefix = "/new/" } }
    Destination = { ServiceSubset = "v2", PrefixRewrite = "/", RequestHeaders = { Set = { x-route = "new" } } }
  },
  {
    Match       = { HTTP = { PathExact = "/retried", Methods = ["POST"] } }
    Destination = { ServiceSubset = "any", NumRetries = 2, RetryOnStatusCodes = [500] }
  },
  {
    Match       = { HTTP = { PathPrefix = "/work/" } }
    Destination = { RequestTimeout = "200ms" }
  },
]"#;
const INTENTIONS: &str = r#"
Kind = "service-intentions"
Name = "http-api"
Sources = [{
  Name = "http-client"
  Permissions = [
    { Action = "deny", HTTP = { PathPrefix = "/admin" } },
    { Action = "deny", HTTP = { Methods = ["DELETE"] } },
    { Action = "allow", HTTP = { PathPrefix = "/" } },
  ]
}]"#;

/// A client and the version `v2` on one node, and `v1` on the other.
struct Shop<'a> {
    cluster: &'a Cluster,
    client: Machine,
    v1: Instance,
    v2: Instance,
    api: SocketAddr,
}

pub fn requests_follow_config_entries(cluster: &Cluster) -> Result<()> {
    let shop = Shop::start(cluster)?;
    shop.split().context("split")?;
    shop.route().context("routes")?;
    shop.retry().context("retries")?;
    shop.deny_a_path().context("path intention")?;
    shop.call_grpc().context("gRPC")
}

impl<'a> Shop<'a> {
    fn start(cluster: &'a Cluster) -> Result<Self> {
        let version = |name, node, meta| App { service: Some(API), node: Some(node), meta, ..App::named(name) };
        let v1 = App { group: GRPC_SERVICE, ..version("http-v1", "n2", &[("version", "v1")]) };
        let v2 = version("http-v2", "n1", &[("version", "v2")]);
        let client = App { node: Some("n1"), ..App::named("http-client") };
        submit_together(cluster, "http", &[v1, v2, client])?;
        App { count: 2, ..v1 }.wait_until_routed(cluster)?;
        client.wait_until_routed(cluster)?;

        let v1 = instances(cluster, GRPC)?.pop().context("no instance of v1")?;
        let v1 = Instance { address: (v1.address.ip(), 8080).into(), ..v1 };
        let v2 = instances(cluster, API)?.into_iter().find(|one| one.alloc_id != v1.alloc_id).context("no v2")?;
        let client = instances(cluster, client.name)?.pop().context("no client")?.network;
        for (service, protocol) in [(API, "http"), (GRPC, "grpc")] {
            write_config(
                cluster,
                &format!("Kind = \"service-defaults\"\nName = {service:?}\nProtocol = {protocol:?}"),
            )?;
        }
        set_mode(cluster, Some(GRPC), "strict")?;
        set_mode(cluster, Some(API), "strict")?;
        Ok(Self { cluster, client, v1, v2, api: vip(cluster, API)? })
    }

    /// How many requests on one connection `v2` answers. All must succeed.
    fn share_of_v2(&self, method: &str, path: &str, count: usize) -> Result<usize> {
        let responses = requests(&self.client, self.api, method, path, count)?;
        let failed = responses.iter().find(|response| response.status != 200).map(|one| (one.status, &one.body));
        ensure!(failed.is_none(), "{method} {path} gave {failed:?}");
        Ok(responses.iter().filter(|response| response.body.starts_with(&self.v2.alloc_id)).count())
    }

    fn wait_for_share(&self, path: &str, count: usize, wanted: std::ops::RangeInclusive<usize>) -> Result<()> {
        wait_for(&format!("{wanted:?} of {count} requests at v2"), TIMEOUT, || {
            let share = self.share_of_v2("GET", path, count)?;
            ensure!(wanted.contains(&share), "it got {share}");
            Ok(Some(()))
        })
    }

    fn split(&self) -> Result<()> {
        self.wait_for_share("/", 20, 8..=12)?;
        write_config(self.cluster, RESOLVER)?;
        write_config(self.cluster, SPLITTER)?;
        self.wait_for_share("/", 500, 30..=70)
    }

    fn route(&self) -> Result<()> {
        write_config(self.cluster, ROUTER)?;
        self.wait_for_share("/new/page", 20, 20..=20)?;
        let headers = get(&self.client, self.api, "/new/headers")?.body;
        let mut headers: Vec<_> = headers.lines().map(str::trim).collect();
        headers.sort_unstable();
        ensure!(headers == ["content-length: 0", "host: localhost", "x-route: new"], "the instance got {headers:?}");
        let status = get(&self.client, self.api, "/work/2000")?.status;
        ensure!(status == 504, "a slow request gave {status}");
        Ok(())
    }

    fn retry(&self) -> Result<()> {
        // A failed check would take the instance out of its subset, possibly only after it has recovered.
        requests(&self.v1.network, self.v1.address, "POST", "/fail-work", 1)?;
        let share = self.share_of_v2("POST", "/retried", 4);
        requests(&self.v1.network, self.v1.address, "POST", "/recover", 1)?;
        ensure!(share? == 4, "the failing instance has answered");
        Ok(())
    }

    fn deny_a_path(&self) -> Result<()> {
        write_config(self.cluster, INTENTIONS)?;
        for instance in [self.v1.address, self.v2.address] {
            wait_for_status(&self.client, instance, "/admin", 403)?;
        }
        for to in [self.api, self.v1.address, self.v2.address] {
            wait_for_status(&self.client, to, "/page", 200)?;
            for (method, path) in [("GET", "/admin/users"), ("GET", "/page/../%61dmin"), ("DELETE", "/page")] {
                let status = requests(&self.client, to, method, path, 1)?[0].status;
                ensure!(status == 403, "{method} {to}{path} gave {status}");
            }
        }
        self.cluster.meshctl(&["mesh", "audit", "-service", API, "-denials", "suspend", "on"])?;
        wait_for_status(&self.client, self.v1.address, "/admin", 200)
    }

    fn call_grpc(&self) -> Result<()> {
        let address = vip(self.cluster, GRPC)?;
        let listener = self.v1.network.enter(|| std::net::TcpListener::bind((Ipv4Addr::UNSPECIFIED, GRPC_PORT)))?;
        let listener = listener.join().ok().flatten().context("failed to listen")??;
        let stream = self.client.enter(move || std::net::TcpStream::connect_timeout(&address, TIMEOUT))?;
        let stream = stream.join().ok().flatten().context("failed to connect")??;
        listener.set_nonblocking(true)?;
        stream.set_nonblocking(true)?;
        tokio::runtime::Builder::new_current_thread().enable_all().build()?.block_on(async {
            tokio::spawn(echo_calls(tokio::net::TcpListener::from_std(listener)?));
            tokio::time::timeout(Duration::from_secs(20), chat(tokio::net::TcpStream::from_std(stream)?)).await?
        })
    }
}

/// Serves one call: sends each message back at once, and then the trailers.
async fn echo_calls(listener: tokio::net::TcpListener) -> Result<()> {
    let mut connection = h2::server::handshake(listener.accept().await?.0).await?;
    let (mut request, mut responder) = connection.accept().await.context("no call")??;
    tokio::spawn(async move { connection.accept().await.map(drop) });
    let mut stream = responder.send_response(http::Response::new(()), false)?;
    while let Some(message) = request.body_mut().data().await {
        stream.send_data(message?, false)?;
    }
    Ok(stream.send_trailers(HeaderMap::from_iter([("grpc-status".parse()?, 0.into())]))?)
}

/// Sends each message only when the one before has come back.
async fn chat(stream: tokio::net::TcpStream) -> Result<()> {
    let (sender, connection) = h2::client::handshake(stream).await?;
    tokio::spawn(connection);
    let request = Request::post("http://http-grpc/shop.Chat/Talk").header("content-type", "application/grpc");
    let (response, mut messages) = sender.ready().await?.send_request(request.body(())?, false)?;
    let mut response = response.await?;
    ensure!(response.status() == 200, "status {}", response.status());
    for message in ["one", "two"] {
        messages.send_data(message.into(), message == "two")?;
        let echoed = response.body_mut().data().await.context("the stream has ended")??;
        ensure!(echoed == message, "got {echoed:?} for {message}");
    }
    let trailers = response.body_mut().trailers().await?.context("no trailers")?;
    ensure!(trailers["grpc-status"] == "0", "{trailers:?}");
    Ok(())
}
