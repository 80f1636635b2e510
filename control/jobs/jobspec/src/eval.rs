//! Evaluates expressions of a job file: literals, templates, loops, `var`, `local` and functions.
//!
//! A name that the file does not declare (`${NOMAD_…}`, `${attr.…}`, `${MY_VAR}` …) stays as text and
//! is resolved on the node. Everything that could grow without bound on hostile input is limited: the
//! syntax tree by the parser's depth, chains of locals by [`DEPTH_MAX`], time and memory by the [`Budget`].

use crate::budget::{BYTES_MAX, Budget, BudgetExceeded, STEP};
use crate::functions;
use crate::functions::patterns::Patterns;
use crate::section::nearest_work;
use crate::source::Source;
use crate::variables::{HostAccess, convert, type_name};
use hcl_edit::Span;
use hcl_edit::expr::{
    BinaryOperator, Expression, ForExpr, FuncCall, ObjectKey, Traversal, TraversalOperator, UnaryOperator,
};
use hcl_edit::template::{Directive, Element, Template};
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::rc::Rc;
use usertext::nearest;

/// Maximum nesting depth of expressions, including through locals, because evaluation is recursive.
const DEPTH_MAX: usize = 128;

/// The largest value up to which a float represents every integer exactly.
pub(crate) const EXACT_MAX: f64 = 9_007_199_254_740_992.0;

#[derive(Clone, Debug, PartialEq)]
pub(crate) enum Value {
    Null,
    Bool(bool),
    Number(f64),
    /// An integer beyond [`EXACT_MAX`], kept exactly. Such numbers are ids, so arithmetic on them may round.
    BigInt(i128),
    Text(String),
    List(Vec<Value>),
    Map(BTreeMap<String, Value>),
}

impl Value {
    /// Parses a number; `None` if the text is not one.
    pub(crate) fn parse_number(written: &str) -> Option<Value> {
        let written = written.trim();
        if let Ok(whole) = written.parse::<i128>()
            && whole.unsigned_abs() > EXACT_MAX as u128
        {
            return Some(Value::BigInt(whole));
        }
        finite(written.parse().ok()?)
    }

    pub(crate) fn kind(&self) -> &'static str {
        match self {
            Value::Null => "null",
            Value::Bool(_) => "a boolean",
            Value::Number(_) | Value::BigInt(_) => "a number",
            Value::Text(_) => "a string",
            Value::List(_) => "a list",
            Value::Map(_) => "a map",
        }
    }

    /// Converts to a string as HCL does where one is expected; `None` if there is no conversion.
    pub(crate) fn text(&self) -> Option<String> {
        match self {
            Value::Bool(value) => Some(value.to_string()),
            Value::Number(value) => Some(value.to_string()),
            Value::BigInt(value) => Some(value.to_string()),
            Value::Text(value) => Some(value.clone()),
            Value::Null | Value::List(_) | Value::Map(_) => None,
        }
    }

    /// HCL's conversion to a boolean.
    pub(crate) fn bool(&self) -> Option<bool> {
        match self {
            Value::Bool(value) => Some(*value),
            Value::Text(text) => text.parse().ok(),
            _ => None,
        }
    }

    pub(crate) fn number(&self) -> Option<f64> {
        match self {
            Value::Number(value) => Some(*value),
            Value::BigInt(value) => Some(*value as f64),
            Value::Text(text) => text.trim().parse().ok().filter(|number: &f64| number.is_finite()),
            _ => None,
        }
    }

    /// Converts to a position in a list; `None` unless it is a whole number that is not negative.
    pub(crate) fn index(&self) -> Option<usize> {
        let number = self.number()?;
        (number >= 0.0 && number.fract() == 0.0).then_some(number as usize)
    }

    /// Converts to a number, if possible.
    pub(crate) fn numeric(&self) -> Option<Value> {
        match self {
            Value::Number(_) | Value::BigInt(_) => Some(self.clone()),
            Value::Text(text) => Value::parse_number(text),
            _ => None,
        }
    }

    pub(crate) fn bytes(&self) -> usize {
        let content = match self {
            Value::Text(text) => text.len(),
            Value::List(items) => items.iter().map(Value::bytes).sum(),
            Value::Map(fields) => fields.iter().map(|(key, value)| key.len() + value.bytes()).sum(),
            Value::Null | Value::Bool(_) | Value::Number(_) | Value::BigInt(_) => 0,
        };
        content + std::mem::size_of::<Value>()
    }
}

