//! Says why a name, port or URL matches nothing, and finds the nearest one that exists.

use model::{EVERY_PORT, RoutedService, RoutingSnapshot, namespace};
use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};

/// The labels that follow a service's name.
const KINDS: [&str; 4] = ["service", "virtual", "connect", "ingress"];
/// Bounds the time of a comparison.
const COMPARED_BYTES_MAX: usize = 128;

pub struct Hints<'a> {
    pub routing: &'a RoutingSnapshot,
    pub domain: &'a str,
    /// Those whose services may be named; `None` for all.
    pub namespaces: Option<&'a BTreeSet<String>>,
}

/// What a name in the cluster's domain asks for.
struct Question<'a> {
    service: &'a str,
    namespace: &'a str,
    /// Whether it has one of the [`KINDS`].
    has_kind: bool,
    /// The labels besides these, such as a tag or a datacenter.
    filters: Vec<&'a str>,
}

impl<'a> Hints<'a> {
    /// False for the names that a search list makes up, and for those of other domains that do not begin with a service.
    pub fn is_meant_for_service(&self, name: &str) -> bool {
        let Some(relative) = self.relative(name) else {
            let is_extended = [self.domain, "consul"].iter().any(|domain| name.contains(&format!(".{domain}.")));
            let is_near = name.split('.').count() <= 2 || name.split('.').nth(1) == Some("service");
            return !is_extended && is_near && self.routing.services.contains_key(first_label(name));
        };
        let question = Question::of(relative);
        let is_other =
            question.filters.iter().any(|label| [self.domain, "consul", "node", "query", "addr"].contains(label));
        !is_other && (question.has_kind || question.filters.is_empty() || !relative.ends_with(".ns"))
    }

