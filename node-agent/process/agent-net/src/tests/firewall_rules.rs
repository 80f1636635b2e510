//! Compares the evaluation of generated firewalls with what the kernel does with them, for a program of the machine.

use super::{sh, within};
use port_access::{Destination, Ruleset};
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;
use socket2::{Domain, Socket, Type};
use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr, TcpListener, UdpSocket};
use std::path::{Path, PathBuf};
use std::time::Duration;
use wait::{Limit, try_wait_for};

const PORTS: [u16; 6] = [22, 80, 81, 443, 5432, 30_000];
const CLIENTS: [&str; 7] = ["10.1.0.2", "10.1.0.3", "10.1.0.130", "10.1.7.7", "fd01::2", "fd01::3", "fd01::7:7"];
const OWN: [&str; 3] = ["10.1.0.1", "10.1.0.9", "fd01::1"];
const ROUNDS: u64 = 40;

const NFT_MATCHES: [&str; 40] = [
    "tcp dport 80",
    "udp dport 81",
    "tcp dport != 443",
    "tcp dport 81-5432",
    "th dport > 443",
    "th dport <= 80",
    "tcp dport { 22, 443, 20000-32000 }",
    "udp dport != { 80, 5432 }",
    "tcp dport & 1 == 1",
    "udp sport 67 udp dport 81",
    "meta l4proto udp",
    "meta l4proto { tcp, icmp }",
    "meta nfproto ipv6",
    "ip saddr 10.1.0.2",
    "ip saddr 10.1.0.0/25",
    "ip saddr != 10.1.0.0/24",
    "ip saddr 10.1.0.3-10.1.0.200",
    "ip saddr > 10.1.0.2",
    "ip saddr @blocked",
    "ip saddr != @blocked",
    "ip saddr 10.1.0.3 ip daddr 10.1.0.9",
    "ip daddr 10.1.0.9",
    "ip6 saddr fd01::/112",
    "ip6 saddr { fd01::3, fd01::7:0/112 }",
    "ip saddr . tcp dport { 10.1.0.2 . 80, 10.1.7.7 . 443 }",
    "ip saddr . th dport @pairs",
    "iifname eth0",
    "iifname != \"eth*\"",
    "iif lo",
    "ct state new",
    "ct state { established, related, invalid }",
    "tcp flags & (syn | ack) == syn",
    "fib daddr type local",
    "meta mark 1",
    "meta mark & 4 == 4",
    "ct mark != 0",
    "meta mark set ct mark meta mark 0",
    "tcp option maxseg size 1-535",
    "meta pkttype broadcast",
    "limit rate 100000/second",
];
const NFT_ACTIONS: [&str; 12] = [
    "accept",
    "accept",
    "drop",
    "drop",
    "counter",
    "meta mark set 1",
    "meta mark set mark | 4",
    "ct mark set mark",
    "return",
    "jump NEXT",
    "goto NEXT",
    "th dport vmap { 22 : accept, 80-81 : jump NEXT, 5432 : drop }",
];

