//! Reads the rules of other firewalls, as far as [`super::placement`] needs to understand them.

use super::nftables::{self, Chain, DATA_VALUE};
use crate::message::attributes_in;
use std::collections::BTreeMap;
use std::io;

// linux/netfilter/nf_tables.h, nf_tables_compat.h
const RULE_HANDLE: u16 = 3;
const RULE_EXPRESSIONS: u16 = 4;
const RULE_USER_DATA: u16 = 7;
const EXPRESSION_NAME: u16 = 1;
const EXPRESSION_DATA: u16 = 2;
const IMMEDIATE_DATA: u16 = 2;
const DATA_VERDICT: u16 = 2;
const VERDICT_CODE: u16 = 1;
const VERDICT_CHAIN: u16 = 2;
const COMPARE_DATA: u16 = 3;
const META_KEY: u16 = 2;
const LOOKUP_DESTINATION: u16 = 3;
const LIMIT_FLAGS: u16 = 5;
const FIB_FLAGS: u16 = 3;
const EXTENSION_NAME: u16 = 1;
const EXTENSION_INFO: u16 = 3;
const NF_DROP: u32 = 0;
const NFT_RETURN: u32 = (-5_i32).cast_unsigned();
const VERDICT_REGISTER: u32 = 0;
const LIMIT_EXCEEDED: u32 = 1;
const FIB_BY_INPUT_INTERFACE: u32 = 1 << 3;
/// The keys of `meta` for the Ethernet type, the address family, the transport protocol and the packet type.
const PROTOCOL_KEYS: [u32; 4] = [1, 15, 16, 19];
/// The expressions, and the extensions of iptables, that turn connection tracking on.
const TRACKING: [&str; 11] =
    ["ct", "nat", "redir", "connlimit", "conntrack", "state", "connmark", "CONNMARK", "DNAT", "SNAT", "REDIRECT"];

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ListedRule {
    pub handle: u64,
    pub comment: String,
    pub reach: Reach,
    pub effect: Effect,
    /// The constants that it compares with, such as interface names and ports.
    pub values: Vec<Vec<u8>>,
    /// Whether it asks for a route back through the interface by which the packet has come.
    pub checks_reverse_path: bool,
    pub tracks_connections: bool,
}

/// Which packets a rule applies to.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum Reach {
    #[default]
    All,
    /// All of a protocol, or the first few of each second. Such rules choose how the default is carried out.
    Broad,
    /// Certain addresses, ports, interfaces or states.
    Narrow,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum Effect {
    /// It accepts, logs or counts.
    #[default]
    Harmless,
    /// It drops or rejects, or has a verdict map that may.
    Deny,
    /// It jumps or goes to this chain.
    Jump(String),
    /// It leaves its chain.
    Return,
}

/// The rules of a chain and of all chains that it leads to, by the chains' names.
pub type Rules = BTreeMap<String, Vec<ListedRule>>;

pub fn reachable_from(base: &Chain) -> io::Result<Rules> {
    let mut rules = Rules::new();
    let mut unread = vec![base.name.clone()];
    while let Some(name) = unread.pop() {
        if rules.contains_key(&name) {
            continue;
        }
        let mut listed = rules_of(&Chain { name: name.clone(), ..base.clone() })?;
        // The rules after a `return` see only what that has left.
        let mut reach = Reach::All;
        for rule in &mut listed {
            rule.reach = rule.reach.max(reach);
            match &rule.effect {
                Effect::Jump(target) => unread.push(target.clone()),
                Effect::Return if name != base.name => reach = Reach::Narrow,
                Effect::Return | Effect::Harmless | Effect::Deny => {}
            }
        }
        rules.insert(name, listed);
    }
    Ok(rules)
}

pub fn rules_of(chain: &Chain) -> io::Result<Vec<ListedRule>> {
    nftables::rules(chain, parse)
}

fn parse(attributes: &[u8]) -> Option<ListedRule> {
    let handle = u64::from_be_bytes(*find(attributes, &[RULE_HANDLE])?.first_chunk()?);
    let mut rule = ListedRule { handle, ..ListedRule::default() };
    // The first entry of the user data is the comment, if its type is 0.
    if let Some([0, _, comment @ ..]) = find(attributes, &[RULE_USER_DATA]) {
        rule.comment = text(comment);
    }
    let expressions = find(attributes, &[RULE_EXPRESSIONS]).unwrap_or_default();
    for expression in attributes_in(expressions) {
        let name = text(find(expression.value(), &[EXPRESSION_NAME])?);
        let reach = rule.add(&name, find(expression.value(), &[EXPRESSION_DATA]).unwrap_or_default());
        rule.reach = rule.reach.max(reach);
    }
    Some(rule)
}

impl ListedRule {
    /// Records one expression. Returns the packets that get past it.
    fn add(&mut self, name: &str, data: &[u8]) -> Reach {
        // The extensions of iptables are all called `match` or `target`.
        let is_extension = ["match", "target"].contains(&name);
        let extension = find(data, &[EXTENSION_NAME]).filter(|_| is_extension).map(text);
        let name = extension.as_deref().unwrap_or(name);
        self.tracks_connections |= TRACKING.contains(&name);
        match name {
            "immediate" => {
                let verdict = find(data, &[IMMEDIATE_DATA, DATA_VERDICT]).unwrap_or_default();
                if let Some(chain) = find(verdict, &[VERDICT_CHAIN]) {
                    self.effect = Effect::Jump(text(chain));
                } else if number(verdict, VERDICT_CODE) == Some(NF_DROP) {
                    self.effect = Effect::Deny;
                } else if number(verdict, VERDICT_CODE) == Some(NFT_RETURN) {
                    self.effect = Effect::Return;
                }
            }
            "reject" | "REJECT" => self.effect = Effect::Deny,
            "lookup" if number(data, LOOKUP_DESTINATION) == Some(VERDICT_REGISTER) => {
                self.effect = Effect::Deny;
                return Reach::Narrow;
            }
            "fib" => {
                self.checks_reverse_path =
                    number(data, FIB_FLAGS).is_some_and(|flags| flags & FIB_BY_INPUT_INTERFACE != 0);
                return Reach::Narrow;
            }
            "comment" => self.comment = text(find(data, &[EXTENSION_INFO]).unwrap_or_default()),
            // The expression that has loaded the value says how narrow the comparison is.
            "cmp" => self.values.extend(find(data, &[COMPARE_DATA, DATA_VALUE]).map(<[u8]>::to_vec)),
            "counter" | "log" | "LOG" => {}
            "meta" if number(data, META_KEY).is_some_and(|key| PROTOCOL_KEYS.contains(&key)) => return Reach::Broad,
            "limit" if number(data, LIMIT_FLAGS) != Some(LIMIT_EXCEEDED) => return Reach::Broad,
            _ => return Reach::Narrow,
        }
        Reach::All
    }
}

/// The value of a nested attribute.
pub(super) fn find<'a>(attributes: &'a [u8], path: &[u16]) -> Option<&'a [u8]> {
    path.iter().try_fold(attributes, |attributes, kind| {
        Some(attributes_in(attributes).find(|attribute| attribute.kind_bare() == *kind)?.value())
    })
}

pub(super) fn number(attributes: &[u8], kind: u16) -> Option<u32> {
    find(attributes, &[kind])?.first_chunk().map(|bytes| u32::from_be_bytes(*bytes))
}

/// Reads up to the first zero.
pub(super) fn text(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes.split(|byte| *byte == 0).next().unwrap_or_default()).into_owned()
}
