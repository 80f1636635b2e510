//! Reads typed values from sections, and collects the problems.

use crate::blocks::{self, Blocks, TOP};
use crate::section::{Section, merge_maps};
use crate::syntax::tree::{Entry, Kind, Position, Value};
use crate::syntax::{self, Grammar, SyntaxError};
use crate::{ConfigError, Problem};
use ipnet::IpNet;
use std::borrow::Cow;
use std::collections::BTreeMap;
use std::path::PathBuf;
use std::str::FromStr;
use std::time::Duration;
use usertext::encoding::{has_extension, lookalike_hint, normalize};

/// How many problems are reported at most.
pub const PROBLEMS_MAX: usize = 100;

pub struct Reader<'a> {
    /// Names and normalized texts.
    files: Vec<(&'a str, Cow<'a, str>)>,
    problems: Vec<Problem>,
    warnings: Vec<Problem>,
    /// The blocks that were read.
    pub blocks: Blocks,
}

impl<'a> Reader<'a> {
    pub fn new(files: &'a [(String, String)]) -> Self {
        let files = files.iter().map(|(name, text)| (name.as_str(), normalize(text))).collect();
        Self { files, problems: Vec::new(), warnings: Vec::new(), blocks: Blocks::default() }
    }

    /// The top level of all files as one section.
    pub fn top(&mut self) -> Section {
        let mut entries = Vec::new();
        for file in 0..self.files.len() {
            entries.extend(self.parse(file, Grammar::Hcl2));
        }
        Section::new(TOP, Position::default(), entries)
    }

    /// The top level of one file, which is empty after a syntax error. HCL is tried as `preferred` first.
    pub fn parse(&mut self, file: usize, preferred: Grammar) -> Vec<Entry> {
        let (name, text) = &self.files[file];
        // Tools that render configuration leave empty files behind, which are not valid JSON.
        if text.trim().is_empty() {
            return Vec::new();
        }
        let is_json = has_extension(name, &["json"]) || usertext::json::is_object(text);
        let parsed = if is_json { syntax::parse_json(file, text) } else { syntax::parse_hcl(file, text, preferred) };
        let SyntaxError { at, message } = match parsed {
            Ok(entries) => return entries,
            Err(error) => error,
        };
        let text = self.text_of(file);
        let line = text.get(..at.offset).and_then(|before| text.lines().nth(before.matches('\n').count()));
        self.problem(at, message, line.and_then(lookalike_hint));
        Vec::new()
    }

    pub fn name_of(&self, file: usize) -> &str {
        self.files.get(file).map_or("", |(name, _)| name)
    }

    pub fn text_of(&self, file: usize) -> &str {
        self.files.get(file).map_or("", |(_, text)| text)
    }

    pub fn into_problems(self) -> Vec<Problem> {
        sorted(self.problems)
    }

    pub fn has_problems(&self) -> bool {
        !self.problems.is_empty()
    }

    /// The warnings, unless there are problems.
    pub fn into_result(self) -> Result<Vec<Problem>, ConfigError> {
        if self.has_problems() {
            Err(ConfigError { problems: sorted(self.problems) })
        } else {
            Ok(sorted(self.warnings))
        }
    }

    pub fn problem(&mut self, at: Position, message: impl Into<String>, hint: Option<String>) {
        if self.problems.len() < PROBLEMS_MAX {
            self.problems.extend(self.locate(at, message.into(), hint));
        }
    }

    pub fn warn(&mut self, at: Position, message: impl Into<String>) {
        if self.warnings.len() < PROBLEMS_MAX {
            self.warnings.extend(self.locate(at, message.into(), None));
        }
    }

    fn locate(&self, at: Position, message: String, hint: Option<String>) -> Option<Problem> {
        let (file, text) = self.files.get(at.file)?;
        let before = text.get(..at.offset).unwrap_or(text);
        let line_start = before.rfind('\n').map_or(0, |end| end + 1);
        let line = before.matches('\n').count() + 1;
        let column = before[line_start..].chars().count() + 1;
        Some(Problem { file: (*file).to_owned(), line, column, message, hint })
    }

    /// Ends the reading of a section: every key that is left in it is a problem. `unsupported` has keys with a hint.
    pub fn finish(&mut self, mut section: Section, unsupported: &[(&'static str, &'static str)]) {
        self.blocks.learn(&section);
        for entry in section.take_remaining().into_iter().take(PROBLEMS_MAX) {
            let key = &entry.key;
            match unsupported.iter().find(|(known, _)| known == key) {
                Some((_, hint)) => {
                    self.problem(entry.at, format!("`{key}` is not supported yet"), Some((*hint).to_owned()));
                }
                None => {
                    let suggestion = section.nearest(key).map(|suggestion| format!("did you mean `{suggestion}`?"));
                    self.problem(entry.at, format!("unknown key `{key}` in {}", section.name), suggestion);
                }
            }
        }
    }

