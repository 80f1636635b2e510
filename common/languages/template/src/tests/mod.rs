//! Tests of whole templates, and the data and helpers that they share.

mod expensive;
mod limits;
mod properties;
mod queries;
mod vault;

use super::*;

#[derive(Default)]
struct Store {
    known: BTreeMap<Dependency, Fetched>,
}

impl Data for Store {
    fn fetch(&self, wanted: &Dependency) -> Fetched {
        self.known.get(wanted).cloned().unwrap_or(Fetched::Pending)
    }
}

impl Store {
    fn with(known: impl IntoIterator<Item = (Dependency, Fetched)>) -> Self {
        Self { known: known.into_iter().collect() }
    }
}

fn env() -> BTreeMap<String, String> {
    [("NOMAD_PORT_http", "8080"), ("NAME", "web")].map(|(key, value)| (key.to_owned(), value.to_owned())).into()
}

fn render(text: &str, store: &Store) -> RenderOutcome {
    let env = env();
    let inputs = Inputs {
        env: &env,
        now: model::Timestamp(1_700_000_000_123_456_789),
        data: store,
        error_on_missing_key: false,
    };
    match Template::parse(text, Delimiters::default()) {
        Ok(template) => template.render(&inputs).outcome,
        Err(ParseError { line, reason }) => RenderOutcome::Failed(RenderError { line, reason }),
    }
}

fn check_with(store: &Store, text: &str, expect: &str) {
    match render(text, store) {
        RenderOutcome::Text(found) => assert_eq!(String::from_utf8_lossy(&found), expect, "{text}"),
        other => panic!("{text}: {other:?}"),
    }
}

fn check(text: &str, expect: &str) {
    check_with(&Store::default(), text, expect);
}

fn check_fails_with(store: &Store, text: &str, reason: &str) {
    match render(text, store) {
        RenderOutcome::Failed(error) => assert!(error.to_string().contains(reason), "{text:.300}: {error}"),
        other => panic!("{text:.300}: {:.300}", format!("{other:?}")),
    }
}

fn check_fails(text: &str, reason: &str) {
    check_fails_with(&Store::default(), text, reason);
}

/// Integers stay integers, as in the Go program that produced the expected results.
fn value(json: &serde_json::Value) -> Value {
    match json {
        serde_json::Value::Null => Value::Nil,
        serde_json::Value::Bool(truth) => Value::Bool(*truth),
        serde_json::Value::Number(number) => {
            number.as_i64().map_or_else(|| Value::Float(number.as_f64().unwrap()), Value::Int)
        }
        serde_json::Value::String(text) => Value::text(text),
        serde_json::Value::Array(items) => Value::list(items.iter().map(value).collect()).unwrap(),
        serde_json::Value::Object(entries) => {
            Value::map(entries.iter().map(|(key, item)| (key.clone(), value(item))).collect()).unwrap()
        }
    }
}

#[test]
fn templates_come_out_as_go_renders_them() {
    let cases: serde_json::Value = serde_json::from_str(include_str!("../../tests/golden/cases.json")).unwrap();
    let answers: Vec<Option<String>> = serde_json::from_str(include_str!("../../tests/golden/expected.json")).unwrap();
    let dot = value(&cases["data"]);
    let env = env();
    let store = Store::default();
    let inputs = Inputs { env: &env, now: model::Timestamp(0), data: &store, error_on_missing_key: false };
    let mut wrong = Vec::new();
    for (text, expect) in cases["templates"].as_array().unwrap().iter().zip(&answers) {
        let text = text.as_str().unwrap();
        let found =
            Template::parse(text, Delimiters::default()).map_err(|error| error.to_string()).and_then(|template| {
                match template.render_with(&inputs, dot.clone()).outcome {
                    RenderOutcome::Text(text) => Ok(String::from_utf8_lossy(&text).into_owned()),
                    other => Err(format!("{other:?}")),
                }
            });
        let agrees = match (&found, expect) {
            (Ok(found), Some(expect)) => found == expect,
            (Err(_), None) => true,
            _ => false,
        };
        if !agrees {
            wrong.push(format!("{text:?}\n   here {found:?}\n     Go {expect:?}"));
        }
    }
    assert!(wrong.is_empty(), "{} of {}:\n{}", wrong.len(), answers.len(), wrong.join("\n"));
}

