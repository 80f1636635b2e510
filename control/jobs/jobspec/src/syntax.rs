//! Parses HCL and processes the literal text of templates as HCL specifies.
//!
//! HCL strips whitespace before it evaluates anything, and line by line: `~` removes the whitespace next
//! to it within its line, and `<<-` removes the indentation that all non-blank lines have in common.

use hcl_edit::expr::{Expression, Object, ObjectKey};
use hcl_edit::parser::{self, Error};
use hcl_edit::structure::Body;
use hcl_edit::template::{Directive, Element, HeredocTemplate, StringTemplate, Strip, Template};
use hcl_edit::visit_mut::{VisitMut, visit_heredoc_template_mut, visit_object_mut, visit_string_template_mut};
use hcl_edit::{Span, Spanned};

pub(crate) fn parse_body(text: &str) -> Result<Body, Error> {
    let mut body = parser::parse_body(text)?;
    Literals { text }.visit_body_mut(&mut body);
    Ok(body)
}

pub(crate) fn parse_expression(text: &str) -> Result<Expression, Error> {
    let mut expression = parser::parse_expr(text)?;
    Literals { text }.visit_expr_mut(&mut expression);
    Ok(expression)
}

/// Visits an object including its keys, which the library's own visitor skips.
pub(crate) fn visit_object_and_keys_mut(visitor: &mut impl VisitMut, object: &mut Object) {
    let is_computed = |key: &ObjectKey| key.as_expr().is_some_and(|key| !matches!(key, Expression::String(_)));
    if object.iter().any(|(key, _)| is_computed(key)) {
        let items: Vec<_> = object.clone().into_iter().collect();
        object.clear();
        for (mut key, value) in items {
            if let ObjectKey::Expression(expression) = &mut key {
                visitor.visit_expr_mut(expression);
            }
            object.insert(key, value);
        }
    }
    visit_object_mut(visitor, object);
}

struct Literals<'t> {
    text: &'t str,
}

impl Literals<'_> {
    fn source_text(&self, at: &impl Span) -> &str {
        at.span().and_then(|span| self.text.get(span)).unwrap_or_default()
    }

    fn heredoc_lines(&self, literal: &Spanned<String>) -> Vec<String> {
        let text = self.source_text(literal).replace("$${", "${").replace("%%{", "%{");
        text.split_inclusive('\n').map(str::to_owned).collect()
    }
}

impl VisitMut for Literals<'_> {
    fn visit_object_mut(&mut self, object: &mut Object) {
        visit_object_and_keys_mut(self, object);
    }

    fn visit_string_template_mut(&mut self, template: &mut StringTemplate) {
        let mut parts = Vec::new();
        split_parts(template, &|literal| vec![literal.value().clone()], &mut parts);
        strip(&mut parts);
        join_parts(parts);
        visit_string_template_mut(self, template);
    }

    fn visit_heredoc_template_mut(&mut self, heredoc: &mut HeredocTemplate) {
        let is_flush = self.source_text(heredoc).starts_with("<<-");
        let mut parts = Vec::new();
        split_parts(&mut heredoc.template, &|literal| self.heredoc_lines(literal), &mut parts);
        strip(&mut parts);
        if is_flush {
            dedent(&mut parts);
        }
        join_parts(parts);
        visit_heredoc_template_mut(self, heredoc);
    }
}

/// A part of a template. Parts of its directives are listed in sequence with the rest.
enum Part<'t> {
    /// The lines of a literal, and where to store them.
    Literal(Vec<String>, &'t mut Spanned<String>),
    /// `${…}` or `%{…}`.
    Sequence(Strip),
}

fn split_parts<'t>(
    template: &'t mut Template,
    lines: &dyn Fn(&Spanned<String>) -> Vec<String>,
    parts: &mut Vec<Part<'t>>,
) {
    for element in template.iter_mut() {
        match element {
            Element::Literal(literal) => parts.push(Part::Literal(lines(literal), literal)),
            Element::Interpolation(inner) => parts.push(Part::Sequence(inner.strip)),
            Element::Directive(directive) => match directive.as_mut() {
                Directive::If(branch) => {
                    parts.push(Part::Sequence(branch.if_expr.strip));
                    split_parts(&mut branch.if_expr.template, lines, parts);
                    if let Some(other) = &mut branch.else_expr {
                        parts.push(Part::Sequence(other.strip));
                        split_parts(&mut other.template, lines, parts);
                    }
                    parts.push(Part::Sequence(branch.endif_expr.strip));
                }
                Directive::For(each) => {
                    parts.push(Part::Sequence(each.for_expr.strip));
                    split_parts(&mut each.for_expr.template, lines, parts);
                    parts.push(Part::Sequence(each.endfor_expr.strip));
                }
            },
        }
    }
}

fn join_parts(parts: Vec<Part<'_>>) {
    for part in parts {
        if let Part::Literal(lines, literal) = part {
            *literal.value_mut() = lines.concat();
        }
    }
}

fn strip(parts: &mut [Part<'_>]) {
    for at in 0..parts.len() {
        let Part::Sequence(strip) = parts[at] else { continue };
        let (before, after) = parts.split_at_mut(at);
        if matches!(strip, Strip::Start | Strip::Both)
            && let Some(Part::Literal(lines, _)) = before.last_mut()
            && let Some(line) = lines.last_mut()
        {
            line.truncate(line.trim_end().len());
        }
        if matches!(strip, Strip::End | Strip::Both)
            && let Some(Part::Literal(lines, _)) = after.get_mut(1)
            && let Some(line) = lines.first_mut()
        {
            *line = line.trim_start().to_owned();
        }
    }
}

/// Removes the common indentation. A line that begins with `${…}` or `%{…}` has none, and a line
/// whose preceding line break was removed by `~` does not count.
fn dedent(parts: &mut [Part<'_>]) {
    let mut indent = usize::MAX;
    let mut indented = Vec::new();
    let mut begins = true;
    for part in parts {
        match part {
            Part::Sequence(_) => {
                indent = if begins { 0 } else { indent };
                begins = false;
            }
            Part::Literal(lines, _) => {
                for line in lines {
                    let ends = line.ends_with('\n');
                    let is_blank = ends && line.trim_start().is_empty();
                    if begins && !is_blank {
                        indent = indent.min(line.chars().take_while(|c| c.is_whitespace()).count());
                        indented.push(line);
                    }
                    begins = ends;
                }
            }
        }
    }
    for line in indented {
        *line = line.chars().skip(indent).collect();
    }
}
