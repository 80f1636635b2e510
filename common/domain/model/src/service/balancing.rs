//! How clients of a service are distributed over its instances, configured in the service's meta.
//!
//! | key | value | means |
//! |---|---|---|
//! | `mesh.zone` | `prefer` | new connections stay in the zone where they come in, if an instance there takes them |
//! | `mesh.zone_spill` | 0 to 100 | percentage of them that goes to other zones anyway |
//! | `mesh.node` | `prefer` | they stay on the node where they come in, up to the fair share of its instances |
//! | `mesh.slow_start` | a duration | time in which a new instance's share of connections grows to its weight |
//! | `mesh.families` | `ipv4`, `ipv6` | the only address family that the instances listen on and names resolve to |
//! | `mesh.mode` | `via-entry`, `direct` | replies go through the node where the connection came in, or straight back |
//! | `mesh.affinity` | a duration | for this long, new connections of a client go to the instance of its last one |
//! | `mesh.allow` | addresses and ranges | only these clients are accepted |
//! | `mesh.intentions` | `enforce`, `off` | intentions apply to every connection, not only to those through the service mesh |
//! | `mesh.sockets` | `on`, `off` | allocations' traffic is balanced per connection, as sockets connect, or per packet |
//!
//! The keys of [`ConnectionPolicy`], [`RegionPolicy`] and [`egress`] have the same prefix, and are validated here.

use crate::service::connect::{ConnectMode, ProxyProtocol};
use crate::service::connection_policy::ConnectionPolicy;
use crate::service::egress;
use crate::service::region_policy::RegionPolicy;
use crate::validation::{self, ValidationError};
use ipnet::IpNet;
use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::Duration;

#[derive(Clone, Debug, PartialEq, Eq, Default)]
pub struct Balancing {
    /// Percentage of new connections that leaves a zone with instances of its own. `None`: zones are ignored.
    pub zone_spill: Option<u8>,
    /// Zero: a new instance gets its whole share at once.
    pub slow_start: Duration,
    pub families: Families,
    /// Replies go from the backend's node straight to the client.
    pub direct: bool,
    /// Zero: no affinity.
    pub affinity: Duration,
    /// Allowed clients, sorted and without duplicates. Empty: everybody.
    pub allow: Vec<IpNet>,
    /// Balance allocations' connections packet by packet instead of redirecting their sockets.
    pub per_packet: bool,
    /// From the service's `connect` block, not from its meta.
    pub connect: ConnectMode,
    /// What the service's `proxy { config }` declares.
    pub protocol: Option<ProxyProtocol>,
    /// The instance has not passed its checks yet; see [`crate::RoutedService::deciding_instances`].
    pub is_starting: bool,
    /// The instance is a canary that has not been promoted; see [`crate::RoutedService::balancing`].
    pub is_canary: bool,
    /// See [`crate::Allocation::has_static_port`].
    pub has_static_port: bool,
    /// The instance accepts UDP and has no check, and no socket has been seen at its port yet.
    pub is_unbound: bool,
    /// A UDP socket has been seen at the instance's port.
    pub has_udp_socket: bool,
    /// See [`crate::Findings::keep_alive_ports`].
    pub keeps_idle_connections: bool,
    /// The port at the node's address that leads to the instance, if the catalog shows it at another address.
    pub hidden_host_port: Option<u16>,
}

/// The address families that a service's instances listen on.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Default)]
pub enum Families {
    #[default]
    Both,
    Ipv4,
    Ipv6,
}

impl Families {
    pub fn has_ipv4(self) -> bool {
        self != Self::Ipv6
    }

    pub fn has_ipv6(self) -> bool {
        self != Self::Ipv4
    }

    /// The family of an address. Only clients of that family can be forwarded to it.
    pub fn of_address(address: IpAddr) -> Self {
        if address.is_ipv4() { Self::Ipv4 } else { Self::Ipv6 }
    }

    /// The families that appear in a list of ranges. An empty list means both.
    fn of(ranges: &[IpNet]) -> Self {
        let has = |ipv4: bool| ranges.iter().any(|range| range.addr().is_ipv4() == ipv4);
        match (has(true), has(false)) {
            (true, false) => Self::Ipv4,
            (false, true) => Self::Ipv6,
            _ => Self::Both,
        }
    }

