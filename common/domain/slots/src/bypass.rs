//! A kernel port, to which a load balancer's hand-written rule may lead, knows nothing of HTTP routes' guards.

use route_tags::{Access, Route, edge};

/// A sentence about the first kernel port among a service's tags that lets clients past the guard of one of its routes.
pub fn guard_bypass(tags: &[String]) -> Option<String> {
    let is_guarded = |route: &Route| {
        !route.is_passthrough
            && route.rules.as_ref().is_ok_and(|rules| rules.auth.is_some() || rules.access != Access::Any)
    };
    let guarded = tags.iter().filter_map(|tag| Route::parse(tag)?.ok()).find(is_guarded)?;
    let mut ports = tags.iter().filter_map(|tag| edge::parse(tag)?.ok()).map(|route| route.port);
    let port = ports.find(|port| port.proto == edge::Proto::Tcp)?.port;
    Some(format!(
        "requests at kernel port {port} bypass the `auth`, `allow` or `deny` of route {}; remove the port, unless only \
         clients that need no guard can reach it",
        guarded.name()
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_kernel_port_beside_a_guard_is_reported() {
        let check =
            |tags: &[&str]| guard_bypass(&tags.iter().map(|tag| format!("urlprefix-{tag}")).collect::<Vec<_>>());
        assert!(check(&["/", "/admin auth=staff", ":80 proto=tcp"]).unwrap().contains("port 80 bypass"));
        assert!(check(&["/admin deny=ip:10.0.0.0/8", ":80 proto=tcp"]).unwrap().contains("route /admin;"));
        assert_eq!(check(&["/", ":80 proto=tcp"]), None);
        assert_eq!(check(&["/admin auth=staff", ":53 proto=udp"]), None);
    }
}
