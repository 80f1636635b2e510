//! Answers prepared queries from the pushed routing. Those with failover also look among other regions' exports. For
//! what is not exported, only the servers can ask.

use crate::forward::{code_of, has_no_answers, question_of};
use crate::imports::Remote;
use crate::name::{Labels, Target, is_below};
use crate::random::shuffle;
use crate::zone::{Zone, lower};
use hickory_proto::op::ResponseCode;
use model::discovery::prepared_query;
use model::{Instance, PreparedQuery, RoutedNode};
use std::borrow::Cow;
use std::collections::BTreeMap;

/// Node metadata of instances that have only an address.
static NO_META: BTreeMap<String, String> = BTreeMap::new();

impl Zone {
    /// Finds the prepared query for a name or id.
    pub(crate) fn query(&self, name: &str) -> Option<PreparedQuery> {
        prepared_query::find(self.routing.queries.iter().map(|(_, one)| one), name, |one| {
            self.patterns.get(&one.id).cloned()
        })
    }

    /// Whether a prepared query may be found by this name with further labels in front. Templates match the front of a
    /// name: one can if its service does not depend on the name, or if it expects a dot.
    pub(crate) fn ends_a_query_name(&self, name: &str) -> bool {
        self.routing.queries.values().any(|query| match &query.template {
            None => is_below(&query.name, name),
            Some(template) => {
                let expects_dot =
                    query.name.contains('.') || ["\\.", "[.]"].iter().any(|dot| template.pattern.contains(dot));
                expects_dot || !query.service.contains("${")
            }
        })
    }

    /// The instances that answer the query, the nearest first. If the client asks for a datacenter, the search begins
    /// there.
    pub(crate) fn instances_for(
        &self,
        query: &PreparedQuery,
        datacenter_hint: Option<&str>,
        seed: u64,
    ) -> Vec<Cow<'_, Instance>> {
        if let Some(found) = &self.failover_instances {
            return found.iter().map(Cow::Borrowed).collect();
        }
        let name = lower(&query.service);
        let mut placeholders = self.service(&name).map(|service| self.placeholders(service)).unwrap_or_default();
        placeholders.retain(|one| query.matches(one, &NO_META));
        if !placeholders.is_empty() {
            return placeholders.into_iter().map(Cow::Owned).collect();
        }
        let node = |instance: &Instance| self.node_by_id(instance.node_id);
        let external_meta =
            |instance: &Instance| self.routing.external_nodes.get(&instance.node_name).map(|node| &node.meta);
        let meta = |instance: &Instance| node(instance).map(|node| &node.meta).or_else(|| external_meta(instance));
        let fits = |instance: &&Instance| query.matches(instance, meta(instance).unwrap_or(&NO_META));
        let local = self.service(&name).into_iter().flat_map(|service| &service.instances);
        let mut fitting: Vec<&Instance> = local.map(AsRef::as_ref).filter(fits).collect();
        shuffle(&mut fitting, seed);
        if let Some(near) = self.near(&query.near) {
            fitting.sort_by_key(|instance| node(instance).map_or(u8::MAX, |node| near.distance_to(node)));
        }
        let remote = self.routing.federation.datacenters().cloned();
        let others: Vec<String> = self.datacenters().map(str::to_owned).chain(remote).collect();
        let is_there = |instance: &Instance, candidate: Option<&str>| {
            candidate.is_none_or(|datacenter| self.is_in_datacenter(instance, datacenter))
        };
        let found_in = |candidate: Option<&str>| {
            let Some(remote) = candidate.map(lower).filter(|place| self.names_remote(place)) else {
                return fitting
                    .iter()
                    .copied()
                    .filter(|one| is_there(one, candidate))
                    .map(Cow::Borrowed)
                    .collect::<Vec<_>>();
            };
            let imported = self.imported(&name, &Remote::Named(remote)).into_iter();
            imported.filter(|instance| query.matches(instance, &NO_META)).map(Cow::Owned).collect()
        };
        let candidates = query.datacenters_to_try(datacenter_hint, self.datacenter(), &others).into_iter();
        candidates.map(found_in).find(|found| !found.is_empty()).unwrap_or_default()
    }

    /// The node whose neighbours a query prefers. Clients are assumed to be on or near this server's node.
    fn near(&self, name: &str) -> Option<&RoutedNode> {
        match name {
            "" => None,
            "_agent" | "_ip" => self.own_node(),
            name => self.routing.named_nodes().find(|node| node.name.eq_ignore_ascii_case(name)),
        }
    }

    /// The name of the prepared query that the request is for, if only the servers can answer it: because it ignores
    /// single checks, or because `answer` says that nothing was found, and other regions may have something.
    pub fn failover_query(&self, request: &[u8], answer: &[u8]) -> Option<String> {
        let is_empty =
            has_no_answers(answer) && matches!(code_of(answer)?, ResponseCode::NXDomain | ResponseCode::NoError);
        if self.routing.queries.is_empty() || !is_empty && !self.has_query_with_ignored_checks {
            return None;
        }
        let (question, _) = question_of(request)?;
        let target = Labels::new(question.name(), self.origin_of(question.name())?).targets(self).into_iter().next();
        let Some(Target::Query { name, datacenter: None }) = target else { return None };
        let PreparedQuery { failover, details, .. } = self.query(&name)?;
        let is_foreign = |candidate: &String| !self.has_datacenter(&lower(candidate));
        let may_fail_over = failover.nearest > 0 || failover.datacenters.iter().any(is_foreign);
        let fails_over = is_empty && may_fail_over && self.finds_nothing(&question);
        (fails_over || !details.ignored_checks.is_empty()).then_some(name)
    }

    /// A zone for answering one request with the instances that a failover has found in another region.
    pub fn with_failover_instances(mut self, found: Vec<Instance>) -> Self {
        self.failover_instances = Some(found);
        self
    }
}
