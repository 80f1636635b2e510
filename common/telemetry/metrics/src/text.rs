//! Prometheus's text format 0.0.4.

use crate::{Family, Kind, Sample};
use std::fmt::{self, Write};

/// Encodes the families for a scraper. The text has no end marker, so several may be concatenated.
pub fn encode(families: Vec<Family>) -> String {
    let mut text = String::new();
    for family in families {
        write_family(&mut text, family).expect("writing to a string cannot fail");
    }
    text
}

fn write_family(text: &mut String, mut family: Family) -> fmt::Result {
    family.name = family.prometheus_name();
    let kind = match family.kind {
        Kind::Counter => "counter",
        Kind::Gauge => "gauge",
        Kind::Histogram => "histogram",
        Kind::Untyped => "untyped",
    };
    writeln!(text, "# HELP {0} {1}\n# TYPE {0} {kind}", family.name, family.help)?;
    for Sample { name, labels, value } in family.samples() {
        text.push_str(&name);
        for (index, (label, value)) in labels.iter().enumerate() {
            text.extend([if index == 0 { "{" } else { "," }, label, "=\""]);
            for character in value.chars() {
                match character {
                    '\\' | '"' | '\n' => text.extend(character.escape_default()),
                    _ => text.push(character),
                }
            }
            text.push('"');
        }
        writeln!(text, "{} {value}", if labels.is_empty() { "" } else { "}" })?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Histogram;

    #[test]
    fn names_types_and_labels_reach_scrapers_unchanged() {
        let route = || vec![("route", "a\\\"b\n".to_owned())];
        let latency = Histogram { sum: 2.5, buckets: vec![(0.5, 1), (1.0, 2), (f64::INFINITY, 1)] };
        let text = encode(vec![
            Family::counter("requests_total", "Requests.").series([(route(), 7.0)]),
            Family::counter("nomad.client.restart", "Restarts.").value(2.0),
            Family::gauge("share", "A fraction.").value(0.25),
            Family::untyped("term", "Raft term.").value(-1.0),
            Family::histogram("seconds", "Latency.").distributions([(vec![("route", "r".to_owned())], latency)]),
        ]);
        let expected = r#"# HELP requests_total Requests.
# TYPE requests_total counter
requests_total{route="a\\\"b\n"} 7
# HELP nomad_client_restart Restarts.
# TYPE nomad_client_restart counter
nomad_client_restart 2
# HELP share A fraction.
# TYPE share gauge
share 0.25
# HELP term Raft term.
# TYPE term untyped
term -1
# HELP seconds Latency.
# TYPE seconds histogram
seconds_bucket{route="r",le="0.5"} 1
seconds_bucket{route="r",le="1"} 3
seconds_bucket{route="r",le="+Inf"} 4
seconds_sum{route="r"} 2.5
seconds_count{route="r"} 4
"#;
        assert_eq!(text, expected);
    }
}
