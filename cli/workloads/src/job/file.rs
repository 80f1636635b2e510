//! Job files on the command line, and the values of their variables.

use anyhow::{Context, Result};
use clap::Args;
use cli_base::client::Endpoint;
use cli_base::host::random_bytes;
use cli_base::input::{list_files, read_bytes, read_file};
use jobspec::{HostAccess, Inputs, Problem};
use model::JobSource;
use ordered::CollectMap;
use serde_json::Value;
use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

/// Prefixes of environment variables that set variables of a job file. Later ones take precedence.
const ENV_PREFIXES: [&str; 2] = ["NOMAD_VAR_", "MESHCTL_VAR_"];

/// Values for the variables of a job file.
#[derive(Args, Clone, Debug, Default)]
pub struct Variables {
    /// A value for a variable of the job file; may be repeated. Overrides -var-file and MESHCTL_VAR_name
    #[arg(long = "var", value_name = "NAME=VALUE")]
    vars: Vec<String>,
    /// A file of `name = value` lines, or a JSON object, for variables of the job file; may be repeated
    #[arg(long = "var-file", value_name = "FILE")]
    var_files: Vec<PathBuf>,
    /// Reject values for undeclared variables; with `false` they are ignored, so that job files can share a variable
    /// file [default: true]
    #[arg(long = "hcl2-strict", num_args = 0..=1, require_equals = true, default_missing_value = "true",
          value_parser = usertext::scalar::go_bool, value_name = "BOOL")]
    strict: Option<bool>,
}

/// The submitter's tokens, which Nomad checked before it had workload identities.
#[derive(Args, Clone, Debug, Default)]
pub struct LegacyTokens {
    /// Ignored, for compatibility with Nomad: tasks use their own identities
    #[arg(long, hide = true)]
    consul_token: Option<String>,
    /// Ignored, for compatibility with Nomad: tasks use their own identities
    #[arg(long, hide = true)]
    vault_token: Option<String>,
}

impl LegacyTokens {
    pub fn warn(&self) {
        for (flag, token) in [("consul-token", &self.consul_token), ("vault-token", &self.vault_token)] {
            if token.as_ref().is_some_and(|token| !token.is_empty()) {
                eprintln!("Warning: -{flag} has no effect and is not sent: tasks use their own identities");
            }
        }
    }
}

#[derive(Args, Clone, Debug)]
pub struct JobFile {
    #[command(flatten)]
    tokens: LegacyTokens,
    #[command(flatten)]
    variables: Variables,
    /// Read the file as HCL1, even if it is valid HCL2
    #[arg(long, conflicts_with_all = ["json", "vars", "var_files"])]
    hcl1: bool,
    /// The file is JSON, as `job run -output` and `job inspect` print it
    #[arg(long, conflicts_with_all = ["vars", "var_files"])]
    json: bool,
    /// A job file in HCL, or `-` for standard input
    file: PathBuf,
}

impl JobFile {
    /// Reads the job. If it names no namespace, the requested one is used.
    pub fn read(&self, endpoint: &Endpoint) -> Result<model::Job> {
        self.tokens.warn();
        let (name, source) = read_file(&self.file)?;
        if self.json {
            let job = from_json(&name, &source, endpoint.namespace())?;
            warn(&runtime_warnings(&job));
            let stored = JobSource { text: source, format: "json".to_owned(), ..JobSource::default() };
            return Ok(model::Job { source: Some(Arc::new(stored)), ..job });
        }
        let mut inputs = self.variables.inputs(&self.file)?;
        inputs.namespace = endpoint.namespace().unwrap_or_default();
        inputs.is_hcl1 = self.hcl1;
        let parsed = jobspec::parse_hcl_with(&name, &source, &inputs);
        let parsed = parsed.map_err(|error| anyhow::anyhow!("invalid job file:\n{error}"))?;
        warn(&[parsed.warnings, runtime_warnings(&parsed.job)].concat());
        let format = if parsed.is_hcl1 { "hcl1" } else { "hcl2" };
        Ok(model::Job { source: Some(Arc::new(self.source(source, format, parsed.used_fallbacks)?)), ..parsed.job })
    }

    /// The submission that the cluster stores, for `job inspect -hcl` and the web interface's editor.
    fn source(&self, text: String, format: &str, from_environment: BTreeMap<String, String>) -> Result<JobSource> {
        let Variables { vars, var_files, .. } = &self.variables;
        let files =
            var_files.iter().map(|file| read_file(file).map(|(_, text)| as_hcl(text))).collect::<Result<Vec<_>>>()?;
        let pair =
            |assignment: &String| assignment.split_once('=').map(|(name, value)| (name.to_owned(), value.to_owned()));
        let variables = from_environment.into_iter().chain(vars.iter().filter_map(pair)).collect_map();
        Ok(JobSource { text, format: format.to_owned(), variable_files: files.join("\n"), variables })
    }

