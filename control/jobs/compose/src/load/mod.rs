//! Finds a project's files, its name and its active services.

mod documents;
mod dotenv;
mod interpolate;
pub(crate) mod long_syntax;
mod merge;
mod yaml;

use crate::files::{Files, exists, join};
use crate::node::{Map, Node};
use crate::problem::{Position, Problem, Result};
use documents::{Loader, Scope};
use interpolate::{Environment, Interpolator};
use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

const FILE_NAMES: [&str; 4] = ["compose.yaml", "compose.yml", "docker-compose.yml", "docker-compose.yaml"];
const OVERRIDE_NAMES: [&str; 4] =
    ["compose.override.yml", "compose.override.yaml", "docker-compose.override.yml", "docker-compose.override.yaml"];
const NAME_VARIABLE: &str = "COMPOSE_PROJECT_NAME";
const SERVICES_MAX: usize = 500;

/// The command line and its surroundings.
#[derive(Clone, Debug, Default)]
pub struct Options {
    /// An absolute path.
    pub working_directory: PathBuf,
    pub environment: BTreeMap<String, String>,
    pub files: Vec<PathBuf>,
    pub env_files: Vec<PathBuf>,
    pub name: Option<String>,
    pub profiles: Vec<String>,
    /// These are active whatever their profiles are.
    pub services: Vec<String>,
}

#[derive(Debug)]
pub struct Project {
    pub name: String,
    /// The services whose profiles are not active.
    pub inactive: BTreeSet<String>,
    /// Their definitions, which `root` lacks.
    pub(crate) inactive_services: Map,
    pub(crate) directory: PathBuf,
    pub(crate) environment: Environment,
    pub(crate) root: Node,
    pub(crate) warnings: BTreeSet<Problem>,
}

impl Project {
    pub fn has_service(&self, name: &str) -> bool {
        self.root["services"][name].is_set() || self.inactive.contains(name)
    }

    pub fn images_of_inactive_services(&self) -> Vec<&str> {
        self.inactive_services.values().filter_map(|service| service["image"].as_text()).collect()
    }

    /// In the long syntax, with all scalars as text.
    pub fn to_json(&self) -> serde_json::Value {
        self.root.to_json()
    }
}

pub fn load(options: &Options, files: &dyn Files) -> Result<Project> {
    let working_directory = &options.working_directory;
    let mut loader = Loader { files, working_directory, interpolator: Interpolator::default(), loaded: 0 };
    let nowhere = Position::default();
    let shell = Scope { directory: working_directory, environment: &options.environment, at: &nowhere, depth: 0 };
    let env_files: Vec<PathBuf> = options.env_files.iter().map(|path| join(working_directory, path)).collect();

    // Without -f, the working directory's `.env` can name the files. Their directory may have another one.
    let mut paths: Vec<PathBuf> = options.files.iter().map(|path| join(working_directory, path)).collect();
    let mut environment = options.environment.clone();
    if paths.is_empty() {
        environment = loader.environment(&env_files, shell)?;
        paths = default_files(files, working_directory, &environment)?;
    }
    let directory = join(&paths[0], "..");
    environment =
        loader.environment(&env_files, Scope { directory: &directory, environment: &environment, ..shell })?;

    let mut documents = Vec::new();
    for path in &paths {
        documents.extend(loader.parse(path, &nowhere)?);
    }
    let name = project_name(options, &environment, &documents, &directory)?;
    environment.insert(NAME_VARIABLE.to_owned(), name.clone());
    let mut root = loader.project(documents, Scope { directory: &directory, environment: &environment, ..shell })?;

    let count = root["services"].map()?.len();
    let Some(services) = root.get_mut("services").filter(|_| (1..=SERVICES_MAX).contains(&count)) else {
        return Err(nowhere.problem(format!("{} must have 1 to {SERVICES_MAX} `services`", paths[0].display())));
    };
    let inactive = inactive_services(services, options, &environment)?;
    let inactive_services = services.map_mut()?.extract_if(.., |name, _| inactive.contains(name)).collect();
    for service in services.children_mut() {
        loader.resolve_environment(service, &environment)?;
    }
    Ok(Project {
        name,
        inactive,
        inactive_services,
        directory,
        environment,
        root,
        warnings: loader.interpolator.warnings,
    })
}

/// Whether there is a file to [`load`] without options that name one.
pub fn has_default_file(options: &Options, files: &dyn Files) -> bool {
    default_files(files, &options.working_directory, &options.environment).is_ok()
}

/// There is at least one.
fn default_files(files: &dyn Files, start: &Path, environment: &Environment) -> Result<Vec<PathBuf>> {
    if let Some(listed) = environment.get("COMPOSE_FILE").filter(|listed| !listed.is_empty()) {
        let separator = environment.get("COMPOSE_PATH_SEPARATOR").map_or(":", String::as_str);
        return Ok(listed.split(separator).map(|path| join(start, path)).collect());
    }
    for directory in start.ancestors() {
        let Some(file) = first_existing(files, directory, &FILE_NAMES) else { continue };
        let mut paths = vec![file];
        paths.extend(first_existing(files, directory, &OVERRIDE_NAMES));
        return Ok(paths);
    }
    Err(Position::default().problem("compose.yaml not found in this directory or above it; name a file with -f"))
}

fn first_existing(files: &dyn Files, directory: &Path, names: &[&str]) -> Option<PathBuf> {
    names.iter().map(|name| directory.join(name)).find(|path| exists(files, path))
}

fn project_name(options: &Options, environment: &Environment, documents: &[Node], directory: &Path) -> Result<String> {
    let mut written = match documents.iter().rfind(|document| document["name"].is_set()) {
        Some(document) => document["name"].clone(),
        None => Node::default(),
    };
    Interpolator::default().tree(&mut written, environment)?;
    let given = options.name.as_ref().or(environment.get(NAME_VARIABLE)).filter(|name| !name.is_empty());
    let of_directory = directory.file_name().unwrap_or_default().to_string_lossy();

    let mut name = given.map(String::as_str).or(written.non_empty()?).unwrap_or(&of_directory).to_lowercase();
    name.retain(|letter| letter.is_ascii_alphanumeric() || "_-".contains(letter));
    let name = name.trim_start_matches(['_', '-']);
    if !(1..=63).contains(&name.len()) || given.is_some_and(|given| given != name) {
        let expected = "up to 63 lower-case letters, digits, `-` and `_`";
        return Err(Position::default().problem(format!("invalid project name: expected {expected}; set one with -p")));
    }
    Ok(name.to_owned())
}

fn inactive_services(services: &Node, options: &Options, environment: &Environment) -> Result<BTreeSet<String>> {
    let mut active: Vec<&str> = options.profiles.iter().map(String::as_str).collect();
    if active.is_empty() {
        active.extend(environment.get("COMPOSE_PROFILES").into_iter().flat_map(|list| list.split(',')).map(str::trim));
    }
    for name in &options.services {
        if !services[name].is_set() {
            return Err(services.problem(format!("unknown service `{name}`")));
        }
        active.extend(services[name]["profiles"].texts()?);
    }
    let mut inactive = BTreeSet::new();
    for (name, service) in services.entries() {
        let profiles = service["profiles"].texts()?;
        if !profiles.is_empty() && !active.iter().any(|profile| *profile == "*" || profiles.contains(profile)) {
            inactive.insert(name.clone());
        }
    }
    Ok(inactive)
}
