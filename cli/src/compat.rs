//! `meshctl compat`: what of Nomad's, Consul's and fabio's works here. Without files, it lists the names that this
//! program itself knows; with files, it says what in them would be refused.

use crate::job_file::{self, Variables};
use crate::json::print_pretty;
use crate::table::{columns, row};
use anyhow::{Context, Result, bail, ensure};
use clap::{Args, CommandFactory};
use jobspec::Support;
use serde::Serialize;
use serde_json::{Value, json};
use std::path::{Path, PathBuf};
use std::process::ExitCode;

#[derive(Args)]
pub struct Options {
    /// Print JSON
    #[arg(long)]
    json: bool,
    /// Take everything as words, even if there are files with these names
    #[arg(long)]
    words: bool,
    #[command(flatten)]
    variables: Variables,
    /// Job files, settings of Nomad's agents, or directories with job files; or words that the listed names contain
    #[arg(value_name = "FILE|WORD")]
    asked: Vec<String>,
}

/// A name of the old stack, and what becomes of it.
#[derive(Debug, Serialize)]
#[serde(rename_all = "PascalCase")]
struct Name {
    kind: &'static str,
    name: String,
    support: &'static str,
    instead: String,
}

/// What would be refused in one file.
#[derive(Debug, Serialize)]
#[serde(rename_all = "PascalCase")]
struct Verdict {
    file: String,
    /// `job` or `settings`.
    kind: &'static str,
    problems: Vec<Found>,
    warnings: Vec<String>,
}

#[derive(Debug, PartialEq, Serialize)]
#[serde(rename_all = "PascalCase")]
struct Found {
    /// Lines and columns count from 1. Both are 0 if the place is not known, as in JSON.
    line: usize,
    column: usize,
    message: String,
    instead: String,
}