/// Why an expression has no value, and where.
pub(crate) struct Failure {
    span: Option<Range<usize>>,
    /// `None` if the reason was already reported; a variable without a value is reported only once.
    message: Option<String>,
}

impl Span for Failure {
    fn span(&self) -> Option<Range<usize>> {
        self.span.clone()
    }
}

type Evaluated = Result<Value, Failure>;

fn fail<T>(at: &impl Span, message: impl Into<String>) -> Result<T, Failure> {
    Err(Failure { span: at.span(), message: Some(message.into()) })
}

fn exceeded(at: &impl Span, limit: BudgetExceeded) -> Failure {
    Failure { span: at.span(), message: Some(limit.to_string()) }
}

/// The values of `var.…`, `local.…` and loop variables. They are shared, so that `var.list[0]` does not copy the list.
#[derive(Default)]
pub(crate) struct Scope<'b> {
    pub(crate) variables: BTreeMap<String, Rc<Value>>,
    /// All declared variables. Those without a value have been reported.
    pub(crate) declared: BTreeSet<String>,
    pub(crate) locals: BTreeMap<String, &'b Expression>,
    /// The variables of the enclosing loops, innermost last.
    pub(crate) bound: Vec<(String, Rc<Value>)>,
    pub(crate) host: Option<HostAccess>,
    /// Variables whose type is a set.
    pub(crate) sets: BTreeSet<String>,
    pub(crate) budget: Budget,
    pub(crate) patterns: Patterns,
    local_values: BTreeMap<String, Rc<Value>>,
    evaluating: Vec<String>,
    depth: usize,
}

impl<'b> Scope<'b> {
    /// Evaluates an expression, or reports why it has no value and returns `None`.
    pub(crate) fn value(&mut self, expression: &Expression, source: &mut Source<'_>) -> Option<Value> {
        match self.evaluate(expression, source) {
            Ok(value) => Some(value),
            Err(failure) => {
                self.report(&failure, expression, source);
                None
            }
        }
    }

    /// Reports a failure. Nothing else is reported for this expression then.
    pub(crate) fn report(&self, failure: &Failure, expression: &Expression, source: &mut Source<'_>) {
        match (self.budget.check(), &failure.message) {
            (Err(limit), _) => source.abort(expression, limit),
            (Ok(()), Some(message)) => source.problem(failure, message),
            (Ok(()), None) => source.suppress(expression),
        }
    }

    /// Charges work outside of expressions. Reports it and returns `false` if that exceeds the budget.
    pub(crate) fn try_charge(&mut self, work: usize, at: &impl Span, source: &mut Source<'_>) -> bool {
        if let Err(limit) = self.budget.charge(work) {
            source.abort(at, limit);
            return false;
        }
        true
    }

    fn charge(&mut self, work: usize, at: &impl Span) -> Result<(), Failure> {
        self.budget.charge(work).map_err(|limit| exceeded(at, limit))
    }

    fn evaluate(&mut self, expression: &Expression, source: &Source<'_>) -> Evaluated {
        self.charge(STEP, expression)?;
        if self.depth >= DEPTH_MAX {
            return fail(expression, format!("expressions are nested more than {DEPTH_MAX} levels deep"));
        }
        self.depth += 1;
        let value = self.try_evaluate(expression, source);
        self.depth -= 1;
        // Messages quote the file, and `try` discards them.
        let message_bytes = value.as_ref().err().and_then(|failure| failure.message.as_ref()).map_or(0, String::len);
        self.charge(message_bytes, expression)?;
        let value = value?;
        self.budget.charge_bytes(value.bytes()).map_err(|limit| exceeded(expression, limit))?;
        Ok(value)
    }

