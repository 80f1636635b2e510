//! Reads the blocks of a job file. They become Nomad's JSON, which `nomad_api` converts to the model as it does any job
//! that a client sends. Readers go on after a problem, so that later ones are found, too.

mod field_names;
mod inheritance;
mod json;
mod mesh_blocks;
mod origins;
mod schemas;
mod submission;
mod value;
mod volume;

use crate::dynamic;
use crate::eval::Scope;
use crate::section::{BlockSchema, Section};
use crate::source::Source;
use crate::variables::{self, Inputs};
use hcl_edit::structure::{Attribute, Block, Body, Structure};
use hcl_edit::{Decorated, Ident};
use inheritance::Enclosing;
use origins::Origins;

pub(crate) use schemas::{MESH_BLOCKS, SCHEMAS};
pub(crate) use volume::read_volume;
pub use volume::{VolumeFile, parse_size};

pub(crate) type Object = serde_json::Map<String, serde_json::Value>;

pub(crate) fn read(body: &Body, inputs: &Inputs, source: &mut Source<'_>) -> Option<model::Job> {
    let (block, mut scope) = job_block(body, inputs, source)?;
    let mut reader = Reader { default_namespace: &inputs.namespace, ..Reader::new(&mut scope, source) };
    let json = reader.job_as_json(&block);
    if reader.source.is_full() {
        return None;
    }
    let job = reader.typed_job(json)?;
    for (group_at, group) in job.task_groups.iter().flatten().enumerate() {
        for (at, task) in group.tasks.iter().flatten().enumerate() {
            reader.check_templates(task, &format!("Job.TaskGroups[{group_at}].Tasks[{at}]"));
        }
    }
    Some(reader.origins.report(job.convert(), reader.source))
}

pub(crate) fn read_as_json(body: &Body, inputs: &Inputs, source: &mut Source<'_>) -> Option<Object> {
    let (block, mut scope) = job_block(body, inputs, source)?;
    Some(Reader { purpose: Purpose::Display, ..Reader::new(&mut scope, source) }.job_as_json(&block))
}

/// The file's job with its generated blocks, and the scope for its expressions.
fn job_block<'b>(body: &'b Body, inputs: &Inputs, source: &mut Source<'_>) -> Option<(Block, Scope<'b>)> {
    let file = Section::read(body, &schemas::FILE, source);
    let mut scope = Scope::default();
    scope.host = inputs.host.clone();
    variables::read(&file, inputs, &mut scope, source);
    for block in file.all("locals") {
        scope.locals.extend(block.body.attributes().map(|local| (local.key.as_str().to_owned(), &local.value)));
        for inner in block.body.blocks() {
            source.problem(&inner.ident, "`locals` may contain only `name = value`");
        }
    }
    let Some(block) = file.one("job", source) else {
        source.file_problem("missing `job` block", "write `job \"name\" { … }`");
        return None;
    };
    let mut block = block.clone();
    block.body = with_tasks_in_groups(dynamic::expand(std::mem::take(&mut block.body), &mut scope, source));
    Some((block, scope))
}

/// Gives each task that is directly in a job a group with the same name, after the other groups.
fn with_tasks_in_groups(job: Body) -> Body {
    let (tasks, mut others): (Vec<_>, Vec<_>) =
        job.into_iter().partition(|inner| inner.is_block() && name_of(inner) == "task");
    for task in tasks.into_iter().filter_map(|task| task.into_block().ok()) {
        let mut group = task.clone();
        *group.ident.value_mut() = Ident::new_unchecked("group");
        group.body = Body::from(vec![Structure::Block(task)]);
        others.push(group.into());
    }
    Body::from(others)
}

fn ident_of(structure: &Structure) -> &Decorated<Ident> {
    match structure {
        Structure::Attribute(attribute) => &attribute.key,
        Structure::Block(block) => &block.ident,
    }
}

fn name_of(structure: &Structure) -> &str {
    ident_of(structure).as_str()
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Purpose {
    /// The JSON has what the file has, as Nomad's parser would give it.
    Display,
    /// The JSON is to become a job.
    Submission,
}

struct Reader<'r, 'b, 't> {
    scope: &'r mut Scope<'b>,
    source: &'r mut Source<'t>,
    purpose: Purpose,
    default_namespace: &'r str,
    enclosing: Enclosing,
    origins: Origins,
    /// Not each of them adds a problem: a variable without a value is reported only once.
    failed_expressions: usize,
}

impl<'r, 'b, 't> Reader<'r, 'b, 't> {
    fn new(scope: &'r mut Scope<'b>, source: &'r mut Source<'t>) -> Self {
        Self {
            scope,
            source,
            purpose: Purpose::Submission,
            default_namespace: "",
            enclosing: Enclosing::default(),
            origins: Origins::default(),
            failed_expressions: 0,
        }
    }

    /// A number that grows with each fault in the file.
    fn faults(&self) -> usize {
        self.source.problems.len() + self.failed_expressions
    }

    fn typed_job(&mut self, json: Object) -> Option<nomad_api::Job> {
        let mut job: nomad_api::Job = self.typed_json(json)?;
        if job.namespace.as_deref().is_none_or(str::is_empty) {
            job.namespace = Some(self.default_namespace.to_owned());
        }
        Some(job)
    }

    fn typed_json<T: serde::de::DeserializeOwned>(&mut self, json: Object) -> Option<T> {
        let typed = serde_json::from_value(json.into());
        typed
            .map_err(|error| self.source.file_problem(&format!("a value has the wrong type: {error}"), "correct it"))
            .ok()
    }

    /// Reads a block's content, and reports what is not allowed in it.
    fn section<'s>(&mut self, body: &'s Body, schema: &BlockSchema) -> Section<'s> {
        let section = Section::read(body, schema, self.source);
        for (Attribute { key, value, .. }, default) in &section.default_only {
            if self.text(Some(value)).is_some_and(|text| !text.is_empty() && text != *default) {
                let hint = format!("remove it, or set it to its default, {default}");
                self.source.problem_with_hint(key, format!("key `{}` is not supported yet", key.as_str()), hint);
            }
        }
        section
    }

    /// The single label that names a block.
    fn label(&mut self, block: &Block) -> String {
        if let [label] = block.labels.as_slice() {
            return label.as_str().to_owned();
        }
        let name = block.ident.as_str();
        self.source.problem(&block.ident, format!("`{name}` requires one label: write `{name} \"name\" {{ … }}`"));
        "-".to_owned()
    }
}
