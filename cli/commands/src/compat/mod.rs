//! `meshctl compat`: which features of Nomad, Consul and fabio are supported. Without files, it lists the features;
//! with files, it reports what in them would be rejected.

mod areas;
mod features;
#[cfg(test)]
mod reference;

use anyhow::{Context, Result, bail, ensure};
use clap::Args;
use cli_base::input::{list_files, read_file};
use cli_base::output::{columns, print_json, row};
use cli_workloads::job::file::{self as job_file, Variables};
use features::{Feature, features};
use serde::Serialize;
use serde_json::{Value, json};
use std::path::{Path, PathBuf};
use std::process::ExitCode;

#[derive(Args)]
pub struct Options {
    /// Print JSON
    #[arg(long)]
    json: bool,
    /// Treat all arguments as search words, even if files with those names exist
    #[arg(long)]
    words: bool,
    #[command(flatten)]
    variables: Variables,
    /// Job files, directories of them, or configuration files of Nomad, Consul or fabio to check; or words to search the
    /// feature list for
    #[arg(value_name = "FILE|WORD")]
    arguments: Vec<String>,
}

/// The result of checking one file.
#[derive(Debug, Serialize)]
#[serde(rename_all = "PascalCase")]
struct FileReport {
    file: String,
    /// `job` or `settings`.
    kind: &'static str,
    problems: Vec<FileProblem>,
    warnings: Vec<String>,
}

#[derive(Debug, PartialEq, Serialize)]
#[serde(rename_all = "PascalCase")]
struct FileProblem {
    /// Lines and columns count from 1. Both are 0 if the position is unknown, as in JSON.
    line: usize,
    column: usize,
    message: String,
    instead: String,
}

