//! The matches and targets of iptables, by their structures in linux/netfilter/xt_*.h.

use super::{address_fields, bytes_at, u8_at, u16_at, u32_at};
use crate::ruleset::{
    Action, AddressList, Element, Field, MarkChange, Operand, Rule, Test, USUAL_MSS, constant, masked,
};

const SOURCE_PORT: u32 = 0;
const DESTINATION_PORT: u32 = 2;
const TCP_FLAGS: u32 = 13;
/// Targets after which the packet goes on to the next rule, with nothing changed that a rule could be evaluated on.
const HARMLESS: [&str; 14] = [
    "AUDIT",
    "CHECKSUM",
    "CLASSIFY",
    "CONNSECMARK",
    "DSCP",
    "HL",
    "LOG",
    "NFLOG",
    "SECMARK",
    "SET",
    "TCPMSS",
    "TEE",
    "TOS",
    "TTL",
];

pub struct Extension<'a> {
    pub name: &'a str,
    pub revision: u32,
    pub info: &'a [u8],
    pub is_ipv6: bool,
}

impl Extension<'_> {
    pub fn add_match(&self, rule: &mut Rule) {
        let info = self.info;
        let tests = match (self.name, self.revision) {
            ("comment", _) => Vec::new(),
            ("tcp", _) => tcp(info),
            ("udp", _) => ports(info, u8_at(info, 8)).into(),
            ("multiport", 1) => vec![multiport(info)],
            ("conntrack", 1..=3) => vec![self.conntrack()],
            ("state", _) => vec![state(u32_at(info, 0), false)],
            ("addrtype", _) => self.address_types(),
            ("iprange", 1) => self.address_ranges(),
            ("mark" | "connmark", 1) => {
                let field = if self.name == "mark" { Field::Mark } else { Field::ConnectionMark };
                let mark = masked(field.bytes(0, 4), &bytes_at::<4>(info, 4), &[]);
                vec![Test::equals(mark, &bytes_at::<4>(info, 0), u8_at(info, 8) != 0)]
            }
            ("pkttype", _) => vec![Test::Constant((u32_at(info, 0) == 0) != (u32_at(info, 4) != 0))],
            // Clients are taken to have a route back.
            ("rpfilter", _) => vec![Test::Constant(u8_at(info, 0) & 8 == 0)],
            ("tcpmss", _) => {
                vec![Test::Constant((u16_at(info, 0)..=u16_at(info, 2)).contains(&USUAL_MSS) != (u8_at(info, 4) != 0))]
            }
            // These need a protocol or a header that the packet lacks.
            ("icmp" | "icmp6" | "ah" | "esp" | "dst" | "frag" | "hbh" | "mh" | "rt", _) => vec![Test::Constant(false)],
            ("limit" | "quota", _) => vec![Test::Limit(true)],
            ("connlimit", 1) => vec![Test::Limit(u32_at(info, 20) & 1 != 0)],
            ("hashlimit", revision) => {
                vec![Test::Limit(u32_at(info, if revision < 2 { 16 } else { 272 }) & 1 << 4 == 0)]
            }
            ("recent", 1) => vec![self.recent()],
            ("set", 4) => vec![self.ipset()],
            (name, _) => vec![Test::Unknown(format!("`-m {name}`"))],
        };
        rule.tests.extend(tests);
    }

    pub fn add_target(&self, rule: &mut Rule) {
        match self.name {
            "REJECT" => rule.action = Action::Deny,
            "DNAT" | "NETMAP" | "REDIRECT" | "TPROXY" => rule.action = Action::Redirect,
            "SNAT" | "SYNPROXY" => rule.action = Action::Accept,
            "MARK" => {
                let kept = bits(Field::Mark, !u32_at(self.info, 4));
                rule.change_marks().packet = vec![kept, constant(&bytes_at::<4>(self.info, 0))];
            }
            "CONNMARK" => self.change_connection_mark(rule.change_marks()),
            "NOTRACK" => rule.untracks = true,
            "CT" => rule.untracks = u16_at(self.info, 0) & 1 != 0,
            "TRACE" => {}
            name if HARMLESS.contains(&name) => {}
            name => rule.may_deny(&format!("`-j {name}`")),
        }
    }

    /// linux/netfilter/xt_connmark.h
    fn change_connection_mark(&self, marks: &mut MarkChange) {
        const SET: u8 = 0;
        const SAVE: u8 = 1;
        let connection_mask = u32_at(self.info, 4);
        let packet_mask = u32_at(self.info, 8);
        let kept = bits(Field::ConnectionMark, !connection_mask);
        let is_shifted = self.revision >= 2 && u8_at(self.info, 13) != 0;
        match u8_at(self.info, if self.revision < 2 { 12 } else { 14 }) {
            _ if is_shifted => {
                marks.packet = vec![Field::Unknown("a shifted mark").bytes(0, 4)];
                marks.connection = marks.packet.clone();
            }
            SET => marks.connection = vec![kept, constant(&bytes_at::<4>(self.info, 0))],
            SAVE => marks.connection = vec![kept, bits(Field::Mark, packet_mask)],
            _ => marks.packet = vec![bits(Field::Mark, !packet_mask), bits(Field::ConnectionMark, connection_mask)],
        }
    }

    fn conntrack(&self) -> Test {
        const STATE: u16 = 1;
        const STATE_ALIAS: u16 = 1 << 13;
        if u16_at(self.info, 146) & !STATE_ALIAS != STATE {
            return Test::Unknown("`-m conntrack` beyond `--ctstate`".to_owned());
        }
        let states = if self.revision == 1 { u8_at(self.info, 150).into() } else { u32::from(u16_at(self.info, 150)) };
        // Its bits 6 and 7 are for translated connections, and "untracked" follows them.
        state(states & 0xf | states >> 2 & 1 << 6, u16_at(self.info, 148) & STATE != 0)
    }

    fn recent(&self) -> Test {
        const SET: u8 = 2;
        let info = self.info;
        let is_added = u8_at(info, 8) & SET != 0;
        let is_inverted = u8_at(info, 9) != 0;
        // `--set` always matches, and `--hitcount` makes a limit on the rate.
        if is_added || u32_at(info, 4) > 1 {
            return Test::Limit(is_added != is_inverted);
        }
        let name = bytes_at::<200>(info, 10);
        let name = String::from_utf8_lossy(name.split(|byte| *byte == 0).next().unwrap_or_default()).into_owned();
        let operand = masked(self.address(u8_at(info, 210) == 0), &bytes_at::<16>(info, 212), &[]);
        Test::Listed { operand, list: AddressList::Recent { name, is_timed: u32_at(info, 0) != 0 }, is_inverted }
    }

    fn ipset(&self) -> Test {
        const INVERTED: u8 = 1;
        const OF_SOURCE: u8 = 2;
        let info = self.info;
        let compares_counters = u8_at(info, 16) != 0 || u8_at(info, 32) != 0;
        if u8_at(info, 2) != 1 || compares_counters {
            return Test::Unknown("`-m set` beyond one address".to_owned());
        }
        let list = AddressList::IpSet(u16_at(info, 0));
        let flags = u8_at(info, 3);
        Test::Listed { operand: self.address(flags & OF_SOURCE != 0), list, is_inverted: flags & INVERTED != 0 }
    }

    fn address(&self, is_source: bool) -> Operand {
        let ([source, destination], len) = address_fields(self.is_ipv6);
        Field::NetworkHeader.bytes(if is_source { source } else { destination }, len)
    }

    /// The client's address is a unicast one, and the node's is local.
    fn address_types(&self) -> Vec<Test> {
        const UNICAST: u16 = 1 << 1;
        const LOCAL: u16 = 1 << 2;
        let info = self.info;
        let flags = u32_at(info, 4);
        let inverted = if self.revision == 0 { [flags, u32_at(info, 8)] } else { [flags & 1, flags & 2] };
        let sides = [(u16_at(info, 0), UNICAST), (u16_at(info, 2), LOCAL)].into_iter().zip(inverted);
        let tested = sides.filter(|((wanted, _), _)| *wanted != 0);
        tested.map(|((wanted, actual), inverted)| Test::Constant((wanted & actual != 0) != (inverted != 0))).collect()
    }

    fn address_ranges(&self) -> Vec<Test> {
        let flags = u8_at(self.info, 64);
        let (offsets, len) = address_fields(self.is_ipv6);
        let mut tests = Vec::new();
        for (side, offset) in offsets.into_iter().enumerate().filter(|(side, _)| flags & 1 << side != 0) {
            let [low, high] = [0, 16].map(|at| bytes_at::<16>(self.info, 32 * side + at));
            let address = Field::NetworkHeader.bytes(offset, len);
            tests.push(Test::between(address, &low[..len as usize], &high[..len as usize], flags & 0x10 << side != 0));
        }
        tests
    }
}

