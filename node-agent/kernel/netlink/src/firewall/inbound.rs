//! Reads the chains of other programs that a packet for a program of the node passes.

use super::expressions::{Sets, parse_rule};
use super::listing::{find, number, text};
use super::nftables::{self, Chain, INPUT, PREROUTING};
use super::{NFPROTO_INET, NFPROTO_IPV4, NFPROTO_IPV6, NFPROTO_NETDEV, TABLE_PREFIX};
use crate::error::Error;
use crate::message::attributes_in;
use port_access::ruleset::{Action, Element, Family, Hook, Rule, Ruleset, Stage, Table};
use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;

// linux/netfilter/nf_tables.h
const TABLE_NAME: u16 = 1;
const TABLE_FLAGS: u16 = 2;
const DORMANT: u32 = 1;
const SET_FLAGS: u16 = 3;
const SET_KEY_LEN: u16 = 5;
const INTERVALS: u32 = 4;
const TIMEOUTS: u32 = 0x10;
const DYNAMIC: u32 = 0x20;
const CONCATENATIONS: u32 = 0x80;
const LIST_ELEMENTS: u16 = 3;
const ELEMENT_KEY: u16 = 1;
const ELEMENT_DATA: u16 = 2;
const ELEMENT_FLAGS: u16 = 3;
const ELEMENT_KEY_END: u16 = 10;
const INTERVAL_END: u32 = 1;
const NETDEV_INGRESS: u32 = 0;
const INET_INGRESS: u32 = 5;

/// Reads the tables of nf_tables in the calling thread's network namespace.
pub fn inbound_ruleset() -> Result<Ruleset, Error> {
    let mut ruleset = read().map_err(Error::firewall("read the rules of the node's firewall"))?;
    super::read_address_lists(&mut ruleset)?;
    Ok(ruleset)
}

fn read() -> io::Result<Ruleset> {
    let dormant = nftables::tables(|family, attributes| {
        let is_dormant = number(attributes, TABLE_FLAGS)? & DORMANT != 0;
        is_dormant.then_some((family, text(find(attributes, &[TABLE_NAME])?)))
    })?;
    let mut hooks: BTreeMap<(u8, String), Vec<Hook>> = BTreeMap::new();
    for chain in nftables::chains()?.into_iter().filter(|chain| !chain.table.starts_with(TABLE_PREFIX)) {
        let Some(stage) = stage_of(&chain) else { continue };
        let Chain { family, table, name, drops, priority, devices, .. } = chain;
        hooks.entry((family, table)).or_default().push(Hook { stage, priority, chain: name, devices, drops });
    }
    let mut ruleset = Ruleset::default();
    for ((family, name), hooks) in hooks.into_iter().filter(|(table, _)| !dormant.contains(table)) {
        add_table(&mut ruleset, family, name, hooks)?;
    }
    Ok(ruleset)
}

fn stage_of(chain: &Chain) -> Option<Stage> {
    match (chain.family, chain.hook?) {
        (NFPROTO_NETDEV, NETDEV_INGRESS) | (NFPROTO_INET, INET_INGRESS) => Some(Stage::Ingress),
        (NFPROTO_INET | NFPROTO_IPV4 | NFPROTO_IPV6, PREROUTING) => Some(Stage::Prerouting),
        (NFPROTO_INET | NFPROTO_IPV4 | NFPROTO_IPV6, INPUT) => Some(Stage::Input),
        _ => None,
    }
}

/// Reads the chains that the hooks lead to, and their sets.
fn add_table(ruleset: &mut Ruleset, family: u8, name: String, hooks: Vec<Hook>) -> io::Result<()> {
    let mut sets = TableSets { family, table: &name, known: BTreeMap::new(), is_volatile: false };
    let mut chains: BTreeMap<String, Vec<Rule>> = BTreeMap::new();
    let mut unread: Vec<String> = hooks.iter().map(|hook| hook.chain.clone()).collect();
    while let Some(next) = unread.pop() {
        if chains.contains_key(&next) {
            continue;
        }
        let chain = Chain { family, table: name.clone(), name: next, ..Chain::default() };
        let mut rules = Vec::new();
        for attributes in nftables::rules(&chain, |attributes| Some(attributes.to_vec()))? {
            let rule = parse_rule(&attributes, family == NFPROTO_IPV6, &mut sets)?;
            add_targets(&rule.action, &mut unread);
            rules.push(rule);
        }
        chains.insert(chain.name, rules);
    }
    let family = match family {
        NFPROTO_IPV4 => Family::Ipv4,
        NFPROTO_IPV6 => Family::Ipv6,
        _ => Family::Both,
    };
    ruleset.is_volatile |= sets.is_volatile;
    ruleset.tables.push(Table { name, family, hooks, chains });
    Ok(())
}