    /// The name without the cluster's domain. `None` for a name in another domain.
    pub fn relative<'n>(&self, name: &'n str) -> Option<&'n str> {
        [self.domain, "consul"].into_iter().find_map(|domain| name.strip_suffix(domain)?.strip_suffix('.'))
    }

    /// The service that a name in the cluster's domain asks for.
    pub fn service_named(&self, name: &str) -> Option<&'a RoutedService> {
        let question = Question::of(self.relative(name)?);
        let key = namespace::key(question.namespace, question.service);
        self.services().find(|service| service.name.eq_ignore_ascii_case(&key))
    }

    pub fn service_at(&self, vip: IpAddr) -> Option<&'a RoutedService> {
        self.services().find(|service| service.vip == vip)
    }

    pub fn for_name(&self, name: &str) -> String {
        let Some(question) = self.relative(name).map(Question::of) else {
            return format!(
                "the nameservers do not know this name{}",
                self.nearest_name(first_label(name), namespace::DEFAULT)
            );
        };
        let Some(service) = self.service_named(name) else {
            let place = if question.namespace == namespace::DEFAULT {
                String::new()
            } else {
                format!(" in namespace `{}`", question.namespace)
            };
            return format!(
                "there is no service `{}`{place}{}",
                question.service,
                self.nearest_name(question.service, question.namespace)
            );
        };
        let key = &service.name;
        if !service.instances.iter().any(|instance| instance.is_active()) {
            format!("`{key}` has no healthy instance")
        } else if question.filters.is_empty() {
            format!("`{key}` has healthy instances now; if this goes on, access control hides it from DNS")
        } else if !question.has_kind {
            format!(
                "a name with a tag or datacenter needs the label `service`; the nearest is `{}`",
                self.dns_name(key)
            )
        } else {
            let healthy = service.instances.iter().filter(|instance| instance.is_active());
            let tags = healthy.flat_map(|instance| &instance.tags).map(String::as_str);
            let near = nearest(question.filters[0], tags).map(|tag| format!("; the nearest tag is `{tag}`"));
            format!(
                "no healthy instance of `{key}` has the tag or datacenter `{}`{}",
                question.filters.join("`, `"),
                near.unwrap_or_default()
            )
        }
    }

    /// The cluster answers its own names, so only a Consul behind it can leave one unanswered.
    pub(super) fn for_unanswered_name(&self, name: &str) -> &'static str {
        if self.relative(name).is_some() {
            "the cluster lacks this name, and the Consul of the node's `dns.consul` fails or does not answer"
        } else {
            "the nameservers fail or do not answer; check the job's `dns` block, the node's /etc/resolv.conf, or `dns.recursors`"
        }
    }

    pub fn for_port(&self, address: SocketAddr) -> String {
        let Some(service) = self.service_at(address.ip()) else {
            return "no service that you may read has this address; the caller may have kept an old DNS answer"
                .to_owned();
        };
        let key = &service.name;
        let ports = Self::virtual_ports(service);
        if ports.contains(&address.port()) || ports.contains(&EVERY_PORT) {
            return format!("`{key}` has this port now");
        }
        let listed: Vec<String> = ports.iter().take(8).map(u16::to_string).collect();
        if listed.is_empty() {
            return format!("the virtual address of `{key}` has no port; set `vip_port` in the service's `meta`");
        }
        format!(
            "the virtual address of `{key}` has port {}, not {}; call that, or set `vip_port` in the service's `meta`",
            listed.join(" and "),
            address.port()
        )
    }

    pub fn virtual_ports(service: &RoutedService) -> BTreeSet<u16> {
        let declared = service.ports.iter().map(|declared| declared.port);
        declared.chain(service.instances.iter().filter_map(|instance| instance.vip_port)).collect()
    }

    /// `url` is `host/path`. It is compared with all tags as they are written, so that a mistyped one is found too.
    pub fn for_route(&self, url: &str) -> String {
        let (host, path) = split_url(url);
        let mut best: Option<(usize, &str, &str)> = None;
        for (tag, service) in self.route_tags() {
            let (its_host, its_path) = place_of(tag);
            let compared = &path[..path.floor_char_boundary(its_path.len())];
            let distance = match (its_host, distance(host, its_host)) {
                ("", _) if is_near(compared, its_path) => 1 + distance(compared, its_path),
                (_, 0) => distance(compared, its_path).min(3),
                (_, of_hosts) if !its_host.is_empty() && is_near(host, its_host) => {
                    3 + 4 * of_hosts + distance(compared, its_path).min(3)
                }
                _ => continue,
            };
            if best.is_none_or(|(least, ..)| distance < least) {
                best = Some((distance, tag, service));
            }
        }
        let Some((_, tag, service)) = best else {
            return "no route has this host and path; add a `urlprefix-` tag to its service".to_owned();
        };
        let flaw = if first_word(tag).contains("://") {
            ", which must not have a scheme"
        } else if !tag.starts_with("urlprefix-") {
            ", which must begin with `urlprefix-`"
        } else if !first_word(tag).contains('/') {
            ", which needs a `/` after its host"
        } else {
            ""
        };
        // Other options may hold secrets.
        let condition = if tag.contains(" match_") {
            ", which needs a header or cookie (`match_header`, `match_cookie`)"
        } else {
            ""
        };
        format!("no route matches; the nearest tag is `{}` of `{service}`{flaw}{condition}", first_word(tag))
    }

    pub fn dns_name(&self, key: &str) -> String {
        match namespace::split(key) {
            (namespace::DEFAULT, name) => format!("{name}.{}", self.domain),
            (namespace, name) => format!("{name}.{namespace}.ns.{}", self.domain),
        }
    }

    pub(super) fn name_of(&self, address: SocketAddr) -> String {
        match self.service_at(address.ip()) {
            Some(service) => format!("{}:{}", self.dns_name(&service.name), address.port()),
            None => address.to_string(),
        }
    }

    pub(super) fn has_host_of(&self, url: &str) -> bool {
        let (host, _) = split_url(url);
        !host.is_empty()
            && self.route_tags().iter().any(|(tag, _)| tag.starts_with("urlprefix-") && place_of(tag).0 == host)
    }

    fn services(&self) -> impl Iterator<Item = &'a RoutedService> {
        let all = self.routing.services.values().map(AsRef::as_ref);
        all.filter(|service: &&RoutedService| {
            self.namespaces.is_none_or(|names| names.contains(namespace::split(&service.name).0))
        })
    }

    /// What looks like a route, each with its service.
    fn route_tags(&self) -> BTreeSet<(&'a str, &'a str)> {
        let mut found = BTreeSet::new();
        for service in self.services() {
            for tag in service.instances.iter().flat_map(|instance| &instance.tags).map(|tag| tag.trim()) {
                if tag.starts_with(['u', 'U']) || tag.contains('/') {
                    found.insert((tag, service.name.as_str()));
                }
            }
        }
        found
    }

    /// The end of a sentence, or nothing.
    fn nearest_name(&self, wanted: &str, namespace: &str) -> String {
        let names = self.services().map(|service| (namespace::split(&service.name), &service.name));
        let near = names.filter(|((_, name), _)| is_near(wanted, name));
        let best = near.min_by_key(|((its_namespace, name), _)| (distance(wanted, name), *its_namespace != namespace));
        best.map(|(_, key)| format!("; the nearest is `{}`", self.dns_name(key))).unwrap_or_default()
    }
}

