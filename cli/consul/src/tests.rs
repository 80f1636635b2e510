//! Tests of the commands' requests and layouts. The differential test compares them with Consul's own.

use super::*;
use cli_base::client::mock::recording_api_with;
use serde_json::json;

fn words(line: &str) -> Vec<String> {
    line.split(' ').map(str::to_owned).collect()
}

fn command(name: &str) -> &'static Command {
    commands().find(|command| command.name == name).unwrap()
}

fn arguments(name: &str, line: &str) -> Arguments {
    Arguments::parse(&command(name).flags.concat(), &words(line)).unwrap().unwrap()
}

/// Runs a command against these replies. Returns its outcome, and each request's first line and body.
fn exchange(name: &str, line: &str, replies: &[(&str, &str)]) -> (Result<()>, Vec<(String, String)>) {
    let (endpoint, requests) = recording_api_with(replies);
    let outcome = command(name).call(&words(&format!("-http-addr={} {line}", endpoint.url())));
    let split = |request: String| {
        let (head, body) = request.split_once("\r\n\r\n").unwrap();
        (head.split(" HTTP/").next().unwrap().to_owned(), body.to_owned())
    };
    (outcome, requests.try_iter().map(split).collect())
}

fn exit_code(outcome: Result<()>) -> u8 {
    outcome.map_or_else(|error| error.downcast_ref().map_or(1, |Exit(code)| *code), |()| 0)
}

#[test]
fn a_failed_check_and_set_is_an_error() {
    let line = "-datacenter=dc2 -cas -modify-index=0 -flags=7 -base64 a/b? eA==";
    let (outcome, requests) = exchange("kv put", line, &[("200 OK", "false")]);
    assert_eq!(requests, [("PUT /v1/kv/a/b%3F?cas=0&flags=7&dc=dc2".to_owned(), "x".to_owned())]);
    assert_eq!(outcome.unwrap_err().to_string(), "Error! Did not write to a/b?: CAS failed");
}

#[test]
fn a_forbidden_key_is_not_reported_as_missing() {
    let error = |reply| format!("{:#}", exchange("kv get", "/a", &[reply]).0.unwrap_err());
    assert_eq!(error(("404 Not Found", "")), "Error! No key exists at: a");
    assert_eq!(
        error(("403 Forbidden", "denied")),
        "Error querying Consul agent: Unexpected response code: 403 (denied)"
    );
}

#[test]
fn values_are_printed_as_they_are() {
    let pair = json!({ "Key": "a", "Value": "/xs=", "Flags": 1, "CreateIndex": 2, "ModifyIndex": 3, "LockIndex": 0 });
    let printed = |line| kv::render(&pair, &arguments("kv get", line)).unwrap();
    assert_eq!([printed("a"), printed("-recurse")], [b"\xff\x1b\n".to_vec(), b"a:\xff\x1b\n".to_vec()]);
    assert!(printed("-detailed -base64").ends_with(b"Session          -\nValue            /xs=\n"));
}

#[test]
fn intention_check_tells_a_denial_from_an_error() {
    let replies = [("200 OK", r#"{"Allowed":true}"#), ("200 OK", r#"{"Allowed":false}"#), ("500 Error", "no leader")];
    assert_eq!(replies.map(|reply| exit_code(exchange("intention check", "web db", &[reply]).0)), [0, 1, 2]);
}

#[test]
fn members_have_consuls_columns() {
    let tags = json!({ "role": "node", "build": "1.20.0:abc", "vsn": "2", "dc": "dc1" });
    let member = json!({ "Name": "n1", "Addr": "::1", "Port": 8301, "Status": 4, "Tags": tags });
    let row = "n1    [::1]:8301  failed  client  1.20.0  2         dc1  <default>";
    assert_eq!(agent::members_table(&[&member], false).lines().nth(1), Some(row));
    assert_eq!(exit_code(exchange("members", "-status=alive", &[("200 OK", &json!([member]).to_string())]).0), 2);
}

#[test]
fn a_token_update_replaces_or_keeps_grants_as_asked() {
    let before = json!({ "SecretID": "<hidden>", "Policies": [{ "ID": "1", "Name": "a" }], "Roles": [{ "ID": "2" }] });
    let sent = |line: &str| {
        let replies = [("200 OK", &*before.to_string()), ("200 OK", "{}")];
        let (_, requests) = exchange("acl token update", &format!("-id=anonymous {line}"), &replies);
        serde_json::from_str::<Value>(&requests[1].1).unwrap()
    };
    assert_eq!(sent("-policy-name=b"), json!({ "Policies": [{ "Name": "b" }] }));
    let both = json!({ "Policies": [{ "ID": "1", "Name": "a" }, { "Name": "b" }], "Roles": [{ "ID": "2" }] });
    assert_eq!(sent("-append-policy-name=b"), both);
    assert_eq!(sent("-policy-name=b -merge-policies -merge-roles"), both);
    assert_eq!(sent("-description=d")["Policies"], before["Policies"]);
}

#[test]
fn a_watch_passes_on_only_new_events() {
    let events = |ids: &[u8]| ids.iter().map(|id| json!({ "ID": id })).collect::<Value>();
    assert_eq!(watch::view("event", &events(&[2, 3, 4]), &events(&[1, 2])), events(&[3, 4]));
    assert_eq!(watch::view("event", &events(&[3, 4]), &events(&[1, 2])), events(&[3, 4]));
    let path = watch::path("service", &arguments("watch", "-service=a/b -tag=x -passingonly=true"));
    assert_eq!(path.unwrap(), "/v1/health/service/a%2Fb?tag=x&passing=1");
}

#[test]
fn a_semaphore_forgets_dead_holders_and_refuses_another_limit() {
    let value = base64(br#"{"Limit":2,"Holders":{"alive":true,"dead":true}}"#);
    let lock = json!({ "Flags": 16_210_313_421_097_356_768_u64, "Value": value });
    let pairs = json!([lock, { "Session": "alive" }, { "Session": "waiting" }]);
    assert!(lock::Semaphore::of(&lock, &pairs, 2).unwrap().holders.keys().eq(["alive"]));
    assert!(lock::Semaphore::of(&lock, &pairs, 3).unwrap_err().to_string().contains("limit conflict"));
    assert!(lock::Semaphore::of(&json!({ "Flags": 0 }), &pairs, 2).is_err());
}

#[test]
fn distances_include_heights_and_adjustments() {
    let at = |x: f64, y: f64, adjustment: f64| json!({ "Vec": [x, y], "Height": 0.5, "Adjustment": adjustment });
    let distances =
        [1.0, -9.0].map(|adjustment| catalog::distance_seconds(&at(0.0, 0.0, 0.0), &at(3.0, 4.0, adjustment)));
    assert_eq!(distances.map(|seconds| seconds.to_string()), ["7", "6"]);
}
