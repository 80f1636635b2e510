//! Compares what we load with what `docker compose config` prints.

use crate::Memory;
use serde_json::{Value, json};
use std::fs;
use std::process::Command;

const SHELL: [(&str, &str); 3] = [("SET", "shell"), ("EMPTY", ""), ("HOME", "/home/user")];

/// Two ways to set each key. They are merged in both orders, and by each means.
const SETTINGS: [(&str, &str, &str); 17] = [
    ("environment", "[A=1, B=2, SET, C=a=b]", "{B: 1.10, D: True, E: 010, F: yes, A: null, G: 1_0, H: '1.10'}"),
    ("command", r#""a 'b c' \"d\\\"e\" f\\ g #h '' \"i\\nj\" k\\tl\\r '\\n'""#, "[x, x]"),
    ("entrypoint", "[a]", "b c"),
    ("ports", "[80, '1-2:3-4/udp', '[::1]:5:6', '7-9:7']", "['80', '127.0.0.1::9', {target: 1, published: 2}]"),
    ("volumes", "['./a:/a:ro', 'data:/b/', /c]", "['~/d:/a', '/e:/e:rshared', {type: bind, source: ../f, target: /f}]"),
    ("depends_on", "[db]", "{db: {condition: service_healthy, restart: true}}"),
    ("healthcheck", "{test: a b, retries: 2}", "{test: [CMD, c], interval: 5s}"),
    ("build", "./a", "{context: b, args: [A=1, SET], target: t}"),
    ("labels", "[a=1]", "{a: 2, b: 3}"),
    ("networks", "[net]", "{net: {aliases: [a]}}"),
    ("dns_search", "a", "[a, b]"),
    ("cap_add", "[A, B]", "[B, C]"),
    ("extra_hosts", "['a:192.0.2.1']", "{b: '2001:db8::1'}"),
    ("env_file", "a.env", "[b.env, {path: none.env, required: false}]"),
    ("logging", "{driver: a, options: {a: '1'}}", "{driver: b, options: {b: '2'}}"),
    ("ulimits", "{nofile: 1}", "{nofile: {soft: 2, hard: 3}}"),
    ("devices", "[/dev/a]", "['/dev/b:/dev/a:r']"),
];

#[test]
#[ignore = "needs docker-compose"]
fn merged_settings_equal_dockers() {
    let body = |side: usize, tag: &str| {
        let lines = SETTINGS.map(|(key, first, second)| format!("    {key}: {tag} {}\n", [first, second][side]));
        format!("    image: a\n{}", lines.concat())
    };
    let head = "volumes: {data: {}}\nnetworks: {net: {}}\nservices:\n  db: {image: a}\n";
    let files = "=== a.env\nA=a\nX=a\n=== b.env\nX=b$X\n=== sub/a.env\nY=a\n=== sub/b.env\nY=b";
    for (first, tag) in [(0, ""), (1, ""), (0, "!override"), (1, "!reset")] {
        let base = body(first, "");
        let other = body(1 - first, tag);
        compare(&format!("{head}  a:\n{base}=== compose.override.yaml\nservices:\n  a:\n{other}{files}"));
        compare(&format!("{head}  a:\n{base}  b:\n    extends: a\n{other}{files}"));
        let extends = "extends: {file: sub/a.yaml, service: a}";
        compare(&format!("{head}  b:\n    {extends}\n{other}=== sub/a.yaml\nservices:\n  a:\n{base}{files}"));
        compare(&format!("include: [sub/a.yaml]\n=== sub/a.yaml\n{head}  a:\n{base}{files}"));
    }
}

#[test]
#[ignore = "needs docker-compose"]
fn interpolation_and_env_files_equal_dockers() {
    let plain = ["$SET/$OWN", "$$SET", "$$$SET", "a$", "$1 $(a)", "a #b", "a#b", " a ", r"a\nb\\c\$SET\q", "ä=ö"];
    let mut values = plain.map(str::to_owned).to_vec();
    for name in ["SET", "EMPTY", "UNSET"] {
        for operator in ["-", ":-", "+", ":+"] {
            values.extend(["", "a-b", "${UNSET:-$SET}", "{a}"].map(|word| format!("<${{{name}{operator}{word}}}>")));
        }
    }
    let mut yaml = "services:\n  a:\n    image: a\n    env_file: a.env\n    environment:\n".to_owned();
    let mut env =
        "export OWN = own\n\n# comment\nCOLON: a\nSET=file\nEMPTY\nLONG=\"a\n\\\"b\" # c\nNONE= # c\n".to_owned();
    for (number, value) in values.iter().enumerate() {
        yaml += &format!("      Y{number}: '{value}'\n      Z{number}: $P{number} $S{number} $D{number}\n");
        env += &format!("P{number}={value}\nS{number}='{value}'\nD{number}=\"{value}\"\n");
    }
    compare(&format!("{yaml}=== .env\n{env}=== a.env\n{env}"));
}

#[test]
#[ignore = "needs docker-compose"]
fn names_profiles_and_anchors_equal_dockers() {
    compare("name: ${SET}_x\nservices: {a: {image: $COMPOSE_PROJECT_NAME}}\n---\nservices: {a: {user: b}}");
    compare("services: {a: {image: a, profiles: [x]}, b: {image: b, profiles: [y]}}\n=== .env\nCOMPOSE_PROFILES=x,z");
    compare("x-a: &a {image: a, user: a}\nx-b: &b {image: b, tty: true}\nservices: {a: {user: c, <<: [*a, *b]}}");
    compare("\n=== .env\nCOMPOSE_FILE=b.yaml\nCOMPOSE_PROJECT_NAME=c\n=== b.yaml\nservices: {a: {image: a}}");
    compare("include: [s/b.yaml]\n=== .env\nA=1\n=== s/.env\nA=2\nB=3\n=== s/b.yaml\nservices: {a: {image: a$A$B}}");
}

fn compare(text: &str) {
    let root = tempfile::tempdir().unwrap();
    let directory = root.path().join("My App");
    let files = Memory::new(&directory, text);
    for (path, content) in &files.0 {
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(path, content).unwrap();
    }
    let mut docker = Command::new(netns::compose::docker_compose());
    docker.args(["config", "--format", "json"]).current_dir(&directory).env_clear().envs(SHELL);
    let theirs: Value = serde_json::from_str(&netns::run(&mut docker).expect(text).replace("$$", "$")).unwrap();

    let environment = SHELL.map(|(name, value)| (name.to_owned(), value.to_owned())).into();
    let options = compose::Options { working_directory: directory, environment, ..Default::default() };
    let project = compose::load(&options, &files).expect(text);
    assert_eq!(theirs["name"], project.name);
    let [ours, theirs] = [project.to_json(), theirs].map(|project| leaves("", &project["services"]));
    let only =
        |own: &[String], other: &[String]| json!(own.iter().filter(|line| !other.contains(line)).collect::<Vec<_>>());
    assert!(ours == theirs, "only ours: {:#}\nonly Docker's: {:#}\n{text}", only(&ours, &theirs), only(&theirs, &ours));
}

/// Every scalar with its path, but for the defaults that Docker fills in.
fn leaves(path: &str, value: &Value) -> Vec<String> {
    let defaults = ["mode=ingress", "required=true", "dockerfile=Dockerfile", "create_host_path=true", "x-local=true"];
    // Docker sorts the hosts.
    let item = |index: usize| if path.ends_with("extra_hosts") { path.to_owned() } else { format!("{path}.{index}") };
    let mut lines = match value {
        Value::Null => Vec::new(),
        Value::Array(items) => {
            items.iter().enumerate().flat_map(|(index, value)| leaves(&item(index), value)).collect()
        }
        Value::Object(map) => map.iter().flat_map(|(key, value)| leaves(&format!("{path}.{key}"), value)).collect(),
        Value::String(text) => vec![format!("{path}={text}")],
        other => vec![format!("{path}={other}")],
    };
    lines.retain(|line| !defaults.iter().any(|default| line.ends_with(default)));
    lines.sort();
    lines
}