    /// The families that at least one of two instances accepts.
    pub fn merge(self, other: Self) -> Self {
        if self == other { self } else { Self::Both }
    }
}

pub(crate) const PREFIX: &str = "mesh.";
const ZONE: &str = "zone";
const ZONE_SPILL: &str = "zone_spill";
const NODE: &str = "node";
const SLOW_START: &str = "slow_start";
const FAMILIES: &str = "families";
const MODE: &str = "mode";
const AFFINITY: &str = "affinity";
const ALLOW: &str = "allow";
const SOCKETS: &str = "sockets";
/// In the `meta` of a group.
pub const SOCKETS_KEY: &str = "mesh.sockets";
const INTENTIONS: &str = "intentions";
const REGISTERED: &str = "registered";
const EGRESS: &str = "egress";
const FAILOVER: &str = "failover";
const REGIONS: &str = "regions";

/// The longest slow start. A longer one is probably a mistake, because the instance's share would hardly grow.
const SLOW_START_MAX: Duration = Duration::from_secs(3600);
/// The longest affinity. A client that must stay with one instance for longer needs shared session state instead.
const AFFINITY_MAX: Duration = Duration::from_secs(24 * 3600);
const AFFINITY_MIN: Duration = Duration::from_secs(1);

/// Checks whether a program may register itself at a node as a further instance of a service, and so get a share of its
/// traffic. `is_held`: a job keeps the service while it has no instance.
///
/// A service that has such instances goes on taking them, as it must while its jobs move over from another scheduler.
pub fn check_registration<'a>(
    service: &str,
    instances: impl IntoIterator<Item = &'a crate::Instance>,
    is_held: bool,
) -> Result<(), ValidationError> {
    let key = format!("{PREFIX}{REGISTERED}");
    let mut is_of_job = is_held;
    for instance in instances {
        if instance.is_registered() || instance.meta.get(&key).is_some_and(|value| value.trim() == "allow") {
            return Ok(());
        }
        is_of_job = true;
    }
    if is_of_job {
        return validation::invalid(format!(
            "service `{service}` belongs to a job; choose another name, or set `\"{key}\" = \"allow\"` in the `meta` of the \
             job's service"
        ));
    }
    Ok(())
}

