//! A table of iptables-legacy, as linux/netfilter_ipv4/ip_tables.h and its twin for IPv6 lay it out: a sequence of entries,
//! each with a fixed part, its matches and its target. Jumps name the offset of an entry.

use super::{Extension, address_fields, bytes_at, u8_at, u16_at, u32_at};
use crate::ruleset::{Action, Family, Field, Hook, Rule, Stage, Table, Test, constant, masked};
use std::collections::BTreeMap;

const CHAINS: [&str; 5] = ["PREROUTING", "INPUT", "FORWARD", "OUTPUT", "POSTROUTING"];
/// The length of the header of a match or a target.
const EXTENSION_HEADER: usize = 32;
const INTERFACE_BYTES: usize = 16;
// The verdicts of the standard target.
const DROP: i32 = -1;
const ACCEPT: i32 = -2;
const RETURN: i32 = -5;

#[derive(Clone, Debug)]
pub struct LegacyTable {
    pub name: String,
    pub is_ipv6: bool,
    /// For each hook that the table has: the offset of its first entry, and that of its policy.
    pub hooks: [Option<(usize, usize)>; 5],
    pub entries: Vec<u8>,
}

/// The offsets in an entry's fixed part that differ between the families.
struct Layout {
    flags: usize,
    goto_flag: u8,
    target_offset: usize,
    size: usize,
}

const IPV4: Layout = Layout { flags: 82, goto_flag: 2, target_offset: 88, size: 112 };
const IPV6: Layout = Layout { flags: 131, goto_flag: 4, target_offset: 140, size: 168 };

impl LegacyTable {
    pub fn parse(&self) -> Table {
        // A chain begins at a hook, or after an entry whose target `ERROR` holds its name.
        let mut names: BTreeMap<usize, String> = BTreeMap::new();
        for (hook, name) in self.hooks.iter().zip(CHAINS) {
            names.extend(hook.map(|(first, _)| (first, name.to_owned())));
        }
        for (at, entry) in self.all() {
            let target = self.target(entry);
            if target.name == "ERROR" {
                names.insert(at + entry.len(), text(target.info).to_owned());
            }
        }

        let mut chains: BTreeMap<String, Vec<Rule>> = BTreeMap::new();
        for (at, entry) in self.all().filter(|(_, entry)| self.target(entry).name != "ERROR") {
            if let Some((_, chain)) = names.range(..=at).next_back() {
                chains.entry(chain.clone()).or_default().push(self.rule(entry, &names));
            }
        }

        let mut hooks = Vec::new();
        for ((hook, chain), stage) in self.hooks.iter().zip(CHAINS).zip([Stage::Prerouting, Stage::Input]) {
            let Some((_, policy)) = hook else { continue };
            let policy = self.target(self.entries.get(*policy..).unwrap_or_default());
            let drops = u32_at(policy.info, 0).cast_signed() == DROP;
            hooks.push(Hook { stage, priority: self.priority(), chain: chain.to_owned(), devices: Vec::new(), drops });
        }
        let family = if self.is_ipv6 { Family::Ipv6 } else { Family::Ipv4 };
        Table { name: format!("{} (iptables-legacy)", self.name), family, hooks, chains }
    }

    fn priority(&self) -> i32 {
        match self.name.as_str() {
            "raw" => -300,
            "mangle" => -150,
            "nat" => -100,
            _ => 0,
        }
    }

