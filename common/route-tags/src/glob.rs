//! Patterns for hosts and paths, as in fabio: `*` and `**` match any characters, `?` a single one,
//! `[a-z]` and `[!a-z]` one of a set, `{a,b}` one of several texts; `\` quotes the next character.

use regex::{Regex, RegexBuilder};

/// Maximum size of a compiled pattern, which is kept as long as its route. Larger ones are refused.
const BYTES_MAX: usize = 64 << 10;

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
