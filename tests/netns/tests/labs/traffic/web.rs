//! The shop in a browser.

use super::session::{Session, edge};
use super::shop::{App, Shop, TIMEOUT};
use anyhow::{Result, ensure};
use netns::browser::{ENTER, TAB};
use netns::wait_for;

const CALLS: [(&str, &str); 4] = [
    ("outside", "ingress"),
    ("ingress", "service:storefront"),
    ("service:storefront", "service:orders"),
    ("service:orders", "service:payments"),
];

/// A job of this module's own, whose updates wait for promotion. Its route has markup in it.
const LEDGER: App<'static> = App {
    count: 2,
    tags: &["urlprefix-ledger.test/<i>"],
    group: "update {\n canary = 1\n max_parallel = 2\n }",
    ..App::named("ledger")
};

pub fn shows_who_calls_whom(shop: &Shop) -> Result<()> {
    LEDGER.submit(&shop.cluster)?;
    let session = Session::open(&shop.cluster)?;
    follow_requests(shop, &session)?;
    look_at_the_map(&session)?;
    wait_for("the first deployment", TIMEOUT, || {
        Ok((shop.api("/v1/job/ledger/deployment")?["Status"] == "successful").then_some(()))
    })?;
    App { env: &[("RELEASE", "2")], ..LEDGER }.submit(&shop.cluster)?;
    look_at_services_and_routes(shop, &session)?;
    promote_a_canary(&session)?;
    session.visit("certificates")?;
    let certificate = session.find("table[aria-label='Certificates of the ingress'] tbody tr", "shop.test")?;
    ensure!(certificate.contains(" years"), "the certificate has no expiry: {certificate:?}");
    session.browser.has_no_errors()
}

/// Leaves the live views paused.
fn follow_requests(shop: &Shop, session: &Session) -> Result<()> {
    session.visit("map")?;
    session.select(&edge("ingress", "service:storefront"))?;
    session.find(".live tbody tr", "200")?;
    session.browser.enter("input[name=path]", "/cart")?;
    let curl = format!("curl -s --max-time 5 http://{}/cart/<img/src=x>", shop.ingress(1));
    let rows = wait_for("the request in the live view", TIMEOUT, || {
        shop.cluster.client.sh(&curl)?;
        let rows = session.texts(".live tbody tr")?;
        Ok(rows.iter().any(|row| row.contains("/cart/<img/src=x>")).then_some(rows))
    })?;
    ensure!(rows.iter().all(|row| row.contains("/cart")), "the filter lets others pass: {rows:?}");
    session.pause_taps()?;
    session.select(".live tbody summary")?;
    session.find(".live tbody details[open]", "Received")?;

    session.visit("live?service=wbe&only=requests&servce=web")?;
    session.find("main", "Unknown filter: servce")?;
    session.browser.click("Resume")?;
    session.find(".live-counts", "the service `wbe` is unknown")?;
    session.pause_taps()
}

fn look_at_the_map(session: &Session) -> Result<()> {
    session.visit("map")?;
    for (from, to) in CALLS {
        session.find(&edge(from, to), "req/s")?;
    }
    let failing = session.texts(".map-label.failing[data-to='service:payments']")?;
    ensure!(failing.is_empty(), "payments fails before it is broken: {failing:?}");

    session.select("[data-node='service:orders']")?;
    session.find(".map-details", "2 of 2 instances")?;
    session.browser.click("Focus")?;
    session.find("h1", "orders")?;
    session.text_of(&edge("service:storefront", "service:orders"))?;
    wait_for("the map of orders", TIMEOUT, || {
        let nodes = session.texts(".map-node b")?;
        ensure!(nodes == ["storefront", "orders", "payments"], "it has {nodes:?}");
        Ok(Some(()))
    })?;
    session.select("[data-node='service:orders']")?;
    session.browser.press(TAB)?;
    session.browser.press(ENTER)?;
    session.find(".map-details h3", "orders → payments")?;

    session.browser.resize(390, 844)?;
    session.visit("map")?;
    session.find("tbody tr", "orders\tpayments\t")?;
    session.expect_whole_table("Calls between services")?;
    session.browser.resize(1360, 900)
}

