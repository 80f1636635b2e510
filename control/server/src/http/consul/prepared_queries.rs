//! `/v1/query`: prepared queries. Nodes answer them by DNS, too (`dns::Zone`).

use super::discovery::service_entry_with_checks;
use super::params::ConsulParams;
use super::view::Registration;
use crate::clock;
use crate::cluster::regions::own_datacenters;
use crate::http::answer::{Answer, HttpError, json, show};
use crate::http::body::Whole;
use crate::http::offload;
use crate::http::options::Options;
use crate::http::regions::{FromRegion, ask_datacenter};
use crate::raft::replica::ServerState;
use acl::{Ask, Kind, Verb};
use axum::extract::{Extension, Path, State};
use axum::response::IntoResponse;
use catalog::Catalog;
use http_util::{parse_duration, read_body};
use model::service::prepared_query::{compile, find};
use model::{
    Command, Failover, Index, LockSessionId, NameTemplate, PreparedQuery, QueryChange, QueryId, Table, validation,
};
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use serde::Deserialize;
use serde_json::{Value, json as value};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

type Shared = State<Arc<ServerState>>;

#[derive(Default, Deserialize)]
#[serde(rename_all = "PascalCase", default, deny_unknown_fields)]
struct Body {
    name: String,
    session: String,
    token: String,
    template: TemplateBody,
    service: ServiceBody,
    #[serde(rename = "DNS")]
    dns: DnsBody,
    /// What clients read and write back.
    #[serde(rename = "ID")]
    _id: String,
    #[serde(rename = "CreateIndex")]
    _create_index: u64,
    #[serde(rename = "ModifyIndex")]
    _modify_index: u64,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "PascalCase", default, deny_unknown_fields)]
struct TemplateBody {
    #[serde(rename = "Type")]
    kind: String,
    regexp: String,
    remove_empty_tags: bool,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "PascalCase", default, deny_unknown_fields)]
struct ServiceBody {
    service: String,
    tags: Vec<String>,
    node_meta: BTreeMap<String, String>,
    service_meta: BTreeMap<String, String>,
    near: String,
    only_passing: bool,
    failover: FailoverBody,
    connect: bool,
    #[serde(rename = "IgnoreCheckIDs")]
    ignore_check_ids: Vec<String>,
    sameness_group: String,
    namespace: String,
    partition: String,
    peer: String,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "PascalCase", default, deny_unknown_fields)]
struct FailoverBody {
    nearest_n: u32,
    datacenters: Vec<String>,
    targets: Vec<TargetBody>,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "PascalCase", default, deny_unknown_fields)]
struct TargetBody {
    datacenter: String,
    peer: String,
    partition: String,
    namespace: String,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "PascalCase", default, deny_unknown_fields)]
struct DnsBody {
    #[serde(rename = "TTL")]
    ttl: String,
}

impl Body {
    fn refuse_unbuilt(&self) -> Result<(), HttpError> {
        let ServiceBody { connect, ignore_check_ids, sameness_group, namespace, partition, peer, failover, .. } =
            &self.service;
        let is_other = |name: &String| !matches!(name.as_str(), "" | "default");
        let targets = &failover.targets;
        let unbuilt = [
            ("Token", !self.token.is_empty()),
            ("Service.Connect", *connect),
            ("Service.IgnoreCheckIDs", !ignore_check_ids.is_empty()),
            ("Service.SamenessGroup", !sameness_group.is_empty()),
            ("Service.Namespace", is_other(namespace)),
            ("Service.Partition", is_other(partition)),
            ("Service.Peer", !peer.is_empty()),
            ("Failover.Targets.Peer", targets.iter().any(|target| !target.peer.is_empty())),
            ("Failover.Targets.Partition", targets.iter().any(|target| is_other(&target.partition))),
            ("Failover.Targets.Namespace", targets.iter().any(|target| is_other(&target.namespace))),
        ];
        match unbuilt.iter().find(|(_, is_given)| *is_given) {
            Some(("Token", _)) => Err(HttpError::not_implemented(
                "Token: queries do not carry rights; whoever executes them needs a token that may read the service",
            )),
            Some((name, _)) => Err(HttpError::not_implemented(format!("{name} is not built yet; leave it out"))),
            None => Ok(()),
        }
    }

