//! Splits text into tokens, and decodes numbers, strings and heredocs.

use crate::{Error, ErrorKind, Position};

#[derive(Debug, PartialEq)]
pub(crate) enum Token {
    Identifier(String),
    Quoted(String),
    Heredoc(String),
    Bool(bool),
    Int(i64),
    Float(f64),
    Equals,
    Comma,
    OpenBrace,
    CloseBrace,
    OpenBracket,
    CloseBracket,
    End,
}

impl Token {
    /// Names the kind of token for an error. The content is left out, because it may be a secret.
    pub(crate) fn description(&self) -> &'static str {
        match self {
            Token::Identifier(_) => "an unquoted word",
            Token::Quoted(_) => "a string",
            Token::Heredoc(_) => "a heredoc",
            Token::Bool(_) => "a boolean",
            Token::Int(_) | Token::Float(_) => "a number",
            Token::Equals => "`=`",
            Token::Comma => "`,`",
            Token::OpenBrace => "`{`",
            Token::CloseBrace => "`}`",
            Token::OpenBracket => "`[`",
            Token::CloseBracket => "`]`",
            Token::End => "the end of the file",
        }
    }
}

pub(crate) struct Lexer<'a> {
    text: &'a str,
    position: Position,
}

impl<'a> Lexer<'a> {
    pub(crate) fn new(text: &'a str) -> Self {
        let offset = text.len() - text.strip_prefix('\u{feff}').unwrap_or(text).len();
        Lexer { text, position: Position { offset, ..Position::START } }
    }

    pub(crate) fn next_token(&mut self) -> Result<(Token, Position), Error> {
        self.skip_blanks()?;
        let position = self.position;
        self.token().map(|token| (token, position)).map_err(|kind| Error { position, kind })
    }

    fn token(&mut self) -> Result<Token, ErrorKind> {
        let Some(first) = self.rest().chars().next() else { return Ok(Token::End) };
        let punctuation = match first {
            '=' => Token::Equals,
            ',' => Token::Comma,
            '{' => Token::OpenBrace,
            '}' => Token::CloseBrace,
            '[' => Token::OpenBracket,
            ']' => Token::CloseBracket,
            '"' => return self.quoted().map(Token::Quoted),
            '<' if self.eat("<<") => return self.heredoc().map(Token::Heredoc),
            '0'..='9' | '-' | '.' => return self.number(),
            _ if first.is_alphabetic() || first == '_' => return Ok(self.word()),
            _ => return Err(ErrorKind::UnexpectedCharacter(first)),
        };
        self.advance(1);
        Ok(punctuation)
    }

    fn skip_blanks(&mut self) -> Result<(), Error> {
        loop {
            self.take_while(|c| matches!(c, ' ' | '\t' | '\r' | '\n'));
            let position = self.position;
            if self.eat("#") || self.eat("//") {
                self.take_while(|c| c != '\n');
            } else if self.eat("/*") {
                let length =
                    self.rest().find("*/").ok_or_else(|| Error { position, kind: unterminated("comment", "*/") })?;
                self.advance(length + 2);
            } else {
                return Ok(());
            }
        }
    }

    fn word(&mut self) -> Token {
        match self.take_while(|c| c.is_alphanumeric() || matches!(c, '_' | '-' | '.')) {
            "true" => Token::Bool(true),
            "false" => Token::Bool(false),
            word => Token::Identifier(word.to_owned()),
        }
    }

    fn number(&mut self) -> Result<Token, ErrorKind> {
        let text = self.take_while(|c| c.is_ascii_alphanumeric() || matches!(c, '.' | '+' | '-'));
        let (sign, digits) = match text.strip_prefix('-') {
            Some(digits) => (-1, digits),
            None => (1, text),
        };
        let token = if let Some(digits) = digits.strip_prefix("0x").or_else(|| digits.strip_prefix("0X")) {
            integer(sign, digits, 16)
        } else if digits.contains(['.', 'e', 'E']) {
            text.parse().ok().filter(|number: &f64| number.is_finite()).map(Token::Float)
        } else {
            integer(sign, digits, if digits.starts_with('0') { 8 } else { 10 })
        };
        token.ok_or(ErrorKind::InvalidNumber)
    }

    fn quoted(&mut self) -> Result<String, ErrorKind> {
        self.advance(1);
        // Bytes, because `\xc3\xa9` spells one character with two escapes.
        let mut decoded = Vec::new();
        loop {
            if self.rest().starts_with("${") {
                decoded.extend(self.reference()?.replace("\r\n", "\n").bytes());
                continue;
            }
            match self.next_char() {
                Some('"') => return String::from_utf8(decoded).map_err(|_| ErrorKind::InvalidUtf8),
                Some('\\') => self.escape(&mut decoded).ok_or(ErrorKind::InvalidEscape)?,
                Some('\0') => return Err(ErrorKind::UnexpectedCharacter('\0')),
                Some('\n') | None => return Err(unterminated("string", "\"")),
                Some(other) => decoded.extend(other.encode_utf8(&mut [0; 4]).bytes()),
            }
        }
    }