fn look_at_services_and_routes(shop: &Shop, session: &Session) -> Result<()> {
    session.visit("services")?;
    session.find("tr:has(a[href*='/storefront@'])", "req/s")?;
    session.browser.click("storefront")?;
    session.find("[data-chart=Latency] .legend", " ms")?;
    session.find(".marks", "storefront v0")?;
    point_at_a_deployment(session)?;
    session.find("table[aria-label=Instances] tbody", "req/s")?;

    let command = "route weight ledger ledger.test/<i> weight 0.5";
    shop.meshctl(&["kv", "put", "fabio/config/ledger", command])?;
    session.visit("routes")?;
    session.find("table[aria-label=Overrides]", command)?;
    session.find("table[aria-label=Routes] td", "overridden")?;
    session.expect_whole_table("Routes")?;
    session.browser.enter("input[name=url]", "any.test/cart")?;
    session.browser.click("Trace")?;
    session.find("section:has(input[name=url]) dl a", "storefront")?;
    session.browser.click("/")?;
    session.find("table[aria-label=Instances] tbody tr", "50%")?;
    session.find("[data-chart=Rate] .legend", "Requests")?;

    session.visit("jobs/orders@default")?;
    session.find(".page-header", "Healthy")?;
    session.find("[data-chart=Memory] .legend", "iB").map(drop)
}

/// Sweeps the first chart until its caption names the deployment.
fn point_at_a_deployment(session: &Session) -> Result<()> {
    let area = session.browser.evaluate("document.querySelector('.u-over').getBoundingClientRect().toJSON()")?;
    let [left, right, top] = ["left", "right", "top"].map(|side| area[side].as_f64().unwrap_or_default());
    let mut x = right;
    wait_for("the deployment under the pointer", TIMEOUT, || {
        x = if x - 10.0 > left { x - 10.0 } else { right - 1.0 };
        session.browser.point_at(x, top + 10.0)?;
        Ok(session.texts(".plot .deployed")?.concat().contains("storefront v0").then_some(()))
    })
}

fn promote_a_canary(session: &Session) -> Result<()> {
    session.visit("jobs/ledger@default")?;
    session.find(".page-header", "Awaiting promotion")?;
    session.text_of(".slot.canary.healthy")?;
    session.browser.click("Deployment of version 1")?;
    session.find("h1", "Deployment")?;
    session.find("tbody tr", "canary")?;
    session.browser.click("Promote canaries")?;
    session.find(".rollout", "promoted").map(drop)
}

/// Follows the links that an operator would, from the map to the cause.
pub fn finds_the_failing_edge_and_its_cause(shop: &Shop) -> Result<()> {
    let session = Session::open(&shop.cluster)?;
    session.visit("live?only=requests&failed=true")?;
    session.find(".live tbody tr", "502")?;
    session.pause_taps()?;
    session.visit("map")?;
    let failing = format!("{}.failing.origin", edge("service:orders", "service:payments"));
    session.find(&failing, "✕")?;
    session.find(".map-status button", "orders → payments")?;
    session.select(&failing)?;
    session.find(".map-details", "Failed connections")?;
    session.find(".map-cause", "exited with code 3")?;

    session.browser.click("Job payments")?;
    session.find(".causes", "task app exited with code 3")?;
    session.find(".causes pre", "fatal: failed to open <ledger.db>: checksum mismatch")?;
    wait_for("the job's state", TIMEOUT, || {
        let header = session.text_of(".page-header")?;
        ensure!(header.contains("Failed") || header.contains("Degraded"), "the job's header is {header:?}");
        Ok(Some(()))
    })?;

    session.visit("")?;
    session.find("table[aria-label='Jobs that need attention'] tr", "exited with code 3")?;
    session.browser.has_no_errors()
}
