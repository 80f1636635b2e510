//! Seeded property tests: texts survive being encoded, and no call of any function panics.

use super::{render, store};
use crate::{Content, Dependency, Fetched, KeyValue, RenderOutcome, env_file, functions};
use proptest::prelude::*;
use proptest::sample::select;
use proptest::test_runner::RngSeed;

/// Arguments of every type, with the values at which functions tend to go wrong.
const ARGUMENTS: &[&str] = &[
    "0",
    "1",
    "-1",
    "3",
    "7",
    "9223372036854775807",
    "-9223372036854775808",
    "253402300799",
    "1.5",
    "1e308",
    "nil",
    "true",
    r#""""#,
    r#""a""#,
    r#""é Éa_b-1""#,
    r#""\xff""#,
    r#""web""#,
    r#""1.2.3-é""#,
    r#""(a*)|$1""#,
    r#""%[2]*.*v%x""#,
    r#""2006 _2 .000 MST -07""#,
    r#""-1.5h""#,
    r#""a://b:1/%2""#,
    "`{\"a\":[1]}`",
    "list",
    "dict",
    "scratch",
    "$cycle",
    r#"(list 1 "a" nil)"#,
    r#"(dict "a" (dict "path" 1))"#,
    r#"(service "web")"#,
    r#"(tree "a")"#,
    r#"(nomadVar "nomad/jobs/web")"#,
    r#"(toDate "2006 -07" "9999 -23")"#,
    r#"(service "web" | byPort)"#,
];

/// Any text, with many of the characters that are special to one of the formats.
fn text() -> impl Strategy<Value = String> {
    let special =
        select(" \t\r\n\\\"'#=&<>$/u0:-\u{8}\u{c}\u{7f}\u{85}\u{a0}\u{2028}\u{feff}🦀".chars().collect::<Vec<_>>());
    prop::collection::vec(prop_oneof![special, any::<char>()], 0..24).prop_map(String::from_iter)
}

fn render_with_key(template: &str, value: &str) -> Vec<u8> {
    let mut store = store();
    let key = KeyValue { path: "value".to_owned(), value: value.into() };
    store.known.insert(Dependency::Key("value".to_owned()), Fetched::Found(Content::Keys(vec![key])));
    match render(template, &store) {
        RenderOutcome::Text(text) => text,
        other => panic!("{template} with {value:?}: {other:?}"),
    }
}

fn config(cases: u32) -> ProptestConfig {
    ProptestConfig { cases, failure_persistence: None, rng_seed: RngSeed::Fixed(32), ..ProptestConfig::default() }
}

proptest! {
    #![proptest_config(config(2000))]

    /// Except for those with a NUL byte, which no environment can hold.
    #[test]
    fn any_string_survives_to_json_and_the_env_file(value in text()) {
        let template = "A={{ key `value` | toJSON }}\nB = {{ key `value` | toUnescapedJSON }} # note\r\n";
        let found = env_file::parse(&render_with_key(template, &value)).map_err(|error| error.kind);
        let intact = [("A".to_owned(), value.clone()), ("B".to_owned(), value.clone())].into();
        prop_assert_eq!(found, if value.contains('\0') { Err(env_file::ErrorKind::NulByte) } else { Ok(intact) });
    }

    #[test]
    fn any_string_survives_utf16_escapes_in_the_env_file(value in text()) {
        let value = value.replace('\0', "");
        let escaped: String = value.encode_utf16().map(|unit| format!("\\u{unit:04x}")).collect();
        prop_assert_eq!(&env_file::parse(format!("A=\"{escaped}\"").as_bytes())?["A"], &value);
    }

    #[test]
    fn any_string_survives_the_other_encodings(value in text()) {
        for codec in ["toJSON | parseJSON", "toYAML | parseYAML", "b32enc | b32dec", "urlquery | urlDecode"] {
            let found = render_with_key(&format!("{{{{ key `value` | {codec} }}}}"), &value);
            prop_assert_eq!(String::from_utf8_lossy(&found), value.as_str(), "{}", codec);
        }
    }
}

proptest! {
    #![proptest_config(config(150))]

    #[test]
    fn every_function_returns_a_value_or_a_reason(args in prop::collection::vec(select(ARGUMENTS), 4)) {
        let store = store();
        for (name, counts) in functions::signatures() {
            for count in counts.take_while(|count| *count <= args.len()) {
                let call = format!("{name} {}", args[..count].join(" "));
                let text = format!("{{{{$cycle := dict}}}}{{{{$_ := set $cycle `a` $cycle}}}}{{{{ {call} }}}}");
                if let RenderOutcome::Failed(error) = render(&text, &store) {
                    prop_assert!(!error.reason.is_empty() && !error.reason.contains("is not defined"), "{}: {}", call, error);
                }
            }
        }
    }
}
