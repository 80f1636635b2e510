//! Records which receive offloads this node has disabled, as names of chains, for as long as the kernel
//! runs.

use super::nftables::{Batch, Chain};
use super::{IPV4, NFPROTO_IPV4};
use crate::dump;
use crate::error::Error;
use crate::{Network, link_name};
use rtnetlink::packet_route::link::{InfoKind, LinkAttribute, LinkInfo, LinkMessage};
use std::collections::BTreeSet;

const OFF: &str = "off-";

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Offload {
    pub link: String,
    /// The kernel's name of the feature, as in `ethtool -k`.
    pub feature: String,
}

impl Offload {
    fn chain(&self) -> String {
        format!("{OFF}{}/{}", self.feature, self.link)
    }

    fn of(chain: &Chain) -> Option<Self> {
        let (feature, link) = chain.name.strip_prefix(OFF)?.split_once('/')?;
        Some(Self { link: link.to_owned(), feature: feature.to_owned() })
    }
}

pub(super) fn chains(own: &[Chain]) -> impl Iterator<Item = &str> {
    own.iter().filter(|chain| Offload::of(chain).is_some()).map(|chain| chain.name.as_str())
}

impl Network {
    pub fn disabled_offloads(&self) -> Result<BTreeSet<Offload>, Error> {
        Ok(self.own_chains(&IPV4)?.iter().filter_map(Offload::of).collect())
    }

    /// Replaces the recorded offloads.
    pub fn record_disabled_offloads(&self, off: &BTreeSet<Offload>) -> Result<(), Error> {
        let recorded = self.disabled_offloads()?;
        let table = self.table();
        let mut batch = Batch::begin(NFPROTO_IPV4);
        batch.add_table(&table);
        off.difference(&recorded).for_each(|new| batch.add_chain(&table, &new.chain(), None));
        recorded.difference(off).for_each(|removed| batch.remove_chain(&table, &removed.chain()));
        batch.commit().map_err(Error::firewall("record the disabled offloads"))
    }

    /// The interfaces through which frames reach this one: ports of a bridge, members of a bond or team,
    /// the parent of a VLAN. Interfaces of virtual machines are omitted, because no network card of this
    /// machine has processed their frames.
    pub async fn lower_devices(&self, name: &str) -> Result<BTreeSet<String>, Error> {
        let links = dump::links(&self.handle).await?;
        let mut names = BTreeSet::new();
        let mut above: Vec<&LinkMessage> = links.iter().filter(|link| link_name(link) == Some(name)).collect();
        while let Some(upper) = above.pop() {
            let lower = links.iter().filter(|link| is_lower_device(link, upper) && !is_of(link, &InfoKind::Tun));
            above.extend(lower.filter(|link| link_name(link).is_some_and(|name| names.insert(name.to_owned()))));
        }
        Ok(names)
    }
}

/// Whether `link` is a lower device of `upper`. For a veth, the kernel reports its peer as the parent; a peer
/// in another namespace has no valid index here.
fn is_lower_device(link: &LinkMessage, upper: &LinkMessage) -> bool {
    let is_port = link.attributes.contains(&LinkAttribute::Controller(upper.header.index));
    let is_elsewhere = upper.attributes.iter().any(|attribute| matches!(attribute, LinkAttribute::LinkNetNsId(_)));
    let carries = upper.attributes.contains(&LinkAttribute::Link(link.header.index));
    is_port || carries && !is_elsewhere && !is_of(upper, &InfoKind::Veth)
}

fn is_of(link: &LinkMessage, kind: &InfoKind) -> bool {
    link.attributes.iter().any(|attribute| match attribute {
        LinkAttribute::LinkInfo(info) => info.iter().any(|info| matches!(info, LinkInfo::Kind(found) if found == kind)),
        _ => false,
    })
}
