//! Boolean expressions that select rows of a list, for the `?filter` parameter and the subsets of services. The syntax
//! is that of Nomad and Consul (hashicorp/go-bexpr).
//!
//! ```text
//! Status == "running" and ("v1" in Tags or not Meta.zone matches "^eu-")
//! ```

mod budget;
mod pattern;
#[cfg(test)]
mod properties;

use budget::{Budget, STEPS_MAX, STEPS_PER_ROW};
use parking_lot::Mutex;
use pattern::{Compiler, Pattern};
use serde_json::Value;

const TEXT_MAX: usize = 4096;
const DEPTH_MAX: usize = 32;
/// Bytes that are searched or parsed in one step.
const SCANNED_BYTES_PER_STEP: usize = 8;
const COMPARED_BYTES_PER_STEP: usize = 256;

/// An invalid filter expression. Syntax errors include the position.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum FilterError {
    #[error("Failed to create boolean expression evaluator: at character {at}: {what}")]
    Syntax { at: usize, what: String },
    #[error(
        "Failed to create boolean expression evaluator: it has more than {TEXT_MAX} characters or {DEPTH_MAX} levels"
    )]
    TooLarge,
    #[error("Selector \"{0}\" is not valid: the rows have no such field")]
    NoSuchField(String),
    #[error("filter exceeds the limit of {max} {what}; use fewer or simpler regular expressions")]
    PatternLimit { max: usize, what: &'static str },
    #[error(
        "filter exceeds the limit of {STEPS_MAX} steps plus {STEPS_PER_ROW} for each row; use fewer comparisons or simpler regular expressions"
    )]
    StepLimit,
}

/// A filter with the budget of one request.
#[derive(Debug)]
pub struct Filter {
    expression: Expression,
    budget: Mutex<Budget>,
}

#[derive(Debug)]
enum Expression {
    Or(Box<Expression>, Box<Expression>),
    And(Box<Expression>, Box<Expression>),
    Not(Box<Expression>),
    /// True if at least one of the selected values passes the test or, if `negated`, fails it.
    Match {
        selector: Selector,
        test: Test,
        negated: bool,
    },
}

/// Field names, outermost first; never empty.
type Selector = Vec<String>;

#[derive(Debug)]
enum Test {
    Equals(String),
    Contains(String),
    Matches(Box<Pattern>),
    IsEmpty,
}

impl Filter {
    pub fn parse(text: &str) -> Result<Self, FilterError> {
        if text.len() > TEXT_MAX {
            return Err(FilterError::TooLarge);
        }
        let mut parser = Parser { tokens: tokens(text)?, next: 0, depth: 0, patterns: Compiler::default() };
        let expression = parser.or()?;
        match parser.peek() {
            Token::End => Ok(Self { expression, budget: Mutex::default() }),
            Token::Word(text) | Token::Quoted(text) => Err(parser.error(&format!("unexpected `{text}`"))),
            Token::Symbol(symbol) => Err(parser.error(&format!("unexpected `{symbol}`"))),
        }
    }

    /// The fields that the expression looks at, each as its names from the outermost to the innermost.
    pub fn selectors(&self) -> Vec<&[String]> {
        let mut pending = vec![&self.expression];
        let mut selectors = Vec::new();
        while let Some(expression) = pending.pop() {
            match expression {
                Expression::Or(left, right) | Expression::And(left, right) => pending.extend([&**right, &**left]),
                Expression::Not(inner) => pending.push(inner),
                Expression::Match { selector, .. } => selectors.push(selector.as_slice()),
            }
        }
        selectors
    }

    /// Turns each `KEY in FIELD`, for these top-level fields, into `PREFIX.FIELD.KEY == true`. A caller can then see
    /// in [`Self::selectors`] which keys are asked for, and decide itself which of them count as present.
    #[must_use]
    pub fn with_key_tests_below(mut self, prefix: &str, fields: &[&str]) -> Self {
        let mut pending = vec![&mut self.expression];
        while let Some(expression) = pending.pop() {
            match expression {
                Expression::Or(left, right) | Expression::And(left, right) => {
                    pending.extend([&mut **left, &mut **right]);
                }
                Expression::Not(inner) => pending.push(inner),
                Expression::Match { selector, test, .. } => {
                    if let ([field], Test::Contains(key)) = (selector.as_slice(), &*test)
                        && fields.contains(&field.as_str())
                    {
                        *selector = vec![prefix.to_owned(), field.clone(), key.clone()];
                        *test = Test::Equals("true".to_owned());
                    }
                }
            }
        }
        self
    }