    /// The arguments as the user wrote them, for suggested commands.
    pub fn arguments(&self) -> String {
        let vars = self.variables.vars.iter().map(|var| format!("-var '{}' ", var.replace('\'', r"'\''")));
        let files = self.variables.var_files.iter().map(|file| format!("-var-file {} ", file.display()));
        let json = self.json.then_some("-json ").or(self.hcl1.then_some("-hcl1 ")).map(str::to_owned);
        let lenient = self.variables.is_lenient().then(|| "-hcl2-strict=false ".to_owned());
        let flags: String = json.into_iter().chain(lenient).chain(files).chain(vars).collect();
        format!("{flags}{}", self.file.display())
    }
}

impl Variables {
    fn is_lenient(&self) -> bool {
        self.strict == Some(false)
    }

    /// Values of variables: from the environment, then files, then flags. The environment may contain values for
    /// other job files.
    fn inputs(&self, job_file: &Path) -> Result<Inputs> {
        let mut inputs = Inputs::default();
        inputs.host = Some(host_access(job_file)?);
        inputs.is_lenient = self.is_lenient();
        for prefix in ENV_PREFIXES {
            let values =
                std::env::vars().filter_map(|(key, value)| Some((key.strip_prefix(prefix)?.to_owned(), value)));
            values.for_each(|(name, value)| inputs.set_fallback(&name, &value));
        }
        for file in &self.var_files {
            let (name, text) = read_file(file)?;
            inputs.read_file(&name, &text)?;
        }
        self.vars.iter().try_for_each(|assignment| inputs.set(assignment))?;
        Ok(inputs)
    }
}

/// A variable file in HCL, so that several of them can be joined into one.
fn as_hcl(text: String) -> String {
    let Ok(Value::Object(fields)) = usertext::json::parse(&text) else { return text };
    let literal = |value: &Value| value.to_string().replace("${", "$${").replace("%{", "%%{");
    let variables = fields.iter().filter(|(name, _)| *name != "//");
    variables.map(|(name, value)| format!("{name} = {}\n", literal(value))).collect()
}

/// What functions of the job file may read. Paths are relative to its directory; for standard input, that is
/// the working directory.
fn host_access(job_file: &Path) -> Result<HostAccess> {
    Ok(HostAccess {
        dir: job_file.parent().unwrap_or(Path::new("")).to_owned(),
        current_dir: std::env::current_dir().context("failed to get the working directory")?,
        home: std::env::var_os("HOME").map(PathBuf::from),
        read: |path| read_bytes(path).map_err(io_error),
        list: |dir| list_files(dir).map_err(io_error),
        random: || random_bytes().context("failed to read /dev/urandom").map_err(io_error),
    })
}

/// The problems of an invalid job file, or the warnings about a valid one.
pub fn check(file: &Path, name: &str, text: &str, variables: &Variables) -> Result<(Vec<Problem>, Vec<String>)> {
    Ok(match jobspec::parse_hcl_with(name, text, &variables.inputs(file)?) {
        Ok(parsed) => (Vec::new(), [parsed.warnings, runtime_warnings(&parsed.job)].concat()),
        Err(error) => (error.problems, Vec::new()),
    })
}

fn warn(warnings: &[String]) {
    if !warnings.is_empty() {
        eprintln!("Job Warnings:\n{}\n", warnings.join("\n"));
    }
}

/// What will keep clients from reaching the job's services, or its updates from finishing.
pub fn runtime_warnings(job: &model::Job) -> Vec<String> {
    let of_job = [job_validation::waking_warnings(job), job_validation::overlap_warnings(job)];
    [invalid_route_tags(job), kernel_port_warnings(job), of_job.concat()].concat()
}

/// Kernel ports that will open, but may not lead where their author expects.
fn kernel_port_warnings(job: &model::Job) -> Vec<String> {
    let mut warnings = Vec::new();
    for group in &job.groups {
        for service in group.all_services() {
            for tag in &service.tags {
                let Some(Ok(route)) = dataplane::tags::parse(tag) else { continue };
                let port = route.port.port;
                if model::node::inventory::DYNAMIC_PORTS.contains(&port) {
                    warnings
                        .push(format!("tag `{tag}`: an allocation may get {port} as a dynamic port; choose another"));
                }
                if group.vip_port(service, &service.meta) == Some(model::EVERY_PORT) {
                    warnings.push(format!(
                        "tag `{tag}`: with `vip_port = \"any\"`, it leads to port {port} of the instances"
                    ));
                }
            }
        }
    }
    warnings
}

