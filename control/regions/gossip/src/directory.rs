//! The regions of a federation, spread by path vector: each region advertises its best route to every other, and
//! ignores routes that lead through itself.
//!
//! So a region disappears when no chain of links leads to it, no clock or sequence number is involved, and everything
//! that a region has claimed is replaced by its next advertisement or ends with its link.

use crate::Violation;
use crate::identity::ServerName;
use crate::record::{Advertisement, HOPS_MAX, Liveness, ROUTES_MAX, Region, Route, Server};
use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::Arc;

#[derive(Default)]
pub struct Directory {
    own: Arc<Region>,
    links: BTreeMap<String, DirectLink>,
    revoked: BTreeSet<String>,
    /// The regions that only an invitation may link.
    privileged: BTreeSet<String>,
    /// The last advertisement of each linked region.
    heard: BTreeMap<String, Advertisement>,
    alive_servers: BTreeSet<ServerName>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct DirectLink {
    pub introduced_by: Option<String>,
    /// Whether this server's calls get through.
    pub is_reachable: bool,
    /// They stand in for the servers of a region that does not gossip.
    pub addresses: Vec<SocketAddr>,
}

/// Something about a region that operators should know, or why it is not admitted.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Problem {
    #[error("`{via}` knows another cluster with the name `{region}`; rename one of the two")]
    Namesake { region: String, via: String },
    #[error("`{0}` is revoked here; an invitation links it again")]
    Revoked(String),
    #[error("`{by}` has revoked `{region}`; if it is compromised, run `meshctl region leave {region}` here, too")]
    RevokedElsewhere { region: String, by: String },
    #[error("`{region}` was introduced by `{by}`, which has been revoked; remove it unless you know it")]
    RevokedIntroducer { region: String, by: String },
    #[error("`{0}` has rights by its name in the `federation` block, so only an invitation links it")]
    Privileged(String),
    #[error("`{0}` does not accept introductions; link it with an invitation, or set `federation.transitive` there")]
    NotTransitive(String),
}

impl Directory {
    pub fn new(privileged: BTreeSet<String>) -> Self {
        Self { privileged, ..Self::default() }
    }

    pub fn set_own(&mut self, own: Region) {
        self.own = Arc::new(own);
    }

    /// Sets the links by region, and the regions that are revoked here.
    pub fn set_links(&mut self, links: BTreeMap<String, DirectLink>, revoked: BTreeSet<String>) {
        self.heard.retain(|region, _| links.contains_key(region));
        (self.links, self.revoked) = (links, revoked);
    }

    pub fn set_alive_servers(&mut self, servers: BTreeSet<ServerName>) {
        self.alive_servers = servers;
    }

    /// Replaces what a linked region has said before. An invalid advertisement leaves nothing of it.
    pub fn on_advertisement(&mut self, sender: &str, advertisement: Advertisement) -> Result<(), Violation> {
        self.heard.remove(sender);
        advertisement.check(sender)?;
        self.heard.insert(sender.to_owned(), advertisement);
        Ok(())
    }

    /// What this server tells linked regions. Of these it says only what it sees itself.
    pub fn advertisement(&self) -> Advertisement {
        let linked = self.links.iter().map(|(name, link)| self.first_hand(name, link));
        let others = linked.chain(self.remote_routes()).take(ROUTES_MAX).collect();
        Advertisement { own: Arc::clone(&self.own), others, revoked: self.revoked.clone() }
    }

    /// All other regions, by name.
    pub fn regions(&self) -> Vec<Route> {
        let mut routes = self.advertisement().others;
        for route in routes.iter_mut().filter(|route| route.path.is_empty() && route.liveness != Liveness::Alive) {
            if self.is_alive(&route.region.name) {
                route.liveness = Liveness::Alive;
            }
        }
        routes.sort_by(|one, other| one.region.name.cmp(&other.region.name));
        routes
    }

    /// Whether this server, or one of a reachable region, hears from a linked region.
    pub fn is_alive(&self, region: &str) -> bool {
        self.sees(region) || self.witnesses(region).next().is_some()
    }

    pub fn problems(&self, region: &str) -> Vec<Problem> {
        let mut problems: Vec<Problem> = self.namesake(region).into_iter().collect();
        problems.extend(self.distrust(region).filter(|problem| !matches!(problem, Problem::Revoked(_))));
        if self.own.is_transitive && self.privileged.contains(region) && !self.links.contains_key(region) {
            problems.push(Problem::Privileged(region.to_owned()));
        }
        // A namesake of this region has no entry of its own.
        let routes = self.heard.get(region).into_iter().flat_map(|heard| &heard.others);
        if routes.into_iter().any(|route| route.region.is_namesake_of(&self.own)) {
            problems.push(Problem::Namesake { region: self.own.name.clone(), via: region.to_owned() });
        }
        problems
    }

    /// The regions that this one should link with, each with those that can introduce it. Of two regions, the one
    /// whose name sorts first begins.
    pub fn introductions(&self) -> BTreeMap<String, Vec<String>> {
        let mut wanted = BTreeMap::new();
        for Route { region, .. } in self.remote_routes() {
            if !region.is_transitive || region.name < self.own.name {
                continue;
            }
            let introducers = self.witnesses(&region.name);
            let introducers: Vec<String> =
                introducers.filter(|by| self.check_introduction(&region.name, by).is_ok()).cloned().collect();
            if !introducers.is_empty() {
                wanted.insert(region.name.clone(), introducers);
            }
        }
        wanted
    }