    /// Whether one row matches the filter. All calls share one budget.
    pub fn matches(&self, row: &Value) -> Result<bool, FilterError> {
        let mut budget = self.budget.lock();
        budget.begin_row();
        self.expression.matches(row, &mut budget)
    }

    /// Returns the rows that match the filter.
    pub fn keep(&self, rows: Vec<Value>) -> Result<Vec<Value>, FilterError> {
        let wanted = rows.into_iter().map(|row| Ok(self.matches(&row)?.then_some(row)));
        wanted.filter_map(Result::transpose).collect()
    }
}

type MatchResult = Result<bool, FilterError>;

impl Expression {
    fn matches(&self, row: &Value, budget: &mut Budget) -> MatchResult {
        Ok(match self {
            Expression::Or(left, right) => left.matches(row, budget)? || right.matches(row, budget)?,
            Expression::And(left, right) => left.matches(row, budget)? && right.matches(row, budget)?,
            Expression::Not(inner) => !inner.matches(row, budget)?,
            Expression::Match { selector, test, negated } => {
                any(row, selector, budget, &|value, budget| Ok(test.passes(value, budget)? != *negated))?
            }
        })
    }
}

/// Whether `predicate` is true for any selected value. A missing top-level field is an error, as all rows have the same
/// ones; a missing nested field counts as null.
fn any(
    row: &Value,
    selector: &[String],
    budget: &mut Budget,
    predicate: &impl Fn(&Value, &mut Budget) -> MatchResult,
) -> MatchResult {
    let (first, rest) = selector.split_first().unwrap_or((const { &String::new() }, &[]));
    let field = row.get(first).ok_or_else(|| FilterError::NoSuchField(selector.join(".")))?;
    any_below(field, rest, budget, predicate)
}

/// Follows the field names down from `value`, through every item of a list: `Checks.Status` selects the
/// status of each check.
fn any_below(
    value: &Value,
    names: &[String],
    budget: &mut Budget,
    predicate: &impl Fn(&Value, &mut Budget) -> MatchResult,
) -> MatchResult {
    budget.charge(2)?;
    match (names, value) {
        ([], _) | (_, Value::Null) => predicate(value, budget),
        (_, Value::Array(items)) => any_item(items, |item| any_below(item, names, budget, predicate)),
        ([name, rest @ ..], _) => any_below(value.get(name).unwrap_or(&Value::Null), rest, budget, predicate),
    }
}

fn any_item(items: &[Value], predicate: impl FnMut(&Value) -> MatchResult) -> MatchResult {
    items.iter().map(predicate).find(|verdict| !matches!(verdict, Ok(false))).unwrap_or(Ok(false))
}

impl Test {
    fn passes(&self, value: &Value, budget: &mut Budget) -> MatchResult {
        Ok(match self {
            Test::Equals(wanted) => equals(value, wanted, budget)?,
            Test::Contains(wanted) => match value {
                Value::Array(items) => any_item(items, |item| equals(item, wanted, budget))?,
                Value::Object(fields) => fields.contains_key(wanted),
                Value::String(text) => {
                    budget.charge(text.len() / SCANNED_BYTES_PER_STEP)?;
                    text.contains(wanted.as_str())
                }
                _ => false,
            },
            Test::Matches(pattern) => value.as_str().map_or(Ok(false), |text| pattern.is_match(text, budget))?,
            Test::IsEmpty => match value {
                Value::Array(items) => items.is_empty(),
                Value::Object(fields) => fields.is_empty(),
                Value::String(text) => text.is_empty(),
                other => other.is_null(),
            },
        })
    }
}

