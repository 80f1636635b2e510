//! The regular expressions of one filter, and the limits that they share.
//!
//! A search of the `regex` crate can neither be interrupted nor measured, so this drives its lazy DFA byte by byte. Known
//! transitions are cheap, and each new one is charged by the size of the pattern.

use super::budget::Budget;
use super::{FilterError, SCANNED_BYTES_PER_STEP};
use parking_lot::Mutex;
use regex_automata::Input;
use regex_automata::hybrid::dfa::{Cache, DFA};
use regex_automata::nfa::thompson::{NFA, WhichCaptures};

const PATTERNS_MAX: usize = 64;
/// Total compiled size. Time and memory for compiling are proportional to it.
const COMPILED_BYTES_MAX: usize = 2 << 20;
/// Case folding visits every character of a class before the size limit applies: milliseconds for a wide one.
const FOLDED_CLASSES_MAX: usize = 8;
/// Memory for the lazy DFA of one pattern.
const CACHE_BYTES: usize = 256 << 10;
/// A new transition takes these steps, and more for each state of the NFA, as it may visit all of them.
const STEPS_PER_TRANSITION: usize = 16;
const STATES_PER_STEP: usize = 2;
/// A search is charged in chunks of this size, as most end early.
const CHUNK_BYTES: usize = 64;

#[derive(Debug)]
pub(super) struct Pattern {
    dfa: DFA,
    cache: Mutex<Cache>,
}

impl Pattern {
    /// The DFA is configured never to give up, so its calls do not fail.
    pub fn is_match(&self, text: &str, budget: &mut Budget) -> Result<bool, FilterError> {
        let dfa = &self.dfa;
        let cache = &mut *self.cache.lock();
        let transition_steps = STEPS_PER_TRANSITION + dfa.get_nfa().states().len() / STATES_PER_STEP;
        let mut state = dfa.start_state_forward(cache, &Input::new(text)).map_err(|_| FilterError::StepLimit)?;
        for chunk in text.as_bytes().chunks(CHUNK_BYTES) {
            budget.charge(chunk.len().div_ceil(SCANNED_BYTES_PER_STEP))?;
            for byte in chunk {
                // It has matched, or never will.
                if state.is_tagged() {
                    return Ok(state.is_match());
                }
                if dfa.next_state_untagged(cache, state, *byte).is_unknown() {
                    budget.charge(transition_steps)?;
                }
                state = dfa.next_state(cache, state, *byte).map_err(|_| FilterError::StepLimit)?;
            }
        }
        // A match shows one transition late.
        Ok(state.is_match() || dfa.next_eoi_state(cache, state).map_err(|_| FilterError::StepLimit)?.is_match())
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
        let bytes_left = COMPILED_BYTES_MAX.saturating_sub(self.compiled_bytes);
        let config = NFA::config().nfa_size_limit(Some(bytes_left)).which_captures(WhichCaptures::None);
        let nfa = match NFA::compiler().configure(config).build(&text) {
            Ok(nfa) => nfa,
            Err(error) if error.size_limit().is_none() => return Ok(None),
            Err(_) => {
                let what = "bytes of compiled regular expressions";
                return Err(FilterError::PatternLimit { max: COMPILED_BYTES_MAX, what });
            }
        };
        self.compiled_bytes += nfa.memory_usage();
        let config = DFA::config().cache_capacity(CACHE_BYTES).skip_cache_capacity_check(true);
        let dfa = DFA::builder().configure(config).build_from_nfa(nfa).ok();
        Ok(dfa.map(|dfa| Pattern { cache: Mutex::new(dfa.create_cache()), dfa }))
    }
}

fn check(used: usize, max: usize, what: &'static str) -> Result<(), FilterError> {
    if used <= max { Ok(()) } else { Err(FilterError::PatternLimit { max, what }) }
}