    fn query(self, id: QueryId) -> Result<PreparedQuery, HttpError> {
        self.refuse_unbuilt()?;
        let Self { name, session, template, service, dns, .. } = self;
        let FailoverBody { nearest_n: nearest, mut datacenters, targets } = service.failover;
        datacenters.extend(targets.into_iter().map(|target| target.datacenter));
        let query = PreparedQuery {
            id,
            name,
            template: template.read()?,
            session: (!session.is_empty()).then(|| parse_session_id(&session)).transpose()?,
            service: service.service,
            tags: service.tags,
            node_meta: service.node_meta,
            service_meta: service.service_meta,
            near: service.near,
            failover: Failover { nearest, datacenters },
            only_passing: service.only_passing,
            ttl: parse_ttl(&dns.ttl)?,
            created_at_index: Index(0),
            modified_at_index: Index(0),
        };
        // As in Consul. Clients that forget the id would leave such queries behind until there is room for no other.
        if query.name.is_empty() && query.template.is_none() && query.session.is_none() {
            return Err(HttpError::bad_request(
                "a query without Name and Template needs a Session, with which it ends",
            ));
        }
        Ok(query)
    }
}

impl TemplateBody {
    fn read(self) -> Result<Option<NameTemplate>, HttpError> {
        match self.kind.as_str() {
            "" if self.regexp.is_empty() => Ok(None),
            "name_prefix_match" => {
                let invalid = |reason| HttpError::bad_request(format!("Template.Regexp: {reason}"));
                validation::regex(&self.regexp).map_err(invalid)?;
                Ok(Some(NameTemplate { pattern: self.regexp, remove_empty_tags: self.remove_empty_tags }))
            }
            other => Err(HttpError::bad_request(format!("Template.Type: `{other}` is not \"name_prefix_match\""))),
        }
    }
}

fn parse_session_id(text: &str) -> Result<LockSessionId, HttpError> {
    text.parse().map(LockSessionId).map_err(|_| HttpError::bad_request(format!("Session: `{text}` is no session's id")))
}

fn parse_ttl(text: &str) -> Result<Duration, HttpError> {
    let invalid = || HttpError::bad_request(format!("DNS.TTL: `{text}` is no time such as 10s"));
    let ttl = if text.is_empty() { Duration::ZERO } else { parse_duration(text).ok_or_else(invalid)? };
    // DNS and the replicated log know whole seconds only.
    Ok(Duration::from_secs(ttl.as_secs().min(u32::MAX.into())))
}

fn shown(query: &PreparedQuery) -> Value {
    let template = query.template.as_ref().map(|template| {
        value!({
            "Type": "name_prefix_match",
            "Regexp": template.pattern,
            "RemoveEmptyTags": template.remove_empty_tags,
        })
    });
    value!({
        "ID": query.id.to_string(),
        "Name": query.name,
        "Session": query.session.map(|id| id.to_string()).unwrap_or_default(),
        "Token": "",
        "Template": template.unwrap_or_else(|| value!({ "Type": "", "Regexp": "", "RemoveEmptyTags": false })),
        "Service": {
            "Service": query.service,
            "Tags": query.tags,
            "NodeMeta": query.node_meta,
            "ServiceMeta": query.service_meta,
            "Near": query.near,
            "OnlyPassing": query.only_passing,
            "Failover": { "NearestN": query.failover.nearest, "Datacenters": query.failover.datacenters },
        },
        "DNS": { "TTL": format_ttl(query) },
        "CreateIndex": query.created_at_index.0,
        "ModifyIndex": query.modified_at_index.0,
    })
}

