//! Patterns for hosts and paths, as in fabio: `*` and `**` match any characters, `?` a single one,
//! `[a-z]` and `[!a-z]` one of a set, `{a,b}` one of several texts; `\` quotes the next character.

use regex::{Regex, RegexBuilder};

/// Maximum size of a compiled pattern, which is kept as long as its route. Larger ones are refused.
const BYTES_MAX: usize = 64 << 10;

const SPECIAL: [char; 7] = ['*', '?', '[', ']', '{', '}', '\\'];

/// A compiled pattern. One that is invalid matches only itself.
#[derive(Debug)]
pub(crate) struct Glob {
    pub pattern: String,
    middle: Middle,
}

/// What a pattern has between its [`literal_ends`].
#[derive(Debug)]
enum Middle {
    Literal,
    /// A single `*`, as nearly all patterns have.
    Star,
    Regex(Regex),
}

impl Glob {
    pub fn new(pattern: &str) -> Self {
        let middle = match pattern {
            _ if !is_pattern(pattern) => Middle::Literal,
            _ if has_only_a_star(pattern) => Middle::Star,
            _ => compile(pattern).map_or(Middle::Literal, Middle::Regex),
        };
        Self { pattern: pattern.to_owned(), middle }
    }

    /// Whether the pattern matches a text that is known to have both of its [`literal_ends`].
    #[inline]
    pub fn matches_between_ends(&self, text: &str) -> bool {
        match &self.middle {
            Middle::Literal => text == self.pattern,
            Middle::Star => text.len() + 1 >= self.pattern.len(),
            Middle::Regex(regex) => regex.is_match(text),
        }
    }
}

/// How all texts that match the pattern begin and end.
pub(crate) fn literal_ends(pattern: &str) -> (&str, &str) {
    let Some((prefix, _)) = pattern.split_once(SPECIAL) else { return (pattern, "") };
    (prefix, pattern.rsplit(SPECIAL).next().unwrap_or_default())
}

pub(crate) fn is_valid(pattern: &str) -> bool {
    !is_pattern(pattern) || has_only_a_star(pattern) || compile(pattern).is_some()
}

fn has_only_a_star(pattern: &str) -> bool {
    pattern.matches(SPECIAL).eq(["*"])
}

/// Compiles a pattern; `None` if it is invalid. Matching takes linear time, whatever the pattern.
pub(crate) fn compile(pattern: &str) -> Option<Regex> {
    let mut builder = RegexBuilder::new(&translate(pattern)?);
    builder.size_limit(BYTES_MAX).dfa_size_limit(BYTES_MAX).build().ok()
}

pub(crate) fn is_pattern(text: &str) -> bool {
    text.contains(['*', '?', '[', '{', '\\'])
}

fn translate(pattern: &str) -> Option<String> {
    let mut regex = String::from("^(?s:");
    let mut chars = pattern.chars();
    let mut depth = 0_u32;
    while let Some(character) = chars.next() {
        match character {
            '*' => regex.push_str(".*"),
            '?' => regex.push('.'),
            '[' => regex.push_str(&set(&mut chars)?),
            '{' => {
                depth += 1;
                regex.push_str("(?:");
            }
            '}' if depth > 0 => {
                depth -= 1;
                regex.push(')');
            }
            ',' if depth > 0 => regex.push('|'),
            '\\' => regex.push_str(&regex::escape(&chars.next()?.to_string())),
            plain => regex.push_str(&regex::escape(plain.encode_utf8(&mut [0; 4]))),
        }
    }
    regex.push_str(")$");
    (depth == 0).then_some(regex)
}

/// Translates a set, which begins after the `[`.
fn set(chars: &mut std::str::Chars<'_>) -> Option<String> {
    let (inside, rest) = chars.as_str().split_once(']')?;
    *chars = rest.chars();
    let (sign, members) = inside.strip_prefix('!').map_or(("", inside), |members| ("^", members));
    let escaped: String = members
        .chars()
        .flat_map(|character| {
            (character != '-').then_some('\\').filter(|_| !character.is_alphanumeric()).into_iter().chain([character])
        })
        .collect();
    (!members.is_empty()).then(|| format!("[{sign}{escaped}]"))
}
