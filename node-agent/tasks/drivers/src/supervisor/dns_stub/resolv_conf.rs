//! Reads and replaces the nameservers of a `resolv.conf`.

use std::net::{Ipv4Addr, SocketAddr};

pub const PATH: &str = "/etc/resolv.conf";
pub const DNS_PORT: u16 = 53;
/// C libraries use no more.
const NAMESERVERS_MAX: usize = 3;

/// `None` if a stub could not reach one of them.
pub fn nameservers(text: &str) -> Option<Vec<SocketAddr>> {
    let mut servers = Vec::new();
    for server in text.lines().filter_map(nameserver_of).take(NAMESERVERS_MAX) {
        let (address, interface) = server.split_once('%').unwrap_or((server, "0"));
        let mut server = SocketAddr::new(address.parse().ok()?, DNS_PORT);
        if let SocketAddr::V6(scoped) = &mut server {
            scoped.set_scope_id(interface.parse().or_else(|_| nix::net::if_::if_nametoindex(interface)).ok()?);
        }
        servers.push(server);
    }
    if servers.is_empty() {
        // The default of resolv.conf(5).
        servers.push((Ipv4Addr::LOCALHOST, DNS_PORT).into());
    }
    Some(servers)
}

/// Scripts search the file for `nameserver`, so the comments do not have that word.
pub fn with_stubs(text: &str, stubs: &[Ipv4Addr]) -> String {
    let mut changed = String::new();
    for stub in stubs {
        changed += &format!("nameserver {stub}\n");
    }
    for line in text.split_inclusive('\n') {
        match nameserver_of(line) {
            Some(_) => changed += &line.replacen("nameserver", "# meshctl forwards other names to", 1),
            None => changed += line,
        }
    }
    changed
}

fn nameserver_of(line: &str) -> Option<&str> {
    line.strip_prefix("nameserver")?.strip_prefix([' ', '\t'])?.split_whitespace().next()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_nameservers_change() {
        let text =
            "#nameserver 10.0.0.9\r\nnameserver\t10.0.0.2\r\nsearch a.test\nnameserver fe80::1%lo\noptions rotate";
        assert_eq!(nameservers(text).unwrap(), ["10.0.0.2:53", "[fe80::1%1]:53"].map(|server| server.parse().unwrap()));
        let stubs = [Ipv4Addr::new(127, 128, 0, 1), Ipv4Addr::new(127, 128, 0, 2)];
        let changed = with_stubs(text, &stubs);
        assert_eq!(nameservers(&changed).unwrap(), stubs.map(|stub| (stub, 53).into()));
        assert!(changed.contains("\nsearch a.test\n") && changed.ends_with("\noptions rotate"));
    }

    #[test]
    fn a_file_without_nameservers_means_localhost() {
        assert_eq!(nameservers("").unwrap(), [(Ipv4Addr::LOCALHOST, 53).into()]);
        assert_eq!(nameservers("nameserver ns.test"), None);
    }
}
