//! The canonical HCL format: indentation by brackets, aligned `=` and comments, and single spaces between tokens. Line
//! breaks, comments, strings and heredocs are unchanged.

use hcl_edit::expr::{Array, FuncArgs, Object};
use hcl_edit::structure::Body;
use hcl_edit::visit_mut::{VisitMut, visit_array_mut, visit_func_args_mut, visit_object_mut};
use std::iter::once;

const INDENT: &str = "  ";

/// Multi-character operators. Longer ones come first, as they begin with shorter ones.
const OPERATORS: [&str; 9] = ["...", "==", "!=", "<=", ">=", "&&", "||", "=>", "::"];

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum TokenKind {
    /// A name or a number.
    Word,
    /// A quoted string, or a heredoc with all of its lines.
    Text,
    Comment,
    Punctuation,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Token<'t> {
    kind: TokenKind,
    text: &'t str,
}

impl<'t> Token<'t> {
    /// The token's text if it is punctuation; otherwise empty.
    fn punctuation(self) -> &'t str {
        if self.kind == TokenKind::Punctuation { self.text } else { "" }
    }
}

/// A line in the parts that are aligned with those of its neighbours.
struct Line {
    /// The text before the `=`, or the whole line.
    head: String,
    /// From the `=` on, if the value ends on this line.
    value: Option<String>,
    /// The trailing comment.
    comment: Option<String>,
}

/// Formats a text that is valid HCL with LF line endings.
pub(crate) fn format_text(text: &str) -> String {
    let mut levels = Vec::new();
    let mut lines: Vec<Line> = tokens(text).iter().map(|tokens| Line::read(tokens, &mut levels)).collect();
    align(&mut lines, |line| line.value.is_some(), |line| &mut line.head);
    align(&mut lines, |line| line.comment.is_some(), Line::before_comment);
    let text: Vec<String> = lines.into_iter().map(Line::render).collect();
    let text = text.join("\n");
    if text.trim().is_empty() { String::new() } else { text.trim_end().to_owned() + "\n" }
}

/// Whether two texts differ in spaces and line ends at most.
pub(crate) fn equal_ignoring_whitespace(left: &str, right: &str) -> bool {
    left.split_whitespace().flat_map(str::chars).eq(right.split_whitespace().flat_map(str::chars))
}

/// Whether two files differ in spaces and comments alone.
pub(crate) fn is_equivalent(left: &Body, right: &Body) -> bool {
    let [left, right] = [left, right].map(|body| {
        let mut body = body.clone();
        StripTrailingSpace.visit_body_mut(&mut body);
        body
    });
    left == right
}

/// Removes the spaces before closing brackets, the only ones that the parser takes for a difference.
struct StripTrailingSpace;

impl VisitMut for StripTrailingSpace {
    fn visit_array_mut(&mut self, array: &mut Array) {
        array.set_trailing("");
        visit_array_mut(self, array);
    }

    fn visit_object_mut(&mut self, object: &mut Object) {
        object.set_trailing("");
        visit_object_mut(self, object);
    }

    fn visit_func_args_mut(&mut self, args: &mut FuncArgs) {
        args.set_trailing("");
        visit_func_args_mut(self, args);
    }
}

/// Makes one part equally long in all lines of a run. Lines without the next part end a run.
fn align(lines: &mut [Line], is_in_run: fn(&Line) -> bool, part: fn(&mut Line) -> &mut String) {
    for run in lines.chunk_by_mut(|a, b| is_in_run(a) && is_in_run(b)).filter(|run| is_in_run(&run[0])) {
        let width = run.iter_mut().map(|line| part(line).chars().count()).max().unwrap_or(0);
        for line in run {
            let part = part(line);
            *part = format!("{part:<width$}");
        }
    }
}

