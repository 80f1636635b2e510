//! Tests of the query syntax of the functions that request the cluster's data.

use super::{Store, check_fails_with, check_with, render, service};
use crate::{Content, Dependency, EntryMetadata, Fetched, KeyValue, NodeEntry, RenderOutcome, ServiceEntry};
use serde_json::json;
use std::collections::BTreeMap;

fn store() -> Store {
    let node = |name: &str, datacenter: &str, zone: &str| NodeEntry {
        id: format!("id-{name}"),
        name: name.to_owned(),
        address: "10.1.0.1".to_owned(),
        datacenter: datacenter.to_owned(),
        meta: BTreeMap::from([("zone".to_owned(), zone.to_owned())]),
    };
    let [a, b, c] = [node("a", "dc1", "x"), node("b", "dc2", "y"), node("c", "dc2", "y")];
    let on = |node: &NodeEntry, port, tags| ServiceEntry {
        port,
        node: node.name.clone(),
        node_id: node.id.clone(),
        node_address: node.address.clone(),
        node_meta: node.meta.clone(),
        datacenter: node.datacenter.clone(),
        ..service("api", "1", tags)
    };
    let healthy = vec![on(&c, 443, &["v1.2", "edge"]), on(&a, 80, &[]), on(&b, 80, &["v1"])];
    let all = [healthy.clone(), vec![ServiceEntry { status: "warning".to_owned(), ..on(&a, 81, &[]) }]].concat();
    let named = |name: &str, any| Dependency::Service { name: name.to_owned(), any };
    let key = |path: &str, value: &[u8]| Content::Keys(vec![KeyValue { path: path.to_owned(), value: value.to_vec() }]);
    let names = |name: &str| Content::ServiceNames([(name.to_owned(), Vec::new())].into());
    let services_in = |namespace: &str, datacenter: Option<&str>| Dependency::ServicesIn {
        namespace: namespace.to_owned(),
        datacenter: datacenter.map(str::to_owned),
    };
    let mut store = super::store();
    let found = [
        (named("api.prod.ns", false), Content::Services(healthy[..1].to_vec())),
        (named("api", false), Content::Services(healthy)),
        (named("api", true), Content::Services(all)),
        (
            Dependency::Imported { name: "api".to_owned(), any: false, place: "eu".to_owned() },
            Content::Services(vec![on(&b, 80, &["v1"]), on(&c, 80, &[])]),
        ),
        (services_in("prod", None), names("of-prod")),
        (services_in("dev", Some("dc2")), names("of-dc2")),
        (Dependency::Node(None), Content::Nodes(vec![c.clone()])),
        (Dependency::Node(Some("b".to_owned())), Content::Nodes(vec![b.clone()])),
        (Dependency::Nodes, Content::Nodes(vec![b, c, a])),
        (Dependency::Key("binary".to_owned()), key("binary", b"\xff\0")),
        (Dependency::Key("why?".to_owned()), key("why?", b"because")),
        (Dependency::KeyPrefix("deep".to_owned()), key("deep/a/b", b"1")),
        (Dependency::KeyPrefix("empty".to_owned()), key("empty/", b"")),
        (Dependency::VariablePrefix("none".to_owned()), Content::Paths(Vec::new())),
    ];
    store.known.extend(found.map(|(wanted, content)| (wanted, Fetched::Found(content))));
    store
}

#[test]
fn every_part_of_a_service_query_selects_or_sorts() {
    let store = store();
    for (query, nodes) in [
        ("api", "abc"),
        ("api@dc2", "bc"),
        ("api@eu", "bc"),
        ("v1.api@eu", "b"),
        ("api~_agent", "cba"),
        ("api~b", "bca"),
        ("v1.2.api", "c"),
        ("V1.api", "b"),
        ("api?ns=prod", "c"),
        ("v1.2.api.prod.ns", "c"),
        ("api|warning", "a"),
        ("api?partition=default@dc1~_agent|passing,warning", "aa"),
    ] {
        check_with(&store, &format!("{{{{ range service {query:?} }}}}{{{{ .Node }}}}{{{{ end }}}}"), nodes);
    }
}

