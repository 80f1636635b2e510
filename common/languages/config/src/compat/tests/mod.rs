//! Tests of the translations. Each one goes through the printed text, as the programs do.

mod consul;
mod fabio;
mod merging;
mod native;
mod nomad;

use super::*;
use crate::{AgentMode, JoinAddress};
use template::InterfaceAddress;

const KEY: &str = "p6Yk0yU1d3Xq9mZr2LwVb8TnC4hJf7sA5eRgK1oDiM0=";
const OTHER_KEY: &str = "Zt3Qw8Lm1Xc6Vb0Nn5Hj2Kd9Ps4Gf7Ar6Ye1Ui8Oo3E=";

/// A machine with a public default route and a private network.
fn host() -> Host {
    let interface = |name: &str, address: &str| InterfaceAddress {
        interface: name.to_owned(),
        address: address.parse().unwrap(),
        is_default: name == "eth0",
    };
    let interfaces =
        vec![interface("lo", "127.0.0.1/8"), interface("eth0", "203.0.113.9/24"), interface("eth1", "10.0.0.5/24")];
    Host { name: "box".to_owned(), working_dir: "/work".into(), interfaces, ..Host::default() }
}

fn files(texts: &[&str]) -> Vec<(String, String)> {
    texts.iter().enumerate().map(|(index, text)| (format!("f{index}"), (*text).to_owned())).collect()
}

fn read_native(native: &str) -> Settings {
    crate::read(&files(&[native])).unwrap_or_else(|error| panic!("{error}\n{native}"))
}

/// The settings, and the warnings as lines.
fn translated(dialect: Dialect, texts: &[&str]) -> (Settings, Vec<String>) {
    let translation = translate(dialect, &files(texts), &host()).unwrap_or_else(|error| panic!("{error}"));
    if dialect == Dialect::Consul {
        check_consul_keys(&translation.native).unwrap();
    }
    (read_native(&translation.native), translation.warnings.iter().map(Problem::to_string).collect())
}

fn refusal(dialect: Dialect, texts: &[&str]) -> String {
    translate(dialect, &files(texts), &host()).expect_err("refused").to_string()
}

fn addresses(all: &[JoinAddress]) -> Vec<String> {
    let text = |address: &JoinAddress| match address {
        JoinAddress::Host(peer) => format!("{}:{}", peer.host, peer.port.unwrap_or_default()),
        JoinAddress::Cloud(query) => query.text().to_owned(),
    };
    all.iter().map(text).collect()
}

fn texts<T: ToString>(all: impl IntoIterator<Item = T>) -> Vec<String> {
    all.into_iter().map(|item| item.to_string()).collect()
}

/// A file in which `path` has this JSON value.
fn file_with(dialect: Dialect, path: &str, value: &str) -> String {
    if dialect == Dialect::Fabio {
        return format!("{path} = {}", value.trim_matches('"'));
    }
    let keys: Vec<&str> =
        if path.starts_with("client.options.") { path.splitn(3, '.').collect() } else { path.split('.').collect() };
    keys.iter().rev().fold(value.to_owned(), |inner, key| format!("{{\"{key}\": {inner}}}"))
}

#[test]
fn every_key_of_the_tables_is_treated_as_listed() {
    let base = |dialect| match dialect {
        Dialect::Nomad => {
            "data_dir = \"/d\"\nclient { enabled = true }\nserver { enabled = true }\nvault { enabled = true }"
        }
        Dialect::Consul => "data_dir = \"/d\"",
        Dialect::Fabio => "",
    };
    for (dialect, table) in [
        (Dialect::Nomad, super::nomad::RULES),
        (Dialect::Consul, super::consul::RULES),
        (Dialect::Fabio, super::fabio::RULES),
    ] {
        // These two are translated here, and only cause a warning under meshctl's defaults.
        let is_read = |path: &str| matches!(path, "tls.rpc" | "tls.verify_server_hostname");
        for (path, treatment) in rules::treatments(table).filter(|(path, _)| !is_read(path)) {
            let result = translate(dialect, &files(&[base(dialect), &file_with(dialect, &path, "\"7\"")]), &host());
            let said = match &result {
                Ok(translation) => texts(&translation.warnings).join("\n"),
                Err(error) => error.to_string(),
            };
            let is_as_listed = match treatment {
                Treatment::Supported => !said.contains("unknown key") && !said.contains("unknown option"),
                Treatment::Ignored(reason) => result.is_ok() && said.lines().count() == 1 && said.ends_with(reason),
                Treatment::Refused(hint) => result.is_err() && said.contains(hint),
            };
            assert!(is_as_listed, "{dialect}: {path}: {said}");
        }
    }
}

#[test]
fn any_text_survives_printing() {
    for text in ["${a}", "$${a}", "$$${a}", "%{ if }", "%%{", "\"\\\n\t\u{8}\u{c}\u{1}ü😀", "$", "{{ x }}", "a\" = \"b"]
    {
        let json =
            serde_json::json!({"data_dir": "/d", "client": {"enabled": true, "meta": {"plain": text, text: "v"}}});
        let meta = translated(Dialect::Nomad, &[&json.to_string()]).0.client.unwrap().node.meta;
        assert_eq!((meta["plain"].as_str(), meta.get(text).map(String::as_str)), (text, Some("v")));
    }
}

#[test]
fn values_of_the_wrong_shape_are_errors() {
    for dialect in [Dialect::Nomad, Dialect::Consul] {
        for text in [
            "ports = 1",
            "ports { http { a = 1 } }",
            "addresses = [1]",
            "acl = \"x\"",
            "data_dir { a = 1 }",
            "tls = true",
            "{",
            "[]",
        ] {
            assert!(translate(dialect, &files(&["data_dir = \"/d\"", text]), &host()).is_err(), "{dialect}: {text}");
        }
        assert!(refusal(dialect, &[]).contains("`data_dir` is not set"));
    }
}