/// The file has a template on one line and, on the next, what `vault agent` 2.0.1 (consul-template 0.41.1 with sprig
/// 3.3.0) has rendered from it.
#[test]
fn functions_compute_what_vault_agent_computes() {
    let lines: Vec<&str> = include_str!("../../tests/golden/functions.txt").lines().collect();
    let store = vault::store();
    let mut wrong = Vec::new();
    for case in lines.chunks(2) {
        let found = match render(case[0], &store) {
            RenderOutcome::Text(text) => format!("=> {}", String::from_utf8_lossy(&text)),
            other => format!("{other:?}"),
        };
        if found != case[1] {
            wrong.push(format!("{}\n   found {found}\nexpected {}", case[0], case[1]));
        }
    }
    assert!(wrong.is_empty(), "{} of {}:\n{}", wrong.len(), lines.len() / 2, wrong.join("\n"));
}

#[test]
fn dates_are_shown_in_a_named_zone() {
    check(r#"{{sprig_dateInZone "15:04 MST -0700" 1700000000 "Europe/Berlin"}}"#, "23:13 CET +0100");
    check(r#"{{sprig_date_in_zone "15:04 MST" 1690000000 "America/New_York"}}"#, "00:26 EDT");
    check(r#"{{sprig_htmlDateInZone sprig_now "Asia/Tokyo"}}"#, "2023-11-15");
    check_fails(r#"{{sprig_htmlDateInZone 0 "Mars/Olympus"}}"#, "unknown time zone");
}

#[test]
fn sprig_reads_the_environment_of_the_task() {
    check(r#"{{sprig_env "NAME"}}/{{sprig_env "PATH"}}"#, "web/");
    check(r#"{{sprig_expandenv "$NAME:${NOMAD_PORT_http}/$NONE$1x $ ${"}}"#, "web:8080/x $ ");
}

#[test]
fn invalid_arguments_are_errors_instead_of_empty_results() {
    for (text, reason) in [
        (r#"{{mustEnv "NONE"}}"#, "empty or not in the task's environment"),
        (r#"{{"/w==" | base64Decode | toUpper}}"#, "invalid UTF-8"),
        (r#"{{parseFloat "1e999"}}"#, "is not a float64"),
        ("{{99999999999999999999}}", "is not a number"),
        ("{{09}}", "is not a number"),
        (r#"{{sprig_toDate "2006-01-02" "2023-02-29"}}"#, "invalid time"),
        (r#"{{sprig_toDate "15 MST" "10 CET"}}"#, "invalid time"),
        (r#"{{sprig_dateModify "1d" 0}}"#, "invalid duration"),
        (r#"{{sprig_semverCompare ">> 1" "1.0.0"}}"#, "invalid constraint"),
        (r#"{{sprig_semverCompare "" "1.0.0"}}"#, "invalid constraint"),
        (r#"{{sprig_semver "1.2.3.4"}}"#, "invalid version"),
        (r#"{{sprig_urlParse "http://a:b"}}"#, "invalid URL"),
        (r#"{{sprig_urlParse "http://a/%zz"}}"#, "invalid URL"),
        (r#"{{sprig_b32dec "MY======MY======"}}"#, "invalid base32"),
        ("{{sprig_divf 1 0}}", "division by zero"),
        ("{{sprig_chunk 0 list}}", "at least 1"),
        ("{{sprig_slice (list 1) 2}}", "out of range"),
        (r#"{{sockaddr `GetInterfaceIP "eth0`}}"#, "invalid quoted string"),
        ("{{sprig_randInt 1 2}}", "random values are not supported"),
        (r#"{{writeToFile "a"}}"#, "only its own destination"),
    ] {
        check_fails_with(&Store::with([(Dependency::Addresses, Fetched::Absent)]), text, reason);
    }
}

#[test]
fn times_are_relative_to_the_input() {
    check(
        r#"{{sprig_ago 1699996399}} {{now | dateModify "24h" | htmlDate}} {{toDate "2006" "2021" | durationRound}}"#,
        "1h0m1s 2023-11-15 2y",
    );
}

fn service(name: &str, id: &str, tags: &[&str]) -> ServiceEntry {
    ServiceEntry {
        id: id.to_owned(),
        name: name.to_owned(),
        address: format!("10.0.0.{id}"),
        port: 8080,
        tags: tags.iter().map(|tag| (*tag).to_owned()).collect(),
        meta: BTreeMap::from([("version".to_owned(), format!("7.{id}")), ("rank".to_owned(), id.to_owned())]),
        node_meta: BTreeMap::from([("rack".to_owned(), "r1".to_owned())]),
        status: "passing".to_owned(),
        node: "n1".to_owned(),
        node_id: "node-1".to_owned(),
        datacenter: "dc1".to_owned(),
        ..ServiceEntry::default()
    }
}

fn store() -> Store {
    let named = |name: &str, any| Dependency::Service { name: name.to_owned(), any };
    let keys = |pairs: &[(&str, &str)]| {
        let key = |(path, value): &(&str, &str)| KeyValue { path: (*path).to_owned(), value: (*value).into() };
        Fetched::Found(Content::Keys(pairs.iter().map(key).collect()))
    };
    let web = vec![service("web", "1", &["blue", "v1"]), service("web", "2", &["green"])];
    Store::with([
        (named("web", false), Fetched::Found(Content::Services(web.clone()))),
        (named("web", true), Fetched::Found(Content::Services(web))),
        (named("none", false), Fetched::Absent),
        (
            Dependency::Scope,
            Fetched::Found(Content::Scope(Scope { namespace: "dev".to_owned(), region: "eu".to_owned() })),
        ),
        (Dependency::Datacenters, Fetched::Found(Content::Datacenters(vec!["dc1".to_owned(), "dc2".to_owned()]))),
        (
            Dependency::Services,
            Fetched::Found(Content::ServiceNames([("web".to_owned(), vec!["blue".to_owned()])].into())),
        ),
        (Dependency::Key("a/b".to_owned()), keys(&[("a/b", "value")])),
        (Dependency::Key("gone".to_owned()), Fetched::Absent),
        (Dependency::KeyPrefix("a".to_owned()), keys(&[("a/b", "1"), ("a/c/d", "2"), ("a/c/e", "3"), ("ab", "4")])),
        (
            Dependency::Variable("nomad/jobs/web".to_owned()),
            Fetched::Found(Content::Items(
                [("user".to_owned(), "u<".to_owned()), ("pass".to_owned(), "p".to_owned())].into(),
            )),
        ),
        (Dependency::Variable("gone".to_owned()), Fetched::Absent),
        (Dependency::Variable("empty".to_owned()), Fetched::Found(Content::Items(BTreeMap::new()))),
        (Dependency::VariablePrefix(String::new()), Fetched::Found(Content::Paths(vec!["nomad/jobs/web".to_owned()]))),
        (Dependency::File("local/x".to_owned()), Fetched::Found(Content::Bytes(b"from a file".to_vec()))),
        (
            Dependency::File("../etc/passwd".to_owned()),
            Fetched::Refused("it is outside of the task's directory".to_owned()),
        ),
        (
            Dependency::Node(None),
            Fetched::Found(Content::Nodes(vec![NodeEntry {
                name: "n1".to_owned(),
                meta: BTreeMap::from([("rack".to_owned(), "r1".to_owned())]),
                ..NodeEntry::default()
            }])),
        ),
    ])
}

#[test]
fn services_keys_variables_and_files_are_shown_as_consul_template_does() {
    let store = store();
    let check = |text: &str, expect: &str| check_with(&store, text, expect);
    check("{{range service \"web\"}}{{.Address}}:{{.Port}};{{end}}", "10.0.0.1:8080;10.0.0.2:8080;");
    check(
        "{{range service \"web\"}}{{.ServiceMeta.version}}{{.ServiceMeta.none}}{{.NodeMeta.rack}};{{end}}",
        "7.1r1;7.2r1;",
    );
    check(
        "{{range $k, $found := service \"web\" | byMeta \"rank|int,version,none\"}}{{$k}}={{len $found}} {{end}}",
        "00001_7_1__no_none_=1 00002_7_2__no_none_=1 ",
    );
    let wrong = render("{{service \"web\" | byMeta \"version|int\"}}", &store);
    assert!(
        matches!(wrong, RenderOutcome::Failed(error) if error.to_string().contains("\"7.1\": expected an integer"))
    );
    check("{{range service \"green.web@dc1\"}}{{.ID}}{{end}}", "2");
    check("{{range service \"web|any\"}}x{{end}}", "xx");
    check("{{range service \"web\" \"any\"}}{{.Status}} {{end}}", "passing passing ");
    check("{{len (nomadService \"web\")}}{{len (nomadService 1 \"me\" \"web\")}}", "21");
    check("{{with nomadService \"none\"}}yes{{else}}no{{end}}", "no");
    check("{{range services}}{{.Name}}{{.Tags}}{{end}}", "web[blue]");
    check("{{range $tag, $found := service \"web\" | byTag}}{{$tag}}={{len $found}} {{end}}", "blue=1 green=1 v1=1 ");
    check("{{key \"a/b\"}} {{keyExists \"gone\"}} {{keyOrDefault \"gone\" \"d\"}}", "value false d");
    check("{{range ls \"a\"}}{{.Key}}={{.Value}} {{end}}", "b=1 ");
    check("{{range tree \"a\"}}{{.Key}}={{.Value}} {{end}}", "b=1 c/d=2 c/e=3 ");
    check("{{with tree \"a\" | explode}}{{.c.d}}{{.b}}{{end}}", "21");
    check(
        "{{range $k, $pairs := tree \"a\" | byKey}}{{$k}}:{{range $n, $p := $pairs}}{{$n}}{{$p.Key}}{{$p.Value}}{{end}}{{end}}",
        "c:dd2ee3",
    );
    check("{{(nomadVar \"empty\").Keys}} {{len (nomadVar \"empty\").Tuples}}", "[] 0");
    check("{{with nomadVar \"nomad/jobs/web\"}}{{.user}}:{{.pass.Value}}{{end}}", "u<:p");
    check(
        "{{with nomadVar \"nomad/jobs/web\"}}{{range .Tuples}}{{.K}}={{.V | toJSON}} {{end}}{{.Keys}}{{.Values}}{{end}}",
        "pass=\"p\" user=\"u\\u003c\" [pass user][p u<]",
    );
    check(
        "{{with nomadVar \"nomad/jobs/web\"}}{{if eq .pass \"p\"}}{{. | toJSON}}{{end}}{{end}}",
        "{\"pass\":\"p\",\"user\":\"u\\u003c\"}",
    );
    check(
        "{{nomadVarExists \"gone\"}} {{range nomadVarList}}{{.Path}} {{.}}{{end}}",
        "false nomad/jobs/web nomad/jobs/web",
    );
    check("{{file \"local/x\"}} {{with node}}{{.Node.Node}} {{.Node.Meta.rack}}{{end}}", "from a file n1 r1");
    check("{{env \"NOMAD_PORT_http\"}} {{env \"NONE\"}}{{envOrDefault \"NONE\" \"d\"}}", "8080 d");
}

#[test]
fn addresses_of_the_node_are_chosen_as_go_sockaddr_does() {
    let at = |interface: &str, address: &str, is_default| InterfaceAddress {
        interface: interface.to_owned(),
        address: address.parse().unwrap(),
        is_default,
    };
    let all = vec![
        at("lo", "127.0.0.1/8", false),
        at("docker0", "172.17.0.1/16", false),
        at("eth0", "169.254.0.9/16", true),
        at("eth1", "2001:db8::7/64", false),
        at("eth1", "192.0.2.7/24", false),
        at("eth0", "10.0.0.9/32", true),
        at("eth0", "10.0.0.5/24", true),
    ];
    let store = Store::with([(Dependency::Addresses, Fetched::Found(Content::Addresses(all)))]);
    for (pipeline, expect) in [
        ("GetPrivateIP", "10.0.0.5"),
        ("GetPublicIP", "192.0.2.7"),
        ("GetInterfaceIP \"docker0\"", "172.17.0.1"),
        ("GetInterfaceIP \"eth9\"", ""),
        (r#"GetInterfaceIP "docker\\d""#, "172.17.0.1"),
        ("GetPrivateInterfaces | attr \"name\"", "eth0"),
        ("GetPrivateIPs", "10.0.0.5 10.0.0.9 172.17.0.1"),
        (r#"GetInterfaceIPs "eth1""#, "192.0.2.7 2001:db8::7"),
        (r#"GetAllInterfaces | include "type" "IPv6" | attr "address""#, "2001:db8::7"),
        (r#"GetAllInterfaces | include "flags" "loopback" | attr "name""#, "lo"),
        (
            r#"GetAllInterfaces | include "RFC" "1918" | sort "default,-size" | limit 2 | join "address" ",""#,
            "10.0.0.9,10.0.0.5",
        ),
        (r#"GetAllInterfaces | sort "name" | unique "name" | offset -2 | join "name" ",""#, "eth1,lo"),
        (
            r#"GetAllInterfaces | include "size" "24" | math "network" "-2" | join "address" " ""#,
            "192.0.2.254 10.0.0.254",
        ),
        ("GetAllInterfaces | include \"network\" \"10.9.0.0/16|172.16.0.0/12\" | attr \"address\"", "172.17.0.1"),
        ("GetPrivateInterfaces|exclude \"name\" \"docker.*\"|join \"address\" \" \"", "10.0.0.5 10.0.0.9"),
    ] {
        check_with(&store, &format!("{{{{sockaddr `{pipeline}`}}}}"), expect);
    }
    let list = render("{{sockaddr \"GetAllInterfaces\"}}", &store);
    assert!(matches!(&list, RenderOutcome::Failed(error) if error.reason.contains("at the end attr")), "{list:?}");
}

#[test]
fn all_pending_data_is_reported_at_once() {
    let text =
        "{{key \"x\"}}{{key \"gone\"}}{{with nomadVar \"gone\"}}{{.a.b.c}}{{end}}{{(key \"x\" | parseJSON).deep.er}}";
    let pending = |paths: &[Dependency]| RenderOutcome::Pending(paths.iter().cloned().collect());
    let wanted =
        [Dependency::Key("x".to_owned()), Dependency::Key("gone".to_owned()), Dependency::Variable("gone".to_owned())];
    assert_eq!(render(text, &store()), pending(&wanted));
    // Fails only because the data that it is waiting for is missing.
    assert_eq!(render("{{index (key \"x\" | split \",\") 3}}", &store()), pending(&wanted[..1]));
}

#[test]
fn every_request_is_a_dependency() {
    let env = env();
    let store = store();
    let inputs = Inputs { env: &env, now: model::Timestamp(0), data: &store, error_on_missing_key: false };
    let text = "{{keyExists \"gone\"}}{{range service \"web\"}}{{end}}{{env \"NAME\"}}";
    let rendering = Template::parse(text, Delimiters::default()).unwrap().render(&inputs);
    let expect = [Dependency::Key("gone".to_owned()), Dependency::Service { name: "web".to_owned(), any: false }];
    assert_eq!(rendering.dependencies, expect.into());
}

#[test]
fn helpers_compute_what_consul_template_and_sprig_compute() {
    check(
        "{{5 | subtract 2}} {{2 | add 3}} {{10 | divide 4}} {{10.0 | divide 4}} {{7 | modulo 4}} {{3 | multiply 2}}",
        "3 5 2 2.5 3 6",
    );
    check("{{minimum 1 2}} {{maximum 1 2.5}}", "1 2.5");
    check("{{range loop 3}}{{.}}{{end}}{{range loop 2 4}}{{.}}{{end}}", "01223");
    check(
        "{{\"a,b\" | split \",\" | join \"-\"}} {{\"ab\" | contains \"b\"}} {{list 1 2 | contains 2}}",
        "a-b true true",
    );
    check("{{\"Hello\" | toLower | replaceAll \"l\" \"L\" | trimSuffix \"o\"}}{{\"a b\" | toTitle}}", "heLLA B");
    check(
        "{{\"foo-12\" | regexReplaceAll \"([a-z]+)-([0-9]+)\" \"$2-$1\"}} {{\"foo\" | regexMatch \"^f\"}}",
        "12-foo true",
    );
    check("{{\"a\\n\\nb\" | indent 2}}", "  a\n\n  b");
    check(
        "{{\"hi\" | base64Encode}} {{\"aGk=\" | base64Decode}} {{sha256Hex \"\"}}",
        "aGk= hi e3b0c44298fc1c149afbf4c8996fb92427ae41e4649b934ca495991b7852b855",
    );
    check(
        "{{md5sum \"\"}} {{hmacSHA256Hex \"m\" \"k\"}}",
        "d41d8cd98f00b204e9800998ecf8427e b60090e3052297aeb5a080889ce2fc4bca957e756faeb4df7d31800ca1e771ec",
    );
    check(
        "{{with parseJSON `{\"a\":[1,2.5,{\"b\":null}],\"c\":\"d\"}`}}{{.c}}{{index .a 1}}{{toJSON .}}{{end}}",
        "d2.5{\"a\":[1,2.5,{\"b\":null}],\"c\":\"d\"}",
    );
    check(
        "{{parseJSON `{\"a\":{\"b\":[]},\"x\":[1]}` | toJSONPretty}}",
        "{\n  \"a\": {\n    \"b\": []\n  },\n  \"x\": [\n    1\n  ]\n}",
    );
    check(
        "{{parseJSON `{\"a\":{\"b\":\"true\",\"l\":[1,{\"k\":\"v w\"}]},\"n\":2}` | toYAML}}",
        "a:\n  b: \"true\"\n  l:\n    - 1\n    - k: v w\n\"n\": 2",
    );
    check(
        "{{parseJSON `{\"a\":{\"b\":\"x\"},\"n\":2,\"l\":[1,2]}` | toTOML}}",
        "l = [1.0, 2.0]\nn = 2.0\n\n[a]\nb = \"x\"",
    );
    check(
        "{{timestamp}} {{timestamp \"unix\"}} {{timestamp \"Mon Jan _2 03:04:05.000 PM 2006\"}}",
        "2023-11-14T22:13:20Z 1700000000 Tue Nov 14 10:13:20.123 PM 2023",
    );
    check("{{with parseYAML `{a: [1, x], b: 1.5}`}}{{.a}} {{.b}}{{end}}{{parseYAML ``}}", "[1 x] 1.5map[]");
    check(
        "{{sprig_now | date \"2006\"}} {{now}} {{sprig_add1 1}} {{regexFind \"b+\" \"abbc\"}}",
        "2023 1700000000 2 bb",
    );
    check(
        "{{scratch.Set \"a\" 1}}{{scratch.MapSet \"m\" \"k\" \"v\"}}{{scratch.Get \"a\"}}{{scratch.Key \"b\"}}{{scratch.MapValues \"m\"}}",
        "1false[v]",
    );
    check(
        "{{\"\" | default \"d\"}} {{quote \"a\"}} {{upper \"x\" | repeat 3}} {{list \"b\" \"a\" | sortAlpha}}",
        "d \"a\" XXX [a b]",
    );
    check(
        "{{sprig_trim \" a \"}}{{\"abc\" | trunc 2}}{{dict \"k\" 1 | keys}}{{ternary \"y\" \"n\" true}}{{\"a\" | nindent 2}}",
        "aab[k]y\n  a",
    );
    check(
        "{{round 123.555555 3}} {{round \"2.5\" 0}} {{round 1.2 0 0.1}} {{kindIs \"slice\" list}}",
        "123.556 3 2 true",
    );
    check(
        "{{urlJoin (dict \"scheme\" \"https\" \"userinfo\" \"me\" \"host\" \"a.b:80\" \"path\" \"x y\" \"query\" \"q=1\")}}",
        "https://me@a.b:80/x%20y?q=1",
    );
    check(
        "{{define \"t\"}}<{{.}}>{{end}}{{executeTemplate \"t\" 5}}{{parseBool \"true\"}}{{parseInt \"7\" | add 1}}",
        "<5>true8",
    );
}

#[test]
fn other_delimiters_open_actions() {
    let delimiters = Delimiters { left: "[[", right: "]]" };
    let env = env();
    let store = Store::default();
    let inputs = Inputs { env: &env, now: model::Timestamp(0), data: &store, error_on_missing_key: false };
    let template = Template::parse("{{x}} [[ env \"NAME\" -]]  y", delimiters).unwrap();
    assert_eq!(template.render(&inputs).outcome, RenderOutcome::Text(b"{{x}} weby".to_vec()));
}

#[test]
fn printed_keys_that_do_not_exist_are_named() {
    let env = env();
    let store = Store::default();
    let missing = |actions: &str| {
        let inputs = Inputs { env: &env, now: model::Timestamp(0), data: &store, error_on_missing_key: false };
        let text = format!("{{{{with parseJSON `{{\"a\": null}}`}}}}\n{actions}{{{{end}}}}");
        let rendering = Template::parse(&text, Delimiters::default()).unwrap().render(&inputs);
        rendering.missing_keys.into_iter().map(|one| (one.line, one.key.unwrap_or_default())).collect::<Vec<_>>()
    };
    for printed in ["{{.x}}", "{{.x.y}}", "{{index . `x`}}", "{{$v := .x}}{{$v}}", "{{.x}}{{.x}}"] {
        assert_eq!(missing(printed), [(2, "x".to_owned())], "{printed}");
    }
    assert_eq!(missing("{{.a}}"), [(2, String::new())]);
    for handled in ["{{if .x}}a{{end}}", "{{or .x `b`}}", "{{or .x ``}}", "{{with .x}}{{.}}{{end}}{{len .}}"] {
        assert_eq!(missing(handled), [], "{handled}");
    }
}

#[test]
fn error_on_missing_key_fails_the_rendering() {
    let env = env();
    let store = Store::default();
    let render = |error_on_missing_key| {
        let inputs = Inputs { env: &env, now: model::Timestamp(0), data: &store, error_on_missing_key };
        Template::parse("{{(parseJSON `{}`).x}}", Delimiters::default()).unwrap().render(&inputs).outcome
    };
    assert_eq!(render(false), RenderOutcome::Text(b"<no value>".to_vec()));
    assert!(matches!(render(true), RenderOutcome::Failed(error) if error.reason.contains("no entry for key \"x\"")));
}

#[test]
fn errors_report_their_line() {
    check_fails("a\n{{ if }}", "line 2: if is empty");
    check_fails("\n\n{{plugin \"x\"}}", "line 3: plugin: templates cannot run programs");
    check_fails("{{nope 1}}", "function \"nope\" is not defined");
    check_fails("a\n{{divide 0 1}}", "line 2: divide: division by zero");
    check_fails("{{if true}}", "add its `end`");
    check_fails("{{parseJSON \"{\"}}", "invalid JSON");
    check_fails("{{env}}", "takes 1 arguments, not 0");
    check_fails("{{\"x\" | regexMatch \"(\"}}", "invalid regular expression");
    assert!(
        matches!(render("{{file \"../etc/passwd\"}}", &store()), RenderOutcome::Failed(error) if error.reason.contains("outside"))
    );
}