    fn try_evaluate(&mut self, expression: &Expression, source: &Source<'_>) -> Evaluated {
        match expression {
            Expression::Null(_) => Ok(Value::Null),
            Expression::Bool(value) => Ok(Value::Bool(*value.value())),
            Expression::Number(number) => {
                let span = number.span().unwrap_or_default();
                self.charge(span.len(), expression)?;
                let written = Value::parse_number(source.slice(span));
                Ok(written.unwrap_or_else(|| Value::Number(number.value().as_f64().unwrap_or(f64::NAN))))
            }
            Expression::String(text) => Ok(Value::Text(text.as_str().to_owned())),
            Expression::Array(items) => self.evaluate_all(items.iter(), source).map(Value::List),
            Expression::Object(object) => {
                let mut fields = BTreeMap::new();
                for (key, value) in object.iter() {
                    fields.insert(self.key(key, source)?, self.evaluate(value.expr(), source)?);
                }
                Ok(Value::Map(fields))
            }
            Expression::StringTemplate(template) => match template.as_single_element() {
                // `"${x}"` is x itself, whatever its type.
                Some(Element::Interpolation(only)) => self.evaluate(&only.expr, source),
                _ => self.render(template, source).map(Value::Text),
            },
            Expression::HeredocTemplate(heredoc) => self.render(&heredoc.template, source).map(Value::Text),
            Expression::Parenthesis(inner) => self.evaluate(inner.inner(), source),
            Expression::Variable(name) => match (self.loop_variable(name.as_str()), name.as_str()) {
                (Some(value), _) => Ok(Value::clone(&value)),
                (None, namespace @ ("var" | "local")) => fail(name, format!("write `{namespace}.<name>`")),
                (None, name) => Ok(Value::Text(format!("${{{name}}}"))),
            },
            Expression::Traversal(traversal) => self.traversal(traversal, source),
            Expression::Conditional(conditional) => {
                let condition = self.evaluate(&conditional.cond_expr, source)?;
                match condition.bool() {
                    Some(true) => self.evaluate(&conditional.true_expr, source),
                    Some(false) => self.evaluate(&conditional.false_expr, source),
                    None => {
                        fail(&conditional.cond_expr, format!("a condition must be a boolean, not {}", condition.kind()))
                    }
                }
            }
            Expression::FuncCall(call) => self.call(call, source),
            Expression::UnaryOp(operation) => {
                let value = self.evaluate(&operation.expr, source)?;
                let result = match operation.operator.value() {
                    UnaryOperator::Neg => value.number().map(|number| Value::Number(-number)),
                    UnaryOperator::Not => value.bool().map(|value| Value::Bool(!value)),
                };
                match result {
                    Some(result) => Ok(result),
                    None => fail(&operation.expr, format!("the operator does not apply to {}", value.kind())),
                }
            }
            Expression::BinaryOp(operation) => {
                let left = self.evaluate(&operation.lhs_expr, source)?;
                let right = self.evaluate(&operation.rhs_expr, source)?;
                let operator = *operation.operator.value();
                let kinds = format!("`{}` does not apply to {} and {}", operator.as_str(), left.kind(), right.kind());
                match operate(operator, &left, &right) {
                    Some(result) => Ok(result),
                    None => fail(operation.as_ref(), kinds),
                }
            }
            Expression::ForExpr(each) => self.for_expression(each, source),
        }
    }

