//! Tests of the choice among Consul's commands, and of service definitions.

use super::*;
use cli_consul::Arguments;
use serde_json::json;

fn words(line: &str) -> Vec<String> {
    line.split(' ').map(str::to_owned).collect()
}

fn arguments(name: &str, line: &str) -> Arguments {
    let command = commands().find(|command| command.name == name).unwrap();
    Arguments::parse(&command.flags.concat(), &words(line)).unwrap().unwrap()
}

fn exit_code(outcome: Result<()>) -> u8 {
    outcome.map_or_else(|error| error.downcast_ref().map_or(1, |Exit(code)| *code), |()| 0)
}

#[test]
fn names_and_flags_are_unambiguous() {
    let names: Vec<&str> = summaries().chain(UNSUPPORTED.iter().copied()).map(|(name, _)| name).collect();
    for name in &names {
        assert_eq!(names.iter().filter(|other| strip_name(&words(other), name).is_some()).count(), 1, "{name}");
    }
    for command in commands() {
        let flags = command.all_flags().into_iter();
        let mut names: Vec<_> = flags.map(|(spec, _)| spec.split('=').next()).collect();
        names.sort_unstable();
        assert!(names.windows(2).all(|pair| pair[0] != pair[1]), "{}", command.name);
    }
}

#[test]
fn other_commands_are_refused_with_consuls_exit_codes() {
    let refusal = dispatch(&words("connect envoy -bootstrap")).unwrap_err().to_string();
    assert!(refusal.starts_with("`consul connect` is not supported: "), "{refusal}");
    let codes = ["bogus", "kv", "acl token bogus", "acl token -h", "kv get -help", "members x"];
    assert_eq!(codes.map(|line| exit_code(dispatch(&words(line)))), [127, 1, 1, 0, 0, 1]);
    assert!(group_help("acl ").contains("create, read, update, delete, list"));
}

#[test]
fn definitions_get_the_apis_field_names() {
    let check = json!({ "id": "c", "tls_skip_verify": true, "http": "u", "header": { "x_y": ["1"] } });
    let tagged = json!({ "lan_ipv4": { "address": "a" } });
    let definition = json!({ "id": "w", "meta": { "a_b": "c" }, "checks": [check], "tagged_addresses": tagged });
    let check = json!({ "CheckID": "c", "TLSSkipVerify": true, "HTTP": "u", "Header": { "x_y": ["1"] } });
    let tagged = json!({ "lan_ipv4": { "Address": "a" } });
    let expected = json!({ "ID": "w", "Meta": { "a_b": "c" }, "Checks": [check], "TaggedAddresses": tagged });
    assert_eq!(services::with_api_names(definition, ""), expected);
    let flags = services::from_flags(&arguments("services register", "-name=w -tagged-address=v6=[::1]:80")).unwrap();
    assert_eq!(flags, json!({ "Name": "w", "TaggedAddresses": { "v6": { "Address": "::1", "Port": 80 } } }));
}
