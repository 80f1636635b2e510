//! Metrics in Prometheus's text format (exposition format 0.0.4).

use std::collections::BTreeMap;
use std::fmt::Write;

pub struct Page {
    /// Prefix of all metric names.
    prefix: &'static str,
    text: String,
}

impl Page {
    pub fn new(prefix: &'static str) -> Self {
        Self { prefix, text: String::new() }
    }

    /// Starts a metric family. Its samples must follow before the next family starts.
    pub fn family(&mut self, name: &str, kind: &str, help: &str) {
        let prefix = self.prefix;
        // Writing to a string cannot fail.
        let _ = writeln!(self.text, "# HELP {prefix}{name} {help}\n# TYPE {prefix}{name} {kind}");
    }

    pub fn line<V: AsRef<str>>(&mut self, name: &str, labels: &[(&str, V)], value: f64) {
        let labels: Vec<String> =
            labels.iter().map(|(key, value)| format!("{key}=\"{}\"", escaped(value.as_ref()))).collect();
        let labels = if labels.is_empty() { String::new() } else { format!("{{{}}}", labels.join(",")) };
        let _ = writeln!(self.text, "{}{name}{labels} {value}", self.prefix);
    }

    pub fn into_text(self) -> String {
        self.text
    }
}

/// Escapes characters that would end a label's value early.
fn escaped(text: &str) -> String {
    text.replace('\\', "\\\\").replace('"', "\\\"").replace('\n', "\\n")
}

/// One line of a page.
#[derive(Clone, Debug, PartialEq)]
pub struct Sample {
    pub name: String,
    pub labels: BTreeMap<String, String>,
    pub value: f64,
}

/// The samples of a page that [`Page`] has written, for clients that want another format.
pub fn samples(page: &str) -> impl Iterator<Item = Sample> + '_ {
    page.lines().filter(|line| !line.starts_with('#')).filter_map(sample)
}

fn sample(line: &str) -> Option<Sample> {
    let (name, mut rest) = line.split_at(line.find(['{', ' '])?);
    let mut labels = BTreeMap::new();
    while let Some((key, quoted)) = rest.strip_prefix(['{', ',']).and_then(|rest| rest.split_once("=\"")) {
        let (value, after) = unescaped(quoted)?;
        labels.insert(key.to_owned(), value);
        rest = after;
    }
    let value = rest.trim_start_matches('}').trim().parse().ok()?;
    Some(Sample { name: name.to_owned(), labels, value })
}

/// A label's value, and what follows its closing quote.
fn unescaped(quoted: &str) -> Option<(String, &str)> {
    let (mut value, mut letters) = (String::new(), quoted.char_indices());
    loop {
        match letters.next()? {
            (end, '"') => return Some((value, &quoted[end + 1..])),
            (_, '\\') => value.push(match letters.next()?.1 {
                'n' => '\n',
                letter => letter,
            }),
            (_, letter) => value.push(letter),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_page_is_read_as_it_was_written() {
        let mut page = Page::new("a_");
        page.family("size", "gauge", "Bytes.");
        let labels = [("path", "C:\\x \"y\"\n{z}, 1"), ("host", "n1")];
        page.line("size", &labels, 1.5);
        page.line::<&str>("count", &[], 7.0);
        let text = page.into_text();
        let [size, count] = samples(&text).collect::<Vec<_>>().try_into().expect("two samples");
        assert_eq!((size.name.as_str(), size.value, size.labels["path"].as_str()), ("a_size", 1.5, labels[0].1));
        assert_eq!((size.labels["host"].as_str(), count.name.as_str(), count.value), ("n1", "a_count", 7.0));
    }
}
