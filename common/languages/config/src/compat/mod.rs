//! Reads the configuration of Nomad, Consul and fabio by translating it to native keys, so that one set of block
//! parsers serves all four.
//!
//! ```text
//! Nomad's files  -> Document -> nomad  --+
//! Consul's files -> Document -> consul --+-> merge -> Document -> blocks -> Settings
//! fabio's files  -> properties -> fabio -+                     -> HCL text
//! ```
//!
//! Values keep their positions throughout, so every problem points into the original file. Each dialect has a table of
//! its keys: a key is translated, or ignored with one warning, or refused because losing it would weaken security or
//! change behaviour.

mod consul;
mod context;
mod detect;
mod fabio;
mod host;
mod merge;
mod merged_tree;
mod nomad;
mod rules;
#[cfg(test)]
mod tests;

pub use detect::detect;
pub use host::Host;
pub use rules::Treatment;

use crate::{ConfigError, Problem, Settings};
use context::{Context, Profile};
use document::Reader;
use document::Section;
use document::blocks::TOP;
use document::syntax::Grammar;
use document::syntax::tree::Position;
use merged_tree::{Document, Layout};
use ordered::CollectMap;
use std::collections::BTreeMap;
use std::fmt;

/// The program that a file was written for, in the order in which translations are merged.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Dialect {
    Consul,
    /// Includes the native keys.
    Nomad,
    Fabio,
}

impl fmt::Display for Dialect {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Consul => "Consul",
            Self::Nomad => "Nomad",
            Self::Fabio => "fabio",
        })
    }
}

#[derive(Clone, PartialEq, Eq)]
pub struct Translation {
    /// HCL that [`crate::read`] accepts. It includes the secrets of the original.
    pub native: String,
    pub warnings: Vec<Problem>,
    /// Nomad's `consul.address`.
    pub consul_address: Option<String>,
}

impl fmt::Debug for Translation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Translation").field("warnings", &self.warnings).finish_non_exhaustive()
    }
}

#[derive(Clone, Debug, PartialEq)]
pub struct Loaded {
    pub settings: Settings,
    pub warnings: Vec<Problem>,
}

/// Translates files, given as name and text, with the defaults of the program that they were written for.
pub fn translate(dialect: Dialect, files: &[(String, String)], host: &Host) -> Result<Translation, ConfigError> {
    // A problem with a default value needs a file to point to.
    let empty = [("(no file)".to_owned(), String::new())];
    let files = if files.is_empty() { &empty } else { files };
    let mut context = Context::new(files, host, Profile::Original);
    let document = translate_files(&mut context, dialect, &(0..files.len()).collect::<Vec<_>>());
    settings(&document, &mut context.reader);
    let warnings = context.reader.into_result()?;
    Ok(Translation { native: document.to_hcl(), warnings, consul_address: context.consul_address })
}

/// Combines translations of Consul's, Nomad's and fabio's files, in this order, into the configuration of one node.
pub fn merge(translations: &[&str]) -> Result<String, ConfigError> {
    merge_texts(translations).map(|(document, _)| document.to_hcl())
}

/// Where [`merge()`] has to choose between two values.
pub fn merge_warnings(translations: &[&str]) -> Vec<String> {
    let warnings = merge_texts(translations).map(|(_, warnings)| warnings).unwrap_or_default();
    warnings.into_iter().map(|warning| warning.message).collect()
}

fn merge_texts(translations: &[&str]) -> Result<(Document, Vec<Problem>), ConfigError> {
    let mut files = Vec::new();
    for (index, text) in translations.iter().enumerate() {
        files.push((format!("translation {}", index + 1), (*text).to_owned()));
    }
    let mut reader = Reader::new(&files);
    let mut documents = Vec::new();
    for file in 0..files.len() {
        documents.push(Document::read(&mut reader, &[file], &NATIVE));
    }
    let document = merge::merge(documents, &mut reader);
    settings(&document, &mut reader);
    reader.into_result().map(|warnings| (document, warnings))
}