fn add_targets(action: &Action, chains: &mut Vec<String>) {
    match action {
        Action::Jump(chain) | Action::Goto(chain) => chains.push(chain.clone()),
        Action::Dispatch(_, elements) => elements.iter().for_each(|element| add_targets(&element.action, chains)),
        _ => {}
    }
}

struct TableSets<'a> {
    family: u8,
    table: &'a str,
    known: BTreeMap<String, (usize, Arc<[Element]>)>,
    is_volatile: bool,
}

impl Sets for TableSets<'_> {
    fn get(&mut self, name: &str) -> io::Result<(usize, Arc<[Element]>)> {
        if let Some(known) = self.known.get(name) {
            return Ok(known.clone());
        }
        let describe = |attributes: &[u8]| Some((number(attributes, SET_FLAGS), number(attributes, SET_KEY_LEN)?));
        let (flags, key_len) = nftables::set(self.family, self.table, name, describe)?;
        let key_len = key_len as usize;
        let lists = nftables::set_elements(self.family, self.table, name, |attributes| {
            let list = attributes_in(find(attributes, &[LIST_ELEMENTS])?);
            Some(list.map(|element| ListedElement::parse(element.value())).collect::<Vec<_>>())
        })?;
        self.is_volatile |= flags.unwrap_or_default() & (TIMEOUTS | DYNAMIC) != 0;
        let has_pairs = flags.unwrap_or_default() & (INTERVALS | CONCATENATIONS) == INTERVALS;
        let set: (usize, Arc<[Element]>) =
            (key_len, elements(lists.into_iter().flatten().collect(), key_len, has_pairs).into());
        self.known.insert(name.to_owned(), set.clone());
        Ok(set)
    }
}

struct ListedElement {
    /// `None` for the element that stands for all others.
    key: Option<Vec<u8>>,
    /// The last key of a range in a set of concatenations.
    last_key: Option<Vec<u8>>,
    /// Whether the key is the first one after a range.
    ends_interval: bool,
    action: Action,
}

impl ListedElement {
    fn parse(attributes: &[u8]) -> Self {
        let value = |kind| find(attributes, &[kind, nftables::DATA_VALUE]).map(<[u8]>::to_vec);
        Self {
            key: value(ELEMENT_KEY),
            last_key: value(ELEMENT_KEY_END),
            ends_interval: number(attributes, ELEMENT_FLAGS).unwrap_or_default() & INTERVAL_END != 0,
            action: find(attributes, &[ELEMENT_DATA]).and_then(super::expressions::verdict).unwrap_or_default(),
        }
    }
}

/// Turns the kernel's list into ranges. Those with the same action are neighbours, and one for all other keys comes last.
///
/// `has_pairs`: each range is listed as two elements, except one that extends to the highest key.
fn elements(mut listed: Vec<ListedElement>, key_len: usize, has_pairs: bool) -> Vec<Element> {
    let highest = vec![u8::MAX; key_len];
    listed.sort_by(|one, other| (&one.key, !one.ends_interval).cmp(&(&other.key, !other.ends_interval)));

    let mut elements = Vec::new();
    let mut fallback = None;
    for (index, element) in listed.iter().enumerate().filter(|(_, element)| !element.ends_interval) {
        let action = element.action.clone();
        let Some(low) = element.key.clone() else {
            fallback = Some(Element { low: vec![0; key_len], high: highest.clone(), action });
            continue;
        };
        let high = match listed.get(index + 1).and_then(|next| next.key.as_deref()) {
            _ if !has_pairs => element.last_key.clone().unwrap_or(low.clone()),
            Some(next) => predecessor(next),
            None => highest.clone(),
        };
        elements.push(Element { low, high, action });
    }
    elements.sort_by(|one, other| one.action.cmp(&other.action));
    elements.extend(fallback);
    elements
}

fn predecessor(key: &[u8]) -> Vec<u8> {
    let mut key = key.to_vec();
    for byte in key.iter_mut().rev() {
        *byte = byte.wrapping_sub(1);
        if *byte != u8::MAX {
            break;
        }
    }
    key
}
