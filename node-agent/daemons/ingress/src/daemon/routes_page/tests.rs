//! What the page shows, and that users' text stays text.

use super::*;
use route_tags::{Instance, Matcher, Overrides, ServiceTags, Table};
use std::time::Duration;
use traffic::Counters;

fn service(name: &str, tag: &str, ports: &[u16]) -> ServiceTags {
    let instances = ports.iter().map(|port| Instance { address: ([10, 0, 0, 1], *port).into(), weight: 1 }).collect();
    ServiceTags {
        service: name.to_owned(),
        tags: [(format!("urlprefix-{tag}"), instances)].into(),
        ..Default::default()
    }
}

fn page(services: &[ServiceTags], query: &str) -> RoutesPage {
    let routes = Table::of(Matcher::Prefix, services).summaries();
    let problems = services.iter().flat_map(ServiceTags::problems).map(|(_, problem)| problem.to_string()).collect();
    RoutesPage {
        routes,
        problems,
        overrides: OverrideList::default(),
        traffic: Recent::default(),
        filter: filter(query),
    }
}

/// The text of each row of the tables, with `|` between the cells.
fn rows(page: &RoutesPage) -> Vec<String> {
    let html = page.to_string().replace("<td", "|<td");
    let text = |row: &str| row.split('<').filter_map(|part| Some(part.split_once('>')?.1)).collect::<String>();
    let rows = html.split("<tr").skip(2).map(|row| text(row.split("</table>").next().unwrap()));
    rows.map(|row| row.trim_start_matches('|').to_owned()).collect()
}

#[test]
fn routes_are_listed_with_shares_options_and_metrics() {
    let services =
        [service("web", "shop/ strip=/a", &[1]), service("next", "shop/ weight=0.1", &[2]), service("down", "x/", &[])];
    let mut page = page(&services, "");
    let mut stats = Stats::from(Counters { requests: 90, status_5xx: 9, ..Counters::default() });
    stats.latency.record(Duration::from_millis(250));
    let by_instance =
        [(Some(([10, 0, 0, 1], 1).into()), stats), (None, Counters { requests: 30, ..Default::default() }.into())];
    page.traffic = Recent { window: Duration::from_secs(30), stats: [("shop/".to_owned(), by_instance.into())].into() };
    assert_eq!(
        rows(&page),
        [
            "shop/|next, web||4/s|7.5 %|254 ms|262 ms",
            "http://10.0.0.1:2|next|10 %|weight=0.1|–|–|–|–",
            "http://10.0.0.1:1|web|90 %|strip=/a|3/s|10 %|254 ms|262 ms",
            "x/|down|no instance|–|–|–|–",
        ]
    );
}

#[test]
fn the_filter_needs_all_its_words() {
    let services = [service("web", "shop/ strip=/a", &[1]), service("api", "shop/v1", &[2])];
    let listed = |query| rows(&page(&services, query)).len() / 2;
    assert_eq!(["filter=SHOP", "a=b&filter=shop+strip%3D", "filter=0.1:2", "filter=web+v1"].map(listed), [2, 1, 1, 0]);
}

#[test]
fn a_large_table_is_cut_off() {
    let services: Vec<_> =
        (0..1005).map(|number| service(&format!("s{number}"), &format!("/{number}"), &[1])).collect();
    assert!(page(&services, "").to_string().contains(">5 more routes are not shown"));
}

#[test]
fn markup_in_tags_overrides_and_the_filter_is_text() {
    let commands = "route add <i>s /<i>p https://a.test/<i> opts \"redirect=301\"\n<i>junk";
    let overrides = Overrides::parse([("fabio/config/<i>", commands)]);
    let added = ServiceTags::of("<i>s", None, &overrides, None).unwrap();
    let mut page =
        page(&[added, service("bad", "/ <i>", &[]), service("<i>", "/<i> strip=\"><i>", &[1])], "filter=%22%3E%3Ci%3E");
    page.overrides = OverrideList { lines: overrides.lines().to_vec(), problems: overrides.problems.clone() };
    for filter in [page.filter.clone(), String::new()] {
        page.filter = filter;
        let html = page.to_string();
        assert!(!html.contains("<i>") && html.contains("strip=&#34;&#62;&#60;i&#62;"), "{html}");
    }
    assert!(page.to_string().contains("unknown option `&#60;i&#62;`"));
    assert!(rows(&page).iter().any(|row| row.starts_with("override route add &#60;i&#62;s")));
}
