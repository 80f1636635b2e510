//! Parser for job files: from HCL in Nomad's format to `model::Job`.
//!
//! ```text
//! text -> syntax (HCL, spans) -> dynamic -> section (allowed keys) -> job (Nomad's JSON) -> nomad_api -> model::Job
//!      -> from_hcl1 (older files) ->                              eval (var, local, functions, templates)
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
mod from_hcl1;
mod functions;
mod job;
mod key_types;
mod known_keys;
mod parse_cost;
mod section;
mod source;
mod syntax;
mod variables;

pub use job::{VolumeFile, parse_size};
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

impl ParseError {
    fn of(file: &str, problem: Problem) -> Self {
        Self { file: file.to_owned(), problems: vec![problem] }
    }
}

impl Problem {
    fn of_file(message: impl fmt::Display) -> Self {
        Self { line: 1, column: 1, message: message.to_string(), hint: None }
    }

    fn at(position: hcl1::Position, message: impl fmt::Display) -> Self {
        Self { line: position.line, column: position.column, ..Self::of_file(message) }
    }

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
    /// Whether the file was read as HCL1.
    pub is_hcl1: bool,
    /// The values from [`Inputs::set_fallback`] that the file's variables have got.
    pub used_fallbacks: std::collections::BTreeMap<String, String>,
}

/// Parses a job file with values for its variables. `file_name` is used only in messages.
pub fn parse_hcl_with(file_name: &str, text: &str, inputs: &Inputs) -> Result<ParsedJob, ParseError> {
    let ((job, mut warnings, used_fallbacks), syntax) = parse_job(file_name, text, inputs, |body, source| {
        let job = job::read(body, inputs, source)?;
        Some((job, std::mem::take(&mut source.warnings), std::mem::take(&mut source.used_fallbacks)))
    })?;
    if let Syntax::Hcl1 { hcl2_problem: Some(problem) } = &syntax {
        let message = format!("the file is read as HCL1, because it is not valid HCL2: {}", problem.message);
        let hint = Some("correct it to use variables and functions; -hcl1 turns this warning off".to_owned());
        warnings.push(Problem { message, hint, ..problem.clone() });
    }
    warnings.sort();
    warnings.dedup();
    let warnings = warnings.iter().map(|warning| warning.render(file_name)).collect();
    Ok(ParsedJob { job, warnings, is_hcl1: matches!(syntax, Syntax::Hcl1 { .. }), used_fallbacks })
}

/// Converts a job file to Nomad's JSON, with only the fields that it sets. The job is not validated.
pub fn parse_to_json(
    file_name: &str,
    text: &str,
    inputs: &Inputs,
) -> Result<serde_json::Map<String, serde_json::Value>, ParseError> {
    parse_job(file_name, text, inputs, |body, source| job::read_as_json(body, inputs, source)).map(|(job, _)| job)
}

/// The syntax in which a job file was read.
enum Syntax {
    Hcl2,
    Hcl1 { hcl2_problem: Option<Problem> },
}

/// Reads a job file as HCL2 or, if that fails and nothing suggests that it is meant to be HCL2, as HCL1.
fn parse_job<T>(
    file_name: &str,
    text: &str,
    inputs: &Inputs,
    read: impl Fn(&Body, &mut source::Source<'_>) -> Option<T>,
) -> Result<(T, Syntax), ParseError> {
    check_size(file_name, text)?;
    if inputs.is_hcl1 {
        let file =
            parse_hcl1(text).map_err(|error| ParseError::of(file_name, Problem::at(error.position, error.kind)))?;
        return Ok((read_hcl1(file_name, &file, &read)?, Syntax::Hcl1 { hcl2_problem: None }));
    }

    let mut is_well_formed = false;
    let mut is_too_costly = false;
    let as_hcl2 = parse(file_name, text, |body, source| {
        let value = read(body, source);
        is_well_formed = true;
        is_too_costly = source.is_full();
        value
    });
    let error = match as_hcl2 {
        Ok(value) => return Ok((value, Syntax::Hcl2)),
        Err(error) => error,
    };

    if is_too_costly {
        return Err(error);
    }
    let file = match parse_hcl1(text) {
        Ok(file) if !from_hcl1::has_hcl2_features(&file) => file,
        _ => return Err(error),
    };
    match read_hcl1(file_name, &file, &read) {
        Ok(value) => Ok((value, Syntax::Hcl1 { hcl2_problem: error.problems.into_iter().next() })),
        // The file has the syntax of HCL1, so these are what keeps it from being accepted.
        Err(in_hcl1) if !is_well_formed => Err(in_hcl1),
        Err(_) => Err(error),
    }
}

fn parse_hcl1(text: &str) -> Result<hcl1::Object, hcl1::Error> {
    hcl1::parse(&usertext::encoding::normalize(text))
}

fn read_hcl1<T>(
    file_name: &str,
    file: &hcl1::Object,
    read: impl FnOnce(&Body, &mut source::Source<'_>) -> Option<T>,
) -> Result<T, ParseError> {
    let refuse = |reason: &dyn fmt::Display| ParseError::of(file_name, Problem::of_file(reason));
    if let Some(hcl1::Item { key, .. }) = file.items.iter().find(|item| item.key.name != "job") {
        let message = format!("unknown key `{}`: a file in HCL1 has only a `job` block", key.name);
        return Err(ParseError::of(file_name, Problem::at(key.position, message)));
    }
    let skeleton = from_hcl1::Skeleton::of(file);
    let body = hcl_edit::parser::parse_body(&skeleton.text).map_err(|error| refuse(&error.message()))?;
    let body = skeleton.fill(body, &mut budget::Budget::default()).map_err(|limit| refuse(&limit))?;
    read_body(file_name, &body, source::Source::translated(&skeleton.text, &skeleton.origins), read)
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

/// Parses the specification that `meshctl volume create` and `register` take.
pub fn parse_volume(file_name: &str, text: &str) -> Result<VolumeFile, ParseError> {
    parse(file_name, text, |body, source| Some(job::read_volume(body, source)))
}

fn parse<T>(
    file_name: &str,
    text: &str,
    read: impl FnOnce(&Body, &mut source::Source<'_>) -> Option<T>,
) -> Result<T, ParseError> {
    check_size(file_name, text)?;
    // A carriage return would reach scripts in heredocs.
    let text = &*usertext::encoding::normalize(text);
    parse_cost::charge(text, &mut budget::Budget::default())
        .map_err(|limit| ParseError::of(file_name, Problem::of_file(limit)))?;
    let body = syntax::parse_body(text).map_err(|error| ParseError::of(file_name, syntax_problem(text, &error)))?;
    read_body(file_name, &body, source::Source::new(text), read)
}

fn check_size(file_name: &str, text: &str) -> Result<(), ParseError> {
    if text.len() > SOURCE_BYTES_MAX {
        let message = format!("the file has {} bytes, more than the limit of {SOURCE_BYTES_MAX}", text.len());
        return Err(ParseError::of(file_name, Problem::of_file(message)));
    }
    Ok(())
}

fn read_body<T>(
    file_name: &str,
    body: &Body,
    mut source: source::Source<'_>,
    read: impl FnOnce(&Body, &mut source::Source<'_>) -> Option<T>,
) -> Result<T, ParseError> {
    match read(body, &mut source) {
        Some(value) if source.problems.is_empty() => Ok(value),
        _ => Err(ParseError { file: file_name.to_owned(), problems: source.into_problems() }),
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
