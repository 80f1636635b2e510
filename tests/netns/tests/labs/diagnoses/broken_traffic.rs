//! Services whose jobs are healthy and whose calls fail, and what `meshctl route` has to say about them.

use super::breaks::{expect_on_page, expect_parts};
use super::{start_apps, with_requests, write};
use anyhow::{Context, Result};
use netns::app::{self, App};
use netns::browser::Browser;
use netns::scenarios::Scenarios;
use netns::{Cluster, instances, mesh};
use std::time::{Duration, SystemTime};

const ON_N1: App<'_> = App { node: Some("n1"), ..App::named("") };
const ON_N3: App<'_> = App { node: Some("n3"), ..App::named("") };

const APPS: [App<'_>; 6] = [
    App { name: "denied", tags: &["urlprefix-/denied"], calls: &["locked"], ..ON_N1 },
    App { name: "locked", ..ON_N3 },
    App { name: "outside", tags: &["urlprefix-/outside"], calls: &["walled"], ..ON_N1 },
    App { name: "walled", host_port: Some(7421), ..ON_N3 },
    App {
        name: "limited",
        tags: &["urlprefix-/limited"],
        calls: &["locked"],
        meta: &[("mesh.egress", "walled")],
        ..ON_N1
    },
    App { name: "unrouted", tags: &["urlprefix-/unrouted weight=heavy"], ..ON_N1 },
];

/// Each service has a good instance on the first node, and a bad one on the third.
const PAIRS: [App<'_>; 4] = [
    App { name: "fast", service: Some("uneven"), tags: &["urlprefix-/uneven"], ..ON_N1 },
    App {
        name: "slow",
        service: Some("uneven"),
        tags: &["urlprefix-/uneven"],
        env: &[("LAB_DELAY_MS", "600")],
        ..ON_N3
    },
    App { name: "good", service: Some("flaky"), tags: &["urlprefix-/flaky"], ..ON_N1 },
    App { name: "bad", service: Some("flaky"), tags: &["urlprefix-/flaky"], env: &[("LAB_STATUS", "500")], ..ON_N3 },
];

/// A name, the service to ask about, and parts of the first problem or failing call.
const BREAKS: [(&str, &str, &[&str]); 7] = [
    ("intention", "locked", &["intention `* => locked` denies these connections"]),
    ("failing dependency", "denied", &["their own calls to `locked` fail"]),
    ("host firewall", "walled", &["the firewall of n3 has to allow port 7421"]),
    ("slow instance", "uneven", &["on n3 is slow, with a median of"]),
    ("one failing instance", "flaky", &["instances answer with 5xx; only instance", "on n3 fails"]),
    ("invalid route tag", "unrouted", &["weight", "heavy"]),
    ("egress rule in the mesh", "limited", &["the egress policy denies connections to service `locked`"]),
];

const FIREWALL: &str = "table inet own {\n chain input {\n type filter hook input priority 0\n \
                        iifname != lo tcp dport 7421 reject with tcp reset\n}\n}\n";

pub fn check(cluster: &Cluster, browser: &Browser, scenarios: &Scenarios) -> Result<()> {
    app::submit_together(cluster, "pairs", &PAIRS)?;
    start_apps(cluster, "calls", &APPS)?;
    ["uneven", "flaky"].iter().try_for_each(|service| instances::wait_for_backends(cluster, service, 2))?;
    cluster.meshctl(&["intention", "create", "-deny", "*", "locked"])?;
    mesh::set_mode(cluster, Some("locked"), "strict")?;
    cluster.nodes[2].machine.run(&["nft", "-f", &write(cluster, "firewall.nft", FIREWALL)?])?;

    let paths = ["/denied", "/outside", "/limited", "/uneven", "/flaky"];
    with_requests(cluster, &paths, || {
        for (name, service, expected) in BREAKS {
            scenarios.run(name, || expect_cause(cluster, browser, service, expected));
        }
        Ok(())
    })?;
    scenarios.run("expired certificate", || a_certificate_expires(cluster, browser));
    ["pairs", "calls"].iter().try_for_each(|job| cluster.meshctl(&["job", "stop", "-detach", job]).map(drop))?;
    Ok(())
}

fn expect_cause(cluster: &Cluster, browser: &Browser, service: &str, expected: &[&str]) -> Result<()> {
    let cause = expect_parts("the first cause", expected, || {
        let routes = cluster.meshctl(&["route", service])?;
        let problem = routes.lines().find(|line| line.trim_start().starts_with("problem: "));
        let failing = routes.split_once("\nFailing calls\n").and_then(|(_, table)| table.lines().nth(1));
        Ok(problem.or(failing).with_context(|| format!("no cause in:\n{routes}"))?.to_owned())
    })?;
    println!("{cause}");
    expect_on_page(browser, &format!("services/{service}"), "main .notice", expected)
}

fn a_certificate_expires(cluster: &Cluster, browser: &Browser) -> Result<()> {
    let key = rcgen::KeyPair::generate()?;
    let mut certificate = rcgen::CertificateParams::new(["shop.test".to_owned()])?;
    certificate.not_after = (SystemTime::now() + Duration::from_secs(10)).into();
    let certificate = format!("cert=@{}", write(cluster, "shop.pem", &certificate.self_signed(&key)?.pem())?);
    let key = format!("key=@{}", write(cluster, "shop.key", &key.serialize_pem())?);
    cluster.meshctl(&["var", "put", "meshctl/certificates/shop", &certificate, &key])?;
    let expected = ["problem: variable shop: the certificate has expired"];
    expect_parts("the node's routes", &expected, || cluster.meshctl(&["route", "-node", "n1"]))?;
    expect_on_page(browser, "certificates", "main", &["shop\nthe certificate has expired"])
}
