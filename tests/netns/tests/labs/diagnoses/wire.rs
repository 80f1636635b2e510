//! Compares `route trace` and `route plain` with real connections, and with what a capture between the nodes shows.

use super::breaks::expect_parts;
use anyhow::{Result, ensure};
use netns::mesh::{self, Wiretap};
use netns::{Cluster, app, wait_for};
use std::net::SocketAddr;

/// The caller `web` and the ingress are on the first node, and the callees on the second.
pub fn trace_and_plain_agree_with_the_wire(cluster: &Cluster, mode: &str) -> Result<()> {
    let web = app::instance(cluster, "web")?;
    let ingress = SocketAddr::new(cluster.nodes[0].address.parse()?, 9999);
    let calls = [
        ("web", "db", &web.network, app::vip(cluster, "db")?),
        ("web", "cache", &web.network, app::vip(cluster, "cache")?),
        ("<ingress>", "db", &cluster.client, ingress),
    ];
    for (number, (caller, callee, from, to)) in calls.into_iter().enumerate() {
        let marker = format!("/{callee}/marker-{mode}-{number}");
        let call = || {
            let status = mesh::get(from, to, &marker)?.status;
            ensure!(status == 200, "{caller} got status {status} from {callee}");
            Ok(())
        };
        let wiretap = Wiretap::start(cluster, &format!("{mode}-{number}"))?;
        call()?;
        let is_plain = wiretap.stop()?.count(&marker) > 0;
        ensure!(is_plain == (mode == "off"), "{caller} -> {callee} is plain: {is_plain}, in mode {mode}");

        if caller == "web" {
            let trace = expect_parts("a trace", &["verdict"], || {
                cluster.meshctl(&["route", "trace", "-node", "n1", "-from", caller, callee])
            })?;
            ensure!(trace.contains("with mTLS") != is_plain && !trace.contains("dropped"), "{trace}");
        }
        wait_for(&format!("`route plain` to agree about {caller} -> {callee}"), mesh::TIMEOUT, || {
            call()?;
            let routes = cluster.meshctl(&["route", callee])?;
            ensure!(routes.lines().any(|line| line.trim_start().starts_with(caller)), "no such caller in:\n{routes}");
            let plain = cluster.meshctl(&["route", "plain", "-window", "10s", callee])?;
            ensure!(plain.contains(&format!("{caller} -> {callee}")) == is_plain, "{plain}");
            Ok(Some(()))
        })?;
    }
    Ok(())
}
