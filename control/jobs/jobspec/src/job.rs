//! Interprets the blocks of a job file. Readers always return a value, so that later problems are
//! found, too; the caller rejects a file with problems regardless of it.

mod connect;
mod driver_config;
mod files;
mod group;
mod identity;
mod json;
mod mesh_blocks;
mod multiregion;
mod placement;
mod policy;
mod scaling;
mod schemas;
mod service;
mod task;
mod update;
mod value;
mod volume;

use crate::budget::STEP;
use crate::dynamic;
use crate::eval::Scope;
use crate::legacy;
use crate::section::{BlockSchema, Section};
use crate::source::Source;
use crate::variables::{self, Inputs};
use hcl_edit::structure::{Attribute, Block, Body, Structure};
use job_validation::SharedValues;
use model::job::DEFAULT_PRIORITY;
use model::{
    Job, JobId, JobKind, MigratePolicy, ReschedulePolicy, TaskGroup, TaskSecret, UpdatePolicy, VaultAccess, namespace,
};
use service::NamedPort;
use std::collections::BTreeMap;

pub(crate) const FILE: BlockSchema = BlockSchema {
    name: "the file",
    keys: &[],
    blocks: &["job", "variable", "variables", "locals"],
    unsupported: &[],
    default_only: &[],
};
pub(crate) const JOB: BlockSchema = BlockSchema {
    name: "job",
    keys: &["id", "name", "namespace", "region", "type", "priority", "all_at_once", "datacenters", "node_pool", "meta"],
    blocks: &[
        "group",
        "constraint",
        "affinity",
        "spread",
        "meta",
        "update",
        "migrate",
        "reschedule",
        "periodic",
        "parameterized",
        "multiregion",
        "depends_on",
        "disruption",
        "vault",
        "secret",
    ],
    unsupported: &["consul_namespace", "vault_namespace"],
    default_only: &[],
};

pub(crate) fn read(body: &Body, inputs: &Inputs, source: &mut Source<'_>) -> Option<Job> {
    let (mut block, mut scope) = job_block(body, inputs, source)?;
    legacy::move_ports_to_groups(&mut block.body, &mut scope, source);
    Some(Reader::new(&mut scope, source).job(&block, &inputs.namespace))
}

pub(crate) fn read_as_json(
    body: &Body,
    inputs: &Inputs,
    source: &mut Source<'_>,
) -> Option<serde_json::Map<String, serde_json::Value>> {
    let (block, mut scope) = job_block(body, inputs, source)?;
    Some(Reader::new(&mut scope, source).job_as_json(&block))
}

/// The file's job with its generated blocks, and the scope for its expressions.
fn job_block<'b>(body: &'b Body, inputs: &Inputs, source: &mut Source<'_>) -> Option<(Block, Scope<'b>)> {
    let file = Section::read(body, &FILE, source);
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
    block.body = dynamic::expand(std::mem::take(&mut block.body), &mut scope, source);
    legacy::group_tasks(&mut block.body);
    Some((block, scope))
}

pub(crate) use connect::MESH_BLOCKS;
pub(crate) use schemas::SCHEMAS;
pub(crate) use volume::read_volume;
pub use volume::{VolumeFile, parse_size};

/// Settings that groups inherit from their job unless they override them.
struct Inherited {
    kind: JobKind,
    update: Option<UpdatePolicy>,
    migrate: MigratePolicy,
    reschedule: ReschedulePolicy,
    vault: Option<VaultAccess>,
    secrets: Vec<TaskSecret>,
    /// The work of copying the job's `meta` and secrets.
    copy_work: usize,
}

/// The work of copying `meta` and secrets into a group or a task, as inheritance does.
fn copy_work(meta: &BTreeMap<String, String>, secrets: &[TaskSecret]) -> usize {
    let secrets = secrets.iter().map(|secret| (&secret.name, &secret.path));
    meta.iter().chain(secrets).map(|(name, value)| 2 * (STEP + name.len() + value.len())).sum()
}

/// The scope and source that every reader needs.
struct Reader<'r, 'b, 't> {
    scope: &'r mut Scope<'b>,
    source: &'r mut Source<'t>,
    /// Port references of the current group's services, checked after the whole group is read.
    named_ports: Vec<NamedPort>,
    /// The values of the job, group or task that is being read.
    shared: SharedValues,
}

impl<'r, 'b, 't> Reader<'r, 'b, 't> {
    fn new(scope: &'r mut Scope<'b>, source: &'r mut Source<'t>) -> Self {
        Self { scope, source, named_ports: Vec::new(), shared: SharedValues::default() }
    }
}