impl Balancing {
    /// Parses the meta keys that start with `mesh.`. Unknown keys are errors.
    pub fn parse(meta: &BTreeMap<String, String>) -> Result<Self, ValidationError> {
        let mut balancing = Self::default();
        let mut prefers = false;
        let mut spill = None;
        for (key, value) in meta.iter().filter_map(|(key, value)| Some((key.strip_prefix(PREFIX)?, value.trim()))) {
            let invalid = |what: &str| validation::invalid(format!("invalid {PREFIX}{key} `{value}`: {what}"));
            match (key, value) {
                (ZONE, "prefer") => prefers = true,
                // See `prefers_node`.
                (NODE, "prefer") => {}
                (ZONE | NODE, _) => return invalid("expected \"prefer\""),
                (ZONE_SPILL, _) => match value.parse() {
                    Ok(percent @ 0..=100) => spill = Some(percent),
                    _ => return invalid("expected a percentage from 0 to 100"),
                },
                (SLOW_START, _) => match duration(value) {
                    Some(time) if time <= SLOW_START_MAX => balancing.slow_start = time,
                    _ => return invalid("expected a duration of up to 1h, such as \"30s\""),
                },
                (FAMILIES, "ipv4") => balancing.families = Families::Ipv4,
                (FAMILIES, "ipv6") => balancing.families = Families::Ipv6,
                (FAMILIES, _) => return invalid("expected \"ipv4\" or \"ipv6\"; omit it for both"),
                (MODE, "via-entry") => {}
                (MODE, "direct") => balancing.direct = true,
                (MODE, _) => return invalid("expected \"via-entry\" or \"direct\""),
                (AFFINITY, _) => match duration(value) {
                    Some(time) if (AFFINITY_MIN..=AFFINITY_MAX).contains(&time) => balancing.affinity = time,
                    _ => return invalid("expected a duration from 1s to 24h, such as \"10m\""),
                },
                (ALLOW, _) => match ranges(value) {
                    Ok(ranges) => balancing.allow = ranges,
                    Err(text) => {
                        return validation::invalid(format!(
                            "invalid {PREFIX}{key} `{text}`: expected addresses or ranges, such as \"10.0.0.0/8, \
                             2001:db8::/32\""
                        ));
                    }
                },
                (SOCKETS, "on") => {}
                (SOCKETS, "off") => balancing.per_packet = true,
                (SOCKETS, _) => return invalid("expected \"on\" or \"off\""),
                // This key does not affect load balancing; see `enforces_intentions`.
                (INTENTIONS, "enforce" | "off") => {}
                (INTENTIONS, _) => return invalid("expected \"enforce\" or \"off\""),
                // See `check_registration`.
                (REGISTERED, "allow") => {}
                (REGISTERED, _) => return invalid("expected \"allow\""),
                (EGRESS, _) => egress::check_meta(meta)?,
                (FAILOVER | REGIONS, _) => {
                    RegionPolicy::parse(meta)?;
                }
                _ if ConnectionPolicy::KEYS.contains(&key) => {
                    if let Err(error) = ConnectionPolicy::default().with(key, value) {
                        return validation::invalid(format!("{PREFIX}{key}: invalid value `{value}`: {error}"));
                    }
                }
                _ => {
                    let keys =
                        [ZONE, ZONE_SPILL, NODE, SLOW_START, FAMILIES, MODE, AFFINITY, ALLOW, SOCKETS, INTENTIONS];
                    let keys =
                        keys.into_iter().chain(ConnectionPolicy::KEYS).chain([EGRESS, FAILOVER, REGIONS, REGISTERED]);
                    let keys = keys.map(|key| format!("{PREFIX}{key}"));
                    let keys = keys.collect::<Vec<_>>().join(", ");
                    return validation::invalid(format!("unknown key {PREFIX}{key}: expected one of {keys}"));
                }
            }
        }
        if prefers_node(meta) && !balancing.affinity.is_zero() {
            return validation::invalid(format!(
                "{PREFIX}{NODE} conflicts with {PREFIX}{AFFINITY}, for which all nodes must choose alike; remove one"
            ));
        }
        // An allow list with ranges of only one family also excludes the other family.
        let families = match (balancing.families, Families::of(&balancing.allow)) {
            (Families::Both, listed) => listed,
            (requested, listed) if listed == requested || listed == Families::Both => requested,
            _ => {
                return validation::invalid(format!(
                    "{PREFIX}{ALLOW} has no range of the family in {PREFIX}{FAMILIES}"
                ));
            }
        };
        match (prefers, spill) {
            (false, Some(_)) => {
                validation::invalid(format!("{PREFIX}{ZONE_SPILL} requires {PREFIX}{ZONE} = \"prefer\""))
            }
            (prefers, spill) => Ok(Self { zone_spill: prefers.then(|| spill.unwrap_or(0)), families, ..balancing }),
        }
    }

    /// Combines the settings of instances that were registered with different ones, as during a deployment: the
    /// largest spill, the longest times, and the clients on either allow list. An empty allow list adds nobody
    /// here.
    pub fn merge(self, other: Self) -> Self {
        let mut allow = [self.allow, other.allow].concat();
        allow.sort_unstable();
        allow.dedup();
        Self {
            zone_spill: self.zone_spill.max(other.zone_spill),
            slow_start: self.slow_start.max(other.slow_start),
            families: self.families.merge(other.families),
            direct: self.direct || other.direct,
            affinity: self.affinity.max(other.affinity),
            allow,
            per_packet: self.per_packet || other.per_packet,
            connect: self.connect,
            protocol: self.protocol.or(other.protocol),
            is_starting: self.is_starting && other.is_starting,
            is_canary: self.is_canary && other.is_canary,
            has_static_port: self.has_static_port && other.has_static_port,
            is_unbound: self.is_unbound && other.is_unbound,
            has_udp_socket: self.has_udp_socket || other.has_udp_socket,
            keeps_idle_connections: self.keeps_idle_connections && other.keeps_idle_connections,
            hidden_host_port: None,
        }
    }
}

/// Whether a service's meta asks that nodes keep new connections for their own instances.
pub fn prefers_node(meta: &BTreeMap<String, String>) -> bool {
    meta.keys().any(|key| key.strip_prefix(PREFIX) == Some(NODE))
}

/// Whether a service's meta asks that intentions apply to all of its connections.
pub fn enforces_intentions(meta: &BTreeMap<String, String>) -> bool {
    meta.iter().any(|(key, value)| key.strip_prefix(PREFIX) == Some(INTENTIONS) && value.trim() == "enforce")
}

