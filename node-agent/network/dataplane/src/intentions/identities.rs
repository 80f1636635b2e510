//! The numbers by which the kernel knows callers.
//!
//! The first two bytes of a number stand for a namespace, so that one prefix in the map matches all its callers. The other two
//! stand for a list of services. Numbers advance in a circle, so none is reused while a kernel may know its old meaning.

use abi::{IntentionKey, WORKLOAD_NO_SERVICE, WORKLOAD_NODE};
use imbl::{OrdMap, OrdSet};
use model::mesh::restrictions::unnamed_in;

/// Length in bits of a key that ends with the namespace.
pub(crate) const NAMESPACE_BITS: u8 = IntentionKey::PORT_BITS as u8 + 16;

/// What intentions and namespaces can tell about an allocation.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Caller {
    /// Empty if it is not known.
    pub namespace: String,
    pub services: Vec<String>,
}

#[derive(Clone, Debug, Default, PartialEq)]
pub(super) struct Identities {
    /// With the number of addresses that have each.
    by_caller: OrdMap<Caller, (u32, u32)>,
    numbers: OrdSet<u32>,
    namespaces: OrdMap<String, NamespaceBlock>,
    /// Those of `namespaces`, and those that an earlier agent has used.
    prefixes: OrdSet<u16>,
    last_prefix: u16,
}

/// The numbers of one namespace.
#[derive(Clone, Copy, Debug, PartialEq)]
struct NamespaceBlock {
    prefix: u16,
    last_suffix: u16,
    identities: u32,
}

/// What has appeared or disappeared with an address.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Novelty {
    Nothing,
    Identity,
    Namespace,
}

impl Caller {
    /// The names under which it is judged. Never empty.
    pub fn sources(&self) -> Vec<String> {
        if self.services.is_empty() { vec![unnamed_in(&self.namespace)] } else { self.services.clone() }
    }
}

impl Identities {
    /// Avoids these numbers, whose meaning is not known any more.
    pub fn beside(adopted: impl Iterator<Item = u32>) -> Self {
        Self { prefixes: adopted.map(prefix_of).collect(), ..Self::default() }
    }

    pub fn number_of(&self, caller: &Caller) -> Option<u32> {
        self.by_caller.get(caller).map(|(number, _)| *number)
    }

    pub fn callers(&self) -> impl Iterator<Item = (&Caller, u32)> {
        self.by_caller.iter().map(|(caller, (number, _))| (caller, *number))
    }

    /// Each namespace with the number that a key of [`NAMESPACE_BITS`] has for it.
    pub fn namespaces(&self) -> impl Iterator<Item = (&str, u32)> {
        self.namespaces.iter().map(|(name, block)| (name.as_str(), number(block.prefix, 0)))
    }

    /// Counts an address for the caller.
    pub fn acquire(&mut self, caller: &Caller) -> Novelty {
        if let Some((_, addresses)) = self.by_caller.get_mut(caller) {
            *addresses += 1;
            return Novelty::Nothing;
        }

        let known = self.namespaces.get(&caller.namespace).copied();
        let mut block = known.unwrap_or_else(|| self.new_block());
        block.last_suffix = next(block.last_suffix, |suffix| !self.numbers.contains(&number(block.prefix, suffix)));
        block.identities += 1;
        let identity = number(block.prefix, block.last_suffix);
        self.namespaces.insert(caller.namespace.clone(), block);
        self.numbers.insert(identity);
        self.by_caller.insert(caller.clone(), (identity, 1));
        if known.is_some() { Novelty::Identity } else { Novelty::Namespace }
    }

    pub fn release(&mut self, caller: &Caller) -> Novelty {
        let Some((identity, addresses)) = self.by_caller.get_mut(caller) else { return Novelty::Nothing };
        *addresses -= 1;
        if *addresses > 0 {
            return Novelty::Nothing;
        }
        self.numbers.remove(identity);
        self.by_caller.remove(caller);

        let Some(block) = self.namespaces.get_mut(&caller.namespace) else { return Novelty::Identity };
        block.identities -= 1;
        if block.identities > 0 {
            return Novelty::Identity;
        }
        self.prefixes.remove(&block.prefix);
        self.namespaces.remove(&caller.namespace);
        Novelty::Namespace
    }

    fn new_block(&mut self) -> NamespaceBlock {
        let reserved = [WORKLOAD_NO_SERVICE, WORKLOAD_NODE].map(prefix_of);
        let prefix = next(self.last_prefix, |prefix| !reserved.contains(&prefix) && !self.prefixes.contains(&prefix));
        self.last_prefix = prefix;
        self.prefixes.insert(prefix);
        NamespaceBlock { prefix, last_suffix: 0, identities: 0 }
    }
}

/// The identity without its list of services.
pub(super) fn namespace_of(identity: u32) -> u32 {
    number(prefix_of(identity), 0)
}

/// A trie compares the bytes of a key in the order in which they are in memory.
fn number(prefix: u16, suffix: u16) -> u32 {
    (u32::from(prefix) << u16::BITS | u32::from(suffix)).to_be()
}

fn prefix_of(identity: u32) -> u16 {
    (u32::from_be(identity) >> u16::BITS) as u16
}

/// The first free value after `last`. There are far fewer namespaces and services than values.
fn next(last: u16, is_free: impl Fn(u16) -> bool) -> u16 {
    (1..=u16::MAX).map(|step| last.wrapping_add(step)).find(|value| is_free(*value)).unwrap_or(last)
}