/// The family that each needs, and its group, of which a rule has only one.
const IPTABLES_MATCHES: [(Option<u8>, u8, &str); 28] = [
    (None, 0, "-p tcp --dport 80"),
    (None, 0, "-p udp ! --dport 81:443"),
    (None, 0, "-p tcp -m multiport --dports 22,81:443,30000"),
    (None, 0, "-p udp -m multiport ! --dports 80,5432"),
    (None, 0, "-p tcp --syn"),
    (None, 0, "! -p udp"),
    (Some(4), 1, "-s 10.1.0.0/25"),
    (Some(4), 1, "! -s 10.1.0.3"),
    (Some(4), 1, "-d 10.1.0.9"),
    (Some(4), 1, "-m iprange --src-range 10.1.0.3-10.1.0.200"),
    (Some(6), 1, "-s fd01::/112"),
    (Some(6), 1, "! -s fd01::3"),
    (Some(6), 1, "-m iprange ! --src-range fd01::3-fd01::ffff"),
    (Some(4), 1, "-m set --match-set ranges src"),
    (Some(4), 1, "-m set ! --match-set hosts src"),
    (Some(4), 1, "-m set --match-set hosts dst"),
    (Some(6), 1, "-m set --match-set ranges6 src"),
    (None, 1, "-m recent --name banned --rcheck"),
    (None, 1, "-m recent --name banned ! --rcheck"),
    (None, 2, "-i eth+"),
    (None, 2, "! -i eth0"),
    (None, 2, "-i eth"),
    (None, 3, "-m conntrack --ctstate NEW,UNTRACKED"),
    (None, 3, "-m conntrack ! --ctstate ESTABLISHED,RELATED"),
    (None, 3, "-m state --state INVALID"),
    (None, 3, "-m addrtype ! --dst-type LOCAL"),
    (None, 3, "-m comment --comment x -m mark ! --mark 1/1"),
    (None, 3, "-m connlimit --connlimit-above 100000"),
];
const IPTABLES_ACTIONS: [&str; 7] = ["-j ACCEPT", "-j ACCEPT", "-j DROP", "-j DROP", "-j RETURN", "-j NEXT", "-g NEXT"];

const IPSETS: &str = "ipset create ranges hash:net; ipset add ranges 10.1.0.0/25; ipset add ranges 10.1.7.7; \
                      ipset create hosts hash:ip timeout 3600; ipset add hosts 10.1.0.3; ipset add hosts 10.1.0.9; \
                      ipset create ranges6 hash:net family inet6; ipset add ranges6 fd01::7:0/112";
/// The list exists only while a rule names it.
const BAN: &str =
    "list=/proc/net/xt_recent/banned; [ ! -e $list ] || { echo +10.1.0.130 >$list; echo +fd01::2 >$list; }";

type Attempt = (IpAddr, SocketAddr, u8);

#[test]
#[ignore = "needs root, nft, iptables, ipset"]
fn generated_firewalls_admit_whom_the_kernel_admits() {
    let machines = Machines::new();
    let mut sizes = BTreeSet::new();
    for seed in 0..ROUNDS {
        let mut random = ChaCha8Rng::seed_from_u64(seed);
        let script = match seed % 4 {
            0 | 1 => nftables(&mut random),
            2 => iptables(&mut random, "nft"),
            _ => iptables(&mut random, "legacy"),
        };
        machines.set_firewall(&script);
        let predicted = machines.predict();
        sizes.insert(predicted.len());
        machines.expect(&predicted, &script);
    }
    assert!(sizes.len() > 12, "the firewalls are too much alike: {sizes:?}");
}

#[test]
#[ignore = "needs root, nft, iptables, ipset"]
fn a_rule_that_cannot_be_evaluated_admits_nobody_whom_it_might_deny() {
    let machines = Machines::new();
    machines.set_firewall(
        "nft 'table inet t { chain in { type filter hook input priority 0; tcp dport 22 accept; \
         ip saddr 10.1.0.2 ip ttl 7 drop; tcp dport 80 limit rate over 1000/second drop; }; \
         chain nat { type nat hook prerouting priority -100; tcp dport 81 redirect to 80; }; }'",
    );
    let verdicts = machines.ruleset().evaluate(&machines.destination(ip("10.1.0.1"), 6));
    assert_eq!((&verdicts.at(22).admitted, &verdicts.at(22).caveat), (&None, &None));
    let admitted = verdicts.at(443).admitted.as_ref().expect("a restriction");
    assert_eq!(["10.1.0.2", "10.1.0.3"].map(|client| admitted.contains(ip(client))), [false, true]);
    let caveat = verdicts.at(443).caveat.as_ref().expect("a caveat").to_string();
    assert!(caveat.starts_with("chain in of table t has a rule with a field of the IP header"), "{caveat}");
    assert_eq!([80, 81].map(|port| verdicts.at(port).is_redirected), [false, true]);
}

