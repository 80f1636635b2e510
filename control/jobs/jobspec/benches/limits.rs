//! How soon costly job files are rejected, and how the time grows with each block that a file can repeat:
//! `cargo xtask bench limits jobspec`.

use bench_report::{Report, Row, Series, quantile};
use jobspec::{Inputs, SOURCE_BYTES_MAX, parse_hcl_with};
use std::time::Instant;

/// A job with placeholders.
const JOB: &str = r#"<file>
job "j" {
<job>
group "g" {
<group>
network {
mode = "bridge"
port "http" {}
<network>
}
service {
name = "s"
port = "http"
<service>
}
task "t" {
driver = "docker"
config {
image = "app"
ports = [<ports>]
}
<task>
}
}
}
"#;

/// Texts for the placeholders in [`JOB`]. `#` stands for the number of the copy.
type Parts = &'static [(&'static str, &'static str)];

const BLOCKS: &[(&str, Parts)] = &[
    ("variable", &[("file", "variable \"v#\" { default = 1 }")]),
    ("locals", &[("file", "locals { l# = 1 }")]),
    ("group", &[("job", "group \"g#\" {\ntask \"t\" {\ndriver = \"exec\"\nconfig { command = \"a\" }\n}\n}")]),
    ("task", &[("group", "task \"t#\" {\ndriver = \"exec\"\nconfig { command = \"a\" }\n}")]),
    ("meta", &[("job", "meta { k# = 1 }")]),
    ("constraint", &[("job", "constraint {\nattribute = \"a\"\nvalue = \"#\"\n}")]),
    ("affinity", &[("job", "affinity {\nattribute = \"a\"\nvalue = \"#\"\n}")]),
    ("spread", &[("job", "spread { attribute = \"a#\" }")]),
    ("port", &[("network", "port \"p#\" {}")]),
    ("published port", &[("network", "port \"p#\" {}"), ("ports", "\"p#\",")]),
    ("service with a port", &[("network", "port \"p#\" {}"), ("group", "service {\nname = \"s#\"\nport = \"p#\"\n}")]),
    (
        "connect service",
        &[
            ("network", "port \"p#\" {}"),
            ("group", "service {\nname = \"s#\"\nport = \"p#\"\nconnect {\nsidecar_service {}\n}\n}"),
        ],
    ),
    ("check", &[("service", "check {\ntype = \"tcp\"\ninterval = \"#1s\"\ntimeout = \"1s\"\n}")]),
    (
        "volume with a mount",
        &[
            ("group", "volume \"v#\" {\ntype = \"host\"\nsource = \"v#\"\n}"),
            ("task", "volume_mount {\nvolume = \"v#\"\ndestination = \"/v#\"\n}"),
        ],
    ),
    ("env", &[("task", "env { K# = 1 }")]),
    ("template", &[("task", "template {\ndata = \"{{ 1 }}\"\ndestination = \"local/#\"\n}")]),
    ("artifact", &[("task", "artifact { source = \"https://example.com/#\" }")]),
    ("identity", &[("task", "identity {\nname = \"i#\"\naud = [\"a\"]\n}")]),
    ("action", &[("task", "action \"a#\" { command = \"a\" }")]),
    ("secret", &[("task", "secret \"s#\" {\nprovider = \"nomad\"\npath = \"a\"\n}")]),
];