fn equals(value: &Value, wanted: &str, budget: &mut Budget) -> MatchResult {
    let bytes_per_step = if value.is_number() { SCANNED_BYTES_PER_STEP } else { COMPARED_BYTES_PER_STEP };
    budget.charge(1 + wanted.len() / bytes_per_step)?;
    Ok(match value {
        Value::String(text) => text == wanted,
        Value::Bool(value) => scalar::go_bool(wanted) == Ok(*value),
        Value::Number(number) => wanted.parse().is_ok_and(|wanted: f64| number.as_f64() == Some(wanted)),
        _ => false,
    })
}

#[derive(Clone, Debug, PartialEq)]
enum Token {
    /// A name, a keyword or an unquoted value.
    Word(String),
    Quoted(String),
    Symbol(&'static str),
    End,
}

const SYMBOLS: [&str; 6] = ["==", "!=", "(", ")", "[", "]"];

/// Splits the text into tokens, each with the offset at which it begins.
fn tokens(text: &str) -> Result<Vec<(usize, Token)>, FilterError> {
    let mut tokens = Vec::new();
    let mut at = 0;
    while let Some(first) = text[at..].chars().next() {
        let rest = &text[at..];
        let (length, token) = if first.is_whitespace() {
            at += first.len_utf8();
            continue;
        } else if let Some(symbol) = SYMBOLS.into_iter().find(|symbol| rest.starts_with(symbol)) {
            (symbol.len(), Token::Symbol(symbol))
        } else if first == '"' || first == '`' {
            quoted(rest, first).ok_or_else(|| syntax(at, "unterminated string or invalid escape"))?
        } else {
            let length = rest.find(|character| !is_word_char(character)).unwrap_or(rest.len());
            if length == 0 {
                return Err(syntax(at, &format!("unexpected character `{first}`")));
            }
            (length, Token::Word(rest[..length].to_owned()))
        };
        tokens.push((at, token));
        at += length;
    }
    tokens.push((text.len(), Token::End));
    Ok(tokens)
}

fn is_word_char(character: char) -> bool {
    character.is_alphanumeric() || "_-./:+@".contains(character)
}

/// Reads the quoted string at the start of `text`, and returns its length with quotes. Double-quoted strings
/// have JSON's escapes, backquoted ones have none.
fn quoted(text: &str, mark: char) -> Option<(usize, Token)> {
    if mark == '`' {
        let end = text[1..].find('`')? + 1;
        return Some((end + 1, Token::Quoted(text[1..end].to_owned())));
    }
    let mut values = serde_json::Deserializer::from_str(text).into_iter::<String>();
    let value = values.next()?.ok()?;
    Some((values.byte_offset(), Token::Quoted(value)))
}

fn syntax(at: usize, what: &str) -> FilterError {
    FilterError::Syntax { at: at + 1, what: what.to_owned() }
}

struct Parser {
    tokens: Vec<(usize, Token)>,
    next: usize,
    depth: usize,
    patterns: Compiler,
}

impl Parser {
    fn peek(&self) -> &Token {
        self.tokens.get(self.next).map_or(&Token::End, |(_, token)| token)
    }

    fn take(&mut self) -> Token {
        let token = self.peek().clone();
        self.next += 1;
        token
    }

    fn eat(&mut self, wanted: &Token) -> bool {
        let found = self.peek() == wanted;
        self.next += usize::from(found);
        found
    }

    fn eat_word(&mut self, word: &str) -> bool {
        self.eat(&Token::Word(word.to_owned()))
    }

    fn error(&self, what: &str) -> FilterError {
        let last = self.tokens.last().map_or(0, |(at, _)| *at);
        syntax(self.tokens.get(self.next).map_or(last, |(at, _)| *at), what)
    }

    fn or(&mut self) -> Result<Expression, FilterError> {
        self.nested(|parser| {
            let mut left = parser.and()?;
            while parser.eat_word("or") {
                left = Expression::Or(Box::new(left), Box::new(parser.and()?));
            }
            Ok(left)
        })
    }

    fn and(&mut self) -> Result<Expression, FilterError> {
        let mut left = self.not()?;
        while self.eat_word("and") {
            left = Expression::And(Box::new(left), Box::new(self.not()?));
        }
        Ok(left)
    }

