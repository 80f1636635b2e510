//! Generates a task's host name, hosts file and resolver configuration from its group's `network`
//! block. Shared by all drivers that give tasks their own files in `/etc`.

use crate::driver::Launch;
use model::{AllocId, DnsConfig};
use std::fs;
use std::net::IpAddr;

const RESOLV_CONF: &str = "/etc/resolv.conf";
const HOSTS: &str = "/etc/hosts";

/// Standard entries of every hosts file.
pub(crate) const LOCAL_HOSTS: &str = "127.0.0.1 localhost\n::1 localhost ip6-localhost ip6-loopback\n";

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct EtcFiles {
    pub hostname: String,
    pub hosts: String,
    /// `None` for the node's own file.
    pub resolv_conf: Option<String>,
}

impl EtcFiles {
    /// `resolve` replaces `${…}`.
    pub fn of(launch: &Launch<'_>, resolve: &dyn Fn(&str) -> String) -> Self {
        let hostname = requested_hostname(launch, resolve).unwrap_or_else(|| default_hostname(launch.alloc.id));
        // Tasks without an image get the node's own entries, too.
        let hosts = hosts_file(&nodes_hosts(), &hostname, launch.address);
        Self { hosts, resolv_conf: resolv_conf(&group_dns(launch, resolve), launch.resolver), hostname }
    }
}

/// The allocation's short id. Resolvers would read one without letters as an IPv4 address, so that gets the id's next part.
pub(crate) fn default_hostname(id: AllocId) -> String {
    let short = id.short();
    if short.bytes().all(|byte| byte.is_ascii_digit()) { id.to_string()[..13].to_owned() } else { short }
}

/// The node's own hosts file.
pub(crate) fn nodes_hosts() -> String {
    fs::read_to_string(HOSTS).map_or_else(|_| LOCAL_HOSTS.to_owned(), |text| format!("{}\n", text.trim_end()))
}

/// The host name in the group's `network` block, if there is one.
pub(crate) fn requested_hostname(launch: &Launch<'_>, resolve: &dyn Fn(&str) -> String) -> Option<String> {
    let requested = launch.alloc.task_group()?.network.as_ref()?.hostname.as_deref()?;
    Some(resolve(requested)).filter(|name| !name.is_empty())
}

/// The DNS settings of the group, or else of its network. `resolve` replaces `${…}`: many groups use the node as their
/// server, as `${attr.unique.network.ip-address}`.
pub(crate) fn group_dns(launch: &Launch<'_>, resolve: &dyn Fn(&str) -> String) -> DnsConfig {
    let own = launch.alloc.task_group().and_then(|group| group.network.as_ref()?.dns.as_ref());
    let DnsConfig { servers, searches, options } = own.or(launch.dns).cloned().unwrap_or_default();
    let filled = |texts: Vec<String>| texts.iter().map(|text| resolve(text)).collect::<Vec<_>>();
    DnsConfig { servers: filled(servers), searches: filled(searches), options: filled(options) }
}

/// The resolver configuration; `None` if it does not differ from the node's own.
pub(crate) fn resolv_conf(dns: &DnsConfig, resolver: Option<IpAddr>) -> Option<String> {
    let differs = *dns != DnsConfig::default() || resolver.is_some();
    differs.then(|| resolv_conf_over(&fs::read_to_string(RESOLV_CONF).unwrap_or_default(), dns, resolver))
}

