//! Tests of the functions that request data from Vault.

use super::{Store, check_fails_with, check_with, render};
use crate::{Content, Delimiters, Dependency, Fetched, RenderOutcome, Template, exact_json};
use serde_json::json;

fn secret(path: &str, data: &[(&str, &str)]) -> Dependency {
    let data = data.iter().map(|(key, value)| ((*key).to_owned(), (*value).to_owned())).collect();
    Dependency::Secret { path: path.to_owned(), data }
}

fn pem(label: &str, body: &str) -> String {
    format!("-----BEGIN {label}-----\n{body}\n-----END {label}-----")
}

pub fn store() -> Store {
    let found = |json| Fetched::Found(Content::Secret(json));
    let parsed = |text: &str| found(exact_json::parse(text.as_bytes()).unwrap());
    let [leaf, issuer, root] = ["leaf", "issuer", "root"].map(|body| pem("CERTIFICATE", body));
    let key = pem("EC PRIVATE KEY", "key");
    let bundle = format!("{key}\n{leaf}\n{issuer}");
    Store::with([
        (
            secret("kv/data/app", &[]),
            parsed(r#"{"data":{"data":{"big":1.2345678901234568e+29,"port":8080,"text":"7","version":1.1,"zero":0}}}"#),
        ),
        (secret("old/app", &[]), parsed(r#"{"data":{"version":1.10,"limit":10000000}}"#)),
        (secret("auth/token/create", &[("policies", "a=b")]), found(json!({ "auth": { "client_token": "t" } }))),
        (Dependency::EmptyWrite("role/secret-id".to_owned()), found(json!({ "data": { "secret_id": "s" } }))),
        (secret("old/app", &[("a", "b")]), found(json!({}))),
        (
            secret("pki/issue/web", &[("common_name", "web")]),
            found(json!({ "data": {
                "certificate": bundle, "private_key": key, "issuing_ca": issuer, "ca_chain": [issuer, root],
            } })),
        ),
        (secret("none", &[]), Fetched::Absent),
        (Dependency::Secrets("kv/metadata".to_owned()), found(json!({ "data": { "keys": ["b/", "a"] } }))),
        (Dependency::Secrets("kv/metadata/nothing".to_owned()), Fetched::Absent),
    ])
}

#[test]
fn secrets_have_the_fields_of_vaults_go_client() {
    let store = store();
    check_with(
        &store,
        r#"{{ with secret "/auth/token/create" "policies=a=b" "" }}{{ .Auth.ClientToken }}{{ end }}"#,
        "t",
    );
    check_with(&store, r#"{{ range secrets "kv/metadata/" }}{{ . }},{{ end }}"#, "a,b/,");
    let missing = render(r#"{{ with secret "none" }}{{ .Data.x }}{{ end }}"#, &store);
    assert_eq!(missing, RenderOutcome::Pending([secret("none", &[])].into()));
    for text in [r#"{{ secret "a" }}"#, r#"{{ pkiCert "a" }}"#] {
        assert!(Template::parse(text, Delimiters::default()).unwrap().uses_vault());
    }
}

#[test]
fn numbers_keep_their_type_and_spelling() {
    check_with(
        &store(),
        r#"{{ with (secret "old/app").Data }}{{ .version }} {{ parseInt .limit | add 1 }} {{ toJSON . }} {{ toYAML . }}{{ end }}"#,
        "1.10 10000001 {\"limit\":10000000,\"version\":1.10} limit: 10000000\nversion: 1.10",
    );
}

#[test]
fn writes_need_neither_data_nor_an_answer() {
    let store = store();
    check_with(&store, r#"{{ (secret "role/secret-id" "").Data.secret_id }}"#, "s");
    check_with(&store, r#"[{{ with secret "old/app" "a=b" }}answer{{ end }}]"#, "[]");
    check_fails_with(&store, r#"{{ secret "a" "b=c" "d" }}"#, "invalid argument 3");
}

#[test]
fn certificates_are_split_into_pem_blocks() {
    let [leaf, issuer, root] = ["leaf", "issuer", "root"].map(|body| pem("CERTIFICATE", body));
    let key = pem("EC PRIVATE KEY", "key");
    check_with(
        &store(),
        r#"{{ with pkiCert "pki/issue/web" "common_name=web" }}{{ .Cert }}{{ .Data.Key }}{{ .CA }}{{ join "" .CAChain }}{{ end }}"#,
        &format!("{leaf}\n{key}\n{issuer}\n{issuer}\n{root}\n"),
    );
    check_fails_with(&store(), r#"{{ pkiCert "role/secret-id" }}"#, "no certificate in PEM format");
}