/// Exits with 1 if a file is rejected or no feature matches.
pub fn run(options: &Options) -> Result<ExitCode> {
    let is_file = |argument: &String| !options.words && (argument == "-" || Path::new(argument).exists());
    let (files, words): (Vec<String>, Vec<String>) = options.arguments.iter().cloned().partition(is_file);
    let is_ok = match files.first() {
        None => list(&words, options.json)?,
        Some(file) => {
            ensure!(words.is_empty(), "{}: no such file, although {file} is one; {WORDS_HINT}", words[0]);
            files
                .iter()
                .filter(|file| is_word(file) && !Path::new(file).is_dir())
                .for_each(|file| eprintln!("{file} is treated as a file; {WORDS_HINT}"));
            check_paths(&files.iter().map(PathBuf::from).collect::<Vec<_>>(), options)?
        }
    };
    Ok(if is_ok { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

const WORDS_HINT: &str = "add -words to search for the word instead";

/// Whether a file's name could also be meant as a search word.
fn is_word(file: &str) -> bool {
    file.chars().all(|letter| letter.is_alphanumeric() || letter == '_')
}

/// Lists the features that contain all of the words.
fn list(words: &[String], json: bool) -> Result<bool> {
    let looks_like_a_file =
        |word: &&String| [".hcl", ".nomad", ".json", ".properties"].iter().any(|end| word.ends_with(end));
    if let Some(missing) = words.iter().find(looks_like_a_file) {
        bail!("{missing}: no such file");
    }
    let words: Vec<String> = words.iter().map(|word| word.to_lowercase()).collect();
    let mut matches = features();
    matches.retain(|feature| {
        let text = format!("{} {}", feature.kind, feature.name).to_lowercase();
        words.iter().all(|word| text.contains(word))
    });
    if json {
        print_json(&json!(matches));
    } else if matches.is_empty() {
        println!("No feature matches `{}`", words.join("` and `"));
    } else {
        println!("{}", table(&matches));
    }
    Ok(!matches.is_empty())
}

fn table(features: &[Feature]) -> String {
    let mut rows = vec![row(["Kind", "Name", "Support", "Instead"])];
    rows.extend(features.iter().map(|feature| row([feature.kind, &feature.name, feature.support, &feature.instead])));
    columns(&rows)
}

fn check_paths(paths: &[PathBuf], options: &Options) -> Result<bool> {
    let mut reports = Vec::new();
    for path in paths {
        if path.is_dir() {
            reports.extend(check_directory(path, &options.variables)?)
        } else {
            reports.push(check_file(path, &options.variables)?)
        }
    }
    let rejected = reports.iter().filter(|report| !report.problems.is_empty()).count();
    if options.json {
        print_json(&json!(reports));
    } else {
        reports.iter().for_each(|report| println!("{}", report.text()));
        println!("\n{} accepted, {rejected} refused", reports.len() - rejected);
    }
    Ok(rejected == 0)
}

/// The job files in a directory. Other files there may belong to any program.
fn check_directory(dir: &Path, variables: &Variables) -> Result<Vec<FileReport>> {
    let mut reports = Vec::new();
    for name in list_files(dir)?.iter().filter(|name| usertext::encoding::has_extension(name, &["hcl", "nomad"])) {
        let path = dir.join(name);
        if jobspec::is_job(&read_file(&path)?.1) {
            reports.push(check_file(&path, variables)?);
        }
    }
    ensure!(
        !reports.is_empty(),
        "{}: no job files in this directory; list other files individually, or {WORDS_HINT}",
        dir.display()
    );
    Ok(reports)
}

fn check_file(path: &Path, variables: &Variables) -> Result<FileReport> {
    let (file, text) = read_file(path)?;
    if usertext::json::is_object(&text) {
        return check_json(file, text);
    }
    if !jobspec::is_job(&text) {
        return check_config(file, &text);
    }
    let (problems, warnings) = job_file::check(path, &file, &text, variables)?;
    let problems =
        problems.into_iter().map(|found| FileProblem::at((found.line, found.column), found.message, found.hint));
    Ok(FileReport { kind: "job", problems: problems.collect(), warnings, file })
}

fn check_json(file: String, text: String) -> Result<FileReport> {
    let value: Value = usertext::json::parse(&text).with_context(|| format!("{file} is not valid JSON"))?;
    let fields = value.as_object().into_iter().flatten();
    if !fields.into_iter().any(|(name, _)| name.eq_ignore_ascii_case("Job") || name.eq_ignore_ascii_case("TaskGroups"))
    {
        return check_config(file, &text);
    }
    let (problems, warnings) = match job_file::from_json(&file, &text, None) {
        Ok(job) => (Vec::new(), job_file::runtime_warnings(&job)),
        Err(error) => (vec![FileProblem::at((0, 0), error.root_cause().to_string(), None)], Vec::new()),
    };
    Ok(FileReport { kind: "job", problems, warnings, file })
}

fn check_config(file: String, text: &str) -> Result<FileReport> {
    let (problems, warnings) = match config::compat::check(&file, text, &cli_daemon::host_facts::collect()?) {
        Ok(loaded) => {
            let invalid = cli_daemon::config_files::validate(&loaded.settings).err();
            let invalid = invalid.map(|error| FileProblem::at((0, 0), format!("{error:#}"), None));
            (Vec::from_iter(invalid), loaded.warnings.iter().map(ToString::to_string).collect())
        }
        Err(error) => {
            let at = |found: config::Problem| FileProblem::at((found.line, found.column), found.message, found.hint);
            (error.problems.into_iter().map(at).collect(), Vec::new())
        }
    };
    Ok(FileReport { kind: "settings", problems, warnings, file })
}

impl FileProblem {
    fn at((line, column): (usize, usize), message: String, hint: Option<String>) -> Self {
        Self { line, column, message, instead: hint.unwrap_or_default() }
    }

    fn text(&self, file: &str) -> String {
        let location = if self.line == 0 { file.to_owned() } else { format!("{file}:{}:{}", self.line, self.column) };
        let instead = if self.instead.is_empty() { String::new() } else { format!("\n  {}", self.instead) };
        format!("{location}: {}{instead}", self.message)
    }
}

impl FileReport {
    fn text(&self) -> String {
        let Self { file, kind, problems, warnings } = self;
        let outcome = if problems.is_empty() { "accepted" } else { "refused" };
        let problems = problems.iter().map(|found| found.text(file));
        let warnings = warnings.iter().map(|warning| format!("warning: {warning}"));
        std::iter::once(format!("{file}: {kind}, {outcome}"))
            .chain(problems)
            .chain(warnings)
            .collect::<Vec<_>>()
            .join("\n")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn check(name: &str, text: &str) -> FileReport {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join(name);
        std::fs::write(&path, text).unwrap();
        check_file(&path, &Variables::default()).unwrap()
    }

    #[test]
    fn each_kind_of_file_is_checked_by_its_own_parser() {
        let job = include_str!("../../../../examples/web.nomad.hcl");
        let accepted = check("web.hcl", job);
        assert_eq!((accepted.kind, accepted.problems.as_slice()), ("job", [].as_slice()));
        let rejected = check("web.hcl", &job.replacen("{\n", "{\n  vault_namespace = \"a\"\n", 1));
        let expected =
            FileProblem::at((rejected.problems[0].line, 3), "key `vault_namespace` is not supported yet".into(), None);
        assert_eq!(rejected.problems, [expected]);
        let settings = check("client.hcl", "client {\n  enabled = 3\n}\n");
        assert_eq!((settings.kind, settings.problems[0].line), ("settings", 2));
        assert_eq!(check("fabio.properties", "proxy.addr = :9999\n").problems, []);
        assert_eq!(check("a.json", "{\"client\": {\"enabled\": true}}").kind, "settings");
        let json = check("a.json", "{\"Job\": {\"ID\": \"a\", \"TaskGroups\": []}}");
        assert_eq!((json.kind, json.problems.len()), ("job", 1));
    }

    #[test]
    fn search_words_are_distinguished_from_paths() {
        assert!(["volume", "job_file"].into_iter().all(is_word));
        assert!(!["./volume", "jobs/", "web.hcl", "-"].into_iter().any(is_word));
    }

    #[test]
    fn a_directory_without_jobs_may_be_meant_as_a_word() {
        let dir = tempfile::tempdir().unwrap();
        let error = check_directory(dir.path(), &Variables::default()).unwrap_err();
        assert!(error.to_string().ends_with(WORDS_HINT), "{error}");
    }
}