impl Line {
    fn read(tokens: &[Token<'_>], levels: &mut Vec<usize>) -> Self {
        let indent = INDENT.repeat(indentation(net_brackets(tokens), levels));
        let (tokens, comment) = match tokens {
            [rest @ .., last] if last.kind == TokenKind::Comment && !rest.is_empty() => {
                (rest, Some(last.text.to_owned()))
            }
            _ => (tokens, None),
        };
        let equals = tokens.iter().position(|token| token.punctuation() == "=");
        let equals = equals.filter(|at| *at > 0 && net_brackets(&tokens[*at..]) == 0);
        let (head, value) = tokens.split_at(equals.unwrap_or(tokens.len()));
        let head = if head.is_empty() { String::new() } else { indent + &spaced(head) };
        Self { head, value: equals.map(|_| spaced(value)), comment }
    }

    /// The head and the value as one part, to which the comment is aligned.
    fn before_comment(&mut self) -> &mut String {
        if let Some(value) = self.value.take() {
            self.head = format!("{} {value}", self.head);
        }
        &mut self.head
    }

    fn render(self) -> String {
        let parts = once(self.head).chain(self.value).chain(self.comment);
        parts.collect::<Vec<_>>().join(" ").trim_end().to_owned()
    }
}

/// How many more brackets are opened than closed.
fn net_brackets(tokens: &[Token<'_>]) -> isize {
    let change = |token: &Token<'_>| match token.punctuation() {
        "{" | "[" | "(" => 1,
        "}" | "]" | ")" => -1,
        _ => 0,
    };
    tokens.iter().map(change).sum()
}

/// A line's indentation level. All brackets that one line opens count as one level, which ends with the last of them.
fn indentation(net_brackets: isize, levels: &mut Vec<usize>) -> usize {
    let mut closed = net_brackets.min(0).unsigned_abs();
    while let Some(open) = levels.pop_if(|_| closed > 0) {
        if open > closed {
            levels.push(open - closed);
        }
        closed = closed.saturating_sub(open);
    }
    let depth = levels.len();
    levels.extend(usize::try_from(net_brackets).ok().filter(|opened| *opened > 0));
    depth
}

fn spaced(tokens: &[Token<'_>]) -> String {
    let mut text = String::new();
    for (at, token) in tokens.iter().enumerate() {
        let before = &tokens[..at];
        if before.last().is_some_and(|left| needs_space(&before[..at - 1], *left, *token)) {
            text.push(' ');
        }
        text += token.text;
    }
    text
}

/// Whether a space separates two tokens. `before` has the tokens that precede both.
fn needs_space(before: &[Token<'_>], left: Token<'_>, right: Token<'_>) -> bool {
    if left.kind == TokenKind::Comment || right.kind == TokenKind::Comment {
        return true;
    }
    match (left.punctuation(), right.punctuation()) {
        (_, "," | ")" | "]" | "." | "..." | "::") | ("(" | "[" | "." | "!" | "::", _) | ("{", "}") => false,
        // A call or an index.
        (_, "(" | "[") => !is_value(left),
        ("-", _) => before.last().is_some_and(|token| is_value(*token)),
        _ => true,
    }
}

/// Whether a value may end with this token.
fn is_value(token: Token<'_>) -> bool {
    match token.kind {
        TokenKind::Word => !["for", "in", "if"].contains(&token.text),
        TokenKind::Text => true,
        TokenKind::Comment => false,
        TokenKind::Punctuation => ["}", "]", ")"].contains(&token.text),
    }
}

/// The tokens of each line. Those that take several lines are in the first one.
fn tokens(text: &str) -> Vec<Vec<Token<'_>>> {
    let mut lines = vec![Vec::new()];
    let mut rest = text;
    while let Some(first) = rest.chars().next() {
        if first == '\n' {
            lines.push(Vec::new());
        }
        if first.is_whitespace() {
            rest = &rest[first.len_utf8()..];
            continue;
        }
        let (kind, length) = token(first, rest);
        let (text, after) = rest.split_at_checked(length).unwrap_or((rest, ""));
        if let Some(line) = lines.last_mut() {
            line.push(Token { kind, text: text.trim_end() });
        }
        rest = after;
    }
    lines
}

/// The kind and length of the token that a text begins with.
pub(crate) fn token(first: char, text: &str) -> (TokenKind, usize) {
    match first {
        '#' => (TokenKind::Comment, line_length(text)),
        '/' if text.starts_with("//") => (TokenKind::Comment, line_length(text)),
        '/' if text.starts_with("/*") => (TokenKind::Comment, text[2..].find("*/").map_or(text.len(), |end| end + 4)),
        '"' => (TokenKind::Text, quoted_length(text)),
        '<' if text.starts_with("<<") => (TokenKind::Text, heredoc_length(text)),
        first if first.is_ascii_digit() => (TokenKind::Word, number_length(text)),
        first if first.is_alphanumeric() || first == '_' => (TokenKind::Word, word_length(text)),
        _ => match OPERATORS.iter().find(|operator| text.starts_with(**operator)) {
            Some(operator) => (TokenKind::Punctuation, operator.len()),
            None => (TokenKind::Punctuation, first.len_utf8()),
        },
    }
}

fn line_length(text: &str) -> usize {
    text.find('\n').unwrap_or(text.len())
}

fn word_length(text: &str) -> usize {
    text.find(|letter: char| !letter.is_alphanumeric() && letter != '_' && letter != '-').unwrap_or(text.len())
}

/// The length of a number such as `1.5e-3`.
fn number_length(text: &str) -> usize {
    let bytes = text.as_bytes();
    let is_digit = |at: usize| bytes.get(at).is_some_and(u8::is_ascii_digit);
    for (at, byte) in bytes.iter().enumerate().skip(1) {
        let continues = match byte {
            b'.' => is_digit(at + 1),
            b'e' | b'E' => is_digit(at + 1) || is_digit(at + 2),
            b'+' | b'-' => matches!(bytes[at - 1], b'e' | b'E') && is_digit(at + 1),
            byte => byte.is_ascii_digit(),
        };
        if !continues {
            return at;
        }
    }
    bytes.len()
}

/// The length of a heredoc up to the word that ends it.
fn heredoc_length(text: &str) -> usize {
    let marker = text.trim_start_matches('<').trim_start_matches('-').lines().next().unwrap_or_default().trim();
    let mut end = 0;
    for (number, line) in text.split_inclusive('\n').enumerate() {
        end += line.len();
        if number > 0 && line.trim() == marker {
            return end - usize::from(line.ends_with('\n'));
        }
    }
    end
}

/// The length of a text in quotes, which may contain `${…}` with further texts.
fn quoted_length(text: &str) -> usize {
    #[derive(PartialEq)]
    enum Within {
        Quotes,
        Braces,
    }
    let mut within = vec![Within::Quotes];
    let mut at = 1;
    while let Some(letter) = text[at..].chars().next() {
        let rest = &text[at..];
        let mut length = letter.len_utf8();
        match (within.last(), letter) {
            (None, _) => return at,
            (Some(Within::Quotes), '\\') => length += rest[1..].chars().next().map_or(0, char::len_utf8),
            (Some(Within::Quotes), '$' | '%') if rest[1..].starts_with(['$', '%']) && rest[2..].starts_with('{') => {
                length = 3
            }
            (Some(Within::Quotes), '$' | '%') if rest[1..].starts_with('{') => {
                within.push(Within::Braces);
                length = 2;
            }
            (Some(Within::Quotes), '"') | (Some(Within::Braces), '}') => {
                within.pop();
            }
            (Some(Within::Braces), '{') => within.push(Within::Braces),
            (Some(Within::Braces), '"') => within.push(Within::Quotes),
            _ => {}
        }
        at += length;
    }
    at
}

#[cfg(test)]
mod tests {
    use crate::format;

    fn check(input: &str, expected: &str) {
        assert_eq!(format("a.hcl", input).expect("valid syntax"), expected, "{input}");
        assert_eq!(format("a.hcl", expected).expect("valid syntax"), expected, "once more");
    }

    #[test]
    fn brackets_indent_and_equals_signs_align() {
        check(
            "job \"web\"{\ngroup   \"a\" {\n    count=2 # two\n  shutdown_delay =\"1s\"# short\n\n\n\targs = [\n\"-x\",\n]\n long_name = 1\n}\n}",
            "job \"web\" {\n  group \"a\" {\n    count          = 2    # two\n    shutdown_delay = \"1s\" # short\n\n\n    \
             args = [\n      \"-x\",\n    ]\n    long_name = 1\n  }\n}\n",
        );
    }

    #[test]
    fn texts_and_comments_stay_as_they_are() {
        let text = "# a  b\n/* c\n      d */\n/*/  e  */\nx = <<EOF\n  {{ range   . }}  }\nEOF\n\
                    y = \"a  ${ f( \"}\" ) }  $${\" // e\n";
        check(text, text);
    }

    #[test]
    fn spacing_follows_hcl_conventions() {
        for (input, expected) in [
            ("a = [ 1,2 , -3 ]", "a = [1, 2, -3]"),
            ("a = f( b,c )[ 0 ].d - 1", "a = f(b, c)[0].d - 1"),
            ("a = {b=1}", "a = { b = 1 }"),
            ("a = { }", "a = {}"),
            ("a = ! b&&c==-1.5e-3", "a = !b && c == -1.5e-3"),
            ("a = b?c:\"d\"", "a = b ? c : \"d\""),
            ("a = [for k , v in [1] : v if (v>1)]", "a = [for k, v in [1] : v if (v > 1)]"),
            ("a = b.*.c", "a = b.*.c"),
            ("a { b = 1 }", "a { b = 1 }"),
        ] {
            check(input, &format!("{expected}\n"));
        }
        check("\n \n", "");
    }

    #[test]
    fn examples_keep_their_meaning_and_line_ends() {
        for text in [include_str!("../../../../examples/web.nomad.hcl"), include_str!("tests/everything.nomad.hcl")] {
            let formatted = format("a.hcl", text).expect("valid syntax");
            assert_eq!(format("a.hcl", &formatted).as_deref(), Ok(&*formatted));
            assert_eq!(format("a.hcl", &text.replace('\n', "\r\n")), Ok(formatted.replace('\n', "\r\n")));
        }
        assert!(format("a.hcl", "job \"a\" {").is_err());
        assert!(format("a.hcl", "a = <<E\r\nb\nE\r\n").is_err(), "here-documents would change");
    }

    proptest::proptest! {
        /// Invalid input must not cause a panic, even though the parser would reject it first.
        #[test]
        fn formatting_never_panics(text in "[a{}\\[\\](),\"$%\\\\#/*<>=E\\-.1 \n\u{e9}]{0,40}") {
            super::format_text(&text);
        }
    }
}
