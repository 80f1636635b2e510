//! Single servers against members that misbehave. `tests/sim` has whole federations.

use crate::codec::Datagram;
use crate::identity::Id;
use crate::*;
use foca::{Header, Member, Message};
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

const STEP: Duration = Duration::from_millis(250);
const REGIONS: [&str; 3] = ["a", "b", "c"];

fn server(region: &str) -> ServerName {
    ServerName { region: region.to_owned(), server: "s1".to_owned() }
}

/// One server in each of [`REGIONS`]. Its seed, and so its first generation, is its index.
struct Trio {
    servers: Vec<Swim>,
    now: Duration,
}

impl Trio {
    fn start() -> Self {
        let servers = (0..).zip(REGIONS).map(|(seed, region)| Swim::new(server(region), seed)).collect();
        let mut trio = Self { servers, now: Duration::ZERO };
        trio.run(10, |_, _| true);
        trio
    }

    fn run(&mut self, seconds: u32, reaches: impl Fn(usize, usize) -> bool) {
        for _ in 0..seconds * 4 {
            self.now += STEP;
            // Several rounds, because a datagram takes less than a step.
            for from in (0..3).cycle().take(12) {
                let peers = (0..3).filter(|to| *to != from && reaches(from, *to));
                self.servers[from].set_connected(peers.map(|to| server(REGIONS[to])).collect(), self.now);
                for packet in self.servers[from].poll(self.now) {
                    let to = REGIONS.iter().position(|region| *region == packet.to.region);
                    if let Some(to) = to.filter(|to| reaches(from, *to)) {
                        self.servers[to].on_packet(REGIONS[from], &packet.bytes, self.now).unwrap();
                    }
                }
            }
        }
    }

    fn alive_at_a(&self) -> Vec<&str> {
        self.servers[0].alive().into_iter().map(|name| name.region.as_str()).collect()
    }
}

fn id(name: ServerName, generation: u64) -> Id {
    Id { name: Arc::new(name), generation }
}

fn datagram(src: Id, dst: Id, message: Message<Id>, members: Vec<Member<Id>>) -> Vec<u8> {
    Datagram { header: Header { src, src_incarnation: 0, dst, message }, members }.encode()
}

#[test]
fn a_server_is_alive_while_any_member_hears_from_it() {
    let mut trio = Trio::start();
    trio.run(60, |from, to| from + to != 1);
    assert_eq!(trio.alive_at_a(), ["b", "c"], "only the connection between a and b is cut");
    trio.run(15, |from, to| from != 1 && to != 1);
    assert_eq!(trio.alive_at_a(), ["c"]);
    trio.servers[1] = Swim::new(server("b"), 1 << 40);
    trio.run(15, |_, _| true);
    trio.run(30, |from, to| from + to != 1);
    assert_eq!(trio.alive_at_a(), ["b", "c"], "the restarted server is a member again");
}

#[test]
fn lies_neither_add_members_nor_fail_connected_ones() {
    let mut trio = Trio::start();
    let a = id(server("a"), 0);
    let b = id(server("b"), 1);
    let c = id(server("c"), 2);
    let lies = vec![Member::down(b.clone()), Member::alive(id(server("x"), 0)), Member::down(id(server("b"), 9))];
    let now = trio.now;
    trio.servers[0].on_packet("c", &datagram(c, a.clone(), Message::Gossip, lies), now).unwrap();
    assert_eq!(trio.alive_at_a(), ["b", "c"]);
    let forged = datagram(b, a, Message::Ping(1), Vec::new());
    assert_eq!(trio.servers[0].on_packet("c", &forged, now), Err(Violation::Impersonation("b".to_owned())));
    for length in 0..forged.len() {
        assert_eq!(trio.servers[0].on_packet("b", &forged[..length], now), Err(Violation::Malformed("datagram")));
    }
    trio.run(15, |_, _| true);
    trio.run(30, |from, to| from + to != 1);
    assert_eq!(trio.alive_at_a(), ["b", "c"], "b has refuted the lie");
}

#[test]
fn floods_are_bounded_for_each_region() {
    let mut swim = Swim::new(server("a"), 0);
    let mut ping = |region: &str, number: u32| {
        let source = id(ServerName { region: region.to_owned(), server: format!("s{number}") }, 0);
        swim.on_packet(region, &datagram(source, id(server("a"), 0), Message::Ping(0), Vec::new()), Duration::ZERO)
    };
    let results: Vec<_> = (0..1000).map(|number| ping("b", number)).collect();
    assert_eq!(results.iter().filter(|result| result.is_ok()).count(), 32);
    assert_eq!((&results[32], &results[200]), (&Err(Violation::TooManyServers), &Err(Violation::Flood)));
    assert_eq!(ping("c", 0), Ok(()));

    // However often it is declared down, the server takes one new identity.
    for generation in 0..20 {
        let source = id(ServerName { region: "c".to_owned(), server: "s0".to_owned() }, 0);
        let verdict = datagram(source, id(server("a"), generation), Message::TurnUndead, Vec::new());
        swim.on_packet("c", &verdict, Duration::ZERO).unwrap();
    }
    let sent = swim.poll(Duration::ZERO);
    let generations = sent.iter().map(|packet| Datagram::decode(&packet.bytes).unwrap().header.src.generation);
    assert_eq!(generations.max(), Some(1));
}

fn region(name: &str) -> Region {
    Region { name: name.to_owned(), cluster_id: format!("id-{name}"), is_transitive: true, ..Region::default() }
}

fn route(region: Region, path: &[&str]) -> Route {
    Route { region: Arc::new(region), path: names(path), liveness: Liveness::Alive }
}