fn tcp(info: &[u8]) -> Vec<Test> {
    let [option, mask, flags, inverted] = bytes_at(info, 8);
    let mut tests = Vec::from(ports(info, inverted));
    tests.push(Test::equals(
        masked(Field::TransportHeader.bytes(TCP_FLAGS, 1), &[mask], &[]),
        &[flags],
        inverted & 4 != 0,
    ));
    tests.extend((option != 0).then(|| Test::Unknown("a TCP option".to_owned())));
    tests
}

/// The ranges of source and destination ports with which the structures of `tcp` and `udp` begin.
fn ports(info: &[u8], inverted: u8) -> [Test; 2] {
    [(SOURCE_PORT, 0, 1), (DESTINATION_PORT, 4, 2)].map(|(field, at, flag)| {
        let [low, high] = [at, at + 2].map(|at| u16_at(info, at).to_be_bytes());
        Test::between(Field::TransportHeader.bytes(field, 2), &low, &high, inverted & flag != 0)
    })
}

/// With `--ports`, only the destination counts, because clients' ports are not listed.
fn multiport(info: &[u8]) -> Test {
    let port = |index: usize| u16_at(info, 2 + 2 * index).to_be_bytes();
    let mut elements = Vec::new();
    let mut index = 0;
    while index < usize::from(u8_at(info, 1)) {
        let last = index + usize::from(u8_at(info, 32 + index) != 0);
        elements.push(Element::new(&port(index), &port(last)));
        index = last + 1;
    }
    let operand = Field::TransportHeader.bytes(if u8_at(info, 0) == 0 { SOURCE_PORT } else { DESTINATION_PORT }, 2);
    Test::Within { operand, elements: elements.into(), is_inverted: u8_at(info, 47) != 0 }
}

fn state(states: u32, is_inverted: bool) -> Test {
    Test::equals(masked(Field::ConnectionState.bytes(0, 4), &states.to_ne_bytes(), &[]), &[0; 4], !is_inverted)
}

/// These bits of a mark.
fn bits(mark: Field, mask: u32) -> Operand {
    masked(mark.bytes(0, 4), &mask.to_ne_bytes(), &[])
}