fn format_ttl(query: &PreparedQuery) -> String {
    if query.ttl.is_zero() { String::new() } else { format!("{}s", query.ttl.as_secs()) }
}

fn authorize(options: &Options, query: &PreparedQuery, verb: Verb) -> Result<(), HttpError> {
    options.require(Ask::Thing { kind: Kind::Query, name: &query.name, verb })
}

fn not_found() -> HttpError {
    HttpError::not_found("Query not found")
}

fn by_id(catalog: &Catalog, id: &str) -> Result<Arc<PreparedQuery>, HttpError> {
    let id = id.parse().map(QueryId).map_err(|_| HttpError::bad_request(format!("`{id}` is no query's id")))?;
    catalog.query(id).cloned().ok_or_else(not_found)
}

pub(super) async fn list(State(member): Shared, options: Options) -> Answer {
    show(&member, &options, &[Table::Cluster], |catalog| {
        let visible = catalog.queries().filter(|query| authorize(&options, query, Verb::Read).is_ok());
        Ok(visible.map(|query| shown(query)).collect::<Vec<_>>())
    })
    .await
}

pub(super) async fn read(State(member): Shared, Path(id): Path<String>, options: Options) -> Answer {
    show(&member, &options, &[Table::Cluster], |catalog| {
        let query = by_id(catalog, &id)?;
        authorize(&options, &query, Verb::Read)?;
        Ok([shown(&query)])
    })
    .await
}

pub(super) async fn create(State(member): Shared, options: Options, body: Whole) -> Answer {
    let query = read_body::<Body>(&body)?.query(QueryId::from_random(clock::random_bits()))?;
    authorize(&options, &query, Verb::Write)?;
    let id = query.id.to_string();
    let index = member.propose(Command::ChangeQuery(QueryChange::Set(Box::new(query)))).await?.index;
    Ok(json(&member, &options, index, &value!({ "ID": id })))
}

pub(super) async fn update(State(member): Shared, Path(id): Path<String>, options: Options, body: Whole) -> Answer {
    member.read_barrier().await?;
    let existing = by_id(&member.snapshot(), &id)?;
    let query = read_body::<Body>(&body)?.query(existing.id)?;
    authorize(&options, &existing, Verb::Write)?;
    authorize(&options, &query, Verb::Write)?;
    member.propose(Command::ChangeQuery(QueryChange::Set(Box::new(query)))).await?;
    Ok(().into_response())
}

pub(super) async fn delete(State(member): Shared, Path(id): Path<String>, options: Options) -> Answer {
    member.read_barrier().await?;
    let existing = by_id(&member.snapshot(), &id)?;
    authorize(&options, &existing, Verb::Write)?;
    member.propose(Command::ChangeQuery(QueryChange::Delete { id: existing.id })).await?;
    Ok(().into_response())
}

/// Shows a query as its template makes it for the name.
pub(super) async fn explain(State(member): Shared, Path(name): Path<String>, options: Options) -> Answer {
    let catalog = options.settle(&member, &[Table::Cluster]).await?;
    let index = catalog.table_index(Table::Cluster);
    let query = resolve(catalog, name).await?;
    authorize(&options, &query, Verb::Read)?;
    Ok(json(&member, &options, index, &value!({ "Query": shown(&query) })))
}

/// The query with this name or id, or the one that a template makes for the name.
async fn resolve(catalog: Catalog, name: String) -> Result<PreparedQuery, HttpError> {
    let mut has_pattern = false;
    let plain = find(catalog.queries(), &name, |query| {
        has_pattern = query.template.as_ref().is_some_and(|template| !template.pattern.is_empty());
        None
    });
    let found = match has_pattern {
        true => offload::QUERIES.run(move || find(catalog.queries(), &name, compile)).await?,
        false => plain,
    };
    found.ok_or_else(not_found)
}

