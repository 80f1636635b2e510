//! Executes a parsed template, with the semantics of Go's `text/template/exec.go`.

use crate::eval::budget::{COPIED_BYTES_PER_STEP, exceeded};
use crate::eval::context::{Context, EvalError};
use crate::eval::value::Value;
use crate::functions::{self, Function};
use crate::syntax::parse::{Branch, Command, Node, Nodes, Operand, Pipe};
use crate::{Inputs, MissingKey, OUTPUT_BYTES_MAX, RenderError, RenderOutcome, Rendering, Template};
use ordered::SharedSort;
use std::sync::Arc;

/// Maximum nesting of templates, blocks and parentheses during a rendering.
const DEPTH_MAX: u32 = 200;

/// Errors may quote arguments of any size.
const REASON_CHARS_MAX: usize = 1000;

const MISSING_KEYS_MAX: usize = 4;

/// How the execution of a list of nodes ended.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Flow {
    Next,
    Break,
    Continue,
}

struct Walker<'a> {
    template: &'a Template,
    context: Context<'a>,
    out: Vec<u8>,
    variables: Vec<(&'a str, Value)>,
    depth: u32,
    line: u32,
    missing_keys: Vec<MissingKey>,
}

pub fn render(template: &Template, inputs: &Inputs<'_>, dot: Value) -> Rendering {
    let context = Context::new(inputs);
    let variables = vec![("$", dot.clone())];
    let mut walker =
        Walker { template, context, out: Vec::new(), variables, depth: 0, line: 1, missing_keys: Vec::new() };
    let walked = walker.nodes(&template.root, &dot);
    let Context { dependencies, pending, .. } = walker.context;
    // An error may be a consequence of missing data, so missing data takes precedence.
    let outcome = match walked {
        _ if !pending.is_empty() => RenderOutcome::Pending(pending),
        Ok(_) => RenderOutcome::Text(walker.out),
        Err(EvalError(reason)) => RenderOutcome::Failed(RenderError {
            line: walker.line,
            reason: reason.chars().take(REASON_CHARS_MAX).collect(),
        }),
    };
    Rendering { outcome, dependencies, missing_keys: walker.missing_keys }
}

impl<'a> Walker<'a> {
    fn nested<T>(&mut self, walk: impl FnOnce(&mut Self) -> Result<T, EvalError>) -> Result<T, EvalError> {
        self.depth += 1;
        if self.depth > DEPTH_MAX {
            return Err(exceeded(&format!("{DEPTH_MAX} levels of nested templates and blocks")));
        }
        let walked = walk(self)?;
        self.depth -= 1;
        Ok(walked)
    }

    fn write(&mut self, bytes: &[u8]) -> Result<(), EvalError> {
        if self.out.len() + bytes.len() > OUTPUT_BYTES_MAX {
            return Err(exceeded(&format!("{} MiB of output", OUTPUT_BYTES_MAX >> 20)));
        }
        self.context.budget.allocate(bytes.len())?;
        self.out.extend_from_slice(bytes);
        Ok(())
    }

    fn print(&mut self, value: &Value) -> Result<(), EvalError> {
        if let Value::Text(text) = value {
            return self.write(text);
        }
        self.context.budget.traverse(std::slice::from_ref(value))?;
        self.write(&value.show())
    }

    /// Notes an action that prints a value which does not exist. A map of strings gives an empty one instead of nil,
    /// which counts only if the action has nothing but the lookup, because `or .key ""` is meant that way.
    fn note_missing_key(&mut self, pipe: &Pipe, value: &Value, earlier_key: Option<String>) {
        let key = self.context.absent_key.take();
        let lone_operand = match &pipe.commands[..] {
            [Command { first, args }] if args.is_empty() => Some(first),
            _ => None,
        };
        let key = match (value, lone_operand) {
            (Value::Nil, Some(Operand::Variable(..))) => key.or(earlier_key),
            (Value::Nil, _) => key,
            (_, Some(Operand::Field(_) | Operand::Variable(..))) if key.is_some() => key,
            _ => return,
        };
        let missing = MissingKey { line: pipe.line, key };
        if self.missing_keys.len() < MISSING_KEYS_MAX && !self.missing_keys.contains(&missing) {
            self.missing_keys.push(missing);
        }
    }

    fn nodes(&mut self, nodes: &'a Nodes, dot: &Value) -> Result<Flow, EvalError> {
        for node in nodes.iter() {
            self.context.budget.step(1)?;
            let flow = self.node(node, dot)?;
            if flow != Flow::Next {
                return Ok(flow);
            }
        }
        Ok(Flow::Next)
    }

