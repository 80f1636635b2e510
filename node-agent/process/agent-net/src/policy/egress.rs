//! Keeps the filters of allocations with an egress policy, and their rules, in step with the routing.
//!
//! A rule is added before the rings lead to its instance, and removed after they have ceased to. What an earlier agent
//! left stays in force until both the allocation's policy and the routing are known again.

use agent_core::datapath::NetError;
use bpf_loader::{EgressFilters, EgressGrants, FilteredAlloc, KernelError};
use dataplane::egress::{Allowlist, Decision, Entry, compile};
use model::{EgressPolicy, MappedIpv6Prefix, RoutedService, RoutingSnapshot};
use netlink::Attached;
use ordered::CollectMap;
use resolver::{EgressNames, ListedNames};
use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::sync::Arc;

const DENIAL_AGE_MAX: std::time::Duration = std::time::Duration::from_secs(120);

pub struct EgressPolicies {
    filters: EgressFilters,
    allocs: BTreeMap<Ipv4Addr, Limited>,
}

/// An allocation with a policy.
struct Limited {
    alloc: FilteredAlloc,
    is_adopted: bool,
    /// Its entries in the kernel's map.
    written: BTreeSet<Entry>,
    /// Those of them that its policy no longer yields.
    stale: BTreeSet<Entry>,
    /// `None` for an earlier agent's, until its network is requested again.
    policy: Option<EgressPolicy>,
    /// `None` until all that it yields is written.
    compiled: Option<(Inputs, Allowlist)>,
}

/// The parts of the routing that an allowlist is made from.
#[derive(PartialEq, Eq)]
struct Inputs {
    services: Vec<Arc<RoutedService>>,
    ipv6_prefix: Option<MappedIpv6Prefix>,
    has_routing: bool,
}

impl EgressPolicies {
    pub fn adopt(config: &bpf_loader::Config) -> Result<Self, KernelError> {
        let filters = EgressFilters::open(config)?;
        let adopted = |alloc: FilteredAlloc| (alloc.address, Limited { is_adopted: true, ..Limited::new(alloc) });
        let mut allocs: BTreeMap<_, _> = filters.list().into_iter().map(adopted).collect_map();
        for entry in filters.rules()? {
            if let Some(limited) = allocs.get_mut(&entry.key.source.into()) {
                limited.written.insert(entry);
            }
        }
        Ok(Self { filters, allocs })
    }

    pub fn is_empty(&self) -> bool {
        self.allocs.is_empty()
    }

    /// Puts the policy of an allocation with this network in force. A new one reaches nothing until [`Self::extend`].
    pub fn attach(
        &mut self,
        alloc: FilteredAlloc,
        policy: Option<EgressPolicy>,
        (network, link): (&Attached, &str),
    ) -> Result<(), NetError> {
        // What is left of the address's previous owner, or of this allocation's previous address.
        self.remove(|other| *other != alloc && (other.address == alloc.address || other.short_id == alloc.short_id))?;
        let Some(policy) = policy else { return Ok(()) };
        let limited = self.allocs.entry(alloc.address).or_insert_with(|| Limited::new(alloc));
        self.filters.attach(&limited.alloc, network.ifindex, &network.netns, link)?;
        (limited.policy, limited.compiled) = (Some(policy), None);
        Ok(())
    }

    /// Adds the rules that are missing. One allocation's failure does not stop the others; returns the first error.
    pub fn extend(&mut self, resolver: IpAddr, routing: Option<&RoutingSnapshot>) -> Result<(), KernelError> {
        let outcomes = self.allocs.values_mut().map(|limited| limited.extend(&mut self.filters, resolver, routing));
        outcomes.collect::<Vec<_>>().into_iter().collect()
    }

    /// Whether all that the policy of the allocation at this address yields is written. True without a policy.
    pub fn is_complete(&self, address: Ipv4Addr) -> bool {
        self.allocs.get(&address).is_none_or(|limited| limited.compiled.is_some())
    }

    /// Removes the rules of instances that are gone.
    pub fn prune(&mut self) -> Result<(), KernelError> {
        self.allocs.values_mut().try_for_each(|limited| limited.prune(&mut self.filters))
    }

