//! Translates Go's regular expressions to those of `regex-syntax`, where the same text means something else.
//!
//! In Go, `\d`, `\s`, `\w` and `\b` know only ASCII, `\<` and `\>` are literal, `\Q…\E` quotes, a `{` that begins no
//! repetition is literal, and character classes are neither nested nor combined with `&&`, `--` and `~~`.

/// Looking up and merging the ranges of a class such as `\pL`.
const UNICODE_CLASS_STEPS: usize = 4000;
/// Ignoring case in a class beyond ASCII, which may visit every code point.
const CASE_FOLDING_STEPS: usize = 400_000;

pub struct Translated {
    pub source: String,
    /// What compiling the character classes may cost. The length of the source says little about that.
    pub class_steps: usize,
}

#[derive(Default)]
struct Translator<'a> {
    rest: &'a str,
    out: String,
    ignores_case: bool,
    class_steps: usize,
}

pub fn translate(source: &str) -> Translated {
    let mut translator = Translator { rest: source, ..Translator::default() };
    while let Some(c) = translator.next() {
        translator.outside_class(c);
    }
    Translated { source: translator.out, class_steps: translator.class_steps }
}

impl Translator<'_> {
    fn next(&mut self) -> Option<char> {
        let c = self.rest.chars().next()?;
        self.rest = &self.rest[c.len_utf8()..];
        Some(c)
    }

    /// Copies the prefix if the rest begins with it.
    fn copy(&mut self, prefix: &str) -> bool {
        let Some(rest) = self.rest.strip_prefix(prefix) else { return false };
        self.out.push_str(prefix);
        self.rest = rest;
        true
    }

    fn literal(&mut self, c: char) {
        if c.is_ascii_punctuation() && !matches!(c, '<' | '>') {
            self.out.push('\\');
        }
        self.out.push(c);
    }

    fn outside_class(&mut self, c: char) {
        match c {
            '\\' if self.rest.starts_with('Q') => {
                let (quoted, rest) = self.rest[1..].split_once("\\E").unwrap_or((&self.rest[1..], ""));
                for c in quoted.chars() {
                    self.literal(c);
                }
                self.rest = rest;
            }
            '\\' => {
                let is_unicode_class = self.rest.starts_with(['p', 'P']);
                self.charge_case_folding(is_unicode_class);
                self.escape();
            }
            '[' => self.class(),
            '{' if !self.is_repetition() => self.literal(c),
            '(' if self.rest.starts_with('?') => {
                let mut flags = self.rest[1..].chars().take_while(char::is_ascii_alphabetic);
                self.ignores_case |= flags.any(|flag| flag == 'i');
                self.out.push(c);
            }
            c => self.out.push(c),
        }
    }

    /// Whether `n}`, `n,}` or `n,m}` follows.
    fn is_repetition(&self) -> bool {
        let is_digit = |c: char| c.is_ascii_digit();
        let after = self.rest.trim_start_matches(is_digit);
        let after = after.strip_prefix(',').map_or(after, |after| after.trim_start_matches(is_digit));
        self.rest.starts_with(is_digit) && after.starts_with('}')
    }

    /// Translates what follows a backslash.
    fn escape(&mut self) {
        let Some(c) = self.next() else { return self.out.push('\\') };
        match c {
            'd' => self.out.push_str("[0-9]"),
            'D' => self.out.push_str("[^0-9]"),
            's' => self.out.push_str(r"[\t\n\f\r\x20]"),
            'S' => self.out.push_str(r"[^\t\n\f\r\x20]"),
            'w' => self.out.push_str("[0-9A-Za-z_]"),
            'W' => self.out.push_str("[^0-9A-Za-z_]"),
            'b' => self.out.push_str(r"(?-u:\b)"),
            'B' => self.out.push_str(r"(?-u:\B)"),
            '<' | '>' => self.out.push(c),
            'p' | 'P' | 'x' | 'u' | 'U' => {
                self.class_steps += if matches!(c, 'p' | 'P') { UNICODE_CLASS_STEPS } else { 0 };
                self.out.extend(['\\', c]);
                if self.rest.starts_with('{') {
                    let braced = self.rest.split_inclusive('}').next().unwrap_or_default();
                    self.copy(braced);
                }
            }
            c => self.out.extend(['\\', c]),
        }
    }

    /// Translates what follows `[`, up to its `]`.
    fn class(&mut self) {
        self.out.push('[');
        self.copy("^");
        let mut is_first = true;
        let mut can_begin_range = false;
        let mut ends_range = false;
        let mut is_wide = false;
        while let Some(c) = self.next() {
            let is_range = c == '-' && can_begin_range && !self.rest.starts_with(']');
            let mut is_set = false;
            match c {
                ']' if !is_first => {
                    self.out.push(c);
                    break;
                }
                '-' if is_range => self.out.push(c),
                '[' if let Some(length) = posix_class_length(self.rest) => {
                    self.out.push(c);
                    is_set = self.copy(&self.rest[..length]);
                }
                '\\' => {
                    is_set = self.rest.starts_with(['d', 'D', 's', 'S', 'w', 'W', 'p', 'P']);
                    is_wide |= self.rest.starts_with(['D', 'S', 'W', 'p', 'P', 'x', 'u', 'U']);
                    self.escape();
                }
                c => self.literal(c),
            }
            is_wide |= !c.is_ascii() || (c == '[' && is_set);
            (is_first, can_begin_range, ends_range) = (false, !is_set && !is_range && !ends_range, is_range);
        }
        self.charge_case_folding(is_wide);
    }

    fn charge_case_folding(&mut self, is_wide: bool) {
        if is_wide && self.ignores_case {
            self.class_steps = self.class_steps.saturating_add(CASE_FOLDING_STEPS);
        }
    }
}

/// The length of `:alpha:]` or `:^alpha:]` at the start of the text.
fn posix_class_length(text: &str) -> Option<usize> {
    let name = text.strip_prefix(':')?;
    let after = name.strip_prefix('^').unwrap_or(name).trim_start_matches(|c: char| c.is_ascii_lowercase());
    Some(text.len() - after.strip_prefix(":]")?.len())
}
