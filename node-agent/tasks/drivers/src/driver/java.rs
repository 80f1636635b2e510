//! The `java` driver: runs a jar or a class, isolated like `exec`.

use crate::driver::{
    Driver, Exec, Launch, PrepareError, TaskPaths, capabilities, root_spec, status, task_env_of, task_spec,
    wrong_driver,
};
use crate::task::spec::{Isolation, TaskSpec};
use model::interpolation::interpolate;
use model::{DriverStatus, Plugin, PluginConfig, TaskDriver};
use ordered::CollectMap;
use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};

/// Paths at which tasks find the Java runtime: along their `PATH`, within what they see of the node.
const JAVA_PATHS: [&str; 4] =
    ["/usr/local/bin/java", "/usr/bin/java", "/bin/java", "/usr/lib/jvm/default-java/bin/java"];

/// The `java` driver, with the isolation of [`Exec`].
#[derive(Clone, Copy, Debug, Default)]
pub struct Java;

struct Runtime {
    program: PathBuf,
    version: String,
    implementor: String,
    /// The version with its build number.
    build: String,
}

impl Driver for Java {
    fn name(&self) -> &'static str {
        Plugin::Java.as_str()
    }

    fn fingerprint(&self) -> DriverStatus {
        let exec = Exec.fingerprint();
        match runtime() {
            Some(_) if !exec.healthy => exec,
            Some(found) => status(None, &format!("Java {} at {}", found.version, found.program.display())),
            None => status(Some("Java runtime not found; install one such as openjdk-17-jre-headless".to_owned()), ""),
        }
    }

    fn attributes(&self) -> BTreeMap<String, String> {
        let Some(found) = runtime() else { return BTreeMap::new() };
        let build = if found.build.is_empty() { &found.version } else { &found.build };
        let vm = format!("{} (build {build})", found.implementor).trim_start().to_owned();
        let pairs = [
            ("driver.java.version", found.version),
            ("driver.java.runtime", found.implementor),
            ("driver.java.vm", vm),
        ];
        pairs
            .into_iter()
            .filter(|(_, value)| !value.is_empty())
            .map(|(key, value)| (key.to_owned(), value))
            .collect_map()
    }

    fn prepare(&self, launch: &Launch<'_>) -> Result<TaskSpec, PrepareError> {
        let config = match &launch.task.driver {
            TaskDriver::Plugin(config) if config.driver == Plugin::Java => config,
            _ => return Err(wrong_driver(self, launch)),
        };
        let paths = TaskPaths { alloc: "/alloc".into(), local: "/local".into(), secrets: "/secrets".into() };
        let env = task_env_of(launch, &paths);
        let values = launch.values();
        let resolve = |text: &str| interpolate(text, &env, &values);
        let argv = argv(launch, config, &resolve)?;
        let texts = |key: &str| config.texts(key).into_iter().map(str::to_owned).collect::<Vec<_>>();
        let root = capabilities(launch, &texts("cap_add"), &texts("cap_drop"))?.apply_to(root_spec(launch, &resolve)?);
        let work_dir = config.text("work_dir").map(&resolve);
        let spec = task_spec(launch, argv, with_locale(env.clone()), "SIGINT", Isolation::Exec(root));
        let needs = config.text("jar_path").map(&resolve).into_iter().collect();
        let mut spec = TaskSpec { work_dir, needs, ..spec };
        let limit = config.integer("pids_limit").and_then(|limit| u64::try_from(limit).ok());
        spec.apply_limits(config.map("ulimit").into_iter(), limit.unwrap_or(0))?;
        spec.check()?;
        Ok(spec)
    }
}

/// Adds a locale. Without one, the JVM reads arguments and file names as ASCII, and older versions also
/// write ASCII.
fn with_locale(mut env: BTreeMap<String, String>) -> BTreeMap<String, String> {
    if !["LANG", "LC_ALL", "LC_CTYPE"].iter().any(|name| env.contains_key(*name)) {
        env.insert("LANG".to_owned(), "C.UTF-8".to_owned());
    }
    env
}

fn argv(
    launch: &Launch<'_>,
    config: &PluginConfig,
    resolve: &dyn Fn(&str) -> String,
) -> Result<Vec<String>, PrepareError> {
    let texts = |key: &str| config.texts(key).into_iter().map(resolve).collect::<Vec<_>>();
    let text = |key: &str| config.text(key).map(resolve).filter(|text| !text.is_empty());
    let options = texts("jvm_options");
    let program = runtime().map_or_else(|| "java".to_owned(), |found| found.program.display().to_string());
    let mut argv = vec![program];
    argv.extend(sizing_options(launch, &options));
    argv.extend(options);
    argv.extend(text("class_path").into_iter().flat_map(|path| ["-cp".to_owned(), path]));
    match (text("jar_path"), text("class")) {
        (Some(jar), _) => argv.extend(["-jar".to_owned(), jar]),
        (None, Some(class)) => argv.push(class),
        (None, None) => {
            let problem = "a jar or a class is required; set jar_path, or class and class_path".to_owned();
            return Err(PrepareError::Config {
                task: launch.task.name.clone(),
                driver: "java",
                key: "jar_path",
                problem,
            });
        }
    }
    argv.extend(texts("args"));
    Ok(argv)
}

/// Adds options for the heap size and number of processors. Otherwise the JVM would use the node's
/// memory and cores instead of the task's limits.
fn sizing_options(launch: &Launch<'_>, options: &[String]) -> Vec<String> {
    let has_option = |names: &[&str]| options.iter().any(|option| names.iter().any(|name| option.starts_with(name)));
    let limits = crate::driver::limits(launch);
    let memory = (!has_option(&["-Xmx", "-XX:MaxRAM", "-XX:MaxHeapSize"]))
        .then(|| format!("-XX:MaxRAM={}", limits.memory_ceiling()));
    let cores = launch.task.resources.cores;
    let counted = cores > 0 && !has_option(&["-XX:ActiveProcessorCount"]);
    memory.into_iter().chain(counted.then(|| format!("-XX:ActiveProcessorCount={cores}"))).collect()
}

/// Reads the version from the runtime's `release` file, without starting it.
fn runtime() -> Option<Runtime> {
    JAVA_PATHS.into_iter().map(Path::new).find_map(|path| {
        let program = fs::canonicalize(path).ok()?;
        let release = program.parent()?.parent()?.join("release");
        let text = fs::read_to_string(release).unwrap_or_default();
        let value = |key: &str| {
            let found = text.lines().find_map(|line| line.strip_prefix(key)?.strip_prefix('='));
            found.unwrap_or_default().trim_matches('"').to_owned()
        };
        let version =
            Some(value("JAVA_VERSION")).filter(|version| !version.is_empty()).unwrap_or_else(|| "unknown".to_owned());
        Some(Runtime {
            program: path.to_owned(),
            version,
            implementor: value("IMPLEMENTOR"),
            build: value("JAVA_RUNTIME_VERSION"),
        })
    })
}
