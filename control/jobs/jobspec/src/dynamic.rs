//! Expands `dynamic` blocks into the blocks they stand for, before anything else is read.

use crate::budget::{STEP, comparison_work};
use crate::eval::{Scope, Value};
use crate::section::{BlockSchema, Section};
use crate::source::Source;
use crate::syntax::visit_object_and_keys_mut;
use hcl_edit::expr::{Expression, Object, Traversal};
use hcl_edit::structure::{Block, BlockLabel, Body, Structure};
use hcl_edit::visit_mut::{VisitMut, visit_expr_mut, visit_traversal_mut};
use hcl_edit::{Decorated, Ident, Span};
use std::collections::BTreeMap;
use std::rc::Rc;

/// Maximum number of blocks that all `dynamic` blocks of a file may generate.
const BLOCKS_MAX: usize = 1000;

pub(crate) const DYNAMIC: BlockSchema = BlockSchema {
    name: "dynamic",
    keys: &["for_each", "iterator", "labels"],
    blocks: &["content"],
    unsupported: &[],
    default_only: &[],
};

/// Returns the body with every `dynamic` block expanded. The values of a loop variable are bound in
/// the scope under names that no file can contain.
pub(crate) fn expand(body: Body, scope: &mut Scope<'_>, source: &mut Source<'_>) -> Body {
    Expansion { scope, source, generated: 0 }.body(body)
}

struct Expansion<'e, 'b, 't> {
    scope: &'e mut Scope<'b>,
    source: &'e mut Source<'t>,
    generated: usize,
}

impl Expansion<'_, '_, '_> {
    fn body(&mut self, body: Body) -> Body {
        let Some(first) = body.blocks().next() else { return body };
        // The library compares each attribute of a rebuilt body with all earlier ones.
        if !self.scope.try_charge(comparison_work(body.attributes().count()), &first.ident, self.source) {
            return Body::new();
        }
        let mut expanded = Vec::new();
        for structure in body {
            match structure {
                Structure::Attribute(attribute) => expanded.push(Structure::Attribute(attribute)),
                Structure::Block(block) if block.ident.as_str() == "dynamic" => {
                    expanded.extend(self.dynamic(&block).into_iter().map(Structure::Block));
                }
                Structure::Block(mut block) => {
                    block.body = self.body(std::mem::take(&mut block.body));
                    expanded.push(Structure::Block(block));
                }
            }
        }
        Body::from(expanded)
    }

    fn dynamic(&mut self, block: &Block) -> Vec<Block> {
        let section = Section::read(&block.body, &DYNAMIC, self.source);
        let [label] = block.labels.as_slice() else {
            self.source
                .problem(&block.ident, "`dynamic` requires a label, the block type: write `dynamic \"name\" { … }`");
            return Vec::new();
        };
        let (Some(each), Some(content)) = (section.get("for_each"), section.one("content", self.source)) else {
            self.source.problem(&block.ident, "`dynamic` needs `for_each` and a `content` block");
            return Vec::new();
        };
        let items = match self.scope.items(each, self.source) {
            Ok(items) => items,
            Err(failure) => {
                self.scope.report(&failure, each, self.source);
                return Vec::new();
            }
        };
        let name = label.as_str().to_owned();
        let iterator = section.get("iterator").and_then(plain_name).unwrap_or(name.clone());
        let mut blocks = Vec::new();
        let mut uncharged = items.len().min(BLOCKS_MAX);
        for (key, value) in items {
            self.generated += 1;
            if self.generated > BLOCKS_MAX {
                self.source.problem(&block.ident, format!("`dynamic` generates more than {BLOCKS_MAX} blocks"));
                break;
            }
            if !self.scope.try_charge(block.span().map_or(0, |span| span.len()), &block.ident, self.source) {
                break;
            }
            let copies = std::mem::take(&mut uncharged);
            blocks.extend(self.iteration(&name, &iterator, content, section.get("labels"), (key, value), copies));
        }
        blocks
    }

    /// Generates the block for one iteration, and charges for so many `copies` of it. The first iteration pays for all,
    /// so that too much is rejected before it is generated.
    fn iteration(
        &mut self,
        name: &str,
        iterator: &str,
        content: &Block,
        labels: Option<&Expression>,
        (key, value): (Value, Value),
        copies: usize,
    ) -> Option<Block> {
        let bound = format!("{iterator} {}", self.generated);
        let fields = BTreeMap::from([("key".to_owned(), key), ("value".to_owned(), value)]);
        self.scope.bound.push((bound.clone(), Rc::new(Value::Map(fields))));
        let mut rename = Rename { from: iterator, to: &bound, nodes: 0 };
        let mut block = content.clone();
        let mut labels = labels.cloned();
        rename.visit_body_mut(&mut block.body);
        if let Some(labels) = &mut labels {
            rename.visit_expr_mut(labels);
        }
        if !self.scope.try_charge(copies * rename.nodes * STEP, &content.ident, self.source) {
            return None;
        }
        block.body = self.body(std::mem::take(&mut block.body));
        block.ident = Decorated::new(Ident::new_unchecked(name));
        block.labels = Vec::new();
        if let Some(labels) = labels {
            let Some(Value::List(names)) = self.scope.value(&labels, self.source) else { return None };
            let texts = names.iter().filter_map(Value::text);
            block.labels = texts.map(|text| BlockLabel::String(Decorated::new(text))).collect();
        }
        Some(block)
    }
}

fn plain_name(expression: &Expression) -> Option<String> {
    match expression {
        Expression::Variable(name) => Some(name.as_str().to_owned()),
        Expression::String(text) => Some(text.as_str().to_owned()),
        _ => None,
    }
}

/// Renames references to a loop variable to the name under which this iteration's value is bound.
struct Rename<'r> {
    from: &'r str,
    to: &'r str,
    /// How many syntax nodes were visited, as a measure of the block's size.
    nodes: usize,
}

impl VisitMut for Rename<'_> {
    fn visit_ident_mut(&mut self, _: &mut Decorated<Ident>) {
        self.nodes += 1;
    }

    fn visit_expr_mut(&mut self, expression: &mut Expression) {
        self.nodes += 1;
        self.rename(expression);
        visit_expr_mut(self, expression);
    }

    fn visit_object_mut(&mut self, object: &mut Object) {
        self.nodes += comparison_work(object.len()) / STEP;
        visit_object_and_keys_mut(self, object);
    }

    fn visit_traversal_mut(&mut self, traversal: &mut Traversal) {
        self.rename(&mut traversal.expr);
        visit_traversal_mut(self, traversal);
    }
}

impl Rename<'_> {
    fn rename(&self, expression: &mut Expression) {
        if let Expression::Variable(name) = expression
            && name.as_str() == self.from
        {
            *name = Decorated::new(Ident::new_unchecked(self.to));
        }
    }
}