impl<'a> Question<'a> {
    fn of(relative: &'a str) -> Self {
        let mut labels: Vec<&str> = relative.split('.').collect();
        let mut namespace = namespace::DEFAULT;
        if let Some(at @ 2..) = labels.iter().rposition(|label| *label == "ns") {
            labels.remove(at);
            namespace = labels.remove(at - 1);
        }
        let kind = labels.iter().rposition(|label| KINDS.contains(label)).filter(|at| *at > 0);
        if let Some(at) = kind {
            labels.remove(at);
        }
        // In `_web._v1`, the tag comes second.
        let is_rfc_2782 = relative.starts_with('_');
        let service_at = match kind {
            Some(at) if !is_rfc_2782 => at - 1,
            _ => 0,
        };
        let service = labels.remove(service_at);
        let filters =
            labels.into_iter().filter(|label| *label != "_tcp").map(|label| label.trim_start_matches('_')).collect();
        Self { service: service.trim_start_matches('_'), namespace, has_kind: kind.is_some() || is_rfc_2782, filters }
    }
}

/// The host and path that a tag's author has meant.
fn place_of(tag: &str) -> (&str, &str) {
    let word = first_word(tag);
    let is_prefix = |at: &usize| distance(&word[..*at], "urlprefix") <= 2;
    let separator = word.match_indices(['-', '_', '=', ':']).map(|(at, _)| at).take(2).find(is_prefix);
    let place = separator.map_or(word, |at| &word[at + 1..]);
    split_url(place.split_once("://").map_or(place, |(_, rest)| rest))
}

/// Leaves out the port.
fn split_url(url: &str) -> (&str, &str) {
    let (host, path) = url.split_at(url.find('/').unwrap_or(url.len()));
    (host.rsplit_once(':').filter(|(_, port)| !port.ends_with(']')).map_or(host, |(host, _)| host), path)
}

fn nearest<'c>(wanted: &str, candidates: impl Iterator<Item = &'c str>) -> Option<&'c str> {
    candidates
        .filter(|candidate| is_near(wanted, candidate) && !candidate.contains(' '))
        .min_by_key(|candidate| distance(wanted, candidate))
}

fn is_near(one: &str, other: &str) -> bool {
    let shorter = one.len().min(other.len());
    let is_part = shorter >= 3 && (one.contains(other) || other.contains(one));
    let edits_max = (1 + shorter / 6).min(3);
    is_part || (shorter > 1 && one.len().abs_diff(other.len()) <= edits_max && distance(one, other) <= edits_max)
}

fn distance(one: &str, other: &str) -> usize {
    let [one, other] =
        [one, other].map(|text| text[..text.floor_char_boundary(COMPARED_BYTES_MAX)].to_ascii_lowercase());
    strsim::osa_distance(&one, &other)
}

fn first_label(name: &str) -> &str {
    name.split('.').next().unwrap_or(name)
}

fn first_word(tag: &str) -> &str {
    tag.split(' ').next().unwrap_or(tag)
}