    /// Removes the filters of these allocations, whose networks must be gone.
    pub fn remove(&mut self, is_gone: impl Fn(&FilteredAlloc) -> bool) -> Result<(), KernelError> {
        let gone: Vec<_> = self.allocs.values().map(|limited| limited.alloc.clone()).filter(is_gone).collect();
        for alloc in gone {
            if let Some(limited) = self.allocs.get_mut(&alloc.address) {
                (limited.policy, limited.stale) = (None, limited.written.clone());
                limited.prune(&mut self.filters)?;
            }
            self.filters.remove(&alloc)?;
            self.allocs.remove(&alloc.address);
        }
        Ok(())
    }

    /// The names whose addresses the resolver is to allow.
    pub fn names(&self) -> EgressNames {
        let of_alloc = |limited: &Limited| match &limited.compiled {
            // Listed services may add names, which the resolver still has.
            Some((inputs, _)) if limited.is_adopted && !inputs.has_routing => Some(None),
            Some((_, list)) if list.names.is_empty() => None,
            Some((_, list)) => {
                let grants = self.filters.grants_path(&limited.alloc);
                Some(Some(Arc::new(ListedNames { grants, names: list.names.clone() })))
            }
            None => Some(None),
        };
        EgressNames(
            self.allocs.iter().filter_map(|(address, limited)| Some((*address, of_alloc(limited)?))).collect_map(),
        )
    }

    /// The destination that the allocation at this address was last denied, if that was recently.
    pub fn recent_denial(&self, address: IpAddr) -> Option<SocketAddr> {
        let IpAddr::V4(address) = address else { return None };
        self.filters.last_denial(address, DENIAL_AGE_MAX)
    }

    /// What becomes of a new flow. `None` if its source is no local allocation with a known policy.
    pub fn explain(&self, src: IpAddr, dst: SocketAddr) -> Option<Decision> {
        let (limited, (_, list)) = self.allocs.values().find_map(|limited| {
            let compiled = limited.compiled.as_ref()?;
            let ipv6 = compiled.0.ipv6_prefix.map(|prefix| prefix.map(limited.alloc.address));
            (src == limited.alloc.address || ipv6.is_some_and(|own| src == own)).then_some((limited, compiled))
        })?;
        let grants = EgressGrants::open(&self.filters.grants_path(&limited.alloc), limited.alloc.address);
        Some(list.decide(dst, grants.ok().and_then(|grants| grants.seconds_left(dst))))
    }
}

impl Limited {
    fn new(alloc: FilteredAlloc) -> Self {
        Self {
            alloc,
            is_adopted: false,
            written: BTreeSet::new(),
            stale: BTreeSet::new(),
            policy: None,
            compiled: None,
        }
    }

    fn extend(
        &mut self,
        filters: &mut EgressFilters,
        resolver: IpAddr,
        routing: Option<&RoutingSnapshot>,
    ) -> Result<(), KernelError> {
        let Some(policy) = &self.policy else { return Ok(()) };
        let inputs = Inputs {
            services: policy.services().filter_map(|key| routing?.services.get(key).cloned()).collect(),
            ipv6_prefix: routing.and_then(|routing| routing.ipv6_prefix),
            has_routing: routing.is_some(),
        };
        if self.compiled.as_ref().is_some_and(|(known, _)| *known == inputs) {
            return Ok(());
        }
        self.compiled = None;
        let list = compile(policy, resolver, routing.unwrap_or(&RoutingSnapshot::default()));
        let entries = list.entries(self.alloc.address);
        self.stale = self.written.difference(&entries).filter(|_| inputs.has_routing).copied().collect();
        for entry in entries {
            if !self.written.contains(&entry) {
                filters.add_rule(&entry)?;
                self.written.insert(entry);
            }
        }
        if let Some(prefix) = inputs.ipv6_prefix {
            filters.set_ipv6_address(&self.alloc, prefix.map(self.alloc.address))?;
        }
        self.compiled = Some((inputs, list));
        Ok(())
    }

    fn prune(&mut self, filters: &mut EgressFilters) -> Result<(), KernelError> {
        while let Some(entry) = self.stale.last().copied() {
            filters.remove_rule(&entry)?;
            self.stale.remove(&entry);
            self.written.remove(&entry);
        }
        Ok(())
    }
}
