//! Templates that exceed a limit, each with a part of its error. The benchmark `limits` measures how soon that comes.

pub const STEPS: &str = "limit of 2000000 steps";
const MEMORY: &str = "limit of 64 MiB of memory";
const VALUE: &str = "limit of 4 MiB for one value";
const ARGUMENTS: &str = "limit of 16 MiB of text";
pub const NESTING: &str = "limit of 160 levels";
/// Either steps or memory, whichever runs out first.
const ANY: &str = "exceeds the limit of";

pub const TEMPLATES: &[(&str, &str)] = &[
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