fn names<T: FromIterator<String>>(names: &[&str]) -> T {
    names.iter().map(|name| (*name).to_owned()).collect()
}

fn directory(links: &[(&str, Option<&str>)], revoked: &[&str]) -> Directory {
    let mut directory = Directory::new(names(&["root"]));
    directory.set_own(region("a"));
    let link = |(name, by): &(&str, Option<&str>)| {
        (
            (*name).to_owned(),
            DirectLink { introduced_by: by.map(str::to_owned), is_reachable: true, addresses: Vec::new() },
        )
    };
    directory.set_links(links.iter().map(link).collect(), names(revoked));
    directory
}

fn hear(directory: &mut Directory, sender: &str, others: Vec<Route>, revoked: &[&str]) {
    let advertisement = Advertisement { own: Arc::new(region(sender)), others, revoked: names(revoked) };
    directory.on_advertisement(sender, advertisement).unwrap();
}

fn known(directory: &Directory) -> Vec<String> {
    directory.regions().iter().map(|route| route.region.name.clone()).collect()
}

fn wanted(directory: &Directory) -> Vec<String> {
    directory.introductions().into_keys().collect()
}

#[test]
fn only_willing_neighbors_of_linked_regions_are_introduced() {
    let mut directory = directory(&[("hub", None)], &["gone"]);
    let closed = Region { is_transitive: false, ..region("closed") };
    let others = vec![
        route(region("b"), &[]),
        route(closed, &[]),
        route(region("far"), &["b"]),
        route(region("gone"), &[]),
        route(region("puppet"), &["gone"]),
        route(region("echo"), &["a"]),
        route(region("root"), &[]),
    ];
    hear(&mut directory, "hub", others, &[]);
    assert_eq!(known(&directory), ["b", "closed", "far", "hub", "root"]);
    assert_eq!(wanted(&directory), ["b"]);
    assert_eq!(directory.problems("root"), [Problem::Privileged("root".to_owned())]);
    assert_eq!(directory.check_introduction("gone", "hub"), Err(Problem::Revoked("gone".to_owned())));
    directory.set_own(Region { is_transitive: false, ..region("a") });
    assert!(wanted(&directory).is_empty());
    directory.set_links(Default::default(), BTreeSet::new());
    assert!(known(&directory).is_empty(), "what a region has said ends with its link");
}

#[test]
fn a_revocation_elsewhere_stops_introductions_and_ends_no_link() {
    let mut directory = directory(&[("hub", None), ("bad", Some("hub")), ("puppet", Some("bad"))], &[]);
    hear(&mut directory, "hub", vec![route(region("b"), &[]), route(region("c"), &[])], &["bad", "c"]);
    hear(&mut directory, "bad", vec![route(region("x"), &[])], &[]);
    hear(&mut directory, "puppet", vec![route(region("y"), &[])], &[]);
    assert_eq!(wanted(&directory), ["b"]);
    assert!(known(&directory).contains(&"bad".to_owned()));
    assert!(matches!(&directory.problems("bad")[..], [Problem::RevokedElsewhere { by, .. }] if by == "hub"));
    assert!(matches!(&directory.problems("puppet")[..], [Problem::RevokedIntroducer { by, .. }] if by == "bad"));
}

#[test]
fn namesakes_are_reported_and_not_introduced() {
    let mut directory = directory(&[("h1", None), ("h2", None)], &[]);
    let other = |name| route(Region { cluster_id: "other".to_owned(), ..region(name) }, &[]);
    hear(&mut directory, "h1", vec![route(region("b"), &[])], &[]);
    hear(&mut directory, "h2", vec![other("a"), other("b"), other("h1")], &[]);
    assert!(wanted(&directory).is_empty());
    for (shown_at, name) in [("b", "b"), ("h1", "h1"), ("h2", "a")] {
        assert_eq!(directory.problems(shown_at), [Problem::Namesake { region: name.to_owned(), via: "h2".to_owned() }]);
    }
    assert_eq!(directory.regions()[1].region.cluster_id, "id-h1", "a linked region speaks for itself");
}

#[test]
fn a_region_that_advertises_too_much_displaces_nobody() {
    let mut directory = directory(&[("bad", None), ("good", None)], &[]);
    let invented = |count| (0..count).map(|number| route(region(&format!("a{number}")), &[])).collect::<Vec<_>>();
    hear(&mut directory, "bad", invented(128), &[]);
    hear(&mut directory, "good", vec![route(region("z"), &["y"])], &[]);
    assert!(known(&directory).contains(&"z".to_owned()));
    assert_eq!(directory.advertisement().check("a"), Ok(()), "others still accept this region's advertisement");
    let mut send = |own, others| {
        directory.on_advertisement("bad", Advertisement { own: Arc::new(own), others, revoked: BTreeSet::new() })
    };
    assert_eq!(send(region("bad"), invented(129)), Err(Violation::Malformed("number of regions")));
    assert_eq!(send(region("bad"), vec![route(region("\u{1b}[2J"), &[])]), Err(Violation::Malformed("name")));
    assert_eq!(send(region("good"), Vec::new()), Err(Violation::Impersonation("good".to_owned())));
    assert_eq!(known(&directory), ["bad", "good", "z"]);
}

#[test]
fn a_link_flaps_while_it_fails_often() {
    let mut flaps = Flaps::default();
    let minute = Duration::from_secs(60);
    for minutes in 0..4 {
        assert!(!flaps.is_flapping(minute * minutes));
        flaps.on_failure(minute * minutes);
    }
    assert!(flaps.is_flapping(minute * 4) && !flaps.is_flapping(minute * 5));
}