    fn node(&mut self, node: &'a Node, dot: &Value) -> Result<Flow, EvalError> {
        match node {
            Node::Plain(text) => self.write(text).map(|()| Flow::Next),
            Node::Action(pipe) => {
                // It may be the reason why a variable is nil.
                let earlier_key = self.context.absent_key.take();
                let value = self.pipe(pipe, dot)?;
                // An assignment produces no output.
                if pipe.names.is_empty() {
                    self.note_missing_key(pipe, &value, earlier_key);
                    self.print(&value)?;
                }
                Ok(Flow::Next)
            }
            Node::If(branch) => self.nested(|walker| walker.branch(branch, dot, false)),
            Node::With(branch) => self.nested(|walker| walker.branch(branch, dot, true)),
            Node::Range(branch) => self.nested(|walker| walker.range(branch, dot)),
            Node::Break => Ok(Flow::Break),
            Node::Continue => Ok(Flow::Continue),
            Node::Template { name, dot: pipe, line } => {
                self.line = *line;
                let inner = match pipe {
                    Some(pipe) => self.pipe(pipe, dot)?,
                    None => Value::Nil,
                };
                self.line = *line;
                self.template(name, inner)
            }
        }
    }

    fn template(&mut self, name: &str, dot: Value) -> Result<Flow, EvalError> {
        self.context.budget.step(3 + name.len() / 8)?;
        let nodes = self.template.defined.get(name);
        let nodes =
            nodes.ok_or_else(|| EvalError::new(format!("template {name:?} not found; add a `define` for it")))?;
        let outer = std::mem::replace(&mut self.variables, vec![("$", dot.clone())]);
        self.nested(|walker| walker.nodes(nodes, &dot))?;
        self.variables = outer;
        Ok(Flow::Next)
    }

    fn branch(&mut self, branch: &'a Branch, dot: &Value, sets_dot: bool) -> Result<Flow, EvalError> {
        let variables = self.variables.len();
        let value = self.pipe(&branch.pipe, dot)?;
        let flow = if value.is_true() {
            self.nodes(&branch.then, if sets_dot { &value } else { dot })?
        } else {
            self.nodes(&branch.otherwise, dot)?
        };
        self.variables.truncate(variables);
        Ok(flow)
    }

    fn range(&mut self, branch: &'a Branch, dot: &Value) -> Result<Flow, EvalError> {
        let variables = self.variables.len();
        let over = self.commands(&branch.pipe, dot)?;
        if !branch.pipe.assigns {
            self.variables.extend(branch.pipe.names.iter().map(|name| (name.as_str(), over.clone())));
        }
        let count = self.iterate(branch, &over)?;
        let flow = match count {
            0 => self.nodes(&branch.otherwise, dot)?,
            _ => Flow::Next,
        };
        self.variables.truncate(variables);
        Ok(flow)
    }

    fn iterate(&mut self, branch: &'a Branch, over: &Value) -> Result<usize, EvalError> {
        match over {
            Value::Nil => Ok(0),
            Value::List(list) => self.run_iterations(branch, &mut list.items().iter().enumerate().map(index_and_item)),
            Value::Map(map) => {
                let entries = map.entries();
                if !map.has_integer_keys() {
                    let mut items = entries.iter().map(|(key, item)| (Value::text(key), item.clone()));
                    return self.run_iterations(branch, &mut items);
                }
                // Integer keys are stored as text, which would put 10 before 2.
                self.context.budget.step(entries.len() * 4)?;
                let mut pairs: Vec<_> = entries.iter().map(|(key, item)| (key.parse().unwrap_or(0), item)).collect();
                pairs.shared_sort_by_key(|(key, _)| *key);
                let mut items = pairs.into_iter().map(|(key, item)| (Value::Int(key), item.clone()));
                self.run_iterations(branch, &mut items)
            }
            Value::Int(_) if branch.pipe.names.len() > 1 => {
                Err(EvalError::new("a range over a number can set only one variable"))
            }
            Value::Int(count) => {
                self.run_iterations(branch, &mut (0..*count).map(|number| (Value::Nil, Value::Int(number))))
            }
            other => Err(EvalError::new(format!("range can't iterate over {}", preview(other)))),
        }
    }