    /// The block `key`, merged from all of its occurrences; `None` if there is none.
    pub fn section(&mut self, parent: &mut Section, key: &'static str) -> Option<Section> {
        let entries = parent.take(key);
        let at = entries.first()?.at;
        match merge_maps(entries) {
            Ok(entries) => Some(Section::new(key, at, entries).at_path(blocks::join(&parent.path, key))),
            Err(at) => {
                self.problem(at, format!("`{key}` must be a block"), Some(format!("write `{key} {{ … }}`")));
                None
            }
        }
    }

    /// Blocks with a label, by label; those with the same label are merged.
    pub fn labelled(&mut self, parent: &mut Section, key: &'static str) -> BTreeMap<String, Section> {
        self.blocks.labelled.insert(blocks::join(&parent.path, key));
        let Some(mut named) = self.section(parent, key) else { return BTreeMap::new() };
        let mut groups: BTreeMap<String, (Position, Vec<Entry>)> = BTreeMap::new();
        for entry in named.take_remaining() {
            groups.entry(entry.key.clone()).or_insert((entry.at, Vec::new())).1.push(entry);
        }
        let mut sections = BTreeMap::new();
        for (label, (at, entries)) in groups {
            match merge_maps(entries) {
                Ok(entries) => {
                    let path = blocks::labelled_path(&named.path, &label);
                    sections.insert(label, Section::new(key, at, entries).at_path(path));
                }
                Err(at) => {
                    let hint = format!("write `{key} \"NAME\" {{ … }}`");
                    self.problem(at, format!("`{key}` must be a block with a label"), Some(hint));
                }
            }
        }
        sections
    }

    /// A single value. A later file overrides an earlier one; a repetition within one file is a problem.
    fn value(&mut self, section: &mut Section, key: &'static str) -> Option<Value> {
        let entries = section.take(key);
        for pair in entries.windows(2).filter(|pair| pair[0].at.file == pair[1].at.file) {
            self.problem(pair[1].at, format!("duplicate key `{key}`"), None);
        }
        entries.into_iter().last().map(|entry| entry.value)
    }

    pub fn text(&mut self, section: &mut Section, key: &'static str) -> Option<String> {
        let value = self.value(section, key)?;
        self.as_text(value, key)
    }

    fn as_text(&mut self, value: Value, key: &str) -> Option<String> {
        match value.kind {
            Kind::Text(text) => return Some(text),
            Kind::Computed | Kind::Template(_) => {
                let hint = Some("functions and interpolation are not supported here".to_owned());
                self.problem(value.at, format!("`{key}` must be a literal string"), hint);
            }
            _ => self.problem(value.at, format!("`{key}` must be a quoted string"), None),
        }
        None
    }

    /// True or false, also in quotes, as in Nomad.
    pub fn flag(&mut self, section: &mut Section, key: &'static str) -> Option<bool> {
        let value = self.value(section, key)?;
        let found = match &value.kind {
            Kind::Bool(flag) => Some(*flag),
            Kind::Text(text) => usertext::scalar::go_bool(text).ok(),
            _ => None,
        };
        if found.is_none() {
            self.problem(value.at, format!("`{key}` must be true or false"), None);
        }
        found
    }

    /// A number within bounds. Text that contains a number is accepted, as in Nomad.
    pub fn number<T: FromStr + PartialOrd + ToString>(
        &mut self,
        section: &mut Section,
        key: &'static str,
        min: T,
        max: T,
    ) -> Option<T> {
        let value = self.value(section, key)?;
        let found = match &value.kind {
            Kind::Number(text) | Kind::Text(text) => text.parse().ok(),
            _ => None,
        };
        let in_range = found.filter(|number: &T| *number >= min && *number <= max);
        if in_range.is_none() {
            let range = format!("`{key}` must be a number from {} to {}", min.to_string(), max.to_string());
            self.problem(value.at, range, None);
        }
        in_range
    }

    pub fn duration(&mut self, section: &mut Section, key: &'static str) -> Option<Duration> {
        let example = Some("for example \"30s\" or \"1h\"".to_owned());
        self.parsed(section, key, "a duration", example, |text| usertext::scalar::duration(text).ok())
    }

    pub fn path(&mut self, section: &mut Section, key: &'static str) -> Option<PathBuf> {
        let hint = Some("start it with `/`".to_owned());
        self.parsed(section, key, "an absolute path", hint, |text| text.starts_with('/').then(|| PathBuf::from(text)))
    }

    /// A string that `read` can parse. `expected` describes valid values in the error.
    pub fn parsed<T>(
        &mut self,
        section: &mut Section,
        key: &'static str,
        expected: &str,
        hint: Option<String>,
        read: impl FnOnce(&str) -> Option<T>,
    ) -> Option<T> {
        let value = self.value(section, key)?;
        let at = value.at;
        let text = self.as_text(value, key)?;
        let found = read(&text);
        if found.is_none() {
            self.problem(at, format!("invalid value `{text}` for `{key}`: expected {expected}"), hint);
        }
        found
    }

