//! The routes of one host name: by namespace, then port, then path.

use super::glob_map::GlobMap;
use super::node::RouteNode;
use super::trie::Trie;
use super::{Key, Matcher, Port};
use http_codec::Headers;
use std::sync::Arc;

/// The routes that namespaces have for a host, sorted by rank. Only those of the first, the owner, are served.
#[derive(Clone, Debug, Default)]
pub(super) struct Host(Arc<[Claim]>);

#[derive(Clone, Debug, Default)]
struct Claim {
    /// Routes without a port.
    any_port: Paths,
    /// The other routes, sorted by port.
    ports: Vec<(Port, Paths)>,
    rank: Arc<str>,
}

/// The table's matcher decides which of the two is used.
#[derive(Clone, Debug, Default)]
struct Paths {
    prefixes: Trie<Arc<RouteNode>>,
    patterns: Option<Arc<GlobMap<Arc<RouteNode>>>>,
}

impl Host {
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Offers `accept` the best route with the request's port, then the best without a port. `path` is normalized.
    #[inline]
    pub fn find<'a, T>(
        &'a self,
        (port, path): (&str, &str),
        matcher: Matcher,
        headers: &Headers,
        accept: &impl Fn(&'a Arc<RouteNode>) -> Option<T>,
    ) -> Option<T> {
        let owner = self.0.first()?;
        if !owner.ports.is_empty()
            && let Ok(port) = port.parse()
            && let Some(paths) = owner.paths(Port::Number(port))
            && let Some(route) = paths.find(path, matcher, headers)
            && let Some(accepted) = accept(route)
        {
            return Some(accepted);
        }
        accept(owner.any_port.find(path, matcher, headers)?)
    }

    /// The routes of all namespaces and ports whose paths match, with their ranks and ports, the preferred ones first.
    pub fn matching(&self, path: &str, matcher: Matcher) -> impl Iterator<Item = (&str, Port, &Arc<RouteNode>)> {
        let mut found = Vec::new();
        for claim in &*self.0 {
            let ports = claim.ports.iter().map(|(port, paths)| (*port, paths));
            for (port, paths) in ports.chain([(Port::Any, &claim.any_port)]) {
                found.extend(paths.matching(path, matcher).into_iter().map(|route| (&*claim.rank, port, route)));
            }
        }
        found.into_iter()
    }

    pub fn owner_rank(&self) -> Option<&str> {
        Some(&self.0.first()?.rank)
    }

    pub fn passthrough(&self) -> Option<&Arc<RouteNode>> {
        self.0.first()?.paths(Port::Passthrough)?.routes().next()
    }

    pub fn routes(&self) -> impl Iterator<Item = &Arc<RouteNode>> {
        let ports = self.0.first().into_iter().flat_map(|owner| owner.ports.iter().map(|(_, paths)| paths));
        self.0.first().map(|owner| &owner.any_port).into_iter().chain(ports).flat_map(Paths::routes)
    }

    pub fn get(&self, rank: &str, key: &Key) -> Option<&Arc<RouteNode>> {
        let paths = self.0.iter().find(|claim| &*claim.rank == rank)?.paths(key.port)?;
        paths.prefixes.get(key.path.as_bytes()).or_else(|| paths.patterns.as_ref()?.get(&key.path))
    }

    /// A copy in which the route is inserted, replaced or removed.
    pub fn with(&self, rank: &str, key: &Key, route: Option<Arc<RouteNode>>, matcher: Matcher) -> Self {
        let mut claims = self.0.to_vec();
        let index = claims.binary_search_by(|claim| (*claim.rank).cmp(rank)).unwrap_or_else(|index| {
            claims.insert(index, Claim { rank: rank.into(), ..Claim::default() });
            index
        });
        claims[index].paths_mut(key.port).set(&key.path, route, matcher);
        claims[index].ports.retain(|(_, paths)| !paths.is_empty());
        claims.retain(|claim| !claim.any_port.is_empty() || !claim.ports.is_empty());
        Self(claims.into())
    }
}

impl Claim {
    fn position(&self, port: Port) -> Result<usize, usize> {
        self.ports.binary_search_by_key(&port, |(port, _)| *port)
    }

    fn paths(&self, port: Port) -> Option<&Paths> {
        if port == Port::Any { Some(&self.any_port) } else { Some(&self.ports[self.position(port).ok()?].1) }
    }

    fn paths_mut(&mut self, port: Port) -> &mut Paths {
        if port == Port::Any {
            return &mut self.any_port;
        }
        let index = self.position(port).unwrap_or_else(|index| {
            self.ports.insert(index, (port, Paths::default()));
            index
        });
        &mut self.ports[index].1
    }
}

impl Paths {
    fn is_empty(&self) -> bool {
        self.prefixes.is_empty() && self.patterns.is_none()
    }

    /// The best route for a path, of those whose conditions the request meets.
    #[inline]
    fn find<'a>(&'a self, path: &str, matcher: Matcher, headers: &Headers) -> Option<&'a Arc<RouteNode>> {
        if matcher == Matcher::Glob {
            return self.find_pattern(path, headers);
        }
        let mut longest = None;
        self.visit_prefixes(path, matcher, |route| {
            if route.applies_to(headers) {
                longest = Some(route);
            }
        });
        longest
    }

    /// All routes for a path, the best first.
    fn matching(&self, path: &str, matcher: Matcher) -> Vec<&Arc<RouteNode>> {
        if let Some(patterns) = &self.patterns {
            let first = patterns.next_match(&[path], None);
            let entries = std::iter::successors(first, |entry| patterns.next_match(&[path], Some(entry)));
            return entries.map(|entry| &entry.value).collect();
        }
        let mut routes = Vec::new();
        self.visit_prefixes(path, matcher, |route| routes.push(route));
        routes.reverse();
        routes
    }

    #[inline]
    fn visit_prefixes<'a>(&'a self, path: &str, matcher: Matcher, visit: impl FnMut(&'a Arc<RouteNode>)) {
        match matcher {
            Matcher::Prefix | Matcher::Glob => self.prefixes.visit_prefixes(path.bytes(), visit),
            Matcher::IPrefix if path.is_ascii() => {
                self.prefixes.visit_prefixes(path.bytes().map(|byte| byte.to_ascii_lowercase()), visit)
            }
            Matcher::IPrefix => self.prefixes.visit_prefixes(path.to_lowercase().bytes(), visit),
        }
    }

    fn find_pattern(&self, path: &str, headers: &Headers) -> Option<&Arc<RouteNode>> {
        let patterns = self.patterns.as_ref()?;
        let mut entry = patterns.next_match(&[path], None)?;
        while !entry.value.applies_to(headers) {
            entry = patterns.next_match(&[path], Some(entry))?;
        }
        Some(&entry.value)
    }

    fn set(&mut self, path: &str, route: Option<Arc<RouteNode>>, matcher: Matcher) {
        if matcher != Matcher::Glob {
            return self.prefixes.set(path.as_bytes(), route);
        }
        let mut patterns = self.patterns.take().unwrap_or_default();
        // fabio tries paths in reverse alphabetical order, which puts `/a/b` before `/a/*`.
        Arc::make_mut(&mut patterns).set(path, path, route);
        self.patterns = (!patterns.is_empty()).then_some(patterns);
    }

    fn routes(&self) -> impl Iterator<Item = &Arc<RouteNode>> {
        self.prefixes.values().chain(self.patterns.iter().flat_map(|patterns| patterns.values()))
    }
}