impl Reader<'_, '_, '_> {
    fn job(&mut self, block: &Block, default_namespace: &str) -> Job {
        let section = self.section(&block.body, &JOB);
        let label = self.label(block);
        let id = self.text(section.get("id")).unwrap_or(label);
        self.check_rule(&block.ident, "the job's id", job_validation::job_id(&id));
        let namespace = self.text(section.get("namespace")).filter(|name| !name.is_empty());
        if let (Some(at), Some(name)) = (section.get("namespace"), &namespace) {
            self.check_rule(at, &format!("`{name}`"), namespace::check_name(name));
        }
        let job_id = JobId::new(namespace.as_deref().unwrap_or(default_namespace), &id);
        let name = self.nonempty(section.get("name")).unwrap_or_else(|| id.clone());
        let meta = self.strings_by_name(&section, "meta");
        let parameterized = self.parameterized(&section);
        let multiregion = self.multiregion(&section);
        let known_meta = multiregion.as_ref().map(|block| block.known_meta(&meta, None));
        let shared = SharedValues::of_job(&job_id, &name, known_meta.as_ref().unwrap_or(&meta), parameterized.as_ref());
        let inherited = self.inherited(&section, &meta);
        let groups: Vec<TaskGroup> = section.all("group").map(|group| self.group(group, &shared, &inherited)).collect();
        if groups.is_empty() {
            self.source.problem(&block.ident, "a job needs at least one `group` block");
        }
        self.check_unique_labels(section.all("group"), "group");
        self.check_rule(&block.ident, "the job", job_validation::alloc_total(&groups));
        let job = Job {
            id: job_id,
            name,
            region: self.nonempty(section.get("region")).unwrap_or_else(|| model::REGION_DEFAULT.to_owned()),
            kind: inherited.kind,
            priority: match self.number(section.get("priority"), 0, u64::from(job_validation::PRIORITY_MAX), 0) {
                0 => DEFAULT_PRIORITY,
                priority => priority,
            },
            datacenters: self.datacenters(&section),
            node_pool: self.text(section.get("node_pool")).unwrap_or_default(),
            constraints: self.constraints(&section),
            affinities: self.affinities(&section),
            spreads: self.spreads(&section),
            meta,
            groups,
            all_at_once: self.flag(section.get("all_at_once"), false),
            periodic: self.periodic(&section),
            parameterized,
            multiregion,
            depends_on: self.dependencies(&section),
            disruption: self.disruption(&section),
            ..Job::named(&id)
        };
        self.check_rule(&block.ident, "the job:", job_validation::job(&job));
        job
    }

    fn inherited(&mut self, section: &Section<'_>, meta: &BTreeMap<String, String>) -> Inherited {
        let kind = self.kind(section);
        let secrets = self.secrets(section, &[]);
        Inherited {
            kind,
            update: self.update(section, kind, None),
            migrate: self.migrate(section, MigratePolicy::default()),
            reschedule: self.reschedule(section, kind, ReschedulePolicy::default_of(kind)),
            vault: self.vault(section, None),
            copy_work: copy_work(meta, &secrets),
            secrets,
        }
    }

    fn kind(&mut self, section: &Section<'_>) -> JobKind {
        let Some(expression) = section.get("type") else { return JobKind::Service };
        let Some(text) = self.nonempty(Some(expression)) else { return JobKind::Service };
        JobKind::parse(&text).unwrap_or_else(|| {
            let known = "use \"service\", \"batch\", \"system\" or \"sysbatch\"";
            self.source.problem(expression, format!("invalid job type `{text}`; {known}"));
            JobKind::Service
        })
    }

    fn datacenters(&mut self, section: &Section<'_>) -> Vec<String> {
        let names = self.texts(section.get("datacenters"));
        if names.is_empty() { vec!["*".to_owned()] } else { names }
    }

    /// Reads a block's content, and reports what is not allowed in it.
    fn section<'s>(&mut self, body: &'s Body, schema: &BlockSchema) -> Section<'s> {
        let section = Section::read(body, schema, self.source);
        for (Attribute { key, value, .. }, default) in &section.default_only {
            if self.nonempty(Some(value)).is_some_and(|text| text != *default) {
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

    /// Reports blocks whose label was already used.
    fn check_unique_labels<'b>(&mut self, blocks: impl Iterator<Item = &'b Block>, what: &str) {
        let mut seen = std::collections::BTreeSet::new();
        for block in blocks {
            let label = block.labels.first().map(|label| label.as_str().to_owned()).unwrap_or_default();
            if !seen.insert(label.clone()) {
                self.source.problem(&block.ident, format!("duplicate {what} `{label}`"));
            }
        }
    }

    fn check_rule(&mut self, at: &impl hcl_edit::Span, what: &str, outcome: Result<(), impl std::fmt::Display>) {
        if let Err(reason) = outcome {
            self.source.problem(at, format!("{what} {reason}"));
        }
    }

    /// Reads `name = "text"` pairs, written as a block or as a map.
    fn strings_by_name(&mut self, section: &Section<'_>, name: &str) -> BTreeMap<String, String> {
        let mut texts = BTreeMap::new();
        for block in section.all(name) {
            texts.extend(self.strings_of(&block.body, name));
        }
        if let Some(expression) = section.get(name) {
            texts.extend(self.text_map(expression));
        }
        texts
    }

    fn strings_of(&mut self, body: &Body, name: &str) -> BTreeMap<String, String> {
        let mut texts = BTreeMap::new();
        for structure in body {
            match structure {
                Structure::Attribute(Attribute { key, value, .. }) => {
                    texts.extend(self.text(Some(value)).map(|text| (key.as_str().to_owned(), text)));
                }
                Structure::Block(block) => {
                    self.source.problem(&block.ident, format!("`{name}` may contain only `key = \"value\"`"));
                }
            }
        }
        texts
    }
}