/// Expressions that are evaluated until a limit is reached. `n` counts up; the locals are those of [`INPUTS`].
const LOOPS: &[&str] = &[
    "n + 1",
    "can(local.list[-1])",
    "can(nothing(n))",
    r#"regex_replace(local.text, "\\w", "")"#,
    r#"can(regex("\\w{15}${n}", "a"))"#,
    r#"can(regex("(?i)\\p{Any}${n}", "a"))"#,
    r#"can(regex("[ab]*a[ab]{90}c", local.text))"#,
    r#"length(regexall("a", local.text))"#,
    r#"sha512("")"#,
    r#"md5(local.text)"#,
    r#"uuidv5("dns", "a")"#,
    r#"title(local.text)"#,
    r#"urlencode(local.text)"#,
    r#"length(split("", local.text))"#,
    r#"replace(local.text, "a", "")"#,
    r#"format("%.100f", n)"#,
    r#"formatlist("%d", local.list)"#,
    r#"formatdate("YYYY-MM-DD", timeadd("2020-01-01T00:00:00Z", "1h"))"#,
    r#"cidrsubnet("fd00::/8", 100, n)"#,
    "distinct(local.list)",
    "sort(local.list)",
    "toset(local.list)",
    "setproduct(local.list, [1, 2])",
    "jsondecode(jsonencode(local.list))",
    "yamldecode(yamlencode(local.list))",
    r#"csvdecode("a\n1")"#,
];
const INPUTS: &str = "locals {\nlist = range(1000)\ntext = join(\"\", [for n in range(1000) : \"abaabbab\"])\n}";

fn main() -> Result<(), bench_report::Error> {
    let mut report = Report::new("limits");
    if bench_report::Parts::from_args(&["filter", "template", "jobspec"])?.has("jobspec") {
        measure_all(&mut report);
    }
    report.finish()
}

fn measure_all(report: &mut Report) {
    for (name, parts) in BLOCKS {
        let [(few, _), (many, outcome)] =
            [500, 5000].map(|copies| measure(&format!("{copies} copies"), &job(parts, copies)));
        report.add(Row::cost(format!("job file, repeated: {name}"), "ms", many).baseline(few).note(outcome));
    }
    let mut show = |name: &str, text: &str| {
        let (times, outcome) = measure("meshctl", text);
        report.add(Row::cost(format!("job file, {name}"), "ms", times).note(outcome));
    };
    for body in LOOPS {
        let endless = format!("env {{ A = [for m in range(1000) : [for n in range(1000) : {body}]] }}");
        show(&format!("endless loop: {body}"), &job(&[("file", INPUTS), ("task", &endless)], 1));
    }
    let keys: String = (0..2000).map(|number| format!("k{number} = 1\n")).collect();
    let dynamic = format!("dynamic \"meta\" {{\nfor_each = range(1000)\ncontent {{\n{keys}}}\n}}");
    show("generated blocks", &job(&[("job", &dynamic)], 1));
    let object: String = (0..20_000).map(|number| format!("k{number} = 1\n")).collect();
    show("a huge object", &job(&[("task", &format!("env = {{\n{object}}}"))], 1));
    let numbers = "1,".repeat(SOURCE_BYTES_MAX / 2 - 1000);
    show("1 MiB of numbers", &job(&[("task", &format!("env {{ A = [{numbers}] }}"))], 1));
}

fn job(parts: &[(&str, &str)], copies: usize) -> String {
    ["file", "job", "group", "network", "service", "task", "ports"].iter().fold(JOB.to_owned(), |job, place| {
        let texts = parts.iter().filter(|(at, _)| at == place).map(|(_, text)| text);
        let copied = texts.flat_map(|text| (0..copies).map(|number| text.replace('#', &number.to_string()) + "\n"));
        job.replace(&format!("<{place}>"), &copied.collect::<String>())
    })
}

/// The shortest of three times in milliseconds, and the first problem.
fn measure(name: &str, text: &str) -> (Series, String) {
    let run = |_| {
        let start = Instant::now();
        let refusal = parse_hcl_with("job", text, &Inputs::default()).err();
        let problem = refusal.and_then(|refusal| refusal.problems.into_iter().next());
        (start.elapsed().as_secs_f64() * 1e3, problem.map_or_else(|| "accepted".to_owned(), |problem| problem.message))
    };
    let (times, outcomes): (Vec<f64>, Vec<String>) = (0..3).map(run).unzip();
    let series = Series::values(name, times.clone()).with_statistic("minimum", quantile(times, 0.0));
    (series, format!("{:.70}", outcomes[0]))
}