const NATIVE: Layout = Layout { grammar: Grammar::Hcl2, appended: &[], overridable: &[], rules: &[] };

/// Translates and merges the files of one machine, for a server and an agent that run as two processes. `dialects` has
/// one entry for each file.
pub fn migrate(dialects: &[Dialect], files: &[(String, String)], host: &Host) -> Result<Translation, ConfigError> {
    let mut context = Context::new(files, host, Profile::Original);
    let mut document = translate_all(&mut context, dialects);
    merge::separate_processes(&mut document, &mut context.reader);
    settings(&document, &mut context.reader);
    let warnings = context.reader.into_result()?;
    Ok(Translation { native: document.to_hcl(), warnings, consul_address: context.consul_address })
}

/// Reads any mix of native files and those of Nomad, Consul and fabio, with meshctl's own defaults.
pub fn load(files: &[(String, String)], host: &Host) -> Result<Loaded, ConfigError> {
    load_as(files, &dialects(files), host, Profile::Native)
}

/// As [`load`], for one file that may be meant for another machine.
pub fn check(name: &str, text: &str, host: &Host) -> Result<Loaded, ConfigError> {
    let files = [(name.to_owned(), text.to_owned())];
    load_as(&files, &dialects(&files), host, Profile::Check)
}

/// The dialect of each file. One that both Nomad and Consul could read goes with the other files of its directory.
pub fn dialects(files: &[(String, String)]) -> Vec<Dialect> {
    detect::dialects(files)
}

/// Refuses a native text with a key that no translation of Consul's files has. It does not judge the values.
pub fn check_consul_keys(native: &str) -> Result<(), ConfigError> {
    let files = [("Consul's configuration".to_owned(), native.to_owned())];
    let mut reader = Reader::new(&files);
    let document = Document::read(&mut reader, &[0], &NATIVE);
    consul::check_native_keys(document, &mut reader);
    reader.into_result().map(drop)
}

/// Every key of a dialect, such as `client.reserved.cpu`, and what becomes of it.
pub fn keys(dialect: Dialect) -> Vec<(String, Treatment)> {
    let (table, native) = match dialect {
        Dialect::Consul => (consul::RULES, Vec::new()),
        Dialect::Nomad => (nomad::RULES, crate::known_keys::discover().leaves().collect()),
        Dialect::Fabio => (fabio::RULES, Vec::new()),
    };
    let native = native.into_iter().map(|path| (path, Treatment::Supported));
    native.chain(rules::treatments(table)).collect_map().into_iter().collect()
}

fn load_as(
    files: &[(String, String)],
    dialects: &[Dialect],
    host: &Host,
    profile: Profile,
) -> Result<Loaded, ConfigError> {
    let mut context = Context::new(files, host, profile);
    let document = translate_all(&mut context, dialects);
    let settings = settings(&document, &mut context.reader);
    context.reader.into_result().map(|warnings| Loaded { settings, warnings })
}

fn translate_all(context: &mut Context<'_>, dialects: &[Dialect]) -> Document {
    let mut files: BTreeMap<Dialect, Vec<usize>> = BTreeMap::new();
    for (file, dialect) in dialects.iter().enumerate() {
        files.entry(*dialect).or_default().push(file);
    }
    let documents = files.iter().map(|(dialect, files)| translate_files(context, *dialect, files)).collect();
    merge::merge(documents, &mut context.reader)
}

fn translate_files(context: &mut Context<'_>, dialect: Dialect, files: &[usize]) -> Document {
    match dialect {
        Dialect::Consul => consul::translate(context, files),
        Dialect::Nomad => nomad::translate(context, files),
        Dialect::Fabio => fabio::translate(context, files),
    }
}

/// Runs the block parsers, which report their problems to `reader`.
fn settings(document: &Document, reader: &mut Reader<'_>) -> Settings {
    crate::blocks::top_level::settings(Section::new(TOP, Position::default(), document.to_entries()), reader)
}