/// Combines the group's DNS settings with the node's defaults. If the group has no servers, `resolver` is the only one:
/// with several, C libraries that query them concurrently would bypass the cluster's answers.
fn resolv_conf_over(nodes: &str, dns: &DnsConfig, resolver: Option<IpAddr>) -> String {
    let servers = match (dns.servers.as_slice(), resolver) {
        ([], Some(resolver)) => vec![resolver.to_string()],
        ([], None) => {
            directive_values(nodes, &["nameserver"]).into_iter().flat_map(|line| line.into_iter().take(1)).collect()
        }
        (own, _) => own.to_vec(),
    };
    let mut text: String = servers.iter().map(|server| format!("nameserver {server}\n")).collect();
    // Only the last of these lines counts.
    let searches = directive_values(nodes, &["search", "domain"]).pop().unwrap_or_default();
    let options = directive_values(nodes, &["options"]).concat();
    for (word, own, nodes) in [("search", &dns.searches, &searches), ("options", &dns.options, &options)] {
        let values = if own.is_empty() { nodes } else { own };
        // The root domain by itself means that nothing is searched.
        if !values.is_empty() && values[..] != ["."] {
            text.push_str(&format!("{word} {}\n", values.join(" ")));
        }
    }
    text
}

/// Values of all lines that begin with one of these keywords.
fn directive_values(resolv_conf: &str, words: &[&str]) -> Vec<Vec<String>> {
    let lines = resolv_conf.lines().map(str::split_whitespace);
    let values = lines.filter_map(|mut line| {
        let is_meant = words.contains(&line.next()?);
        is_meant.then(|| line.map(str::to_owned).collect::<Vec<_>>())
    });
    values.filter(|values| !values.is_empty()).collect()
}

/// A hosts file with the allocation's own entry added to `others`.
pub(crate) fn hosts_file(others: &str, hostname: &str, address: Option<IpAddr>) -> String {
    let own = address.unwrap_or(IpAddr::from([127, 0, 1, 1]));
    format!("{}\n{own} {hostname}\n", others.trim_end())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn group_servers_replace_the_cluster_resolver() {
        let texts = |items: &[&str]| items.iter().map(ToString::to_string).collect::<Vec<_>>();
        let overlay = Some(IpAddr::from([10, 64, 0, 1]));
        let own = DnsConfig {
            servers: texts(&["9.9.9.9", "1.1.1.1"]),
            searches: texts(&["a.example", "b.example"]),
            options: texts(&["ndots:2"]),
        };
        let expect = "nameserver 9.9.9.9\nnameserver 1.1.1.1\nsearch a.example b.example\noptions ndots:2\n";
        assert_eq!(resolv_conf_over("search lan\noptions edns0\n", &own, overlay), expect);
        let searching = DnsConfig { searches: texts(&["a.example"]), ..DnsConfig::default() };
        assert_eq!(resolv_conf_over("search lan\n", &searching, overlay), "nameserver 10.64.0.1\nsearch a.example\n");
        assert_eq!(resolv_conf_over("", &DnsConfig::default(), overlay), "nameserver 10.64.0.1\n");
        assert_eq!(resolv_conf(&DnsConfig::default(), None), None);
    }

    #[test]
    fn hosts_file_adds_the_allocation_to_the_nodes_entries() {
        let own = hosts_file("10.0.0.5 db1", "box", Some(IpAddr::from([10, 64, 0, 9])));
        assert_eq!(own, "10.0.0.5 db1\n10.64.0.9 box\n");
    }

    #[test]
    fn no_host_name_is_a_number() {
        let name = |start: &str| default_hostname(format!("{start}-0eed-466b-b8cb-6a21a8cf4282").parse().unwrap());
        assert_eq!([name("5153755a"), name("51537552")], ["5153755a", "51537552-0eed"]);
    }

    #[test]
    fn unset_dns_settings_default_to_the_nodes() {
        let nodes = "# nameserver 1.2.3.4\ndomain old\nsearch lan corp.example\nnameserver 192.168.0.1\nnameserver\tfe80::1%eth0\n\
                     nameserver\noptions ndots:2\noptions edns0\n";
        let rest = "search lan corp.example\noptions ndots:2 edns0\n";
        let generate = |resolver| resolv_conf_over(nodes, &DnsConfig::default(), resolver);
        assert_eq!(generate(Some(IpAddr::from([10, 64, 0, 1]))), format!("nameserver 10.64.0.1\n{rest}"));
        assert_eq!(generate(None), format!("nameserver 192.168.0.1\nnameserver fe80::1%eth0\n{rest}"));
    }
}