/// The clients that a service's meta names in `mesh.allow`, even if other settings refer to the node's attributes,
/// which only the servers resolve.
pub fn allowed_clients(meta: &BTreeMap<String, String>) -> Vec<IpNet> {
    let named = meta.iter().filter(|(key, _)| key.strip_prefix(PREFIX) == Some(ALLOW));
    named.flat_map(|(_, value)| ranges(value.trim()).unwrap_or_default()).collect()
}

/// Whether a group's meta disables socket redirection for its tasks, so that their packets to services are
/// balanced one by one.
pub fn socket_lb_disabled(meta: &BTreeMap<String, String>) -> Result<bool, ValidationError> {
    match meta.get(SOCKETS_KEY).map(|value| value.trim()) {
        None | Some("on") => Ok(false),
        Some("off") => Ok(true),
        Some(value) => validation::invalid(format!("invalid {SOCKETS_KEY} `{value}`: expected \"on\" or \"off\"")),
    }
}

/// Parses a Go duration that is a whole number with one unit. Servers derive replicated state from these settings, so
/// accepting further forms would need a new feature level.
fn duration(text: &str) -> Option<Duration> {
    let unit = text.trim_start_matches(|c: char| c.is_ascii_digit());
    scalar::go_duration(text).ok().filter(|_| matches!(unit, "ms" | "s" | "m" | "h"))
}

/// Parses a comma-separated list; the error is the invalid part. An empty list is an error, because it would
/// allow everybody.
fn ranges(text: &str) -> Result<Vec<IpNet>, &str> {
    let range = |text: &str| text.parse().ok().or_else(|| text.parse::<IpAddr>().ok().map(IpNet::from));
    let named = text.split(',').map(str::trim);
    let mut ranges = named.map(|text| range(text).map(canonical).ok_or(text)).collect::<Result<Vec<_>, _>>()?;
    ranges.sort_unstable();
    ranges.dedup();
    Ok(ranges)
}