/// Route tags that nodes will not serve as written. Those with variables are complete only on the nodes.
pub(crate) fn invalid_route_tags(job: &model::Job) -> Vec<String> {
    let problem = |tag: &str| match dataplane::tags::parse(tag) {
        Some(route) => Some(route.err()?.to_string()),
        None => Some(route_tags::Route::parse(tag)?.and_then(|route| route.rules).err()?.to_string()),
    };
    let services = job.groups.iter().flat_map(|group| group.all_services());
    let tags = services.flat_map(|service| service.tags.iter().chain(service.canary_tags.iter().flatten()));
    let invalid =
        tags.filter(|tag| !tag.contains("${")).filter_map(|tag| Some(format!("tag `{tag}`: {}", problem(tag)?)));
    invalid.collect()
}

/// Reads Nomad's JSON, with or without the outer `Job` field.
pub fn from_json(name: &str, text: &str, namespace: Option<String>) -> Result<model::Job> {
    let mut document: Value = usertext::json::parse(text).with_context(|| format!("{name} is not valid JSON"))?;
    let mut fields = document.as_object_mut().into_iter().flatten();
    let inner = fields.find(|(name, _)| name.eq_ignore_ascii_case("Job")).map(|(_, job)| job.take());
    let job = inner.unwrap_or(document);
    let mut job: nomad_api::Job =
        serde_json::from_value(job).with_context(|| format!("failed to parse {name} as a job"))?;
    job.namespace = job.namespace.or(namespace);
    warn(&job.warnings());
    model::Job::try_from(job).map_err(|error| anyhow::anyhow!("invalid job file:\n{error}"))
}

fn io_error(error: anyhow::Error) -> io::Error {
    io::Error::other(format!("{error:#}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn paths_are_relative_to_the_job_file() {
        let dir = tempfile::tempdir().expect("dir");
        std::fs::write(dir.path().join("motd"), "hello").expect("writes");
        let file = dir.path().join("a.nomad");
        let machine = host_access(&file).expect("a machine");
        assert_eq!((machine.read)(&machine.dir.join("motd")).unwrap(), b"hello".to_vec());
        assert!(
            (machine.read)(&machine.dir.join("other")).is_err_and(|error| error.to_string().contains("No such file"))
        );
        std::fs::create_dir(dir.path().join("conf.d")).expect("makes");
        std::fs::write(dir.path().join("conf.d/a"), "").expect("writes");
        assert_eq!((machine.list)(&machine.dir).unwrap(), vec!["conf.d/a".to_owned(), "motd".to_owned()]);
    }

    #[test]
    fn invalid_route_tags_are_reported() {
        let text = include_str!("../../../../examples/web.nomad.hcl");
        let mut job = jobspec::parse_hcl_with("web", text, &Inputs::default()).expect("a job").job;
        assert_eq!(invalid_route_tags(&job), [""; 0]);
        let service = job.groups.iter_mut().find_map(|group| group.services.first_mut()).expect("a service");
        service.tags = ["urlprefix-:80 proto=tpc", "urlprefix-/ alow=ip:10.0.0.1", "urlprefix-${meta.host}", "v1"]
            .map(str::to_owned)
            .to_vec();
        let invalid = invalid_route_tags(&job);
        assert_eq!(invalid.len(), 2, "{invalid:?}");
        assert!(invalid[0].starts_with("tag `urlprefix-:80 proto=tpc`: `proto=tpc`"), "{invalid:?}");
    }

    #[test]
    fn a_job_that_was_printed_is_read_again() {
        let text = include_str!("../../../../examples/web.nomad.hcl");
        let job = jobspec::parse_hcl_with("web", text, &Inputs::default()).expect("a job").job;
        let written = serde_json::json!(nomad_api::Job::as_written(&job));
        let wrapped = |name: &str| serde_json::json!({ name: written }).to_string();
        for text in [written.to_string(), wrapped("Job"), wrapped("job")] {
            assert_eq!(from_json("web.json", &text, None).expect("a job"), job);
        }
        assert!(
            from_json("web.json", "job", None).expect_err("no JSON").to_string().contains("web.json is not valid JSON")
        );
    }

    #[test]
    fn a_variable_file_in_json_is_stored_as_hcl() {
        let json = r#"{"//": "comment", "a": "${x}\n", "b": {"c": [1, true]}}"#;
        assert_eq!(as_hcl(json.to_owned()), "a = \"$${x}\\n\"\nb = {\"c\":[1,true]}\n");
        assert_eq!(as_hcl("a = 1".to_owned()), "a = 1");
    }
}
