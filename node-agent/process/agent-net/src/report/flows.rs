//! `meshctl route flows`: formats the kernel's table of flows to this node's backends.

use bpf_loader::{Flow, FlowKey, FlowPhase, Ipv6Clients};
use dataplane::{MapImage, Proto};
use nomad_api::routes::{FlowQuery, FlowReport, RouteFlow};
use ordered::{CollectMap, SharedSort};
use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

/// What is needed to recover the original addresses of flows.
pub struct AddressContext<'a> {
    /// The node's address.
    pub node_address: IpAddr,
    pub clients: Ipv6Clients,
    pub surrogates: &'a Surrogates,
}

/// Formats the requested flows.
pub fn report(
    node: &str,
    context: &AddressContext<'_>,
    query: &FlowQuery,
    table: &BTreeMap<FlowKey, Flow>,
) -> FlowReport {
    let mut flows: Vec<(u32, RouteFlow)> = table
        .iter()
        .map(|(key, flow)| (flow.seen, to_route_flow(context, key, flow)))
        .filter(|(_, flow)| matches_query(query, flow))
        .collect();
    flows.shared_sort_by_key(|(seen, _)| std::cmp::Reverse(*seen));
    let matching = flows.len();
    let flows = flows.into_iter().take(query.limit).map(|(_, flow)| flow).collect();
    FlowReport { node: node.to_owned(), matching, flows }
}

fn to_route_flow(context: &AddressContext<'_>, key: &FlowKey, flow: &Flow) -> RouteFlow {
    let own = context.node_address;
    // For an external backend, the node itself is the client of the flow, and the real client is
    // stored as its entry.
    let is_external = v4(key.client) == own;
    // For IPv6 clients the table contains a digest, marked as a multicast address, which no IPv4 client
    // can have. The ports' fields contain parts of it, too, except where the node is the client.
    let client = Some(Ipv4Addr::from(if is_external { flow.entry } else { key.client }));
    let client = client.filter(|client| !client.is_multicast() && !is_surrogate(key.backend.into()));
    let seen = context.clients.get(key).filter(|_| client.is_none());
    let port = |port: u16, unknown| if client.is_some() || is_external { port } else { unknown };
    let entered_here = is_external || flow.entry.is_zero() || v4(flow.entry) == own;
    RouteFlow {
        proto: if key.proto == Proto::Udp.number() { "udp" } else { "tcp" }.to_owned(),
        service: String::new(),
        client: client.map(IpAddr::V4).or(seen.map(|seen| (*seen.client.ip()).into())),
        client_port: flow.original_src_port.get(),
        seen_port: port(key.client_port.get(), seen.map_or(flow.original_src_port.get(), |seen| seen.client.port())),
        original_dst: original(context.surrogates, flow.original_dst.into()),
        original_dst_port: flow.original_dst_port.get(),
        backend: original(context.surrogates, key.backend.into()).unwrap_or(Ipv6Addr::UNSPECIFIED.into()),
        backend_port: port(key.backend_port.get(), seen.map_or(0, |seen| seen.backend_port)),
        entry: (!entered_here).then(|| v4(flow.entry)),
        state: FlowPhase::of(flow).as_str().to_owned(),
        sent: None,
        received: None,
    }
}

/// IPv6 addresses outside the overlay, the node's own and those of external instances, by their surrogates in the maps.
pub type Surrogates = BTreeMap<Ipv4Addr, Ipv6Addr>;

pub fn surrogates(image: &MapImage) -> Surrogates {
    let all = image.external_addrs.iter().chain(&image.external_ipv6);
    all.map(|(stored, address)| ((*stored).into(), (*address).into())).collect_map()
}

/// The original of a stored address. `None` for another node's IPv6 address, and for an instance that is gone.
pub fn original(surrogates: &Surrogates, stored: Ipv4Addr) -> Option<IpAddr> {
    let known = surrogates.get(&stored).map(|address| IpAddr::V6(*address));
    known.or((!is_surrogate(stored)).then_some(IpAddr::V4(stored)))
}

/// IPv6 addresses are stored as surrogates in the reserved IPv4 range (`abi::Ip6::surrogate`).
fn is_surrogate(stored: Ipv4Addr) -> bool {
    stored.octets()[0] >= 240
}

fn v4(address: impl Into<Ipv4Addr>) -> IpAddr {
    IpAddr::V4(address.into())
}

pub fn matches_query(query: &FlowQuery, flow: &RouteFlow) -> bool {
    let is = |wanted: Option<IpAddr>, found| wanted.is_none_or(|wanted| Some(wanted) == found);
    let port = |port: u16| [flow.original_dst_port, flow.backend_port].contains(&port);
    is(query.client, flow.client)
        && is(query.original_dst, flow.original_dst)
        && is(query.backend, Some(flow.backend))
        && query.port.is_none_or(port)
}

#[cfg(test)]
mod tests {
    use super::*;
    use abi::{Be16, Be32};

    fn flow(client: [u8; 4], port: u16, seen: u32, state: u8) -> (FlowKey, Flow) {
        let key = FlowKey {
            client: Be32::from_bytes(client),
            backend: Be32::from_bytes([10, 64, 0, 2]),
            client_port: Be16::new(port),
            backend_port: Be16::new(8080),
            proto: abi::PROTO_TCP,
            pad: [0; 3],
        };
        let original_dst = Be32::from_bytes([10, 43, 0, 1]);
        let original_dst_port = Be16::new(80);
        (
            key,
            Flow {
                original_dst,
                original_dst_port,
                original_src_port: Be16::new(port),
                seen,
                state,
                ..Flow::default()
            },
        )
    }