    fn not(&mut self) -> Result<Expression, FilterError> {
        if self.eat_word("not") {
            return self.nested(|parser| Ok(Expression::Not(Box::new(parser.not()?))));
        }
        if self.eat(&Token::Symbol("(")) {
            let inner = self.or()?;
            return if self.eat(&Token::Symbol(")")) { Ok(inner) } else { Err(self.error("expected `)`")) };
        }
        self.comparison()
    }

    fn nested<T>(&mut self, parse: impl FnOnce(&mut Self) -> Result<T, FilterError>) -> Result<T, FilterError> {
        self.depth += 1;
        if self.depth > DEPTH_MAX {
            return Err(FilterError::TooLarge);
        }
        let parsed = parse(self);
        self.depth -= 1;
        parsed
    }

    /// Parses `value in selector`, or a selector followed by a test such as `== value`.
    fn comparison(&mut self) -> Result<Expression, FilterError> {
        let first = self.next;
        if let Token::Word(value) | Token::Quoted(value) = self.take() {
            let negated = self.eat_word("not");
            if self.eat_word("in") {
                return Ok(Expression::Match { selector: self.selector()?, test: Test::Contains(value), negated });
            }
        }
        self.next = first;
        let selector = self.selector()?;
        let (negated, test) = self.test()?;
        Ok(Expression::Match { selector, test, negated })
    }

    /// Parses an operator and its value. Returns whether the test is negated, and the test.
    fn test(&mut self) -> Result<(bool, Test), FilterError> {
        if self.eat(&Token::Symbol("==")) {
            return Ok((false, Test::Equals(self.value()?)));
        }
        if self.eat(&Token::Symbol("!=")) {
            return Ok((true, Test::Equals(self.value()?)));
        }
        if self.eat_word("is") {
            let negated = self.eat_word("not");
            return if self.eat_word("empty") {
                Ok((negated, Test::IsEmpty))
            } else {
                Err(self.error("expected `empty`"))
            };
        }
        let negated = self.eat_word("not");
        if self.eat_word("contains") {
            return Ok((negated, Test::Contains(self.value()?)));
        }
        if self.eat_word("matches") {
            let at = self.error("invalid regular expression");
            let text = self.value()?;
            return Ok((negated, Test::Matches(Box::new(self.patterns.compile(&text)?.ok_or(at)?))));
        }
        Err(self.error("expected an operator: ==, !=, is empty, in, contains or matches"))
    }

    fn value(&mut self) -> Result<String, FilterError> {
        match self.take() {
            Token::Word(value) | Token::Quoted(value) => Ok(value),
            _ => {
                self.next -= 1;
                Err(self.error("expected a value"))
            }
        }
    }

