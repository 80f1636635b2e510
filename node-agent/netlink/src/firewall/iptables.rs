//! Adds rules to the `iptables` filter table that accept the allocations' traffic.
//!
//! Where Docker runs, that filter drops all forwarded packets. Every table is consulted for each
//! packet, so accepting it in ours is not enough. Our rules are placed in the chain that Docker
//! reserves for others, or in `FORWARD` if there is none.
//!
//! They accept all traffic from and to allocations. What may come in from outside is decided by the
//! node's own table.

use super::nftables::{Batch, Chain, rules_with};
use super::rules::{Action, Rule};
use super::{NFPROTO_IPV4, NFPROTO_IPV6, from, list, to};
use crate::Network;
use crate::error::Error;

const TABLE: &str = "filter";
const FORWARD_CHAIN: &str = "FORWARD";
const DOCKER_USER: &str = "DOCKER-USER";

impl Network {
    /// Adds missing rules, also after another program has removed them.
    pub fn add_iptables_rules(&self) -> Result<(), Error> {
        let all = list()?;
        let chains =
            all.iter().filter(|chain| self.drops_by_default(chain)).filter_map(|chain| accept_chain(chain, &all));
        chains.into_iter().try_for_each(|target| self.add_accept_rules(target))
    }

    pub(super) fn remove_iptables_rules(&self) -> Result<(), Error> {
        // If the kernel cannot list rules, it has none of ours.
        let all = list().unwrap_or_default();
        all.iter()
            .filter(|chain| is_iptables_forward_chain(chain))
            .try_for_each(|target| self.replace_rules(target, &[]))
    }

    fn add_accept_rules(&self, target: &Chain) -> Result<(), Error> {
        let prefix = self.link_prefix();
        let rules = [from(&prefix, true), to(&prefix, true)];
        let rules = rules.map(|matches| Rule { matches: vec![matches], action: Action::Accept });
        self.replace_rules(target, &rules)
    }

    /// Replaces all of our rules in a chain by these.
    fn replace_rules(&self, target: &Chain, rules: &[Rule]) -> Result<(), Error> {
        let comment = self.table();
        let existing =
            rules_with(&comment, target).map_err(Error::firewall("list the rules of the iptables filter table"))?;
        if existing.len() == rules.len() {
            return Ok(());
        }
        let mut batch = Batch::begin(target.family);
        existing.into_iter().for_each(|handle| batch.remove_rule(&target.table, &target.name, handle));
        rules.iter().for_each(|rule| batch.insert_rule(&target.table, &target.name, rule.expressions(), &comment));
        batch.commit().map_err(Error::firewall("update the rules of the iptables filter table"))
    }
}

/// The chain in which a rule prevents `blocking` from dropping packets. `None` if `blocking` does not
/// belong to iptables.
pub(super) fn accept_chain<'a>(blocking: &'a Chain, all: &'a [Chain]) -> Option<&'a Chain> {
    let is_of_iptables = is_iptables_forward_chain(blocking) && blocking.name == FORWARD_CHAIN;
    let is_docker_user = |chain: &&Chain| {
        is_iptables_forward_chain(chain) && chain.family == blocking.family && chain.name == DOCKER_USER
    };
    is_of_iptables.then(|| all.iter().find(is_docker_user).unwrap_or(blocking))
}

fn is_iptables_forward_chain(chain: &Chain) -> bool {
    let is_of_iptables = chain.table == TABLE && [NFPROTO_IPV4, NFPROTO_IPV6].contains(&chain.family);
    is_of_iptables && [FORWARD_CHAIN, DOCKER_USER].contains(&chain.name.as_str())
}