    fn list(query: &FlowQuery, table: &BTreeMap<FlowKey, Flow>, clients: Ipv6Clients) -> FlowReport {
        let context = AddressContext { node_address: [10, 77, 0, 11].into(), clients, surrogates: &Surrogates::new() };
        report("n1", &context, query, table)
    }

    #[test]
    fn a_snat_flow_reports_the_original_client() {
        let (key, known) = flow([10, 77, 0, 11], 61_000, 1, abi::FLOW_USED);
        let snat = Flow { entry: Be32::from_bytes([192, 0, 2, 1]), original_src_port: Be16::new(5), ..known };
        let query = FlowQuery { limit: 1, ..FlowQuery::default() };
        let report = list(&query, &BTreeMap::from([(key, snat)]), Ipv6Clients::new());
        let reported = &report.flows[0];
        assert_eq!((reported.client, reported.client_port), ("192.0.2.1".parse().ok(), 5));
        assert_eq!((reported.seen_port, reported.entry), (61_000, None));
    }

    #[test]
    fn an_external_backend_and_its_client_are_reported_by_ipv6_address() {
        let external = abi::Ip6::from("2001:db8::9".parse::<IpAddr>().expect("an address"));
        let (key, known) = flow([10, 77, 0, 11], 61_000, 1, abi::FLOW_USED);
        let key = FlowKey { backend: external.surrogate(), ..key };
        let snat = Flow { entry: Be32::from_bytes([1, 2, 3, 4]), original_src_port: Be16::new(5), ..known };
        let client =
            bpf_loader::Ipv6Client { client: "[2001:db8::7]:5".parse().expect("a client"), backend_port: 8080 };
        let image = MapImage { external_ipv6: [(external.surrogate(), external)].into(), ..MapImage::default() };
        let context = AddressContext {
            node_address: [10, 77, 0, 11].into(),
            clients: [(key, client)].into(),
            surrogates: &surrogates(&image),
        };
        let query = FlowQuery { limit: 1, ..FlowQuery::default() };
        let reported = &report("n1", &context, &query, &BTreeMap::from([(key, snat)])).flows[0];
        assert_eq!(
            (reported.client, reported.client_port, reported.seen_port),
            ("2001:db8::7".parse().ok(), 5, 61_000)
        );
        assert_eq!((reported.backend.to_string(), reported.backend_port), ("2001:db8::9".to_owned(), 8080));
        let gone = AddressContext { surrogates: &Surrogates::new(), ..context };
        let reported = &report("n1", &gone, &query, &BTreeMap::from([(key, snat)])).flows[0];
        assert_eq!((reported.backend.to_string(), reported.backend_port), ("::".to_owned(), 8080));
    }

    #[test]
    fn surrogate_addresses_are_never_reported() {
        let edge = abi::Ip6::from("2001:db8::7".parse::<IpAddr>().expect("an address"));
        let (key, flow) = flow([192, 0, 2, 1], 1, 1, abi::FLOW_USED);
        let flow = Flow { original_dst: edge.surrogate(), entry: Be32::from_bytes([10, 77, 0, 12]), ..flow };
        assert_eq!(original(&Surrogates::new(), flow.original_dst.into()), None);
        let own = MapImage { external_addrs: [(edge.surrogate(), edge)].into(), ..MapImage::default() };
        assert_eq!(original(&surrogates(&own), flow.original_dst.into()), "2001:db8::7".parse().ok());
        let query = FlowQuery { limit: 1, ..FlowQuery::default() };
        let reported = list(&query, &BTreeMap::from([(key, flow)]), Ipv6Clients::new());
        assert_eq!((reported.flows[0].original_dst, reported.flows[0].entry), (None, "10.77.0.12".parse().ok()));
    }

    #[test]
    fn flows_are_filtered_and_sorted_newest_first() {
        let open = abi::FLOW_USED | abi::FLOW_CONFIRMED;
        let table = BTreeMap::from([
            flow([192, 0, 2, 1], 1, 5, open),
            flow([192, 0, 2, 2], 2, 9, open | abi::FLOW_FIN_REPLY),
            flow([192, 0, 2, 2], 3, 7, abi::FLOW_USED | abi::FLOW_RST),
        ]);
        let run = |query: FlowQuery| list(&query, &table, Ipv6Clients::new());
        let all = run(FlowQuery { limit: 2, ..FlowQuery::default() });
        let reported: Vec<_> = all.flows.iter().map(|flow| (flow.client_port, flow.state.as_str())).collect();
        assert_eq!((all.matching, reported), (3, vec![(2, "closing"), (3, "closed")]));
        let client = "192.0.2.1".parse().ok();
        let one = run(FlowQuery { client, limit: 9, ..FlowQuery::default() });
        assert_eq!((one.matching, one.flows[0].state.as_str()), (1, "open"));
        assert_eq!(run(FlowQuery { port: Some(81), ..FlowQuery::default() }).matching, 0);
    }

    #[test]
    fn an_ipv6_client_is_named_where_it_is_known() {
        let (key, flow) = flow([230, 1, 2, 3], 7, 1, abi::FLOW_USED);
        let seen = "[2001:db8::1]:40000".parse().expect("an address");
        let table = BTreeMap::from([(key, flow)]);
        let clients = Ipv6Clients::from([(key, bpf_loader::Ipv6Client { client: seen, backend_port: 8080 })]);
        let query = FlowQuery { client: Some((*seen.ip()).into()), limit: 9, ..FlowQuery::default() };
        let known = list(&query, &table, clients);
        let client = known.flows[0].client;
        let ports = (known.flows[0].seen_port, known.flows[0].backend_port);
        assert_eq!((client, ports), (query.client, (40_000, 8080)));
        assert_eq!(list(&query, &table, Ipv6Clients::new()).matching, 0);
    }
}