    fn run_iterations(
        &mut self,
        branch: &'a Branch,
        items: &mut dyn Iterator<Item = (Value, Value)>,
    ) -> Result<usize, EvalError> {
        let variables = self.variables.len();
        let mut count = 0;
        for (index, item) in items {
            count += 1;
            self.context.budget.step(1)?;
            self.context.budget.allocate(index.new_bytes())?;
            self.set_loop_variables(&branch.pipe, index, &item)?;
            let flow = self.nodes(&branch.then, &item)?;
            self.variables.truncate(variables);
            if flow == Flow::Break {
                break;
            }
        }
        Ok(count)
    }

    fn set_loop_variables(&mut self, pipe: &'a Pipe, index: Value, item: &Value) -> Result<(), EvalError> {
        match pipe.names.as_slice() {
            [] => {}
            [only] => *self.variable(only)? = item.clone(),
            [first, second, ..] => {
                *self.variable(first)? = index;
                *self.variable(second)? = item.clone();
            }
        }
        Ok(())
    }

    /// The innermost variable with this name.
    fn variable(&mut self, name: &str) -> Result<&mut Value, EvalError> {
        let found = self.variables.iter_mut().rev().enumerate().find(|(_, (known, _))| *known == name);
        let (skipped, (_, value)) = found.ok_or_else(|| EvalError::new(format!("{name} is not defined")))?;
        self.context.budget.step((skipped + 1) * (name.len() + 8) / COPIED_BYTES_PER_STEP)?;
        Ok(value)
    }

    fn pipe(&mut self, pipe: &'a Pipe, dot: &Value) -> Result<Value, EvalError> {
        let value = self.commands(pipe, dot)?;
        for name in &pipe.names {
            if pipe.assigns {
                *self.variable(name)? = value.clone();
            } else {
                self.variables.push((name, value.clone()));
            }
        }
        Ok(value)
    }

    fn commands(&mut self, pipe: &'a Pipe, dot: &Value) -> Result<Value, EvalError> {
        self.line = pipe.line;
        let mut passed = None;
        for command in &pipe.commands {
            self.context.budget.step(1)?;
            passed = Some(self.command(command, dot, passed)?);
        }
        passed.ok_or_else(|| EvalError::new("empty pipeline"))
    }

    fn command(&mut self, command: &'a Command, dot: &Value, passed: Option<Value>) -> Result<Value, EvalError> {
        let takes_nothing = command.args.is_empty() && passed.is_none();
        match &command.first {
            Operand::Function(function) => self.call(*function, &command.args, dot, passed),
            Operand::Chain(_, fields) | Operand::Variable(_, fields) | Operand::Field(fields)
                if !takes_nothing && let Some((name, path)) = fields.split_last() =>
            {
                let receiver = self.receiver(&command.first, dot)?;
                let receiver = self.fields(receiver, path)?;
                let args = self.args(&command.args, dot, passed)?;
                functions::call_method(&mut self.context, &receiver, name, &args)
            }
            Operand::Nil => Err(EvalError::new("nil is not a command")),
            first if takes_nothing => self.operand(first, dot),
            first => {
                let shown = self.operand(first, dot)?;
                Err(EvalError::new(format!("{} takes no arguments: it is not a function", preview(&shown))))
            }
        }
    }

    /// The value that the fields of an operand are taken from.
    fn receiver(&mut self, operand: &'a Operand, dot: &Value) -> Result<Value, EvalError> {
        match operand {
            Operand::Variable(name, _) => self.variable(name).cloned(),
            Operand::Chain(of, _) => self.nested(|walker| walker.operand(of, dot)),
            _ => Ok(dot.clone()),
        }
    }

    fn args(&mut self, operands: &'a [Operand], dot: &Value, passed: Option<Value>) -> Result<Vec<Value>, EvalError> {
        self.context.budget.step(1 + operands.len() / 2)?;
        let mut args = Vec::with_capacity(operands.len() + 1);
        for operand in operands {
            args.push(self.operand(operand, dot)?);
        }
        args.extend(passed);
        Ok(args)
    }

    fn call(
        &mut self,
        function: Function,
        operands: &'a [Operand],
        dot: &Value,
        passed: Option<Value>,
    ) -> Result<Value, EvalError> {
        let name = function.name;
        if let "and" | "or" = name {
            return self.short_circuit(name == "or", operands, dot, passed);
        }
        let args = self.args(operands, dot, passed)?;
        let result =
            if name == "executeTemplate" { self.template_text(&args) } else { function.call(&mut self.context, &args) };
        result.map_err(|EvalError(reason)| {
            EvalError(format!("{name}: {}", reason.trim_start_matches("executeTemplate: ")))
        })
    }