    fn evaluate_all<'e>(
        &mut self,
        expressions: impl Iterator<Item = &'e Expression>,
        source: &Source<'_>,
    ) -> Result<Vec<Value>, Failure> {
        let mut values = Vec::new();
        for expression in expressions {
            values.push(self.evaluate(expression, source)?);
        }
        Ok(values)
    }

    fn key(&mut self, key: &ObjectKey, source: &Source<'_>) -> Result<String, Failure> {
        match key {
            ObjectKey::Ident(name) => self.charge(name.as_str().len(), name).map(|()| name.as_str().to_owned()),
            ObjectKey::Expression(expression) => {
                let value = self.evaluate(expression, source)?;
                value.text().map_or_else(|| fail(expression, format!("{} cannot be a key", value.kind())), Ok)
            }
        }
    }

    fn render(&mut self, template: &Template, source: &Source<'_>) -> Result<String, Failure> {
        let mut text = String::new();
        for element in template {
            let before = text.len();
            match element {
                Element::Literal(literal) => text.push_str(literal.as_str()),
                Element::Directive(directive) => text.push_str(&self.directive(directive, source)?),
                Element::Interpolation(inner) => {
                    let value = self.evaluate(&inner.expr, source)?;
                    let Some(part) = value.text() else {
                        return fail(&inner.expr, format!("{} cannot be interpolated into a string", value.kind()));
                    };
                    text.push_str(&part);
                }
            }
            self.charge(STEP + text.len() - before, element)?;
            if text.len() > BYTES_MAX {
                return fail(element, format!("the string exceeds {BYTES_MAX} bytes"));
            }
        }
        Ok(text)
    }

    /// Renders the directives `%{ if … }` and `%{ for … }`.
    fn directive(&mut self, directive: &Directive, source: &Source<'_>) -> Result<String, Failure> {
        match directive {
            Directive::If(branch) => {
                let condition = self.evaluate(&branch.if_expr.cond_expr, source)?;
                match (condition.bool(), &branch.else_expr) {
                    (Some(true), _) => self.render(&branch.if_expr.template, source),
                    (Some(false), Some(other)) => self.render(&other.template, source),
                    (Some(false), None) => Ok(String::new()),
                    (None, _) => {
                        let message = format!("a condition must be a boolean, not {}", condition.kind());
                        fail(&branch.if_expr.cond_expr, message)
                    }
                }
            }
            Directive::For(directive) => {
                let each = &directive.for_expr;
                let key = each.key_var.as_ref().map(|name| name.as_str());
                let mut text = String::new();
                for (at, item) in self.items(&each.collection_expr, source)? {
                    self.charge(STEP + each.value_var.as_str().len() + key.map_or(0, str::len), &each.collection_expr)?;
                    self.bind(key, each.value_var.as_str(), at, item);
                    let part = self.render(&each.template, source);
                    self.unbind(key);
                    text.push_str(&part?);
                    if text.len() > BYTES_MAX {
                        return fail(&each.collection_expr, format!("the string exceeds {BYTES_MAX} bytes"));
                    }
                }
                Ok(text)
            }
        }
    }

    /// The items that a loop iterates over: positions or keys, with their values.
    pub(crate) fn items(
        &mut self,
        collection: &Expression,
        source: &Source<'_>,
    ) -> Result<Vec<(Value, Value)>, Failure> {
        match self.evaluate(collection, source)? {
            // The elements of a set have no position: each is its own key.
            Value::List(items) if self.is_set(collection, &mut { DEPTH_MAX }) => {
                Ok(items.into_iter().map(|item| (item.clone(), item)).collect())
            }
            Value::List(items) => {
                Ok(items.into_iter().enumerate().map(|(at, item)| (Value::Number(at as f64), item)).collect())
            }
            Value::Map(fields) => Ok(fields.into_iter().map(|(key, value)| (Value::Text(key), value)).collect()),
            other => fail(collection, format!("cannot iterate over {}: expected a list or a map", other.kind())),
        }
    }

    /// Whether an expression makes a set, which is a [`Value::List`] here. `steps` bounds the search in locals that
    /// refer to each other.
    fn is_set(&self, expression: &Expression, steps: &mut usize) -> bool {
        *steps = steps.saturating_sub(1);
        match expression {
            _ if *steps == 0 => false,
            Expression::FuncCall(call) => functions::RETURNING_SETS.contains(&call.name.name.as_str()),
            Expression::Parenthesis(inner) => self.is_set(inner.inner(), steps),
            Expression::Conditional(either) => {
                self.is_set(&either.true_expr, steps) || self.is_set(&either.false_expr, steps)
            }
            Expression::Traversal(path) => match (&path.expr, path.operators.as_slice()) {
                (Expression::Variable(namespace), [only]) => match (namespace.as_str(), only.value()) {
                    ("var", TraversalOperator::GetAttr(name)) => self.sets.contains(name.as_str()),
                    ("local", TraversalOperator::GetAttr(name)) => {
                        self.locals.get(name.as_str()).is_some_and(|local| self.is_set(local, steps))
                    }
                    _ => false,
                },
                _ => false,
            },
            _ => false,
        }
    }

    fn bind(&mut self, key: Option<&str>, value_name: &str, key_value: Value, value: Value) {
        self.bound.extend(key.map(|name| (name.to_owned(), Rc::new(key_value))));
        self.bound.push((value_name.to_owned(), Rc::new(value)));
    }

    fn unbind(&mut self, key: Option<&str>) {
        let kept = self.bound.len().saturating_sub(1 + usize::from(key.is_some()));
        self.bound.truncate(kept);
    }

    fn loop_variable(&self, name: &str) -> Option<Rc<Value>> {
        self.bound.iter().rev().find(|(known, _)| known == name).map(|(_, value)| Rc::clone(value))
    }

    fn for_expression(&mut self, each: &ForExpr, source: &Source<'_>) -> Evaluated {
        let key = each.intro.key_var.as_ref().map(|name| name.as_str());
        let mut list = Vec::new();
        let mut map = BTreeMap::new();
        for (at, item) in self.items(&each.intro.collection_expr, source)? {
            self.charge(STEP + each.intro.value_var.as_str().len() + key.map_or(0, str::len), each)?;
            self.bind(key, each.intro.value_var.as_str(), at, item);
            let iteration = self.for_iteration(each, source);
            self.unbind(key);
            match iteration? {
                None => {}
                Some((None, value)) => list.push(value),
                Some((Some(key), value)) if each.grouping => {
                    match map.entry(key).or_insert_with(|| Value::List(Vec::new())) {
                        Value::List(group) => group.push(value),
                        _ => return fail(&each.value_expr, "cannot be grouped"),
                    }
                }
                Some((Some(key), _)) if map.contains_key(&key) => {
                    let message = format!("duplicate key `{key}`; write `...` after the value to group");
                    return fail(&each.value_expr, message);
                }
                Some((Some(key), value)) => {
                    map.insert(key, value);
                }
            }
        }
        Ok(if each.key_expr.is_some() { Value::Map(map) } else { Value::List(list) })
    }

    /// One iteration of a `for` expression: the resulting key and value, or `None` if the condition
    /// excludes it.
    fn for_iteration(
        &mut self,
        each: &ForExpr,
        source: &Source<'_>,
    ) -> Result<Option<(Option<String>, Value)>, Failure> {
        if let Some(condition) = &each.cond {
            match self.evaluate(&condition.expr, source)?.bool() {
                Some(true) => {}
                Some(false) => return Ok(None),
                None => return fail(&condition.expr, "a condition must be a boolean"),
            }
        }
        let key = match &each.key_expr {
            None => None,
            Some(at) => match self.evaluate(at, source)?.text() {
                Some(key) => Some(key),
                None => return fail(at, "cannot be a key"),
            },
        };
        Ok(Some((key, self.evaluate(&each.value_expr, source)?)))
    }

    fn traversal(&mut self, traversal: &Traversal, source: &Source<'_>) -> Evaluated {
        let mut operators = traversal.operators.iter();
        let root = match &traversal.expr {
            Expression::Variable(name) => match (self.loop_variable(name.as_str()), name.as_str()) {
                (Some(value), _) => value,
                (None, namespace @ ("var" | "local")) => {
                    let name = operators.next().map(|operator| operator.value());
                    let Some(TraversalOperator::GetAttr(name)) = name else {
                        return fail(traversal, format!("write `{namespace}.<name>`"));
                    };
                    self.lookup(namespace, name.as_str(), traversal, source)?
                }
                (None, _) => {
                    let text = source.slice(traversal.span().unwrap_or_default()).trim();
                    return Ok(Value::Text(format!("${{{text}}}")));
                }
            },
            inner => Rc::new(self.evaluate(inner, source)?),
        };
        let mut value = &*root;
        while let Some(operator) = operators.next() {
            if let TraversalOperator::AttrSplat(_) | TraversalOperator::FullSplat(_) = operator.value() {
                let rest: Vec<&TraversalOperator> = operators.map(|operator| operator.value()).collect();
                self.charge(rest.len(), traversal)?;
                return self.splat(value, &rest, traversal, source);
            }
            value = self.step(value, operator.value(), traversal, source)?;
        }
        Ok(value.clone())
    }

    /// Evaluates `list[*].name`: applies the rest of the path to every element.
    fn splat(&mut self, value: &Value, rest: &[&TraversalOperator], at: &Traversal, source: &Source<'_>) -> Evaluated {
        let items = match value {
            Value::List(items) => items.as_slice(),
            Value::Null => &[],
            one => std::slice::from_ref(one),
        };
        let mut found = Vec::new();
        for mut item in items {
            for by in rest {
                item = self.step(item, by, at, source)?;
            }
            found.push(item);
        }
        Ok(Value::List(found.into_iter().cloned().collect()))
    }

    fn step<'v>(
        &mut self,
        value: &'v Value,
        by: &TraversalOperator,
        at: &Traversal,
        source: &Source<'_>,
    ) -> Result<&'v Value, Failure> {
        let key = match by {
            TraversalOperator::GetAttr(name) => Value::Text(name.as_str().to_owned()),
            TraversalOperator::Index(index) => self.evaluate(index, source)?,
            TraversalOperator::LegacyIndex(index) => Value::Text(index.value().to_string()),
            TraversalOperator::AttrSplat(_) | TraversalOperator::FullSplat(_) => {
                return fail(at, "nested splat operators are not supported");
            }
        };
        self.charge(STEP + key.bytes(), at)?;
        let found = match value {
            Value::Map(fields) => key.text().and_then(|key| fields.get(&key)),
            Value::List(items) => key.index().and_then(|index| items.get(index)),
            _ => None,
        };
        match found {
            Some(element) => Ok(element),
            None => fail(at, format!("has no element `{}`", key.text().unwrap_or_default())),
        }
    }

    fn lookup(
        &mut self,
        namespace: &str,
        name: &str,
        at: &Traversal,
        source: &Source<'_>,
    ) -> Result<Rc<Value>, Failure> {
        self.charge(name.len(), at)?;
        if namespace == "var" {
            if let Some(value) = self.variables.get(name) {
                return Ok(Rc::clone(value));
            }
            if self.declared.contains(name) {
                return Err(Failure { span: None, message: None });
            }
            self.charge(nearest_work(name, self.variables.len()), at)?;
            let known = self.variables.keys().map(String::as_str);
            let similar = nearest(name, known).map(|similar| format!("; did you mean `{similar}`?"));
            return fail(at, format!("no variable `{name}` with a default{}", similar.unwrap_or_default()));
        }
        if let Some(value) = self.local_values.get(name) {
            return Ok(Rc::clone(value));
        }
        let Some(expression) = self.locals.get(name).copied() else {
            return fail(at, format!("unknown local `{name}`"));
        };
        if self.evaluating.iter().any(|link| link == name) {
            return fail(at, format!("local `{name}` depends on itself"));
        }
        self.evaluating.push(name.to_owned());
        let outer_bindings = std::mem::take(&mut self.bound);
        let value = self.evaluate(expression, source);
        self.bound = outer_bindings;
        self.evaluating.pop();
        let value = Rc::new(value?);
        self.local_values.insert(name.to_owned(), Rc::clone(&value));
        Ok(value)
    }

    fn call(&mut self, call: &FuncCall, source: &Source<'_>) -> Evaluated {
        let name = call.name.name.as_str();
        if !function_names().any(|known| known == name) || call.name.is_namespaced() {
            self.charge(nearest_work(name, function_names().count()), call)?;
            let suggestion = match nearest(name, function_names()) {
                Some(similar) => format!("; did you mean `{similar}`?"),
                None => String::new(),
            };
            return fail(call, format!("function `{name}` is not supported yet{suggestion}"));
        }
        if matches!(name, "try" | "can") {
            return self.try_or_can(name, call, source);
        }
        if name == "convert" {
            return self.convert(call, source);
        }
        let mut args = self.evaluate_all(call.args.iter(), source)?;
        if call.args.expand_final() {
            match args.pop() {
                Some(Value::List(last)) => args.extend(last),
                _ => return fail(call, "the argument before `...` must be a list"),
            }
        }
        if functions::host::NAMES.contains(&name) {
            let Some(machine) = &self.host else {
                return fail(
                    call,
                    format!(
                        "`{name}` is available only in the CLI, as in `meshctl job run`: servers do not \
                         read local files"
                    ),
                );
            };
            return functions::host::apply(machine, name, &args).or_else(|error| fail(call, error.to_string()));
        }
        match functions::call(name, &args, &mut self.patterns, &mut self.budget) {
            Some(result) => Ok(result),
            None => fail(call, format!("invalid arguments for `{name}`")),
        }
    }

    /// Evaluates `convert(value, type)`, whose second argument is no expression.
    fn convert(&mut self, call: &FuncCall, source: &Source<'_>) -> Evaluated {
        let [value, kind] = call.args.iter().take(3).collect::<Vec<_>>()[..] else {
            return fail(call, "`convert` takes a value and a type, such as `number`");
        };
        let Some(kind) = type_name(kind) else { return fail(kind, "invalid type; expected a type such as `number`") };
        let value = self.evaluate(value, source)?;
        let message = format!("{} cannot be converted to {kind}", value.kind());
        convert(&value, kind).map_or_else(|| fail(call, message), Ok)
    }

    /// Evaluates `try` and `can`: returns the first argument that has a value, or whether there is one.
    fn try_or_can(&mut self, name: &str, call: &FuncCall, source: &Source<'_>) -> Evaluated {
        let found = call.args.iter().find_map(|arg| self.evaluate(arg, source).ok());
        match (name, found) {
            ("can", found) => Ok(Value::Bool(found.is_some())),
            (_, Some(value)) => Ok(value),
            (_, None) => fail(call, "all arguments of `try` failed"),
        }
    }
}