#[test]
#[ignore = "needs root, nft, iptables, ipset"]
fn addresses_that_change_without_a_notification_are_polled() {
    let machines = Machines::new();
    let with_set = |flags: &str| {
        let set = format!("set s {{ type ipv4_addr; {flags} }}");
        format!("nft 'table inet t {{ {set}; chain in {{ type filter hook input priority 0; ip saddr @s drop; }}; }}'")
    };
    let with_ipset = "iptables-nft -A INPUT -m set --match-set hosts src -j DROP".to_owned();
    let cases = [with_set(""), with_set("flags timeout;"), with_set("flags dynamic;"), with_ipset];
    let is_volatile = cases.map(|script| {
        machines.set_firewall(&script);
        machines.ruleset().is_volatile
    });
    assert_eq!(is_volatile, [false, true, true, true]);
}

#[test]
#[ignore = "needs root, nft, iptables, ipset"]
fn a_mark_concerns_only_the_clients_that_have_got_it() {
    let machines = Machines::new();
    let with_iptables = |program: &str| {
        format!(
            "{program} -A INPUT -s 10.1.0.0/25 -j MARK --set-xmark 0x15/0xff
             {program} -A INPUT -s 10.1.0.3 -j MARK --set-xmark 0x2/0xf
             {program} -A INPUT -j CONNMARK --save-mark --nfmask 0xf --ctmask 0xf
             {program} -A INPUT -s 10.1.7.7 -j CONNMARK --set-mark 0x12
             {program} -A INPUT -p tcp -m connmark --mark 5 -j DROP
             {program} -A INPUT -j CONNMARK --restore-mark
             {program} -A INPUT -p udp -m mark --mark 0x12 -j DROP"
        )
    };
    let with_nft = "nft 'table inet t { chain pre { type filter hook prerouting priority -150; \
                    ip saddr 10.1.0.2 meta mark set 5 tcp dport 80 accept; ip6 saddr fd01::3 ct mark set 5; }; \
                    chain in { type filter hook input priority 0; meta l4proto icmpv6 accept; meta mark 5 drop; \
                    meta mark set ct mark meta mark 5 udp dport 81 drop; }; }'";
    for script in [with_nft.to_owned(), with_iptables("iptables-nft"), with_iptables("iptables-legacy")] {
        machines.set_firewall(&script);
        let predicted = machines.predict();
        assert!(predicted.len() < attempts().count(), "it denies nothing: {script}");
        machines.expect(&predicted, &script);
    }
}

#[test]
#[ignore = "needs root, nft, iptables, ipset"]
fn usual_checks_of_packets_close_nothing() {
    let machines = Machines::new();
    let script = "iptables-nft -t raw -A PREROUTING -m rpfilter --invert -j DROP
                  iptables-nft -t mangle -A PREROUTING -j CONNMARK --restore-mark
                  iptables-nft -A INPUT -m mark --mark 0x8000/0x8000 -j DROP
                  iptables-nft -A INPUT -p tcp --syn -m tcpmss ! --mss 536:65535 -j DROP";
    machines.set_firewall(script);
    assert_eq!(machines.predict(), attempts().collect());
    machines.expect(&attempts().collect(), script);
}

fn ip(text: &str) -> IpAddr {
    text.parse().expect("an address")
}

fn nftables(random: &mut ChaCha8Rng) -> String {
    let mut chains = String::new();
    let hooks = ["", "", "type filter hook input priority 0", "type filter hook prerouting priority -150"];
    for (number, hook) in hooks.into_iter().enumerate() {
        let mut rules = vec![];
        if !hook.is_empty() {
            rules.push(format!("{hook}; policy {}", if random.random_ratio(1, 4) { "drop" } else { "accept" }));
            rules.push("meta l4proto icmpv6 accept".to_owned());
        }
        for _ in 0..random.random_range(1..6) {
            let matched = NFT_MATCHES.choose(random).expect("some");
            // Most pairs of matches contradict each other, which `nft` refuses.
            let extra = ["", "", "iifname eth0", "ct state new"].choose(random).expect("some");
            let action = NFT_ACTIONS.iter().filter(|action| number > 0 || !action.contains("NEXT")).collect::<Vec<_>>();
            let action = action.choose(random).expect("some").replace("NEXT", &format!("c{}", number.clamp(1, 2) - 1));
            rules.push(format!("{extra} {matched} {action}"));
        }
        chains += &format!("chain c{number} {{\n{}\n}}\n", rules.join("\n"));
    }
    let blocked: Vec<String> = (4..40).map(|last| format!("10.1.{last}.7")).collect();
    format!(
        "nft -f - <<'END'\ntable inet t {{\n\
         set blocked {{ type ipv4_addr; flags interval; elements = {{ 10.1.0.128/25, {}, 200.0.0.0-255.255.255.255 }} }}\n\
         set pairs {{ type ipv4_addr . inet_service; flags interval; elements = {{ 10.1.0.0/30 . 80-443, 10.1.7.7 . 22 }} }}\n\
         {chains}}}\nEND",
        blocked.join(", ")
    )
}

