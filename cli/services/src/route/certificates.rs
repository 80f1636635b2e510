//! The certificates of the node's ingress in the output of `meshctl route`.

use cli_base::output::{columns, row, time};
use nomad_api::routes::{RouteCertificate, RouteReport};
use usertext::escape::single_line;

/// Further hosts of a certificate are counted; the JSON has them all.
const HOSTS_SHOWN_MAX: usize = 4;

/// Keeps the certificates for the hosts of the report's services, and the problems of whole sources.
pub fn retain_for_services(report: &mut RouteReport) {
    let routes = report.services.iter().flat_map(|service| &service.http);
    let hosts: Vec<&str> = routes.filter_map(|route| route.route.split([':', '/']).next()).collect();
    let is_routed = |name: &String| hosts.iter().any(|host| covers(name, host) || covers(host, name));
    report.certificates.retain(|one| one.name.is_empty() || is_routed(&one.name) || one.hosts.iter().any(is_routed));
}

fn covers(name: &str, host: &str) -> bool {
    name == host || host.split_once('.').is_some_and(|(_, parent)| name.strip_prefix("*.") == Some(parent))
}

/// `None` if there are no certificates.
pub fn render(certificates: &[RouteCertificate]) -> Option<String> {
    let mut rows = vec![row(["Certificate", "Source", "Namespace", "Hosts", "Expires"])];
    rows.extend(certificates.iter().filter(|one| !one.name.is_empty()).map(|one| {
        let expires = one.expires_at.map_or("<none>".to_owned(), |at| time(at.saturating_mul(1_000_000_000)));
        row([&one.name, &one.source, &one.namespace, &hosts(&one.hosts), &expires])
    }));
    let mut lines = vec![columns(&rows)];
    for RouteCertificate { source, name, problems, .. } in certificates {
        let subject = if name.is_empty() { source.clone() } else { format!("{source} {name}") };
        lines.extend(problems.iter().map(|problem| single_line(&format!("problem: {subject}: {problem}")).to_string()));
    }
    (!certificates.is_empty()).then(|| lines.join("\n"))
}

fn hosts(hosts: &[String]) -> String {
    match hosts.split_at_checked(HOSTS_SHOWN_MAX) {
        Some((shown, rest)) if !rest.is_empty() => format!("{} and {} more", shown.join(","), rest.len()),
        _ if hosts.is_empty() => "<none>".to_owned(),
        _ => hosts.join(","),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use nomad_api::routes::{HttpRoute, RouteService};

    #[test]
    fn a_service_is_shown_with_the_certificates_of_its_hosts() {
        let certificate = |name: &str, hosts: &[&str], problems: &[&str]| RouteCertificate {
            source: "acme".to_owned(),
            name: name.to_owned(),
            hosts: hosts.iter().map(ToString::to_string).collect(),
            problems: problems.iter().map(ToString::to_string).collect(),
            ..RouteCertificate::default()
        };
        let http = vec![HttpRoute { route: "shop.a.test:443/cart".to_owned(), ..HttpRoute::default() }];
        let mut report = RouteReport {
            services: vec![RouteService { http, ..RouteService::default() }],
            certificates: vec![
                certificate("wide", &["*.a.test"], &[]),
                certificate("other", &["b.test"], &[]),
                certificate("shop.a.test", &[], &["validation failed"]),
                certificate("", &[], &["no place"]),
            ],
            ..RouteReport::default()
        };
        retain_for_services(&mut report);
        let text = render(&report.certificates).unwrap();
        assert!(text.contains("*.a.test") && !text.contains("b.test"), "{text}");
        assert!(text.ends_with("problem: acme shop.a.test: validation failed\nproblem: acme: no place"), "{text}");
        assert_eq!(render(&[]), None);
    }
}