    /// Evaluates `and` or `or`: the first argument that decides the result, or the last one.
    fn short_circuit(
        &mut self,
        until: bool,
        operands: &'a [Operand],
        dot: &Value,
        passed: Option<Value>,
    ) -> Result<Value, EvalError> {
        let mut last = None;
        for operand in operands {
            self.context.budget.step(1)?;
            let value = self.operand(operand, dot)?;
            if value.is_true() == until {
                return Ok(value);
            }
            last = Some(value);
        }
        let word = if until { "or" } else { "and" };
        passed.or(last).ok_or_else(|| EvalError::new(format!("{word}: needs at least one argument")))
    }

    /// Executes a defined template and returns its output as a value.
    fn template_text(&mut self, args: &[Value]) -> Result<Value, EvalError> {
        let (name, dot) = match args {
            [Value::Text(name)] => (name, Value::Nil),
            [Value::Text(name), dot] => (name, dot.clone()),
            _ => return Err(EvalError::new("expected a template name and an optional value for `.`")),
        };
        let outer = std::mem::take(&mut self.out);
        self.template(&String::from_utf8_lossy(name), dot)?;
        let text = std::mem::replace(&mut self.out, outer);
        self.context.budget.allocate_value(text.len())?;
        Ok(Value::text(text))
    }

    fn operand(&mut self, operand: &'a Operand, dot: &Value) -> Result<Value, EvalError> {
        match operand {
            Operand::Dot => Ok(dot.clone()),
            Operand::Nil => Ok(Value::Nil),
            Operand::Bool(truth) => Ok(Value::Bool(*truth)),
            Operand::Int(number) => Ok(Value::Int(*number)),
            Operand::Float(number) => Ok(Value::Float(*number)),
            Operand::Text(text) => Ok(Value::Text(Arc::clone(text))),
            Operand::Field(fields) | Operand::Variable(_, fields) | Operand::Chain(_, fields) => {
                let receiver = self.receiver(operand, dot)?;
                self.fields(receiver, fields)
            }
            Operand::Function(function) => self.nested(|walker| walker.call(*function, &[], dot, None)),
            Operand::Pipe(pipe) => self.nested(|walker| {
                let variables = walker.variables.len();
                let value = walker.pipe(pipe, dot)?;
                walker.variables.truncate(variables);
                Ok(value)
            }),
        }
    }

    fn fields(&mut self, mut value: Value, fields: &[String]) -> Result<Value, EvalError> {
        for name in fields {
            self.context.budget.step(1 + name.len() / 16)?;
            value = self.field(&value, name)?;
        }
        Ok(value)
    }

    fn field(&mut self, value: &Value, name: &str) -> Result<Value, EvalError> {
        match value {
            Value::Map(map) => match (functions::items_method(&mut self.context, map, name)?, map.get(name)) {
                (Some(value), _) | (None, Some(value)) => Ok(value),
                (None, None) if self.context.inputs.error_on_missing_key => {
                    Err(EvalError::new(format!("map has no entry for key {name:?}")))
                }
                (None, None) => {
                    self.context.note_absent_key(name);
                    Ok(map.absent())
                }
            },
            Value::Record(record) if let Some(field) = record.field(name) => Ok(field.clone()),
            _ if let Some(field) = functions::lazy_field(&mut self.context, value, name)? => Ok(field),
            Value::Record(_) | Value::Scratch(_) => functions::call_method(&mut self.context, value, name, &[]),
            Value::Nil if self.context.inputs.error_on_missing_key => {
                Err(EvalError::new(format!("nil data; no entry for key {name:?}")))
            }
            Value::Nil => Ok(Value::Nil),
            other => Err(EvalError::new(format!("can't evaluate field {name} in type {}", other.kind()))),
        }
    }
}

fn index_and_item((index, item): (usize, &Value)) -> (Value, Value) {
    (Value::Int(i64::try_from(index).unwrap_or(i64::MAX)), item.clone())
}

/// A value's text, shortened for an error message.
fn preview(value: &Value) -> String {
    if matches!(value, Value::List(_) | Value::Map(_) | Value::Record(_)) {
        return format!("a {}", value.kind());
    }
    let shown = value.show();
    let text = String::from_utf8_lossy(&shown[..shown.len().min(60)]).into_owned();
    format!("{text:?} ({})", value.kind())
}