#[test]
fn other_queries_select_by_the_same_syntax() {
    let store = store();
    for (text, expected) in [
        (r#"{{ range nodes }}{{ .Node }}{{ end }} {{ range nodes "@dc2~_agent" }}{{ .Node }}{{ end }}"#, "abc cb"),
        (r#"{{ (node "b@dc2").Node.TaggedAddresses.lan }} {{ if node "b@dc1" }}found{{ end }}"#, "10.1.0.1 "),
        (
            r#"{{ range services "?ns=prod" }}{{ .Name }}{{ end }} {{ range services "@dc2" }}{{ .Name }}{{ end }}"#,
            "of-prod of-dc2",
        ),
        (
            r#"{{ datacenters }} {{ len (nomadService "v1.2.api@eu") }} {{ len (nomadServices "@eu") }}"#,
            "[dc1 dc2] 1 1",
        ),
        (r#"{{ key "a/b?ns=default@dc2" }} {{ key "why?" }} {{ key "binary" | base64Encode }}"#, "value because /wA="),
        (r#"{{ (nomadVar "nomad/jobs/web@dev.eu").pass }} {{ nomadVarList "@*" }}"#, "p [nomad/jobs/web]"),
        (r#"{{ with nomadVar "nomad/jobs/web/" }}{{ .Metadata.Namespace }} {{ .ItemsMap.pass }}{{ end }}"#, "dev p"),
        (
            r#"{{ range service "edge.api" }}{{ .Tags }} {{ .NodeTaggedAddresses.wan }}{{ end }}"#,
            "[edge v1.2] 10.1.0.1",
        ),
        (
            r#"{{ range $port, $all := service "api" | byPort }}{{ add 1 $port }}:{{ len $all }} {{ end }}"#,
            "81:2 444:1 ",
        ),
        (r#"{{ len (index (service "api" | byPort) 80) }}"#, "2"),
    ] {
        check_with(&store, text, expected);
    }
}

#[test]
fn unsupported_query_parts_are_errors() {
    let mut store = store();
    let imported = Dependency::Imported { name: "api".to_owned(), any: false, place: "dc9".to_owned() };
    store.known.insert(imported, Fetched::Absent);
    for (call, reason) in [
        (r#"service "api@dc9""#, "unknown datacenter \"dc9\"; this cluster has dc1, dc2"),
        (r#"service "api@*""#, "unknown datacenter"),
        (r#"service "api@""#, "expected a name after `@`"),
        (r#"service "api~_agent@dc1""#, "expected a name after `~`"),
        (r#"service "api@dc1?ns=prod""#, "expected a name after `@`"),
        (r#"service "api?peer=east""#, "NAME@east"),
        (r#"service "api?tag=v1""#, "invalid query parameter"),
        (r#"service "api?ns=a&ns=b""#, "invalid query parameter"),
        (r#"service "api.a.ns?ns=b""#, "two namespaces"),
        (r#"service "api ""#, "invalid service"),
        (r#"service ".api""#, "invalid service"),
        (r#"service "api|healthy""#, "invalid state"),
        (r#"service "api|any" "passing""#, "given twice"),
        (r#"(index (service "api") 0).Services"#, "has no field Services"),
        (r#"services "dc1""#, "unexpected \"dc1\""),
        (r#"services "@dc1~_agent""#, "expected a name after `@`"),
        (r#"nodes "dc1""#, "unexpected \"dc1\""),
        (r#"node "b~_agent""#, "invalid node name"),
        (r#"key "me@example.com""#, "unknown datacenter"),
        (r#"ls "a?ns=prod""#, "keys have no namespaces"),
        (r#"nomadService "api|any""#, "invalid service"),
        (r#"nomadService "api@us""#, "cannot read from region \"us\""),
        (r#"nomadService -1 "key" "api""#, "non-negative"),
        (r#"nomadServices "@us""#, "cannot read from region"),
        (r#"nomadVar "nomad/jobs/web@prod""#, "cannot read variables of namespace \"prod\""),
        (r#"nomadVar "nomad/jobs/web@*""#, "only for lists"),
        (r#"nomadVarExists "nomad/jobs/web@dev.us""#, "cannot read from region"),
        (r#"nomadVarList "@prod""#, "cannot read variables of namespace"),
        (r#"nomadVarList "@*.us""#, "cannot read from region"),
    ] {
        check_fails_with(&store, &format!("{{{{ {call} }}}}"), reason);
    }
}

#[test]
fn the_safe_functions_wait_while_their_result_is_empty() {
    let store = store();
    let prefix = |path: &str| Dependency::KeyPrefix(path.to_owned());
    for (call, wanted) in [
        (r#"safeLs "deep""#, prefix("deep")),
        (r#"safeTree "empty""#, prefix("empty")),
        (r#"nomadVarListSafe "none""#, Dependency::VariablePrefix("none".to_owned())),
    ] {
        assert_eq!(render(&format!("{{{{ {call} }}}}"), &store), RenderOutcome::Pending([wanted].into()), "{call}");
    }
    check_with(&store, r#"{{ ls "deep" }}{{ tree "empty" }}{{ nomadVarList "none" }}"#, "[][][]");
    check_with(&store, r#"{{ len (safeLs "a") }}{{ len (safeTree "deep") }}{{ len nomadVarListSafe }}"#, "111");
}

fn details_of_web(checks: bool) -> Dependency {
    Dependency::InstanceDetails { name: "web".to_owned(), checks }
}

fn store_with_details() -> Store {
    let of_web = |details: serde_json::Value| {
        Content::InstanceDetails([("1".to_owned(), details.clone()), ("2".to_owned(), details)].into())
    };
    let checks = json!([{ "CheckID": "serfHealth", "Status": "passing" }, { "CheckID": "up", "Status": "warning" }]);
    let weights = json!({ "Passing": 5, "Warning": 2 });
    let wan = json!({ "Address": "192.0.2.1", "Port": 443 });
    let entry = EntryMetadata {
        create_index: 7,
        modify_index: 9,
        lock_index: 1,
        flags: u64::MAX,
        session: "s".to_owned(),
        create_time: 1_700_000_000_500_000_000,
        modify_time: 1_700_000_001_000_000_000,
    };
    let metadata = |of, path: &str| {
        (Dependency::Metadata(Box::new(of)), Content::Metadata([(path.to_owned(), entry.clone())].into()))
    };
    let on_b = vec![service("web", "2", &["b", "a"]), service("db", "3", &[])];
    let found = [
        (details_of_web(true), of_web(json!({ "Checks": checks }))),
        (details_of_web(false), of_web(json!({ "Weights": weights, "TaggedAddresses": { "wan": wan } }))),
        (Dependency::NodeServices("id-b".to_owned()), Content::Services(on_b)),
        metadata(Dependency::KeyPrefix("deep".to_owned()), "deep/a/b"),
        metadata(Dependency::Variable("nomad/jobs/web".to_owned()), "nomad/jobs/web"),
        metadata(Dependency::VariablePrefix(String::new()), "nomad/jobs/web"),
    ];
    let mut store = store();
    store.known.extend(found.map(|(wanted, content)| (wanted, Fetched::Found(content))));
    store
}

#[test]
fn instances_nodes_keys_and_variables_have_their_detailed_fields() {
    let store = store_with_details();
    for (value, text, expected) in [
        (
            r#"index (service "web") 0"#,
            "{{ range .Checks }}{{ .CheckID }}={{ .Status }} {{ end }}",
            "serfHealth=passing up=warning ",
        ),
        (
            r#"index (service "web") 0"#,
            "{{ .Checks.AggregatedStatus }} {{ .Weights.Warning }} {{ .Weights }}",
            "warning 2 {5 2}",
        ),
        (
            r#"(index (service "web") 1).ServiceTaggedAddresses"#,
            "{{ .wan.Address }} {{ .lan.Port }} {{ . }}",
            "192.0.2.1 0 map[wan:{192.0.2.1 443}]",
        ),
        (
            r#"node "b""#,
            "{{ range .Services }}{{ .Service }}:{{ .Port }}{{ .Tags }} {{ end }}",
            "db:8080[] web:8080[a b] ",
        ),
        (
            r#"index (tree "deep") 0"#,
            "{{ .CreateIndex }} {{ .LockIndex }} {{ .Flags }} {{ .Session }}",
            "7 1 18446744073709551615 s",
        ),
        (r#"(tree "deep" | byKey).a.b"#, "{{ .ModifyIndex }}", "9"),
        (
            r#"nomadVar "nomad/jobs/web""#,
            "{{ .Metadata.ModifyIndex }} {{ .pass.Parent.CreateIndex }} {{ .Parent.Items.pass }}",
            "9 7 p",
        ),
        (
            "index nomadVarList 0",
            "{{ .CreateTime }} {{ .ModifyTime.Time.Unix }}",
            "2023-11-14 22:13:20.5 +0000 UTC 1700000001",
        ),
    ] {
        check_with(&store, &format!("{{{{ with {value} }}}}{text}{{{{ end }}}}"), expected);
    }
    // Servers leave it out for services of other namespaces.
    check_fails_with(&store, r#"{{ (index (index (service "web") 0).Checks 0).Output }}"#, "has no field Output");
}

#[test]
fn only_a_template_that_reads_details_waits_for_them() {
    let mut store = store();
    let text = |field: &str| format!(r#"{{{{ range service "web" }}}}{{{{ len .{field} }}}}{{{{ end }}}}"#);
    check_with(&store, &text("Name"), "33");
    assert_eq!(render(&text("Checks"), &store), RenderOutcome::Pending([details_of_web(true)].into()));
    let without_second = Content::InstanceDetails([("1".to_owned(), json!({ "Checks": [] }))].into());
    store.known.insert(details_of_web(true), Fetched::Found(without_second));
    assert_eq!(render(&text("Checks"), &store), RenderOutcome::Pending([details_of_web(true)].into()));
}