/// Without host bits, and as IPv4 if it is written like `::ffff:10.0.0.1`, as programs with an IPv6 socket log their clients.
fn canonical(range: IpNet) -> IpNet {
    let range = range.trunc();
    match range.addr().to_canonical() {
        address @ IpAddr::V4(_) if range.addr().is_ipv6() => IpNet::new_assert(address, range.prefix_len() - 96),
        _ => range,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(pairs: &[(&str, &str)]) -> Result<Balancing, ValidationError> {
        Balancing::parse(&pairs.iter().map(|(key, value)| ((*key).to_owned(), (*value).to_owned())).collect())
    }

    #[test]
    fn known_keys_are_parsed_and_others_ignored() {
        assert_eq!(parse(&[("vip_port", "80"), ("mesh", "x")]), Ok(Balancing::default()));
        let requested = [("mesh.zone", "prefer"), ("mesh.zone_spill", "20"), ("mesh.slow_start", "30s")];
        let expected = Balancing { zone_spill: Some(20), slow_start: Duration::from_secs(30), ..Balancing::default() };
        assert_eq!(parse(&requested), Ok(expected));
        assert_eq!(parse(&[("mesh.zone", "prefer")]).map(|balancing| balancing.zone_spill), Ok(Some(0)));
        assert_eq!(parse(&[("mesh.mode", "via-entry")]), Ok(Balancing::default()));
        assert_eq!(parse(&[("mesh.families", "ipv4")]).map(|balancing| balancing.families), Ok(Families::Ipv4));
        let requested =
            [("mesh.mode", "direct"), ("mesh.affinity", "2h"), ("mesh.allow", "192.0.2.7, 10.1.2.3/8,10.0.0.0/8")];
        let allow = ["10.0.0.0/8", "192.0.2.7/32"].map(|range| range.parse().expect("a range")).to_vec();
        let direct = true;
        let affinity = Duration::from_secs(7200);
        let families = Families::Ipv4;
        let expected = Balancing { direct, affinity, allow, families, ..Balancing::default() };
        assert_eq!(parse(&requested), Ok(expected));
    }

    #[test]
    fn durations_are_an_integer_with_one_unit() {
        let read = ["0s", "1500ms", "007s", "10m", "24h"].map(duration);
        assert_eq!(read, [0, 1500, 7000, 600_000, 86_400_000].map(Duration::from_millis).map(Some));
        for text in ["", "0", "s", "+1s", "1.5s", "1m30s", "1000us", "1d", "1 s", "99999999999999999999h"] {
            assert_eq!(duration(text), None, "{text}");
        }
    }

    #[test]
    fn an_allow_list_restricts_address_families() {
        let families = |pairs: &[(&str, &str)]| parse(pairs).map(|balancing| balancing.families);
        assert_eq!(families(&[("mesh.allow", "2001:db8::1")]), Ok(Families::Ipv6));
        assert_eq!(ranges("::ffff:10.0.0.100, ::ffff:10.1.0.0/112"), ranges("10.0.0.100, 10.1.0.0/16"));
        assert_eq!(families(&[("mesh.allow", "10.0.0.0/8, 2001:db8::/32")]), Ok(Families::Both));
        let both = [("mesh.allow", "10.0.0.0/8, 2001:db8::/32"), ("mesh.families", "ipv6")];
        assert_eq!(families(&both), Ok(Families::Ipv6));
    }

    #[test]
    fn a_service_accepts_what_any_of_its_instances_does() {
        let of = |families| Balancing { families, ..Balancing::default() };
        let merged = |a, b| of(a).merge(of(b)).families;
        assert_eq!(merged(Families::Both, Families::Ipv4), Families::Both);
        assert_eq!(merged(Families::Ipv6, Families::Ipv6), Families::Ipv6);
        assert_eq!(merged(Families::Ipv4, Families::Ipv6), Families::Both);
    }

    #[test]
    fn errors_name_the_invalid_key() {
        for (key, value) in [
            ("mesh.mode", "dsr"),
            ("mesh.zone", "only"),
            ("mesh.families", "ipx"),
            ("mesh.zone_spill", "20"),
            ("mesh.slow_start", "soon"),
            ("mesh.slow_start", "61m"),
            ("mesh.affinity", "client"),
            ("mesh.affinity", "25h"),
            ("mesh.allow", ""),
            ("mesh.allow", "10.0.0.0/8,"),
            ("mesh.allow", "10.0.0.0/33"),
            ("mesh.allow", "2001:db8::/129"),
            ("mesh.allow", "office"),
            ("mesh.node", "only"),
            ("mesh.sockets", "no"),
            ("mesh.intentions", "allow"),
            ("mesh.failover", "eu,,us"),
            ("mesh.failover", "eu, eu"),
            ("mesh.regions", "local=90, eu"),
            ("mesh.regions", "local=0"),
            ("mesh.regions", "local=10001"),
            ("mesh.colour", "red"),
        ] {
            let error = parse(&[(key, value)]).expect_err(value);
            assert!(error.as_str().contains(key), "{error}");
        }
        assert!(parse(&[("mesh.node", "prefer"), ("mesh.affinity", "1m")]).is_err());
        assert!(parse(&[("mesh.zone", "prefer"), ("mesh.zone_spill", "101")]).is_err());
        assert!(parse(&[("mesh.allow", "10.0.0.0/8"), ("mesh.families", "ipv6")]).is_err());
        assert!(parse(&[("mesh.allow", "2001:db8::/32"), ("mesh.families", "ipv4")]).is_err());
    }

    #[test]
    fn group_meta_switches_socket_balancing() {
        let of = |key: &str, value: &str| socket_lb_disabled(&BTreeMap::from([(key.to_owned(), value.to_owned())]));
        assert_eq!(
            (of("mesh.sockets", "off"), of("mesh.sockets", "on"), of("team", "off")),
            (Ok(true), Ok(false), Ok(false))
        );
        assert!(of("mesh.sockets", "none").is_err());
        assert_eq!(parse(&[("mesh.sockets", "off")]).map(|balancing| balancing.per_packet), Ok(true));
    }

    #[test]
    fn merged_allow_lists_are_a_union() {
        let of = |allow: &str| parse(&[("mesh.allow", allow)]).expect("ranges");
        assert_eq!(of("10.0.0.0/8").merge(of("192.0.2.0/24, 10.0.0.0/8")), of("10.0.0.0/8, 192.0.2.0/24"));
        let allowed = of("10.0.0.0/8").merge(Balancing::default()).allow;
        assert_eq!(allowed, of("10.0.0.0/8").allow, "an empty list must not widen the other");
    }
}
