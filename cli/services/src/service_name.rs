//! The service that a user means by a name, which may be one of its names in DNS.

use model::namespace;

const DOMAINS: [&str; 2] = ["cluster", "consul"];
/// The labels that follow a service's name, and say what to look up about it.
const BRANCHES: [&str; 4] = ["service", "virtual", "connect", "ingress"];
/// The labels that say what the one before them is.
const QUALIFIERS: [&str; 3] = ["ns", "dc", "ap"];

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ServiceName {
    pub name: String,
    /// `None` if the text does not say.
    pub namespace: Option<String>,
}

impl ServiceName {
    /// The readings of a text, the likeliest first. A service's own name may contain dots.
    pub fn readings(text: &str) -> Vec<Self> {
        let (namespace, name) = namespace::split(text);
        let literal = Self { name: name.to_owned(), namespace: (name != text).then(|| namespace.to_owned()) };
        let last = text.trim_end_matches('.').rsplit('.').next().unwrap_or_default().to_lowercase();
        match Self::in_dns(text) {
            Some(dns) if DOMAINS.contains(&&*last) || text.split('.').count() > 2 => vec![dns, literal],
            dns => [literal].into_iter().chain(dns).collect(),
        }
    }

    pub fn likeliest(text: &str) -> Self {
        Self::readings(text).swap_remove(0)
    }

    /// The service of a DNS name in any domain, in the forms of docs/reference/dns.md.
    pub fn in_dns(text: &str) -> Option<Self> {
        let text = text.trim_end_matches('.').to_lowercase();
        let labels: Vec<&str> = text.split('.').collect();
        let branch = labels.iter().skip(1).position(|label| BRANCHES.contains(label)).map(|at| at + 1);
        let (name, scope) = match (branch, labels.as_slice()) {
            (_, [first, second, rest @ ..]) if second.starts_with('_') => {
                (first.strip_prefix('_')?, rest.strip_prefix(&["service"]).unwrap_or(rest))
            }
            (Some(at), _) => (labels[at - 1], &labels[at + 1..]),
            (None, [name, _] | [name, _, "ns" | "ap", ..]) => (*name, &labels[1..]),
            _ => return None,
        };
        let namespace = match scope {
            _ if scope.contains(&"query") || name.is_empty() => return None,
            // Consul's older notation.
            [namespace, datacenter, _] if !QUALIFIERS.contains(datacenter) => Some(*namespace),
            _ => scope.windows(2).find(|pair| pair[1] == "ns").map(|pair| pair[0]),
        };
        Some(Self { name: name.to_owned(), namespace: Some(namespace.unwrap_or(namespace::DEFAULT).to_owned()) })
    }

    /// As Consul's API and nodes name the service. `fallback` is the namespace if the name has none.
    pub fn key(&self, fallback: Option<&str>) -> String {
        let namespace = self.namespace.as_deref().or(fallback.filter(|name| *name != "*"));
        namespace::key(namespace.unwrap_or_default(), &self.name).into_owned()
    }
}

/// Whether the host is in one of the cluster's own domains.
pub fn is_internal(host: &str) -> bool {
    host.rsplit_once('.').is_some_and(|(_, domain)| DOMAINS.contains(&domain))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn keys(text: &str) -> Vec<String> {
        ServiceName::readings(text).iter().map(|reading| reading.key(Some("flag"))).collect()
    }

    #[test]
    fn every_dns_form_leads_to_its_service() {
        for (text, key) in [
            ("web.cluster", "web"),
            ("Web.Cluster.", "web"),
            ("web.service.consul", "web"),
            ("web.virtual.cluster", "web"),
            ("v1.2.web.service.dc1.consul", "web"),
            ("_web._tcp.service.cluster", "web"),
            ("_web._v1.consul", "web"),
            ("web.connect.corp", "web"),
            ("web.service.dc1.dc.consul", "web"),
            ("web.dev.ns.cluster", "web@dev"),
            ("web.service.dc1.dc.dev.ns.cluster", "web@dev"),
            ("_web._tcp.service.dev.ns.cluster", "web@dev"),
            ("web.service.dev.dc1.consul", "web@dev"),
            ("service.service.cluster", "service"),
        ] {
            assert_eq!(keys(text)[0], key, "{text}");
        }
    }

    #[test]
    fn other_names_are_taken_as_they_are() {
        assert_eq!(keys("web"), ["web@flag"]);
        assert_eq!(keys("web@dev"), ["web@dev"]);
        assert_eq!(keys("api.v2"), ["api.v2@flag", "api"]);
        for text in ["www.example.org", "n1.node.cluster", "_db._tcp.query.consul", "10.0.0.1", "", ".", "_._"] {
            assert_eq!(ServiceName::in_dns(text), None, "{text}");
        }
    }
}