    /// Takes `${…}` up to the matching brace. Quotes, backslashes and line breaks are plain text there.
    fn reference(&mut self) -> Result<&'a str, ErrorKind> {
        let mut depth = 0_usize;
        let close = self.rest().bytes().position(|byte| {
            match byte {
                b'{' => depth += 1,
                b'}' => depth -= 1,
                _ => {}
            }
            byte == b'}' && depth == 0
        });
        Ok(self.advance(close.ok_or_else(|| unterminated("`${`", "}"))? + 1))
    }

    /// Decodes what follows a backslash. The escapes are those of Go's strings.
    fn escape(&mut self, decoded: &mut Vec<u8>) -> Option<()> {
        if self.rest().starts_with(|c: char| c.is_digit(8)) {
            decoded.push(u8::try_from(self.digits(3, 8)?).ok()?);
            return Some(());
        }
        let character = match self.next_char()? {
            'x' => {
                decoded.push(u8::try_from(self.digits(2, 16)?).ok()?);
                return Some(());
            }
            'u' => char::from_u32(self.digits(4, 16)?)?,
            'U' => char::from_u32(self.digits(8, 16)?)?,
            'a' => '\x07',
            'b' => '\x08',
            'f' => '\x0c',
            'n' => '\n',
            'r' => '\r',
            't' => '\t',
            'v' => '\x0b',
            literal @ ('\\' | '"') => literal,
            _ => return None,
        };
        decoded.extend(character.encode_utf8(&mut [0; 4]).bytes());
        Some(())
    }

    fn digits(&mut self, count: usize, radix: u32) -> Option<u32> {
        (0..count).try_fold(0, |value, _| Some(value * radix + self.next_char()?.to_digit(radix)?))
    }

    /// Reads what follows `<<`. The closing marker may be indented. With `<<-`, its indentation is removed from the lines,
    /// but only if every line has it.
    fn heredoc(&mut self) -> Result<String, ErrorKind> {
        let indented = self.eat("-");
        let marker = self.take_while(|c| c.is_alphanumeric() || c == '_');
        if marker.is_empty() || !(self.eat("\n") || self.eat("\r\n")) {
            return Err(ErrorKind::InvalidHeredocMarker);
        }
        let mut lines = Vec::new();
        let indentation = loop {
            let line = self.take_while(|c| c != '\n');
            let before_marker = line.trim_end_matches('\r').strip_suffix(marker);
            if let Some(indentation) = before_marker.filter(|before| before.trim_start().is_empty()) {
                break indentation;
            }
            if !self.eat("\n") {
                return Err(unterminated("heredoc", marker));
            }
            lines.push(line.strip_suffix('\r').unwrap_or(line));
        };
        let removed =
            if indented && lines.iter().all(|line| line.starts_with(indentation)) { indentation.len() } else { 0 };
        // Without `-`, the indentation of the closing marker is part of the text.
        let last = if indented { "" } else { indentation };
        let mut text = String::new();
        for line in lines {
            text.push_str(&line[removed..]);
            text.push('\n');
        }
        text.push_str(last);
        Ok(text)
    }

    fn rest(&self) -> &'a str {
        &self.text[self.position.offset..]
    }

    fn advance(&mut self, bytes: usize) -> &'a str {
        let taken = &self.rest()[..bytes];
        self.position.offset += bytes;
        for character in taken.chars() {
            if character == '\n' {
                self.position.line += 1;
                self.position.column = 0;
            }
            self.position.column += 1;
        }
        taken
    }

    fn next_char(&mut self) -> Option<char> {
        let character = self.rest().chars().next()?;
        self.advance(character.len_utf8());
        Some(character)
    }

    fn eat(&mut self, prefix: &str) -> bool {
        let found = self.rest().starts_with(prefix);
        if found {
            self.advance(prefix.len());
        }
        found
    }

    fn take_while(&mut self, wanted: impl Fn(char) -> bool) -> &'a str {
        let rest = self.rest();
        self.advance(rest.find(|c| !wanted(c)).unwrap_or(rest.len()))
    }
}

fn unterminated(what: &'static str, end: &str) -> ErrorKind {
    ErrorKind::Unterminated { what, end: end.to_owned() }
}

fn integer(sign: i128, digits: &str, radix: u32) -> Option<Token> {
    // `from_str_radix` would accept a plus sign here.
    if digits.starts_with('+') {
        return None;
    }
    let magnitude = u64::from_str_radix(digits, radix).ok()?;
    let number = i64::try_from(i128::from(magnitude) * sign).ok()?;
    Some(Token::Int(number))
}