fn operate(operator: BinaryOperator, left: &Value, right: &Value) -> Option<Value> {
    match operator {
        BinaryOperator::Eq => Some(Value::Bool(left == right)),
        BinaryOperator::NotEq => Some(Value::Bool(left != right)),
        BinaryOperator::And => Some(Value::Bool(left.bool()? && right.bool()?)),
        BinaryOperator::Or => Some(Value::Bool(left.bool()? || right.bool()?)),
        BinaryOperator::Less => Some(Value::Bool(left.number()? < right.number()?)),
        BinaryOperator::LessEq => Some(Value::Bool(left.number()? <= right.number()?)),
        BinaryOperator::Greater => Some(Value::Bool(left.number()? > right.number()?)),
        BinaryOperator::GreaterEq => Some(Value::Bool(left.number()? >= right.number()?)),
        BinaryOperator::Plus => finite(left.number()? + right.number()?),
        BinaryOperator::Minus => finite(left.number()? - right.number()?),
        BinaryOperator::Mul => finite(left.number()? * right.number()?),
        BinaryOperator::Div => finite(left.number()? / right.number()?),
        BinaryOperator::Mod => finite(left.number()? % right.number()?),
    }
}

fn finite(number: f64) -> Option<Value> {
    number.is_finite().then_some(Value::Number(number))
}

fn function_names() -> impl Iterator<Item = &'static str> {
    functions::NAMES.iter().chain(&functions::host::NAMES).copied()
}