    fn layout(&self) -> &'static Layout {
        if self.is_ipv6 { &IPV6 } else { &IPV4 }
    }

    /// The entries with their offsets.
    fn all(&self) -> impl Iterator<Item = (usize, &[u8])> {
        let mut at = 0;
        std::iter::from_fn(move || {
            let len = usize::from(u16_at(&self.entries, at + self.layout().target_offset + 2));
            let entry = self.entries.get(at..at + len).filter(|_| len >= self.layout().size)?;
            at += len;
            Some((at - len, entry))
        })
    }

    fn target<'a>(&self, entry: &'a [u8]) -> Extension<'a> {
        self.extension(entry.get(usize::from(u16_at(entry, self.layout().target_offset))..).unwrap_or_default())
    }

    fn extension<'a>(&self, bytes: &'a [u8]) -> Extension<'a> {
        Extension {
            name: text(bytes.get(2..EXTENSION_HEADER - 1).unwrap_or_default()),
            revision: u8_at(bytes, EXTENSION_HEADER - 1).into(),
            info: bytes.get(EXTENSION_HEADER..usize::from(u16_at(bytes, 0))).unwrap_or_default(),
            is_ipv6: self.is_ipv6,
        }
    }

    fn rule(&self, entry: &[u8], names: &BTreeMap<usize, String>) -> Rule {
        let layout = self.layout();
        let mut rule = Rule { tests: self.fixed_tests(entry), ..Rule::default() };
        let mut matches = entry.get(layout.size..usize::from(u16_at(entry, layout.target_offset))).unwrap_or_default();
        while !matches.is_empty() {
            self.extension(matches).add_match(&mut rule);
            matches = matches.get(usize::from(u16_at(matches, 0)).max(EXTENSION_HEADER)..).unwrap_or_default();
        }

        let target = self.target(entry);
        let is_goto = u8_at(entry, layout.flags) & layout.goto_flag != 0;
        match u32_at(target.info, 0).cast_signed() {
            _ if !target.name.is_empty() => target.add_target(&mut rule),
            DROP => rule.action = Action::Deny,
            ACCEPT => rule.action = Action::Accept,
            RETURN => rule.action = Action::Return,
            ..0 => rule.may_deny("`-j QUEUE`"),
            // A rule without a target jumps to the next entry, where no chain begins.
            offset => match names.get(&(offset as usize)).cloned() {
                Some(chain) if is_goto => rule.action = Action::Goto(chain),
                Some(chain) => rule.action = Action::Jump(chain),
                None => {}
            },
        }
        rule
    }

    /// The fixed part has two addresses, their masks, two interfaces, their masks, and the protocol.
    fn fixed_tests(&self, entry: &[u8]) -> Vec<Test> {
        let (offsets, len) = address_fields(self.is_ipv6);
        let size = len as usize;
        let flags = u8_at(entry, self.layout().flags);
        let is_inverted = |flag: u8| u8_at(entry, self.layout().flags + 1) & flag != 0;

        let mut tests = Vec::new();
        for (side, (offset, flag)) in offsets.into_iter().zip([0x08, 0x10]).enumerate() {
            let [value, mask] = [side, side + 2].map(|index| &entry[index * size..][..size]);
            tests.push(Test::equals(
                masked(Field::NetworkHeader.bytes(offset, len), mask, &[]),
                value,
                is_inverted(flag),
            ));
        }
        let interfaces = [Field::InterfaceName.bytes(0, INTERFACE_BYTES as u32), constant(&[0; INTERFACE_BYTES])];
        for (side, (operand, flag)) in interfaces.into_iter().zip([0x01, 0x02]).enumerate() {
            let [name, mask] =
                [side, side + 2].map(|index| bytes_at::<INTERFACE_BYTES>(entry, 4 * size + index * INTERFACE_BYTES));
            let name: Vec<u8> = name.iter().zip(mask).map(|(byte, mask)| byte & mask).collect();
            tests.push(Test::equals(masked(operand, &mask, &[]), &name, is_inverted(flag)));
        }
        let protocol = u16_at(entry, 4 * size + 4 * INTERFACE_BYTES) as u8;
        if protocol != 0 {
            tests.push(Test::equals(Field::Protocol.bytes(0, 1), &[protocol], is_inverted(0x40)));
        }
        // `-f` asks for a later fragment.
        if !self.is_ipv6 && flags & 1 != 0 {
            tests.push(Test::Constant(is_inverted(0x20)));
        }
        tests
    }
}

/// Reads up to the first zero.
fn text(bytes: &[u8]) -> &str {
    str::from_utf8(bytes.split(|byte| *byte == 0).next().unwrap_or_default()).unwrap_or("?")
}