    /// A string that `read` can parse, whose error says what is wrong.
    pub fn checked<T, E: std::fmt::Display>(
        &mut self,
        section: &mut Section,
        key: &'static str,
        read: impl FnOnce(&str) -> Result<T, E>,
    ) -> Option<T> {
        let value = self.value(section, key)?;
        let at = value.at;
        let text = self.as_text(value, key)?;
        match read(&text) {
            Ok(found) => Some(found),
            Err(reason) => {
                self.problem(at, format!("invalid value for `{key}`: {reason}"), None);
                None
            }
        }
    }

    /// A list of texts. The last file that has the key determines the whole list.
    pub fn texts(&mut self, section: &mut Section, key: &'static str) -> Option<Vec<(Position, String)>> {
        let value = self.value(section, key)?;
        let Kind::List(items) = value.kind else {
            self.problem(value.at, format!("`{key}` must be a list"), Some(format!("write `{key} = [\"…\"]`")));
            return None;
        };
        let mut texts = Vec::new();
        for item in items {
            let at = item.at;
            if let Some(text) = self.as_text(item, key) {
                texts.push((at, text));
            }
        }
        Some(texts)
    }

    pub fn strings(&mut self, section: &mut Section, key: &'static str) -> Option<Vec<String>> {
        Some(self.texts(section, key)?.into_iter().map(|(_, text)| text).collect())
    }

    pub fn paths(&mut self, section: &mut Section, key: &'static str) -> Vec<PathBuf> {
        let mut paths = Vec::new();
        for (at, text) in self.texts(section, key).unwrap_or_default() {
            if text.starts_with('/') {
                paths.push(PathBuf::from(text))
            } else {
                self.problem(at, format!("invalid value `{text}` for `{key}`: expected an absolute path"), None)
            }
        }
        paths
    }

    pub fn one_of(&mut self, section: &mut Section, key: &'static str, known: &[&str]) -> Option<String> {
        let hint = Some(format!("use one of {}", known.join(", ")));
        self.parsed(section, key, "a supported value", hint, |text| known.contains(&text).then(|| text.to_owned()))
    }

    /// A UUID, in lower case.
    pub fn uuid(&mut self, section: &mut Section, key: &'static str) -> Option<String> {
        self.parsed(section, key, "a UUID", Some("`uuidgen` prints one".to_owned()), |text| {
            let is_hex = text.bytes().all(|byte| byte == b'-' || byte.is_ascii_hexdigit());
            (is_hex && text.split('-').map(str::len).eq([8, 4, 4, 4, 12])).then(|| text.to_ascii_lowercase())
        })
    }

    /// A list of IP address ranges.
    pub fn cidrs(&mut self, section: &mut Section, key: &'static str) -> Option<Vec<IpNet>> {
        let mut ranges = Vec::new();
        for (at, text) in self.texts(section, key)? {
            match text.parse() {
                Ok(range) => ranges.push(range),
                Err(_) => {
                    let hint = Some("for example \"10.0.0.0/8\"".to_owned());
                    self.problem(at, format!("invalid value `{text}` for `{key}`: expected a CIDR block"), hint);
                }
            }
        }
        Some(ranges)
    }

    /// A map from names to texts, merged from all files.
    pub fn text_map(&mut self, section: &mut Section, key: &'static str) -> BTreeMap<String, String> {
        let Some(mut pairs) = self.section(section, key) else { return BTreeMap::new() };
        let mut map = BTreeMap::new();
        for entry in pairs.take_remaining() {
            let text = match entry.value.kind {
                Kind::Number(text) => Some(text),
                Kind::Bool(flag) => Some(flag.to_string()),
                _ => self.as_text(entry.value, key),
            };
            if let Some(text) = text {
                map.insert(entry.key, text);
            }
        }
        map
    }

    /// A list of strings that `read` can parse.
    pub fn parsed_list<T, E: std::fmt::Display>(
        &mut self,
        section: &mut Section,
        key: &'static str,
        read: impl Fn(&str) -> Result<T, E>,
    ) -> Option<Vec<T>> {
        let mut found = Vec::new();
        for (at, text) in self.texts(section, key)? {
            match read(&text) {
                Ok(one) => found.push(one),
                Err(reason) => self.problem(at, format!("`{key}`: {reason}"), None),
            }
        }
        Some(found)
    }

    pub fn address<T: FromStr>(&mut self, section: &mut Section, key: &'static str) -> Option<T> {
        self.parsed(section, key, "an IP address", None, |text| text.parse().ok())
    }
}

fn sorted(mut problems: Vec<Problem>) -> Vec<Problem> {
    problems.sort();
    problems.dedup();
    problems
}
