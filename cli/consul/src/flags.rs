//! Parses arguments by the rules of Go's `flag` package: one or two dashes, `-flag=false` for switches, and no flag
//! after the first positional argument.

use anyhow::{Context, Result, bail, ensure};
use ordered::CollectMap;
use std::collections::BTreeMap;
use std::str::FromStr;
use std::time::Duration;
use usertext::scalar::{go_bool, go_duration};

/// `name` for a switch or `name=PLACEHOLDER`, and the help.
pub type Flag = (&'static str, &'static str);

#[derive(Debug, Default)]
pub struct Arguments {
    /// The values of every declared flag, in their order.
    values: BTreeMap<&'static str, Vec<String>>,
    pub positionals: Vec<String>,
}

impl Arguments {
    /// `None` if the help is requested.
    pub fn parse(flags: &[Flag], words: &[String]) -> Result<Option<Self>> {
        let name_of = |(spec, _): &Flag| spec.split('=').next().unwrap_or(spec);
        let mut values: BTreeMap<_, Vec<String>> = flags.iter().map(|flag| (name_of(flag), Vec::new())).collect_map();
        let mut words = words.iter().peekable();
        while let Some(word) = words.next_if(|word| word.starts_with('-') && word.len() > 1) {
            if word == "--" {
                break;
            }
            let text = word.strip_prefix("--").unwrap_or(&word[1..]);
            let (name, inline) = text.split_once('=').map_or((text, None), |(name, value)| (name, Some(value)));
            let Some(flag) = flags.iter().find(|flag| name_of(flag) == name) else {
                ensure!(matches!(name, "h" | "help"), "flag provided but not defined: -{name}");
                return Ok(None);
            };
            let value = if flag.0.contains('=') {
                let value = inline.or_else(|| words.next().map(String::as_str));
                value.with_context(|| format!("flag needs an argument: -{name}"))?.to_owned()
            } else {
                let text = inline.unwrap_or("true");
                go_bool(text).with_context(|| format!("invalid boolean value {text:?} for -{name}"))?.to_string()
            };
            values.entry(name_of(flag)).or_default().push(value);
        }
        Ok(Some(Self { values, positionals: words.cloned().collect() }))
    }

    /// The values of a flag that may be repeated.
    pub fn all(&self, name: &str) -> &[String] {
        debug_assert!(self.values.contains_key(name), "-{name} is not declared");
        self.values.get(name).map_or(&[], Vec::as_slice)
    }

    /// The last value, even if it is empty.
    pub fn given(&self, name: &str) -> Option<&str> {
        self.all(name).last().map(String::as_str)
    }

    pub fn text(&self, name: &str) -> Option<&str> {
        self.given(name).filter(|value| !value.is_empty())
    }

    /// Like [`Self::text`], but an empty value is an error.
    pub fn secret(&self, name: &str) -> anyhow::Result<Option<String>> {
        self.given(name).map(|value| cli_base::input::non_empty_secret(value, &format!("-{name}"))).transpose()
    }

    /// A switch, if it is given.
    pub fn switch(&self, name: &str) -> Option<bool> {
        self.given(name).map(|value| value == "true")
    }

    pub fn is_on(&self, name: &str) -> bool {
        self.switch(name) == Some(true)
    }

    pub fn number<T: FromStr>(&self, name: &str) -> Result<Option<T>> {
        let parse = |text: &str| {
            text.parse().ok().with_context(|| format!("invalid value {text:?} for flag -{name}: expected a number"))
        };
        self.given(name).map(parse).transpose()
    }

    pub fn duration(&self, name: &str) -> Result<Option<Duration>> {
        let parse = |text: &str| go_duration(text).with_context(|| format!("invalid value {text:?} for flag -{name}"));
        self.given(name).map(parse).transpose()
    }

    /// The values of a flag of the form `KEY=VALUE`.
    pub fn pairs(&self, name: &str) -> Result<BTreeMap<&str, &str>> {
        let invalid = |text: &str| format!("invalid value {text:?} for flag -{name}: expected KEY=VALUE");
        self.all(name).iter().map(|text| text.split_once('=').with_context(|| invalid(text))).try_collect_map()
    }

    /// Exactly `N` positional arguments; `missing` is the message for fewer.
    pub fn exactly<const N: usize>(&self, missing: &str) -> Result<[&str; N]> {
        let words: Vec<&str> = self.positionals.iter().map(String::as_str).collect();
        match words.try_into() {
            Ok(words) => Ok(words),
            Err(words) if words.len() < N => bail!("{missing}"),
            Err(words) => bail!("Too many arguments (expected {N}, got {})", words.len()),
        }
    }

    /// The only positional argument, or the empty string.
    pub fn optional(&self) -> Result<&str> {
        if self.positionals.is_empty() { Ok("") } else { self.exactly("").map(|[word]| word) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(line: &str) -> Result<Option<Arguments>> {
        let words: Vec<String> = line.split(' ').map(str::to_owned).collect();
        Arguments::parse(&[("cas", ""), ("tag=TAG", "")], &words)
    }

    #[test]
    fn flags_end_at_the_first_positional_argument() {
        let parsed = parse("-tag a --tag=b=c -cas -cas=false -tag -x key -cas").unwrap().unwrap();
        assert_eq!((parsed.all("tag"), parsed.switch("cas")), (&["a", "b=c", "-x"].map(String::from)[..], Some(false)));
        assert_eq!(parsed.positionals, ["key", "-cas"]);
        assert_eq!(parse("-- -cas").unwrap().unwrap().positionals, ["-cas"]);
        assert_eq!(parse("- x").unwrap().unwrap().positionals, ["-", "x"]);
    }

    #[test]
    fn errors_name_the_flag_but_not_the_value_of_an_unknown_one() {
        let error = |line| parse(line).unwrap_err().to_string();
        assert_eq!(error("-tokn=secret"), "flag provided but not defined: -tokn");
        assert_eq!(error("-tag"), "flag needs an argument: -tag");
        assert_eq!(error("-cas=maybe"), "invalid boolean value \"maybe\" for -cas");
        assert!(parse("-cas --help").unwrap().is_none());
    }
}