/// Exit code 1: something is refused, or no name fits.
pub fn run(options: &Options) -> Result<ExitCode> {
    let is_file = |asked: &String| !options.words && (asked == "-" || Path::new(asked).exists());
    let (files, words): (Vec<String>, Vec<String>) = options.asked.iter().cloned().partition(is_file);
    let is_fine = match files.first() {
        None => list(&words, options.json)?,
        Some(file) => {
            ensure!(words.is_empty(), "{}: there is no such file, but {file} is one; {WORDS_HINT}", words[0]);
            files
                .iter()
                .filter(|file| is_word(file) && !Path::new(file).is_dir())
                .for_each(|file| eprintln!("{file} is taken as a file; {WORDS_HINT}"));
            examine(&files.iter().map(PathBuf::from).collect::<Vec<_>>(), options)?
        }
    };
    Ok(if is_fine { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

const WORDS_HINT: &str = "to look for names that contain the word, add -words";

/// Whether somebody who writes this may mean a word, though there is such a file.
fn is_word(file: &str) -> bool {
    file.chars().all(|letter| letter.is_alphanumeric() || letter == '_')
}

/// Lists the names that contain all of the words.
fn list(words: &[String], json: bool) -> Result<bool> {
    let looks_like_a_file = |word: &&String| [".hcl", ".nomad", ".json"].iter().any(|end| word.ends_with(end));
    if let Some(gone) = words.iter().find(looks_like_a_file) {
        bail!("{gone}: there is no such file");
    }
    let words: Vec<String> = words.iter().map(|word| word.to_lowercase()).collect();
    let mut names = names();
    names.retain(|name| {
        let text = format!("{} {}", name.kind, name.name).to_lowercase();
        words.iter().all(|word| text.contains(word))
    });
    match json {
        true => print_pretty(&json!(names)),
        false if names.is_empty() => println!("Nothing that is known here contains `{}`", words.join("` and `")),
        false => println!("{}", table(&names)),
    }
    Ok(!names.is_empty())
}

fn table(names: &[Name]) -> String {
    let mut rows = vec![row(["Kind", "Name", "Support", "Instead"])];
    rows.extend(names.iter().map(|name| row([name.kind, &name.name, name.support, &name.instead])));
    columns(&rows)
}

/// Everything that the parts of this program know by name, from their own tables.
fn names() -> Vec<Name> {
    let mut names: Vec<Name> = built_commands(&crate::Options::command(), "");
    names.extend(crate::unbuilt::commands().map(|(name, instead)| told("command", name.to_owned(), Some(instead))));
    names.extend(server::routes().into_iter().map(|(route, instead)| told("route", route, instead)));
    names.extend(jobspec::vocabulary().into_iter().map(|(name, support)| match support {
        Support::Works => told("job file", name, None),
        Support::Refused(instead) => told("job file", name, Some(&instead)),
        Support::WithoutEffect => Name { support: "no effect", ..told("job file", name, None) },
    }));
    let tags = ingress::FORMS.into_iter().chain(dataplane::tags::FORMS);
    names.extend(tags.map(|tag| told("tag", tag.to_owned(), None)));
    names.extend(settings::vocabulary().into_iter().map(|(name, instead)| told("setting", name, instead)));
    names
}

/// `instead`: `None` if the name works, and empty if there is nothing in its place yet.
fn told(kind: &'static str, name: String, instead: Option<&str>) -> Name {
    let support = match instead {
        None => "works",
        Some("") => "not yet",
        Some(_) => "refused",
    };
    Name { kind, name, support, instead: instead.unwrap_or_default().to_owned() }
}

fn built_commands(group: &clap::Command, path: &str) -> Vec<Name> {
    let inner = group.get_subcommands().filter(|command| !command.is_hide_set()).flat_map(|command| {
        let path = format!("{path} {}", command.get_name()).trim_start().to_owned();
        match command.has_subcommands() {
            true => built_commands(command, &path),
            false => vec![told("command", path, None)],
        }
    });
    inner.collect()
}

fn examine(paths: &[PathBuf], options: &Options) -> Result<bool> {
    let mut verdicts = Vec::new();
    for path in paths {
        match path.is_dir() {
            true => verdicts.extend(jobs_below(path, &options.variables)?),
            false => verdicts.push(judge(path, &options.variables)?),
        }
    }
    let refused = verdicts.iter().filter(|verdict| !verdict.problems.is_empty()).count();
    if options.json {
        print_pretty(&json!(verdicts));
    } else {
        verdicts.iter().for_each(|verdict| println!("{}", verdict.text()));
        println!("\n{} accepted, {refused} refused", verdicts.len() - refused);
    }
    Ok(refused == 0)
}

/// The job files in a directory. Other files there may belong to any program.
fn jobs_below(dir: &Path, variables: &Variables) -> Result<Vec<Verdict>> {
    let mut verdicts = Vec::new();
    for name in job_file::list(dir)?.iter().filter(|name| usertext::encoding::has_extension(name, &["hcl", "nomad"])) {
        let path = dir.join(name);
        if jobspec::is_job(&job_file::read(&path)?.1) {
            verdicts.push(judge(&path, variables)?);
        }
    }
    ensure!(
        !verdicts.is_empty(),
        "{}: there is no job file in this directory; name other files one by one, or, {WORDS_HINT}",
        dir.display()
    );
    Ok(verdicts)
}

fn judge(path: &Path, variables: &Variables) -> Result<Verdict> {
    let (file, text) = job_file::read(path)?;
    if usertext::json::is_object(&text) {
        return judge_json(file, text);
    }
    if !jobspec::is_job(&text) {
        return Ok(judge_settings(file, text));
    }
    let (problems, warnings) = job_file::judge(path, &file, &text, variables)?;
    let problems = problems.into_iter().map(|found| Found::at((found.line, found.column), found.message, found.hint));
    Ok(Verdict { kind: "job", problems: problems.collect(), warnings, file })
}

fn judge_json(file: String, text: String) -> Result<Verdict> {
    let value: Value = usertext::json::parse(&text).with_context(|| format!("{file} is not JSON"))?;
    let fields = value.as_object().into_iter().flatten();
    if !fields.into_iter().any(|(name, _)| name.eq_ignore_ascii_case("Job") || name.eq_ignore_ascii_case("TaskGroups"))
    {
        return Ok(judge_settings(file, text));
    }
    let (problems, warnings) = match job_file::from_json(&file, &text, None) {
        Ok(job) => (Vec::new(), job_file::misread_tags(&job)),
        Err(refusal) => (vec![Found::at((0, 0), refusal.root_cause().to_string(), None)], Vec::new()),
    };
    Ok(Verdict { kind: "job", problems, warnings, file })
}

fn judge_settings(file: String, text: String) -> Verdict {
    let refusal = settings::read(&[(file.clone(), text)]).err();
    let problems = refusal.into_iter().flat_map(|refusal| refusal.problems);
    let problems = problems.map(|found| Found::at((found.line, found.column), found.message, found.hint)).collect();
    Verdict { kind: "settings", problems, warnings: Vec::new(), file }
}

impl Found {
    fn at((line, column): (usize, usize), message: String, hint: Option<String>) -> Self {
        Self { line, column, message, instead: hint.unwrap_or_default() }
    }

    fn text(&self, file: &str) -> String {
        let place = if self.line == 0 { file.to_owned() } else { format!("{file}:{}:{}", self.line, self.column) };
        let instead = if self.instead.is_empty() { String::new() } else { format!("\n  {}", self.instead) };
        format!("{place}: {}{instead}", self.message)
    }
}

impl Verdict {
    fn text(&self) -> String {
        let Self { file, kind, problems, warnings } = self;
        let verdict = if problems.is_empty() { "accepted" } else { "refused" };
        let problems = problems.iter().map(|found| found.text(file));
        let warnings = warnings.iter().map(|warning| format!("warning: {warning}"));
        std::iter::once(format!("{file}: {kind}, {verdict}"))
            .chain(problems)
            .chain(warnings)
            .collect::<Vec<_>>()
            .join("\n")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn check(name: &str, text: &str) -> Verdict {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join(name);
        std::fs::write(&path, text).unwrap();
        judge(&path, &Variables::default()).unwrap()
    }

    #[test]
    fn each_kind_of_file_is_judged_by_its_own_rules() {
        let job = include_str!("../../examples/web.nomad.hcl");
        let fine = check("web.hcl", job);
        assert_eq!((fine.kind, fine.problems.as_slice()), ("job", [].as_slice()));
        let refused = check("web.hcl", &job.replacen("{\n", "{\n  multiregion {}\n", 1));
        let expected = Found::at((refused.problems[0].line, 3), "block `multiregion` is not built yet".into(), None);
        assert_eq!(refused.problems, [expected]);
        let settings = check("client.hcl", "client {\n  state_dir = \"/opt\"\n}\n");
        assert_eq!(settings.kind, "settings");
        assert!(
            settings
                .text()
                .ends_with("client.hcl:2:3: `state_dir` is not built yet\n  it lies in `data_dir`: leave it out")
        );
        assert_eq!(check("a.json", "{\"client\": {\"enabled\": true}}").kind, "settings");
        let json = check("a.json", "{\"Job\": {\"ID\": \"a\", \"TaskGroups\": []}}");
        assert_eq!((json.kind, json.problems.len()), ("job", 1));
    }

    #[test]
    fn what_may_be_a_word_is_told_from_a_path() {
        assert!(["volume", "job_file"].into_iter().all(is_word));
        assert!(!["./volume", "jobs/", "web.hcl", "-"].into_iter().any(is_word));
    }

    #[test]
    fn a_directory_without_jobs_may_be_meant_as_a_word() {
        let dir = tempfile::tempdir().unwrap();
        let error = jobs_below(dir.path(), &Variables::default()).unwrap_err();
        assert!(error.to_string().ends_with(WORDS_HINT), "{error}");
    }

    #[test]
    fn names_come_from_every_part_of_the_program() {
        let all = names();
        let find = |kind: &str, name: &str| {
            let found = all.iter().find(|known| known.kind == kind && known.name == name);
            found.map(|known| known.support)
        };
        for (kind, name, support) in [
            ("command", "job run", "works"),
            ("command", "members", "refused"),
            ("command", "license", "not yet"),
            ("route", "GET /v1/jobs", "works"),
            ("job file", "group.count", "works"),
            ("job file", "network.mbits", "no effect"),
            ("tag", "urlprefix-HOST/PATH auth=NAME", "works"),
            ("tag", "urlprefix-HOST/ proto=tcp pxyproto=true", "works"),
            ("tag", "urlprefix-:PORT proto=tcp", "works"),
            ("setting", "client.enabled", "works"),
            ("setting", "ingress.proxy_protocol", "works"),
            ("setting", "consul", "refused"),
        ] {
            assert_eq!(find(kind, name), Some(support), "{kind} {name}");
        }
    }
}