fn iptables(random: &mut ChaCha8Rng, back_end: &str) -> String {
    let mut script = String::new();
    for (family, program) in [(4, "iptables"), (6, "ip6tables")] {
        let mut lines = vec![format!(":INPUT {} [0:0]", if random.random_ratio(1, 3) { "DROP" } else { "ACCEPT" })];
        lines.extend([":c0 - [0:0]", ":c1 - [0:0]", "-A INPUT -p 58 -j ACCEPT"].map(str::to_owned));
        for (chain, next) in [("c0", None), ("c1", Some("c0")), ("INPUT", Some("c1"))] {
            for _ in 0..random.random_range(1..5) {
                let mut rule = format!("-A {chain}");
                for group in 0..4 {
                    let fits = |(only, of, _): &&(Option<u8>, u8, &str)| {
                        *of == group && only.is_none_or(|only| only == family)
                    };
                    let choices: Vec<_> = IPTABLES_MATCHES.iter().filter(fits).collect();
                    if random.random_ratio(if group < 2 { 3 } else { 1 }, 5) {
                        rule += &format!(" {}", choices.choose(random).expect("some").2);
                    }
                }
                let actions: Vec<_> =
                    IPTABLES_ACTIONS.iter().filter(|action| next.is_some() || !action.contains("NEXT")).collect();
                lines.push(format!(
                    "{rule} {}",
                    actions.choose(random).expect("some").replace("NEXT", next.unwrap_or_default())
                ));
            }
        }
        script += &format!("{program}-{back_end}-restore <<'END'\n*filter\n{}\nCOMMIT\nEND\n", lines.join("\n"));
    }
    script + BAN
}

struct Machines {
    _lab: netns::Lab,
    client: PathBuf,
    node: PathBuf,
}

impl Machines {
    fn new() -> Self {
        let lab = netns::Lab::in_process("rules", &["c", "n"]).expect("a lab");
        let p = lab.namespace_prefix();
        sh(&format!("ip -n {p}c link add eth0 up type veth peer name eth0 netns {p}n; ip -n {p}n link set eth0 up"));
        for (machine, addresses) in [("c", &CLIENTS[..]), ("n", &OWN)] {
            for address in addresses {
                let suffix = if address.contains(':') { "/64 nodad" } else { "/16" };
                sh(&format!("ip -n {p}{machine} address add dev eth0 {address}{suffix}"));
            }
        }
        let [client, node] = ["c", "n"].map(|machine| PathBuf::from(format!("/run/netns/{p}{machine}")));
        within(&node, || sh(IPSETS));
        let machines = Self { _lab: lab, client, node };
        // This also resolves the neighbours.
        machines.expect(&attempts().collect(), "no firewall");
        machines
    }

    fn set_firewall(&self, script: &str) {
        let reset = "nft flush ruleset; for program in iptables ip6tables; do \
                     printf '*filter\\n:INPUT ACCEPT [0:0]\\nCOMMIT\\n' | $program-legacy-restore; done";
        within(&self.node, || sh(&format!("{reset}\n{script}")));
    }

    fn ruleset(&self) -> Ruleset {
        within(&self.node, || {
            let mut ruleset = netlink::inbound_ruleset().expect("nf_tables");
            ruleset.tables.extend(crate::stack::access::legacy_ruleset().expect("iptables-legacy").tables);
            ruleset
        })
    }

