//! The regular expressions of one filter, and the limits that they share.

use super::FilterError;
use regex::{Regex, RegexBuilder};

const PATTERNS_MAX: usize = 64;
/// Total compiled size. Time and memory for compiling are proportional to it.
const COMPILED_BYTES_MAX: usize = 2 << 20;
/// The `regex` crate does not tell a pattern's size, so a pattern is charged the first of these that it fits into.
const SIZE_CLASSES: [usize; 4] = [4 << 10, 32 << 10, 256 << 10, 1 << 20];
/// Case folding visits every character of a class before the size limit applies: milliseconds for a wide one.
const FOLDED_CLASSES_MAX: usize = 8;
/// Limit for compiled size times text length. A search takes that long at worst, and cannot be interrupted.
const SEARCH_COST_MAX: usize = 1 << 31;
/// Memory for the lazy DFA of one pattern.
const CACHE_BYTES: usize = 256 << 10;

#[derive(Debug)]
pub(super) struct Pattern {
    regex: Regex,
    text_bytes_max: usize,
}

impl Pattern {
    pub fn is_match(&self, text: &str) -> Result<bool, FilterError> {
        check(text.len(), self.text_bytes_max, "bytes in a value that this regular expression is matched against")?;
        Ok(self.regex.is_match(text))
    }
}

/// Compiles patterns and counts what they have used of the limits.
#[derive(Default)]
pub(super) struct Compiler {
    patterns: usize,
    compiled_bytes: usize,
    folded_classes: usize,
}

impl Compiler {
    /// Returns `None` if the syntax is invalid.
    pub fn compile(&mut self, text: &str) -> Result<Option<Pattern>, FilterError> {
        self.patterns += 1;
        check(self.patterns, PATTERNS_MAX, "regular expressions")?;
        let text = with_ascii_classes(text);
        if ignores_case(&text) {
            self.folded_classes += wide_classes(&text);
            check(self.folded_classes, FOLDED_CLASSES_MAX, "Unicode or negated classes in case-insensitive patterns")?;
        }
        let mut max = SIZE_CLASSES[SIZE_CLASSES.len() - 1];
        for size in SIZE_CLASSES {
            if self.compiled_bytes + size > COMPILED_BYTES_MAX {
                max = COMPILED_BYTES_MAX;
                break;
            }
            match RegexBuilder::new(&text).size_limit(size).dfa_size_limit(CACHE_BYTES).build() {
                Ok(regex) => {
                    self.compiled_bytes += size;
                    return Ok(Some(Pattern { regex, text_bytes_max: SEARCH_COST_MAX / size }));
                }
                Err(regex::Error::CompiledTooBig(_)) => {}
                Err(_) => return Ok(None),
            }
        }
        Err(FilterError::PatternLimit { max, what: "bytes of compiled regular expressions" })
    }
}

fn check(used: usize, max: usize, what: &'static str) -> Result<(), FilterError> {
    if used <= max { Ok(()) } else { Err(FilterError::PatternLimit { max, what }) }
}

/// Gives `\w`, `\d`, `\s` and `\b` the meaning that they have in Go: ASCII only. With Unicode, `\w` alone compiles to
/// tens of kilobytes.
fn with_ascii_classes(pattern: &str) -> String {
    let (mut result, mut letters) = (String::with_capacity(pattern.len()), pattern.chars());
    while let Some(letter) = letters.next() {
        if letter != '\\' {
            result.push(letter);
            continue;
        }
        match letters.next() {
            Some('w') => result.push_str("[0-9A-Za-z_]"),
            Some('W') => result.push_str("[^0-9A-Za-z_]"),
            Some('d') => result.push_str("[0-9]"),
            Some('D') => result.push_str("[^0-9]"),
            Some('s') => result.push_str("[[:space:]]"),
            Some('S') => result.push_str("[[:^space:]]"),
            Some('b') if !letters.as_str().starts_with('{') => result.push_str(r"(?-u:\b)"),
            Some('B') => result.push_str(r"(?-u:\B)"),
            other => result.extend(['\\'].into_iter().chain(other)),
        }
    }
    result
}

/// Whether the pattern may set the flag `i`.
fn ignores_case(pattern: &str) -> bool {
    // Verbose mode counts, too: it allows spaces and comments that would hide a later flag from this search.
    let is_flag = |letter: &char| letter.is_ascii_alphabetic() || *letter == '-';
    let flags = |rest: &str| rest.chars().take_while(is_flag).any(|flag| flag == 'i' || flag == 'x');
    pattern.split("(?").skip(1).any(flags)
}

/// An upper bound for the number of classes with very many characters.
fn wide_classes(pattern: &str) -> usize {
    let marks = [r"\p", r"\P", r"\x{", r"\u", r"\U", "[^", ":^"].map(|mark| pattern.matches(mark).count());
    marks.iter().sum::<usize>() + pattern.chars().filter(|letter| letter.len_utf8() == 4).count()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn matches(pattern: &str, text: &str) -> Result<bool, FilterError> {
        Compiler::default().compile(pattern)?.expect("valid syntax").is_match(text)
    }

    fn refusal(pattern: &str, times: usize) -> String {
        let mut compiler = Compiler::default();
        (0..times).find_map(|_| compiler.compile(pattern).err()).expect("a limit").to_string()
    }

    #[test]
    fn perl_classes_are_ascii_as_in_go() {
        for (pattern, text, expected) in [
            (r"^\w{8}-\d+$", "a1b2c3_d-42", true),
            (r"^\w$", "é", false),
            (r"^[\w.-]+\s\S\W\D$", "a.b- é!x", true),
            (r"^[^\d]$", "7", false),
            (r"\bweb\b", "a web", true),
            (r"\Bweb", "a web", false),
            (r"^\\w$", r"\w", true),
            (r"(?i)^WEB-\pL$", "web-é", true),
        ] {
            assert_eq!(matches(pattern, text), Ok(expected), "{pattern} {text}");
        }
        assert_eq!(matches(r"^\w{100}$", &"a".repeat(100)), Ok(true));
    }

    #[test]
    fn each_limit_is_named() {
        assert!(refusal("a", PATTERNS_MAX + 1).contains("64 regular expressions"));
        assert!(refusal("a{1000}{1000}", 1).contains("1048576 bytes of compiled"));
        assert!(refusal("a{1000}{4}", 9).contains("2097152 bytes of compiled"));
        assert!(refusal(&format!("(?i){}", r"\p{Any}".repeat(9)), 1).contains("8 Unicode or negated classes"));
        let long = matches("a{1000}{4}", &"a".repeat(10_000)).unwrap_err();
        assert!(long.to_string().contains("8192 bytes in a value"), "{long}");
    }
}