    /// Whether the linked region `by` may introduce `region` to this one.
    pub fn check_introduction(&self, region: &str, by: &str) -> Result<(), Problem> {
        if !self.own.is_transitive {
            return Err(Problem::NotTransitive(self.own.name.clone()));
        }
        if self.privileged.contains(region) {
            return Err(Problem::Privileged(region.to_owned()));
        }
        self.distrust(region).or_else(|| self.distrust(by)).or_else(|| self.namesake(region)).map_or(Ok(()), Err)
    }

    fn sees(&self, region: &str) -> bool {
        self.links.get(region).is_some_and(|link| link.is_reachable)
            || self.alive_servers.iter().any(|server| server.region == region)
    }

    fn first_hand(&self, name: &str, link: &DirectLink) -> Route {
        let mut region = match self.heard.get(name) {
            Some(heard) => Region::clone(&heard.own),
            None => placeholder(name, link),
        };
        if self.heard.contains_key(name) {
            for server in &mut region.servers {
                let name = ServerName { region: name.to_owned(), server: server.name.clone() };
                server.is_alive = self.alive_servers.contains(&name);
            }
        }
        let liveness = if self.sees(name) { Liveness::Alive } else { Liveness::Failed };
        Route { region: Arc::new(region), path: Vec::new(), liveness }
    }

    /// The best route to each region that is not linked. Linked regions take turns, so that one that advertises many
    /// cannot push the others' routes over the limit.
    fn remote_routes(&self) -> Vec<Route> {
        let mut best: BTreeMap<&str, (Liveness, usize, &String, &Route)> = BTreeMap::new();
        for (via, route) in self.hearsay().filter(|(via, route)| self.is_usable(via, route)) {
            let liveness = if self.is_reachable(via) { route.liveness } else { Liveness::Unknown };
            let candidate = (liveness, route.path.len(), via, route);
            let known = best.entry(&route.region.name).or_insert(candidate);
            if (candidate.0, candidate.1) < (known.0, known.1) {
                *known = candidate;
            }
        }
        let mut counts: BTreeMap<&String, usize> = BTreeMap::new();
        let mut routes = Vec::new();
        for (liveness, _, via, route) in best.into_values() {
            let turn = counts.entry(via).or_default();
            *turn += 1;
            let path = std::iter::once(via).chain(&route.path).cloned().collect();
            routes.push((*turn, Route { region: Arc::clone(&route.region), path, liveness }));
        }
        routes.sort_by_key(|(turn, _)| *turn);
        routes.into_iter().map(|(_, route)| route).take(ROUTES_MAX).collect()
    }

    fn is_usable(&self, via: &str, route: &Route) -> bool {
        let is_excluded = |name: &String| *name == self.own.name || name == via || self.revoked.contains(name);
        !self.links.contains_key(&route.region.name)
            && route.path.len() < HOPS_MAX
            && !is_excluded(&route.region.name)
            && !route.path.iter().any(is_excluded)
    }

    /// Every route that a linked region has advertised, with that region.
    fn hearsay(&self) -> impl Iterator<Item = (&String, &Route)> {
        self.heard.iter().flat_map(|(via, heard)| heard.others.iter().map(move |route| (via, route)))
    }

    /// The reachable regions that are linked with this one and hear from it.
    fn witnesses(&self, region: &str) -> impl Iterator<Item = &String> {
        let is_witness = move |(via, route): &(&String, &Route)| {
            route.region.name == region
                && route.path.is_empty()
                && route.liveness == Liveness::Alive
                && self.is_reachable(via)
        };
        self.hearsay().filter(is_witness).map(|(via, _)| via)
    }

    fn is_reachable(&self, region: &str) -> bool {
        self.links.get(region).is_some_and(|link| link.is_reachable)
    }

    fn namesake(&self, name: &str) -> Option<Problem> {
        let claims = || self.hearsay().filter(|(_, route)| route.region.name == name);
        let first = self.heard.get(name).map(|heard| &heard.own);
        let first =
            first.or_else(|| claims().map(|(_, route)| &route.region).find(|one| !one.cluster_id.is_empty()))?;
        let (via, _) = claims().find(|(_, route)| route.region.is_namesake_of(first))?;
        Some(Problem::Namesake { region: name.to_owned(), via: via.clone() })
    }

    /// Why a region is neither admitted nor believed when it introduces others. Another region's revocation never ends
    /// a link, because a compromised member could then evict everybody.
    fn distrust(&self, region: &str) -> Option<Problem> {
        if self.revoked.contains(region) {
            return Some(Problem::Revoked(region.to_owned()));
        }
        if let Some(by) = self.revoker(region) {
            return Some(Problem::RevokedElsewhere { region: region.to_owned(), by: by.clone() });
        }
        let introducer = |name: &str| self.links.get(name)?.introduced_by.as_ref();
        // Links that were removed and made again can form a cycle.
        let mut chain = std::iter::successors(introducer(region), |name| introducer(name)).take(self.links.len());
        let by = chain.find(|name| self.revoked.contains(*name) || self.revoker(name).is_some())?;
        Some(Problem::RevokedIntroducer { region: region.to_owned(), by: by.clone() })
    }

    fn revoker(&self, region: &str) -> Option<&String> {
        self.heard.iter().find(|(_, heard)| heard.revoked.contains(region)).map(|(by, _)| by)
    }
}

/// A linked region of which no advertisement has arrived.
fn placeholder(name: &str, link: &DirectLink) -> Region {
    let server = |(index, address): (usize, &SocketAddr)| Server {
        name: format!("server-{}", index + 1),
        address: *address,
        datacenter: String::new(),
        is_alive: link.is_reachable,
    };
    let servers = link.addresses.iter().take(crate::SERVERS_MAX).enumerate().map(server).collect();
    Region { name: name.to_owned(), servers, ..Region::default() }
}