    fn destination(&self, address: IpAddr, protocol: u8) -> Destination {
        let ifindex = within(&self.node, || nix::net::if_::if_nametoindex("eth0").expect("an interface"));
        Destination { address, protocol, interface: "eth0".to_owned(), ifindex }
    }

    fn predict(&self) -> BTreeSet<Attempt> {
        let ruleset = self.ruleset();
        let mut admitted = BTreeSet::new();
        for (address, protocol) in OWN.into_iter().flat_map(|own| [(ip(own), 6), (ip(own), 17)]) {
            let verdicts = ruleset.evaluate(&self.destination(address, protocol));
            let is_admitted = |(client, to, by): &Attempt| {
                let verdict = verdicts.at(to.port());
                assert!(verdict.caveat.as_ref().is_none_or(|caveat| caveat.unknown.is_none()), "{verdict:?}");
                (to.ip(), *by) == (address, protocol)
                    && verdict.admitted.as_ref().is_none_or(|list| list.contains(*client))
            };
            admitted.extend(attempts().filter(is_admitted));
        }
        admitted
    }

    /// Sends each first packet, and sees which arrive. A SYN has if it is answered.
    fn expect(&self, predicted: &BTreeSet<Attempt>, script: &str) {
        let (_listeners, receivers): (Vec<TcpListener>, Vec<UdpSocket>) = within(&self.node, || {
            let addresses = OWN.into_iter().flat_map(|own| PORTS.map(|port| SocketAddr::new(ip(own), port)));
            addresses.map(|at| (TcpListener::bind(at).expect("binds"), UdpSocket::bind(at).expect("binds"))).unzip()
        });
        let sockets = send_all(&self.client);
        let mut arrived = BTreeSet::new();
        let mut collect = || {
            arrived
                .extend(sockets.iter().filter(|(_, socket)| socket.peer_addr().is_ok()).map(|(attempt, _)| *attempt));
            for receiver in &receivers {
                receiver.set_nonblocking(true).expect("a socket");
                while let Ok((_, from)) = receiver.recv_from(&mut [0]) {
                    arrived.insert((from.ip(), receiver.local_addr().expect("bound"), 17));
                }
            }
            arrived.clone()
        };
        let _ = try_wait_for("the packets", Limit::secs(5), || collect().is_superset(predicted).then_some(()));
        std::thread::sleep(Duration::from_millis(10));
        let arrived = collect();
        let wrong: Vec<_> = arrived.symmetric_difference(predicted).map(|one| (one, arrived.contains(one))).collect();
        assert!(
            wrong.is_empty(),
            "{script}\nattempts that were predicted wrongly, and whether they arrived: {wrong:?}"
        );
    }
}

fn attempts() -> impl Iterator<Item = Attempt> {
    let pairs = CLIENTS.into_iter().flat_map(|client| OWN.map(|own| (ip(client), ip(own))));
    let pairs = pairs.filter(|(client, own)| client.is_ipv4() == own.is_ipv4());
    let ends = pairs.flat_map(|(client, own)| PORTS.map(|port| (client, SocketAddr::new(own, port))));
    ends.flat_map(|(client, to)| [(client, to, 6), (client, to, 17)])
}

/// Returns the TCP sockets.
fn send_all(netns: &Path) -> Vec<(Attempt, Socket)> {
    within(netns, || {
        let mut sockets = Vec::new();
        for attempt @ (client, to, protocol) in attempts() {
            let kind = if protocol == 6 { Type::STREAM } else { Type::DGRAM };
            let socket = Socket::new(Domain::for_address(to), kind.nonblocking(), None).expect("a socket");
            socket.bind(&SocketAddr::new(client, 0).into()).expect("binds");
            if protocol == 6 {
                // A reset leaves no connection behind that a later round's packets could belong to.
                socket.set_linger(Some(Duration::ZERO)).expect("a socket");
                let _ = socket.connect(&to.into());
                sockets.push((attempt, socket));
            } else {
                socket.send_to(&[0], &to.into()).expect("sends");
            }
        }
        sockets
    })
}
