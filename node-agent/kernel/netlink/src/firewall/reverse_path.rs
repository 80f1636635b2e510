//! Records which reverse path checks this node has relaxed, as names of chains, for as long as the kernel runs.

use super::nftables::{Batch, Chain};
use super::{IPV4, NFPROTO_IPV4};
use crate::Network;
use crate::error::Error;
use crate::node::sysctl;
use crate::overlay::link::reverse_path;
use std::fs;

const RELAXED: &str = "relaxed-";
/// Accepts a packet if there is any route to its source.
const LOOSE: &str = "2";

/// The interface and its own setting before.
fn parse(chain: &Chain) -> Option<(&str, &str)> {
    chain.name.strip_prefix(RELAXED)?.split_once('/').map(|(before, link)| (link, before))
}

pub(super) fn chains(own: &[Chain]) -> impl Iterator<Item = &str> {
    own.iter().filter(|chain| parse(chain).is_some()).map(|chain| chain.name.as_str())
}

/// Makes the checks as strict as they were, unless they have been changed since.
pub(super) fn restore(own: &[Chain]) -> Result<(), Error> {
    let is_ours = |link: &str| fs::read_to_string(reverse_path(link)).is_ok_and(|value| value.trim() == LOOSE);
    let mut relaxed = own.iter().filter_map(parse).filter(|(link, _)| is_ours(link));
    relaxed.try_for_each(|(link, before)| sysctl(&reverse_path(link), before))
}

impl Network {
    /// Relaxes the check of this interface, and records what it was.
    pub(crate) fn relax_reverse_path(&self, link: &str) -> Result<(), Error> {
        let path = reverse_path(link);
        let before = fs::read_to_string(&path).map_err(|source| Error::Sysctl { path: path.clone(), source })?;
        // Kernels without nf_tables keep no record. `apply_firewall` reports that.
        let _ = self.record_reverse_path(link, before.trim());
        sysctl(&path, LOOSE)
    }

    fn record_reverse_path(&self, link: &str, before: &str) -> Result<(), Error> {
        let table = self.table();
        let own = self.own_chains(&IPV4)?;
        if own.iter().filter_map(parse).any(|(known, _)| known == link) {
            return Ok(());
        }
        let mut batch = Batch::begin(NFPROTO_IPV4);
        batch.add_table(&table);
        batch.add_chain(&table, &format!("{RELAXED}{before}/{link}"), None);
        batch.commit().map_err(Error::firewall("record the uplink's rp_filter setting"))
    }
}
