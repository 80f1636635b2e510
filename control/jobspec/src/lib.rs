//! Parser for job files: from HCL in Nomad's format to `model::Job`.
//!
//! ```text
//! text -> syntax (HCL, spans) -> dynamic, legacy (rewrites) -> section (allowed keys) -> job (meaning) -> model::Job
//!                                                                    eval (var, local, functions, templates)
//! ```
//!
//! A file is either accepted as a whole or rejected with all of its problems, each with line and column. Unsupported
//! features of Nomad are rejected by name; a few keys that have no effect here cause a warning. The `provider` of a
//! service may be `nomad`, `consul` or absent, which all mean the built-in catalog. References to names that the file
//! does not declare, such as `${NOMAD_…}` and `${attr.…}`, stay in the text and are resolved on the node.

mod budget;
mod dynamic;
mod eval;
mod formatter;
mod functions;
mod job;
mod known_keys;
mod legacy;
mod parse_cost;
mod section;
mod source;
mod syntax;
mod variables;

pub use known_keys::{Support, is_job, known_keys};
pub use variables::{HostAccess, InputError, Inputs};

#[cfg(test)]
mod tests;

use hcl_edit::structure::Body;
use std::fmt;
use thiserror::Error;

/// Maximum size of a source; larger ones are rejected without parsing, as Nomad's servers do.
pub const SOURCE_BYTES_MAX: usize = 1 << 20;

/// Why a job file was rejected: its problems, in the order of their positions.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub struct ParseError {
    pub file: String,
    pub problems: Vec<Problem>,
}

/// A problem at a position in the file. Lines and columns count from 1, columns in characters.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Problem {
    pub line: usize,
    pub column: usize,
    pub message: String,
    pub hint: Option<String>,
}

impl fmt::Display for ParseError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let problems: Vec<String> = self.problems.iter().map(|problem| problem.render(&self.file)).collect();
        f.write_str(&problems.join("\n"))
    }
}

impl Problem {
    /// The problem with its position, in the format of compiler diagnostics.
    pub fn render(&self, file: &str) -> String {
        let hint = self.hint.as_ref().map(|hint| format!("\n  {hint}")).unwrap_or_default();
        format!("{file}:{}:{}: {}{hint}", self.line, self.column, self.message)
    }
}

/// An accepted job file.
#[derive(Clone, Debug)]
pub struct ParsedJob {
    pub job: model::Job,
    /// Warnings for the author, each with its position.
    pub warnings: Vec<String>,
}

/// Parses a job file with values for its variables. `file_name` is used only in messages.
pub fn parse_hcl_with(file_name: &str, text: &str, inputs: &Inputs) -> Result<ParsedJob, ParseError> {
    parse(file_name, text, |body, source| {
        let job = job::read(body, inputs, source)?;
        source.warnings.sort();
        let warnings = source.warnings.iter().map(|warning| warning.render(file_name)).collect();
        Some(ParsedJob { job, warnings })
    })
}

/// Formats a file canonically. Fails if it does not parse.
pub fn format(file_name: &str, text: &str) -> Result<String, ParseError> {
    let plain = text.replace("\r\n", "\n");
    let returns = text.len() - plain.len();
    let formatted = parse(file_name, &plain, |body, source| {
        if returns > 0 && returns < plain.matches('\n').count() {
            source.file_problem("the file has mixed line endings", "convert them all to LF or all to CRLF");
            return None;
        }
        let formatted = formatter::format_text(&plain);
        // Files are overwritten with this, so it has to mean the same, and comments have to be there.
        let is_equivalent = |reparsed: Body| formatter::is_equivalent(&reparsed, body);
        if formatter::equal_ignoring_whitespace(&formatted, &plain)
            && syntax::parse_body(&formatted).is_ok_and(is_equivalent)
        {
            return Some(formatted);
        }
        source.file_problem("failed to format the file without changing its meaning", "the file is left unchanged");
        None
    })?;
    Ok(if text.contains("\r\n") { formatted.replace('\n', "\r\n") } else { formatted })
}

/// Parses the CSI volume specification that `meshctl volume register` takes. Returns it with the
/// namespace it names, if any.
pub fn parse_volume(file_name: &str, text: &str) -> Result<(model::VolumeSpec, Option<String>), ParseError> {
    parse(file_name, text, |body, source| Some(job::read_volume(body, source)))
}

fn parse<T>(
    file_name: &str,
    text: &str,
    read: impl FnOnce(&Body, &mut source::Source<'_>) -> Option<T>,
) -> Result<T, ParseError> {
    let error_of = |problems| ParseError { file: file_name.to_owned(), problems };
    if text.len() > SOURCE_BYTES_MAX {
        let message = format!("the file has {} bytes, more than the limit of {SOURCE_BYTES_MAX}", text.len());
        return Err(error_of(vec![Problem { line: 1, column: 1, message, hint: None }]));
    }
    // A carriage return would reach scripts in heredocs.
    let text = &*usertext::encoding::normalize(text);
    parse_cost::charge(text, &mut budget::Budget::default())
        .map_err(|limit| error_of(vec![Problem { line: 1, column: 1, message: limit.to_string(), hint: None }]))?;
    let body = syntax::parse_body(text).map_err(|error| error_of(vec![syntax_problem(text, &error)]))?;
    let mut source = source::Source::new(text);
    match read(&body, &mut source) {
        Some(value) if source.problems.is_empty() => Ok(value),
        _ => Err(error_of(source.into_problems())),
    }
}

fn syntax_problem(text: &str, error: &hcl_edit::parser::Error) -> Problem {
    let location = error.location();
    let line = text.lines().nth(location.line().saturating_sub(1)).unwrap_or_default();
    let from_there: String = line.chars().skip(location.column().saturating_sub(1)).collect();
    let hint = if usertext::json::is_object(text) {
        Some("a job file in JSON needs the flag -json")
    } else if from_there.trim_start().starts_with('"') && from_there.contains('=') {
        Some("quoted keys are allowed only in maps, as in `env = { \"a.b\" = \"1\" }`")
    } else if line.contains('{') && line.trim_end().ends_with('}') {
        Some("a single-line block can have only one attribute: put each on its own line")
    } else if line.contains("<<") && !from_there.is_empty() && from_there.trim().is_empty() {
        Some("remove the spaces after the heredoc's opening marker")
    } else {
        None
    };
    Problem {
        line: location.line(),
        column: location.column(),
        message: error.message().to_owned(),
        hint: hint.map(str::to_owned).or_else(|| usertext::encoding::lookalike_hint(line)),
    }
}

/// The job and its problems as text, for tests.
#[cfg(test)]
fn read(text: &str) -> (Option<model::Job>, Vec<String>) {
    let body = syntax::parse_body(text).expect("valid syntax");
    let mut source = source::Source::new(text);
    let job = job::read(&body, &Inputs::default(), &mut source);
    let line = |problem: Problem| format!("{}:{}: {}", problem.line, problem.column, problem.message);
    (job, source.into_problems().into_iter().map(line).collect())
}