/// Looks in one datacenter after the other until there are instances.
pub(super) async fn execute(
    State(member): Shared,
    Path(name): Path<String>,
    params: ConsulParams,
    from_region: Option<Extension<FromRegion>>,
) -> Answer {
    if !params.options.is_stale() {
        member.read_barrier().await?;
    }
    let catalog = member.snapshot();
    let query = resolve(catalog.clone(), name).await?;
    let limit = params.options.get("limit").map(str::parse::<usize>).transpose();
    let limit = limit.map_err(|_| HttpError::bad_request("invalid limit: expected a non-negative integer"))?;
    let params = params.near_by_default(&query.near);
    let own: Vec<String> = own_datacenters(&member, &catalog).into_iter().map(str::to_owned).collect();
    // What another region has passed on goes no further.
    let linked = if from_region.is_none() { member.regions.datacenters() } else { Default::default() };
    let others: Vec<String> = own.iter().cloned().chain(linked).collect();
    let client = params.client_node(&catalog).map_or(&member.datacenter, |node| &node.datacenter).as_str();
    let (mut nodes, mut failovers, mut found_in) = (Vec::new(), 0, client);
    for (number, datacenter) in query.datacenters_to_try(params.datacenter(), client, &others).into_iter().enumerate() {
        nodes = match datacenter.filter(|datacenter| !own.iter().any(|own| own == datacenter)) {
            None => local_instances(&catalog, &params, &query, datacenter),
            Some(datacenter) if others.iter().any(|other| other == datacenter) => {
                remote_instances(&member, &query, datacenter).await
            }
            Some(_) => Vec::new(),
        };
        if !nodes.is_empty() {
            (failovers, found_in) = (number, datacenter.unwrap_or(client));
            break;
        }
    }
    if let Some(limit) = limit.filter(|limit| *limit > 0) {
        nodes.truncate(limit);
    }
    let (namespace, _) = model::namespace::split(&query.service);
    let name = catalog.registered_name(&query.service);
    let shows_service = !nodes.is_empty() || params.options.may(Ask::Service { namespace, name, verb: Verb::Read });
    let answer = value!({
        "Service": if shows_service { query.service.as_str() } else { "" },
        "Nodes": nodes,
        "DNS": { "TTL": format_ttl(&query) },
        "Datacenter": found_in,
        "Failovers": failovers,
    });
    Ok(json(&member, &params.options, catalog.index(), &answer))
}

/// The instances in this cluster that the caller may see, in any order unless some are to be near.
fn local_instances(
    catalog: &Catalog,
    params: &ConsulParams,
    query: &PreparedQuery,
    datacenter: Option<&str>,
) -> Vec<Value> {
    let instances = catalog.instances_of_service(catalog.registered_name(&query.service));
    let visible = instances
        .filter(|instance| params.can_read_service(instance))
        .map(|instance| Registration::of(catalog, instance));
    let fits = |one: &Registration<'_>| {
        let is_there = datacenter.is_none_or(|datacenter| one.host.datacenter() == datacenter);
        is_there && query.matches(one.instance, &one.host.meta()) && params.can_read_host(&one.host)
    };
    let mut matching: Vec<_> = visible.filter(fits).collect();
    if !matching.is_empty() {
        let first = clock::random_bits() % matching.len() as u128;
        matching.rotate_left(first as usize);
    }
    params.sort_by_distance(catalog, &mut matching, |one| one.host);
    matching.iter().map(|one| service_entry_with_checks(catalog, one)).collect()
}

/// The instances in a datacenter of another region, which treats this request as anonymous.
async fn remote_instances(member: &ServerState, query: &PreparedQuery, datacenter: &str) -> Vec<Value> {
    let escape = |text: &str| utf8_percent_encode(text, NON_ALPHANUMERIC).to_string();
    let path = format!("/v1/health/service/{}?dc={}", escape(&query.service), escape(datacenter));
    let found = ask_datacenter(member, datacenter, &path).await;
    let rows = found.unwrap_or_else(|error| {
        tracing::debug!(datacenter, error = error.text(), "a query finds nothing there");
        Value::Null
    });
    let Value::Array(rows) = rows else { return Vec::new() };
    rows.into_iter().filter(|row| matches_remote_entry(query, row)).collect()
}

