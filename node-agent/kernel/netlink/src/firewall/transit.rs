//! Routing rules that keep the machine from routing between its networks while the firewall rules are missing, as after
//! `nft flush ruleset` without an agent. Forwarding stays enabled then.
//!
//! ```text
//! 32760: iif eth1 lookup main suppress_prefixlength 31    host routes, which every allocation has
//! 32761: iif eth1 prohibit
//! ```
//!
//! The uplink gets none, because the programs look up their routes as if their packets had arrived there. Without replies from
//! the other interfaces, no connection passes in either direction.

use super::{ENGINES, IPV4, IPV6};
use crate::Network;
use crate::error::{Error, unless_exists};
use futures::TryStreamExt;
use rtnetlink::packet_route::AddressFamily;
use rtnetlink::packet_route::rule::{RuleAction, RuleAttribute, RuleMessage};
use std::collections::BTreeSet;

/// Just before the rule for the main table, so that the operator's rules take precedence.
const PRIORITY: u32 = 32_760;
const MAIN_TABLE: u8 = 254;

/// Interfaces, each with whether IPv6 is meant.
pub type TransitLinks = BTreeSet<(String, bool)>;

impl Network {
    /// The interfaces besides the uplink on which the agent has enabled forwarding.
    pub fn transit_links(&self, uplink: Option<&str>) -> Result<TransitLinks, Error> {
        let others = self.other_links();
        let mut links = TransitLinks::new();
        for (family, names, is_ipv6) in [(&IPV4, &others.with_ipv4, false), (&IPV6, &others.with_ipv6, true)] {
            let marks = self.forwarding_marks(family)?;
            let is_further = |name: &&String| Some(name.as_str()) != uplink && !ENGINES.contains(&name.as_str());
            let opened =
                names.iter().filter(is_further).filter(|name| marks.contains_key(&(family.forwarding_link)(name)));
            links.extend(opened.map(|name| (name.clone(), is_ipv6)));
        }
        Ok(links)
    }

    /// Gives exactly these interfaces the rules.
    pub async fn limit_transit(&self, links: &TransitLinks) -> Result<(), Error> {
        let mut missing: Vec<RuleMessage> = links.iter().flat_map(|(name, is_ipv6)| rules_of(name, *is_ipv6)).collect();
        let listing = self.handle.rule().dump().match_family(AddressFamily::Unspec).execute();
        let listed: Vec<RuleMessage> = listing.try_collect().await.map_err(Error::netlink("list the routing rules"))?;
        for rule in listed {
            let Some(identity) = identity(&rule) else { continue };
            match missing.iter().position(|wanted| self::identity(wanted).as_ref() == Some(&identity)) {
                Some(at) => drop(missing.remove(at)),
                None => {
                    self.handle.rule().del(rule).execute().await.map_err(Error::netlink("remove a routing rule"))?
                }
            }
        }
        for rule in missing {
            unless_exists(self.handle.rule().add(rule).execute().await)
                .map_err(Error::netlink("add a routing rule"))?;
        }
        Ok(())
    }
}

fn rules_of(link: &str, is_ipv6: bool) -> [RuleMessage; 2] {
    let rule = |priority, action| {
        let mut rule = RuleMessage::default();
        rule.header.family = if is_ipv6 { AddressFamily::Inet6 } else { AddressFamily::Inet };
        rule.header.action = action;
        rule.attributes = vec![RuleAttribute::Priority(priority), RuleAttribute::IifName(link.to_owned())];
        rule
    };
    let mut to_hosts = rule(PRIORITY, RuleAction::ToTable);
    to_hosts.header.table = MAIN_TABLE;
    to_hosts.attributes.push(RuleAttribute::SuppressPrefixLen(if is_ipv6 { 127 } else { 31 }));
    [to_hosts, rule(PRIORITY + 1, RuleAction::Prohibit)]
}

/// What tells our rules apart. `None` for another program's.
fn identity(rule: &RuleMessage) -> Option<(AddressFamily, RuleAction, String)> {
    let has = |attribute| rule.attributes.contains(&attribute);
    let is_own = match rule.header.action {
        RuleAction::ToTable => has(RuleAttribute::Priority(PRIORITY)) && rule.header.table == MAIN_TABLE,
        RuleAction::Prohibit => has(RuleAttribute::Priority(PRIORITY + 1)),
        _ => false,
    };
    let link = rule.attributes.iter().find_map(|attribute| match attribute {
        RuleAttribute::IifName(name) => Some(name.clone()),
        _ => None,
    });
    link.filter(|_| is_own).map(|link| (rule.header.family, rule.header.action, link))
}