    /// Parses `Meta.zone`, or `Meta["zone"]` for names that need quotes.
    fn selector(&mut self) -> Result<Selector, FilterError> {
        let Token::Word(path) = self.peek().clone() else { return Err(self.error("expected a field name")) };
        self.next += 1;
        let mut selector: Selector = path.split('.').map(str::to_owned).collect();
        while self.eat(&Token::Symbol("[")) {
            selector.push(self.value()?);
            if !self.eat(&Token::Symbol("]")) {
                return Err(self.error("expected `]`"));
            }
        }
        Ok(selector)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    fn kept(filter: &str) -> Vec<String> {
        let rows = json!([
            { "Name": "web", "Tags": ["v1", "blue"], "Port": 80, "Meta": { "zone": "eu-1" }, "Stopped": false },
            { "Name": "db", "Tags": [], "Port": 5432, "Meta": null, "Stopped": true },
            { "Name": "api gate", "Tags": ["v2"], "Port": 8080, "Meta": { "a.b": "x", "zone": "us-1" }, "Stopped": false },
        ]);
        let kept = Filter::parse(filter).unwrap().keep(rows.as_array().unwrap().clone()).unwrap();
        kept.iter().map(|row| row["Name"].as_str().unwrap().to_owned()).collect()
    }

    #[test]
    fn rows_are_kept_as_the_expression_says() {
        for (filter, expect) in [
            ("Name == web", &["web"][..]),
            ("Name == \"api gate\"", &["api gate"]),
            ("Name != web", &["db", "api gate"]),
            ("v1 in Tags", &["web"]),
            ("\"v1\" not in Tags", &["db", "api gate"]),
            ("Tags contains v2 or Name == `db`", &["db", "api gate"]),
            ("Tags is empty", &["db"]),
            ("Meta is not empty and Port != 80", &["api gate"]),
            ("not (Name == web or Name == db)", &["api gate"]),
            ("Meta.zone matches \"^eu-\"", &["web"]),
            ("Meta[\"a.b\"] == x", &["api gate"]),
            ("zone in Meta", &["web", "api gate"]),
            ("Meta.nothing == x", &[]),
            ("Stopped == true", &["db"]),
            ("Stopped == False", &["web", "api gate"]),
            ("Port == 5432", &["db"]),
            ("Name contains a", &["api gate"]),
            ("Name == web and Port == 1 or Name == db", &["db"]),
        ] {
            assert_eq!(kept(filter), expect, "{filter}");
        }
    }

    #[test]
    fn a_selector_through_a_list_holds_for_any_of_its_elements() {
        let rows = json!([
            { "Name": "well", "Checks": [{ "Status": "passing" }, { "Status": "passing" }] },
            { "Name": "mixed", "Checks": [{ "Status": "passing" }, { "Status": "critical" }] },
            { "Name": "unchecked", "Checks": [] },
        ]);
        for (filter, expect) in [
            ("Checks.Status == passing", &["well", "mixed"][..]),
            ("Checks.Status != passing", &["mixed"]),
            ("not Checks.Status != passing", &["well", "unchecked"]),
            ("crit not in Checks.Status", &["well", "mixed"]),
        ] {
            let kept = Filter::parse(filter).unwrap().keep(rows.as_array().unwrap().clone()).unwrap();
            let names: Vec<&str> = kept.iter().map(|row| row["Name"].as_str().unwrap()).collect();
            assert_eq!(names, expect, "{filter}");
        }
    }

    #[test]
    fn syntax_errors_are_reported_with_their_position() {
        for filter in [
            "",
            "Name",
            "Name ==",
            "Name == web and",
            "(Name == web",
            "Name = web",
            "Name == \"web",
            "in Tags",
            "Name is web",
            "Name matches \"(\"",
            "Name == web web",
            "Meta[zone == x",
            "== x",
            "§",
        ] {
            assert!(matches!(Filter::parse(filter), Err(FilterError::Syntax { .. })), "{filter}");
        }
        let deep = format!("{}Name == x{}", "(".repeat(40), ")".repeat(40));
        assert_eq!(Filter::parse(&deep).unwrap_err(), FilterError::TooLarge);
        assert_eq!(Filter::parse(&"x".repeat(5000)).unwrap_err(), FilterError::TooLarge);
        let error = Filter::parse("Nme == web").unwrap().keep(vec![json!({ "Name": "web" })]).unwrap_err();
        assert_eq!(error, FilterError::NoSuchField("Nme".to_owned()));
    }

    #[test]
    fn all_rows_of_a_request_share_the_budget_and_cannot_save_it_up() {
        let filter = Filter::parse("needle in Text").unwrap();
        let row = |steps: usize| json!({ "Text": "x".repeat(steps * SCANNED_BYTES_PER_STEP) });
        assert_eq!(filter.keep(vec![row(0); 1000]), Ok(Vec::new()));
        assert_eq!(filter.keep(vec![row(STEPS_MAX * 6 / 10)]), Ok(Vec::new()));
        assert_eq!(filter.keep(vec![row(STEPS_MAX * 6 / 10)]), Err(FilterError::StepLimit));
    }

    #[test]
    fn a_long_list_does_not_exceed_the_budget() {
        let filter = Filter::parse("needle in Text or Text matches `^y`").unwrap();
        let row = json!({ "Text": "x".repeat(STEPS_PER_ROW / 2 * SCANNED_BYTES_PER_STEP) });
        assert_eq!(filter.keep(vec![row; 4 * STEPS_MAX / STEPS_PER_ROW]), Ok(Vec::new()));
    }
}