/// As [`PreparedQuery::matches`], for what another region has answered.
fn matches_remote_entry(query: &PreparedQuery, row: &Value) -> bool {
    fn read<T: Default + for<'a> Deserialize<'a>>(value: &Value) -> T {
        T::deserialize(value).unwrap_or_default()
    }
    let node_meta: BTreeMap<String, String> = read(&row["Node"]["Meta"]);
    let mut checks = row["Checks"].as_array().into_iter().flatten().map(|check| &check["Status"]);
    checks.all(|status| status == "passing" || status == "warning" && !query.only_passing)
        && query.matches_tags_and_meta(&read::<Vec<String>>(&row["Service"]["Tags"]), &read(&row["Service"]["Meta"]))
        && query.node_meta.iter().all(|(key, value)| node_meta.get(key) == Some(value))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn query(text: &str) -> Result<PreparedQuery, HttpError> {
        read_body::<Body>(text.as_bytes())?.query(QueryId::from_random(1))
    }

    #[test]
    fn response_round_trips_as_request() {
        let text = r#"{"Name": "geo", "Template": {"Type": "name_prefix_match", "Regexp": "^geo-(.*)$"}, "DNS": {"TTL": "10s"},
            "Service": {"Service": "${match(1)}", "Tags": ["a", "!b"], "Failover": {"NearestN": 2, "Datacenters": ["dc2"]}}}"#;
        let read = query(text).expect("a query");
        assert_eq!((read.ttl, read.failover.nearest), (Duration::from_secs(10), 2));
        assert_eq!(query(&shown(&read).to_string()), Ok(read));
    }

    #[test]
    fn invalid_and_unsupported_fields_are_named() {
        for (text, word) in [
            (r#"{"Token": "secret"}"#, "Token"),
            (r#"{"Service": {"Connect": true}}"#, "Service.Connect"),
            (r#"{"Template": {"Type": "regex"}}"#, "Template.Type"),
            (r#"{"Template": {"Type": "name_prefix_match", "Regexp": "("}}"#, "Template.Regexp"),
            (r#"{"DNS": {"TTL": "soon"}}"#, "DNS.TTL"),
            (r#"{"Service": {"Failover": {"Targets": [{"Peer": "b"}]}}}"#, "Peer"),
            (r#"{"Servce": {}}"#, "Servce"),
            (r#"{"Service": {"Service": "web"}}"#, "needs a Session"),
        ] {
            let error = query(text).expect_err(word);
            assert!(error.text().contains(word), "{error:?}");
        }
    }

    #[test]
    fn remote_entries_are_filtered_like_local_ones() {
        let row = |status: &str, tag: &str| {
            value!({ "Node": { "Meta": { "type": "big" } }, "Service": { "Tags": [tag], "Meta": null },
                     "Checks": [{ "Status": "passing" }, { "Status": status }] })
        };
        let asks = r#"{"Name": "web", "Service": {"Service": "web", "Tags": ["!old"], "NodeMeta": {"type": "big"},
            "OnlyPassing": true}}"#;
        let strict = query(asks).expect("a query");
        let lenient = PreparedQuery { only_passing: false, ..strict.clone() };
        assert!(
            matches_remote_entry(&strict, &row("passing", "new"))
                && !matches_remote_entry(&strict, &row("passing", "old"))
        );
        assert!(
            !matches_remote_entry(&strict, &row("warning", "new"))
                && matches_remote_entry(&lenient, &row("warning", "new"))
        );
        assert!(!matches_remote_entry(&lenient, &row("critical", "new")));
    }
}