/// Gives `\w`, `\d`, `\s` and `\b` the meaning that they have in Go: ASCII only. With Unicode, `\w` alone compiles to
/// tens of kilobytes, and a DFA cannot find word boundaries.
fn with_ascii_classes(pattern: &str) -> String {
    let mut result = String::with_capacity(pattern.len());
    let mut characters = pattern.chars();
    while let Some(character) = characters.next() {
        if character != '\\' {
            result.push(character);
            continue;
        }
        match characters.next() {
            Some('w') => result.push_str("[0-9A-Za-z_]"),
            Some('W') => result.push_str("[^0-9A-Za-z_]"),
            Some('d') => result.push_str("[0-9]"),
            Some('D') => result.push_str("[^0-9]"),
            Some('s') => result.push_str("[[:space:]]"),
            Some('S') => result.push_str("[[:^space:]]"),
            Some('b') => {
                let kinds = ["{start}", "{end}", "{start-half}", "{end-half}"];
                let kind = kinds.into_iter().find(|kind| characters.as_str().starts_with(kind)).unwrap_or_default();
                characters = characters.as_str()[kind.len()..].chars();
                result.push_str(&format!(r"(?-u:\b{kind})"));
            }
            Some(boundary @ ('B' | '<' | '>')) => result.push_str(&format!(r"(?-u:\{boundary})")),
            other => result.extend(['\\'].into_iter().chain(other)),
        }
    }
    result
}

/// Whether the pattern may set the flag `i`.
fn ignores_case(pattern: &str) -> bool {
    // Verbose mode counts, too: it allows spaces and comments that would hide a later flag from this search.
    for group in pattern.split("(?").skip(1) {
        let mut flags = group.chars().take_while(|flag| flag.is_ascii_alphabetic() || *flag == '-');
        if flags.any(|flag| flag == 'i' || flag == 'x') {
            return true;
        }
    }
    false
}

/// An upper bound for the number of classes with very many characters.
fn wide_classes(pattern: &str) -> usize {
    let marks = [r"\p", r"\P", r"\x{", r"\u", r"\U", "[^", ":^"].map(|mark| pattern.matches(mark).count());
    marks.iter().sum::<usize>() + pattern.chars().filter(|character| character.len_utf8() == 4).count()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn matches(pattern: &str, text: &str) -> Result<bool, FilterError> {
        Compiler::default().compile(pattern)?.expect("valid syntax").is_match(text, &mut Budget::default())
    }

    fn limit_error(pattern: &str, times: usize) -> String {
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
            (r"\<web\b{end}", "é web é", true),
            (r"^\\w$", r"\w", true),
            (r"(?i)^WEB-\pL$", "web-é", true),
        ] {
            assert_eq!(matches(pattern, text), Ok(expected), "{pattern} {text}");
        }
        assert_eq!(matches(r"^\w{100}$", &"a".repeat(100)), Ok(true));
    }

    #[test]
    fn searches_agree_with_the_regex_crate() {
        let long = format!("{}ab", "x".repeat(CHUNK_BYTES - 1));
        for pattern in ["", "^$", "a", "^a", "b$", "^ab?$", "a|^b", "(?m)^b$", "(?s)a.b", "(?i)É", "[^a]{2}", "[a&&b]"]
        {
            let regex = regex::Regex::new(pattern).unwrap();
            for text in ["", "a", "b", "ab", "ba", "a\nb", "é", "aéb", &long] {
                assert_eq!(matches(pattern, text), Ok(regex.is_match(text)), "{pattern} {text}");
            }
        }
    }

    #[test]
    fn a_search_is_charged_for_what_it_does() {
        assert_eq!(matches(r"\pL{8}-\d+$", &format!("{}-1", "abcé ".repeat(20_000))), Ok(false));
        assert_eq!(matches("(a?){1000}{4}a{1000}b", &"a".repeat(1000)), Err(FilterError::StepLimit));
    }

    #[test]
    fn each_limit_is_named() {
        assert!(limit_error("a", PATTERNS_MAX + 1).contains("64 regular expressions"));
        assert!(limit_error("a{1000}{1000}", 1).contains("2097152 bytes of compiled"));
        assert!(limit_error("a{1000}{20}", 9).contains("2097152 bytes of compiled"));
        assert!(limit_error(&format!("(?i){}", r"\p{Any}".repeat(9)), 1).contains("8 Unicode or negated classes"));
    }
}
