//! Tests that expensive templates end with an error that names the limit, and that large ordinary ones do not.

use super::expensive::{NESTING, STEPS, TEMPLATES};
use super::{Store, check, check_fails, check_fails_with, check_with, service, store};
use crate::{Content, Dependency, Fetched, SOURCE_BYTES_MAX};

#[test]
fn expensive_templates_end_with_the_name_of_a_limit() {
    for (text, limit) in TEMPLATES {
        check_fails(text, limit);
    }
    check_fails_with(&store(), r#"{{range 1000000}}{{$x := keyOrDefault "gone" .}}{{end}}"#, STEPS);
    let variables = "{{$a := 1}}".repeat(20_000);
    check_fails(&format!("{variables}{{{{range 100000}}}}{{{{$}}}}{{{{end}}}}"), STEPS);
}

#[test]
fn deep_or_large_sources_are_refused() {
    check_fails(&"{{if true}}".repeat(10_000), "deep");
    check_fails(&format!("{{{{{}1{}}}}}", "(".repeat(10_000), ")".repeat(10_000)), "deep");
    check_fails(&"{{if 0}}{{else ".repeat(1_000), "unexpected");
    check_fails(&format!("{{{{if 0}}}}{}", "{{else if 0}}".repeat(1_000)), "deep");
    check_fails(&format!("{{{{parseJSON `{}`}}}}", "[".repeat(100_000)), "invalid JSON");
    check_fails(&"x".repeat(SOURCE_BYTES_MAX + 1), "larger");
}

#[test]
fn maps_that_contain_themselves_neither_hang_nor_overflow_the_stack() {
    let cycle = r#"{{$d := dict}}{{$_ := set $d "self" $d}}"#;
    for action in
        ["$d", "toJSON $d", "deepCopy $d", "merge $d $d", "has $d (list $d)", "dict $d 1", r#"printf "%v" $d"#]
    {
        check_fails(&format!("{cycle}{{{{{action}}}}}"), NESTING);
    }
    check(&format!("{cycle}{{{{len $d.self.self}}}}"), "1");
    let chain = r#"{{$head := dict}}{{$d := $head}}{{range 30000}}{{$next := dict}}{{$_ := set $d "n" $next}}{{$d = $next}}{{end}}"#;
    check(&format!("{chain}{{{{$head = 0}}}}done"), "done");
    check_fails(r#"{{scratch.Set "a" scratch}}"#, "cannot hold a scratch");
    check_fails(r#"{{set dict "a" scratch}}"#, "cannot hold a scratch");
}

#[test]
fn extreme_numbers_do_not_overflow() {
    check_fails("{{divide -1 -9223372036854775808}}", "64 bits");
    check(r#"{{len (printf "%.70000f%.70000e%.70000g" 1.5 1.5 1.5)}}"#, "130011");
    check("{{modulo -1 -9223372036854775808}}{{index (list 1) 0 | untilStep 1 5 | len}}", "04");
}

#[test]
fn large_ordinary_templates_are_within_the_limits() {
    let instances = (0..5000).map(|id| service("web", &id.to_string(), &["a", "b"])).collect();
    let wanted = Dependency::Service { name: "web".to_owned(), any: false };
    let store = Store::with([(wanted, Fetched::Found(Content::Services(instances)))]);
    let each = r#"{{$n = add $n (len (service "web"))}}{{$name := .ID | regexReplaceAll "[^0-9]" "_"}}"#;
    check_with(
        &store,
        &format!(r#"{{{{$n := 0}}}}{{{{range service "web"}}}}{each}{{{{end}}}}{{{{$n}}}}"#),
        "25000000",
    );
    let lookups =
        r#"{{range 20000}}{{$_ := set $d (print .) .}}{{scratch.MapSet "m" (print .) (index $d (print .))}}{{end}}"#;
    check(&format!(r#"{{{{$d := dict}}}}{lookups}{{{{len (scratch.Get "m")}}}}"#), "20000");
    check(
        r#"{{repeat 10000 "a line of some text, 40 bytes in length\n" | regexReplaceAll `\d+` "x" | len}}"#,
        "390000",
    );
    check(r#"{{repeat 1000000 "x" | base64Encode | toJSON | len}}"#, "1333338");
    check(r#"{{repeat 2500000 "x" | base64Encode | trimSpace | indent 2 | sha256Hex | len}}"#, "64");
}
