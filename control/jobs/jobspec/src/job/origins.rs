//! Where in the file each field of the JSON comes from, so that its problems get a position and the file's own names.

use super::field_names::key_of;
use super::schemas::schema_of;
use crate::source::Source;
use hcl_edit::Span;
use hcl_edit::structure::{Attribute, Block, Body};
use nomad_api::{Conversion, JobProblem};
use std::collections::BTreeMap;
use std::ops::Range;

/// Fields that a group or task may have from the blocks around it, with their names in a job.
const INHERITED: [(&str, &str); 4] =
    [(".Migrate", ".Migrate"), (".ReschedulePolicy", ".Reschedule"), (".Update", ".Update"), (".Vault", ".Vault")];

/// By the paths that `nomad_api` gives to problems.
#[derive(Default)]
pub(super) struct Origins(BTreeMap<String, Origin>);

pub(super) struct Origin {
    /// The key, or the type of the block.
    name: String,
    /// An attribute's value, or a block's type.
    span: Option<Range<usize>>,
    is_block: bool,
    /// A problem has been reported in it. What the conversion finds may only follow from that.
    is_faulty: bool,
}

impl Span for Origin {
    fn span(&self) -> Option<Range<usize>> {
        self.span.clone()
    }
}

impl Origins {
    pub(super) fn add_block(&mut self, path: &str, block: &Block, is_faulty: bool) {
        let name = block.ident.as_str().to_owned();
        self.0.insert(path.to_owned(), Origin { name, span: block.ident.span(), is_block: true, is_faulty });
    }

    pub(super) fn add_attribute(&mut self, path: String, attribute: &Attribute, is_faulty: bool) {
        let name = attribute.key.as_str().to_owned();
        self.0.insert(path, Origin { name, span: attribute.value.span(), is_block: false, is_faulty });
    }

    /// Adds the content of a block whose keys keep their names in JSON.
    pub(super) fn add_content(&mut self, path: &str, body: &Body) {
        for attribute in body.attributes() {
            self.add_attribute(format!("{path}.{}", attribute.key.as_str()), attribute, false);
        }
        let mut counts: BTreeMap<&str, usize> = BTreeMap::new();
        for block in body.blocks() {
            let count = counts.entry(block.ident.as_str()).or_default();
            let path = format!("{path}.{}", block.ident.as_str());
            self.add_block(&format!("{path}[{count}]"), block, false);
            self.add_block(&path, block, false);
            *count += 1;
        }
    }

    /// Reports the problems and warnings of a conversion at their positions.
    pub(super) fn report<T>(&self, conversion: Conversion<T>, source: &mut Source<'_>) -> T {
        let has_problems = !source.problems.is_empty();
        for problem in &conversion.problems {
            match self.find(problem.path()) {
                Some((origin, _)) if origin.is_faulty => {}
                // The schemas have reported it, with a hint.
                _ if has_problems && matches!(problem, JobProblem::Unsupported { .. }) => {}
                Some((origin, rest)) => source.problem(origin, origin.describe(problem, rest)),
                None => source.file_problem(&problem.to_string(), "correct the file"),
            }
        }
        for warning in conversion.warnings {
            if let Some((origin, _)) = self.find(&warning.path) {
                source.warn(origin, warning.message, warning.hint);
            }
        }
        conversion.value
    }

    /// The innermost part of the file that contains the field, and the rest of the path.
    pub(super) fn find<'p>(&self, path: &'p str) -> Option<(&Origin, &'p str)> {
        let mut prefix = path;
        loop {
            if let Some(origin) = self.0.get(prefix).or_else(|| self.inherited(prefix)) {
                return Some((origin, path[prefix.len()..].trim_start_matches('.')));
            }
            prefix = &prefix[..prefix.rfind(['.', '[', ' '])?];
        }
    }

    fn inherited(&self, path: &str) -> Option<&Origin> {
        let (mut owner, field, rest) = INHERITED
            .iter()
            .find_map(|(own, of_outer)| path.split_once(own).map(|(owner, rest)| (owner, of_outer, rest)))?;
        loop {
            owner = owner.rsplit_once('.')?.0;
            if let Some(origin) = self.0.get(&format!("{owner}{field}{rest}")) {
                return Some(origin);
            }
        }
    }
}

impl Origin {
    /// `rest` is the path of the problem below this origin.
    fn describe(&self, problem: &JobProblem, rest: &str) -> String {
        let name = &self.name;
        let field = rest.split(['.', '[', ' ']).next().unwrap_or_default();
        let key = key_of(name, field);
        let is_label = matches!((name.as_str(), field, key), ("job", "ID", _) | (_, "Name" | "Label", None));
        let is_inner_block = schema_of(name).zip(key).is_some_and(|(schema, key)| schema.blocks.contains(&key));
        let inner = key.unwrap_or_else(|| rest.rsplit('.').next().unwrap_or_default());
        match problem {
            JobProblem::Missing { .. } if rest.is_empty() => format!("`{name}` must not be empty"),
            JobProblem::Missing { .. } if is_label => format!("the label of `{name}` must not be empty"),
            JobProblem::Missing { .. } if is_inner_block => format!("`{name}` needs a `{inner}` block"),
            JobProblem::Missing { .. } => format!("`{name}` needs `{inner}`"),
            JobProblem::Unsupported { .. } if rest.is_empty() => format!("`{name}` is not supported yet"),
            JobProblem::Unsupported { .. } => format!("{name}: `{inner}` is not supported yet"),
            JobProblem::Invalid { reason, .. } if is_label => with_subject(&format!("the label of `{name}`"), reason),
            JobProblem::Invalid { reason, .. } if !rest.is_empty() => {
                format!("{name}: {}", with_subject(&format!("`{inner}`"), reason))
            }
            JobProblem::Invalid { reason, .. } if lacks_subject(reason) => format!("`{name}` {reason}"),
            JobProblem::Invalid { reason, .. } if self.is_block => format!("{name}: {reason}"),
            JobProblem::Invalid { reason, .. } => reason.clone(),
        }
    }
}

fn lacks_subject(reason: &str) -> bool {
    ["cannot ", "is ", "must ", "needs ", "requires "].iter().any(|verb| reason.starts_with(verb))
}

fn with_subject(subject: &str, reason: &str) -> String {
    format!("{subject}{} {reason}", if lacks_subject(reason) { "" } else { ":" })
}
