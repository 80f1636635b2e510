//! Tests that expensive templates end with an error that names the limit, and that large ordinary ones do not.

use super::{Store, check, check_fails, check_fails_with, check_with, service, store};
use crate::{Content, Dependency, Fetched, SOURCE_BYTES_MAX};

const STEPS: &str = "limit of 2000000 steps";
const MEMORY: &str = "limit of 64 MiB of memory";
const VALUE: &str = "limit of 4 MiB for one value";
const ARGUMENTS: &str = "limit of 16 MiB of text";
const NESTING: &str = "limit of 160 levels";
/// Either steps or memory, whichever runs out first.
const ANY: &str = "exceeds the limit of";

const EXPENSIVE: &[(&str, &str)] = &[
    (r#"{{define "a"}}{{template "a"}}{{end}}{{template "a"}}"#, "limit of 200 levels"),
    (r#"{{define "a"}}{{if true}}{{executeTemplate "a"}}{{end}}{{end}}{{template "a"}}"#, "limit of 200 levels"),
    (
        r#"{{define "a"}}{{if lt . 40}}{{template "a" add 1 .}}{{template "a" add 1 .}}{{end}}{{end}}{{template "a" 0}}"#,
        STEPS,
    ),
    (r#"{{define "a"}}{{repeat 4000000 "x"}}{{executeTemplate "a"}}{{end}}{{template "a"}}"#, MEMORY),
    ("{{range 1000000000000}}{{end}}", STEPS),
    ("{{range 100000}}{{range 100000}}x{{end}}{{end}}", STEPS),
    (r#"{{range 100}}{{repeat 100000 "x"}}{{end}}"#, "limit of 4 MiB of output"),
    ("{{range loop 1000000}}{{end}}", "limit of 100000 numbers"),
    (r#"{{$x := "aaaaaaaaaaaaaaaa"}}{{range 60}}{{$x = printf "%s%s" $x $x}}{{end}}"#, VALUE),
    ("{{$x := list}}{{range 1000}}{{$x = list $x}}{{end}}", NESTING),
    ("{{$x := 1}}{{range 40}}{{$x = list $x $x}}{{end}}{{$x}}", STEPS),
    ("{{$x := 1.5}}{{range 18}}{{$x = list $x $x}}{{end}}{{range 100}}{{$y := toJSON $x}}{{end}}", STEPS),
    (r#"{{$x := repeat 1000 "a"}}{{range 40}}{{$x = dict "a" $x "b" $x}}{{end}}{{$x}}"#, ARGUMENTS),
    ("{{$x := list 1}}{{range 40}}{{$x = concat $x $x}}{{end}}", VALUE),
    (r#"{{$x := list (repeat 1000000 "x")}}{{range 10000}}{{$y := has $x (list $x)}}{{end}}"#, STEPS),
    ("{{$x := until 50000}}{{containsAll $x $x}}", STEPS),
    ("{{$x := until 50000}}{{range 1000}}{{$y := uniq $x}}{{end}}", STEPS),
    ("{{$x := until 50000}}{{range 1000}}{{$y := sortAlpha $x}}{{end}}", STEPS),
    (r#"{{printf "%1000000d" (loop 100000)}}"#, VALUE),
    (r#"{{range 1000000}}{{$x := printf "%.700f" 1e-300}}{{end}}"#, STEPS),
    (r#"{{repeat 1000000000 "x"}}"#, VALUE),
    (r#"{{"a" | indent 1000000000}}"#, VALUE),
    (r#"{{repeat 1000000 "a" | replaceAll "" (repeat 1000 "b")}}"#, VALUE),
    (r#"{{repeat 100000 "a " | wrapWith 1 (repeat 1000 "b")}}"#, VALUE),
    (r#"{{until 100000 | join (repeat 1000 "b")}}"#, VALUE),
    (r#"{{repeat 4000000 "a" | split ""}}"#, STEPS),
    (r#"{{$x := repeat 100000 "aBé"}}{{range 1000}}{{$y := snakecase $x}}{{end}}"#, STEPS),
    (r#"{{$x := repeat 100000 "é"}}{{range 1000}}{{$y := toUpper $x}}{{end}}"#, STEPS),
    (r#"{{$x := repeat 100000 "\x01"}}{{range 1000}}{{$y := quote $x}}{{end}}"#, STEPS),
    (r#"{{$x := repeat 100000 "<"}}{{range 1000}}{{$y := toJSON $x}}{{end}}"#, ANY),
    (r#"{{repeat 1000000 "x" | timestamp}}"#, STEPS),
    (r#"{{range 1000000}}{{$x := toDate "2006" "2020"}}{{end}}"#, ANY),
    (r#"{{range 1000000}}{{$x := sha256Hex ""}}{{end}}"#, STEPS),
    (r#"{{range 1000000}}{{$x := hmacSHA256Hex "" ""}}{{end}}"#, STEPS),
    (r#"{{range 1000000}}{{$x := urlParse "a://b/c"}}{{end}}"#, ANY),
    (r#"{{printf "[%s1]" (repeat 200000 `{"":0},`) | parseJSON}}"#, MEMORY),
    (r#"{{$x := printf "[%s1]" (repeat 20000 "[1],")}}{{range 1000}}{{$y := parseJSON $x}}{{end}}"#, ANY),
    (r#"{{$x := repeat 10000 "- a: b\n"}}{{range 1000}}{{$y := parseYAML $x}}{{end}}"#, ANY),
    (r#"{{$d := dict}}{{range 1000000}}{{$_ := set $d (print .) 1}}{{end}}"#, ANY),
    (r#"{{range 1000000}}{{$_ := set (dict "a" 1) "b" 1}}{{end}}"#, ANY),
    // Regular expressions: compiling, matching, and finding all matches.
    (r#"{{"x" | regexMatch "((a{100}){100}){100}"}}"#, "limit of 1 MiB for a compiled regular expression"),
    (r#"{{range 100000}}{{$x := regexMatch (print "a" .) ""}}{{end}}"#, STEPS),
    (r#"{{range 100000}}{{$x := regexMatch (print `\pL{9}` .) ""}}{{end}}"#, STEPS),
    (r#"{{range 100000}}{{$x := regexMatch (print `(?i)[\x00-\x{10ffff}]` .) ""}}{{end}}"#, STEPS),
    (r#"{{regexMatch (repeat 500000 "a|") ""}}"#, STEPS),
    (r#"{{repeat 1000000 "a" | regexMatch "(a?){500}b"}}"#, STEPS),
    (r#"{{repeat 100000 "A" | regexReplaceAll ".*[^A-Z]|[A-Z]" ""}}"#, STEPS),
    (r#"{{repeat 100000 "a" | regexReplaceAll ".+" (repeat 50 "$0")}}"#, VALUE),
];

#[test]
fn expensive_templates_end_with_the_name_of_a_limit() {
    for (text, limit) in EXPENSIVE {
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
