//! Reads Compose files with all that they extend and include.

use super::interpolate::{Environment, Interpolator};
use super::long_syntax::{self, Base, expand};
use super::merge::{apply_tags, merge, remove_duplicates};
use super::{dotenv, yaml};
use crate::files::{Entry, Files, exists, join, read_text};
use crate::node::{Map, Node, Value};
use crate::problem::{Position, Result};
use std::path::{Path, PathBuf};

/// For `extends` and `include`. A circle ends here too.
const DEPTH_MAX: usize = 16;
const LOADED_BYTES_MAX: usize = 128 << 20;
/// What any read counts towards that limit.
const BYTES_OF_READ: usize = 16 << 10;

pub(super) struct Loader<'a> {
    pub files: &'a dyn Files,
    pub working_directory: &'a Path,
    pub interpolator: Interpolator,
    pub loaded: usize,
}

/// What a file's paths and variables refer to.
#[derive(Clone, Copy)]
pub(super) struct Scope<'a> {
    pub directory: &'a Path,
    pub environment: &'a Environment,
    /// What names the file.
    pub at: &'a Position,
    pub depth: usize,
}

impl Loader<'_> {
    /// The outer variables, and those of the env files or else of the directory's `.env`.
    pub fn environment(&mut self, paths: &[PathBuf], scope: Scope<'_>) -> Result<Environment> {
        let default = scope.directory.join(".env");
        // Python's virtual environments often have this name.
        let has_default = !matches!(self.files.inspect(&default, true), Ok(Entry::Missing | Entry::Directory(..)));
        let mut values = Environment::new();
        for path in paths.iter().chain((paths.is_empty() && has_default).then_some(&default)) {
            let text = self.read(path, scope.at)?;
            dotenv::parse(&self.shown(path), &text, scope.environment, &mut values, &mut self.interpolator)?;
        }
        values.extend(scope.environment.clone());
        Ok(values)
    }

    pub fn parse(&mut self, path: &Path, at: &Position) -> Result<Vec<Node>> {
        yaml::parse(&self.shown(path), &self.read(path, at)?)
    }

    /// Merges the documents, of which later ones win.
    pub fn project(&mut self, documents: Vec<Node>, scope: Scope<'_>) -> Result<Node> {
        let mut project = Node::default();
        for mut document in documents {
            self.prepare(&mut document, scope)?;
            for include in document.take("include").items() {
                merge(&mut project, self.include(&expand(include, "path"), scope)?, &[]);
            }
            if let Some(services) = document.get_mut("services") {
                let written = services.clone();
                for (name, service) in services.map_mut()? {
                    *service = self.extended(&written, name, scope)?;
                }
            }
            merge(&mut project, document, &[]);
            apply_tags(&mut project);
        }
        for service in project.get_mut("services").map(Node::children_mut).unwrap_or_default() {
            remove_duplicates(service);
            if let Some(build) = service.get_mut("build") {
                let default = build.with_text(scope.directory.display().to_string());
                build.map_mut()?.entry("context".to_owned()).or_insert(default);
            }
        }
        Ok(project)
    }

    /// Moves `env_file` into `environment`, and gives the names without a value that of the outer environment.
    pub fn resolve_environment(&mut self, service: &mut Node, outer: &Environment) -> Result<()> {
        if let Some(arguments) = service.get_mut("build").and_then(|build| build.get_mut("args")) {
            inherit(arguments.map_mut()?, outer);
        }
        let listed = service.take("env_file");
        let own = service.map_mut()?.entry("environment".to_owned()).or_default().map_mut()?;
        inherit(own, outer);

        let texts = own.iter().filter_map(|(name, value)| Some((name.clone(), value.as_text()?.to_owned())));
        let known: Environment = texts.chain(outer.clone()).collect();
        let mut values = Environment::new();
        for file in listed.items() {
            only_keys(file, &["path", "required", "format"])?;
            let path = Path::new(file.required("path")?);
            if !file["required"].flag(true)? && !exists(self.files, path) {
                continue;
            }
            let text = self.read(path, &file.at)?;
            match file["format"].text()? {
                "" => dotenv::parse(&self.shown(path), &text, &known, &mut values, &mut self.interpolator)?,
                "raw" => dotenv::parse_raw(&text, &known, &mut values),
                _ => return Err(file["format"].invalid("raw")),
            }
        }
        for (name, value) in values {
            own.entry(name).or_insert_with(|| Node { is_private: true, ..listed.with_text(value) });
        }
        Ok(())
    }

    fn prepare(&mut self, document: &mut Node, scope: Scope<'_>) -> Result<()> {
        self.count(document.weight(), &document.at)?;
        self.interpolator.tree(document, scope.environment)?;
        let home = scope.environment.get("HOME").map_or(scope.directory, Path::new);
        let base = Base { directory: scope.directory, home };
        for (key, section) in document.map_mut()? {
            for entry in section.children_mut() {
                match key.as_str() {
                    "services" => long_syntax::service(entry, base)?,
                    "secrets" | "configs" => base.resolve(entry, "file")?,
                    _ => {}
                }
            }
        }
        Ok(())
    }

    fn extended(&mut self, services: &Node, name: &str, scope: Scope<'_>) -> Result<Node> {
        let missing = || scope.at.problem(format!("unknown service `{name}` in `extends`"));
        let mut service = services.entries().get(name).ok_or_else(missing)?.clone();
        self.count(service.weight(), &service.at)?;
        let extends = expand(&service.take("extends"), "service");
        if !extends.is_set() {
            return Ok(service);
        }
        only_keys(&extends, &["service", "file"])?;
        let scope = deeper(scope, &extends)?;
        let mut base = match extends["file"].non_empty()? {
            None => self.extended(services, extends.required("service")?, scope)?,
            Some(file) => {
                let path = join(scope.directory, file);
                let scope = Scope { directory: path.parent().unwrap_or(&path), ..scope };
                let mut other = Node::default();
                for mut document in self.parse(&path, scope.at)? {
                    self.prepare(&mut document, scope)?;
                    merge(&mut other, document, &[]);
                }
                self.extended(&other["services"], extends.required("service")?, scope)?
            }
        };
        base.at = service.at.clone();
        merge(&mut base, service, &["services", name]);
        Ok(base)
    }

    fn include(&mut self, include: &Node, outer: Scope<'_>) -> Result<Node> {
        only_keys(include, &["path", "project_directory", "env_file"])?;
        let paths = paths_in(&include["path"], outer.directory)?;
        let first = paths.first().ok_or_else(|| include.problem("`path` is missing"))?;
        let named_directory = paths_in(&include["project_directory"], outer.directory)?.pop();
        let directory = named_directory.unwrap_or_else(|| join(first, ".."));
        let scope = Scope { directory: &directory, ..deeper(outer, include)? };
        let environment = self.environment(&paths_in(&include["env_file"], outer.directory)?, scope)?;

        let mut documents = Vec::new();
        for path in &paths {
            documents.extend(self.parse(path, scope.at)?);
        }
        let mut project = self.project(documents, Scope { environment: &environment, ..scope })?;
        for service in project.get_mut("services").map(Node::children_mut).unwrap_or_default() {
            if let Some(own) = service.get_mut("environment") {
                inherit(own.map_mut()?, &environment);
            }
        }
        Ok(project)
    }

    fn read(&mut self, path: &Path, at: &Position) -> Result<String> {
        let text = read_text(self.files, path, at)?;
        self.count(text.len() + BYTES_OF_READ, at)?;
        Ok(text)
    }

    fn count(&mut self, bytes: usize, at: &Position) -> Result<()> {
        self.loaded += bytes;
        if self.loaded > LOADED_BYTES_MAX {
            return Err(at.problem("with all that it extends and includes, the project has more than 128 MiB"));
        }
        Ok(())
    }

    fn shown(&self, path: &Path) -> String {
        path.strip_prefix(self.working_directory).unwrap_or(path).display().to_string()
    }
}

fn paths_in(list: &Node, directory: &Path) -> Result<Vec<PathBuf>> {
    Ok(list.texts()?.into_iter().map(|path| join(directory, path)).collect())
}

fn inherit(values: &mut Map, outer: &Environment) {
    for (name, node) in values.iter_mut().filter(|(_, node)| !node.is_set()) {
        node.value = outer.get(name).cloned().map_or(Value::Null, Value::Text);
        node.is_private = true;
    }
}

fn deeper<'a>(scope: Scope<'a>, reference: &'a Node) -> Result<Scope<'a>> {
    if scope.depth == DEPTH_MAX {
        return Err(reference.problem(format!("this refers to itself, or is more than {DEPTH_MAX} levels deep")));
    }
    Ok(Scope { at: &reference.at, depth: scope.depth + 1, ..scope })
}

fn only_keys(node: &Node, known: &[&str]) -> Result<()> {
    match node.map()?.iter().find(|(key, _)| !known.contains(&key.as_str())) {
        Some((key, value)) => Err(value.problem(format!("unknown key `{key}`: expected {}", known.join(", ")))),
        None => Ok(()),
    }
}
