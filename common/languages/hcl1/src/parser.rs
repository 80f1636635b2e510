//! Builds the tree from tokens, by recursive descent with one token of lookahead.

use crate::lexer::{Lexer, Token};
use crate::{Error, ErrorKind, Item, Key, Kind, MAX_DEPTH, Object, Position, Value};

pub(crate) fn file(text: &str) -> Result<Object, Error> {
    let mut lexer = Lexer::new(text);
    let (token, position) = lexer.next_token()?;
    Parser { lexer, token, position }.items(&Token::End, 0)
}

struct Parser<'a> {
    lexer: Lexer<'a>,
    /// The next token, and where it begins.
    token: Token,
    position: Position,
}

impl Parser<'_> {
    /// Reads items up to and including `end`. Line breaks mean nothing, and a comma may follow any item.
    fn items(&mut self, end: &Token, depth: usize) -> Result<Object, Error> {
        let mut items = Vec::new();
        while !self.eat(end)? {
            let expected = if *end == Token::End { "a key" } else { "a key or `}`" };
            let key = self.key()?.ok_or_else(|| self.unexpected(expected))?;
            items.push(self.item(key, depth)?);
            self.eat(&Token::Comma)?;
        }
        items.shrink_to_fit();
        Ok(Object { items })
    }

    fn item(&mut self, key: Key, depth: usize) -> Result<Item, Error> {
        if self.eat(&Token::Equals)? {
            return Ok(Item { key, labels: Vec::new(), assigned: true, value: self.value(depth)? });
        }
        let mut labels = Vec::new();
        while let Some(label) = self.key()? {
            labels.push(label);
            self.check_depth(depth + labels.len())?;
        }
        if self.token != Token::OpenBrace {
            return Err(self.unexpected(if labels.is_empty() {
                "`=` or `{`"
            } else {
                "`{` after the labels of a block"
            }));
        }
        let value = self.value(depth + labels.len())?;
        Ok(Item { key, labels, assigned: false, value })
    }

    fn key(&mut self) -> Result<Option<Key>, Error> {
        let (Token::Identifier(name) | Token::Quoted(name)) = &mut self.token else { return Ok(None) };
        let key = Key { name: std::mem::take(name), position: self.position };
        self.advance()?;
        Ok(Some(key))
    }

    fn value(&mut self, depth: usize) -> Result<Value, Error> {
        let position = self.position;
        if matches!(self.token, Token::OpenBrace | Token::OpenBracket) {
            self.check_depth(depth + 1)?;
        }
        let kind = match self.advance()? {
            Token::Bool(value) => Kind::Bool(value),
            Token::Int(value) => Kind::Int(value),
            Token::Float(value) => Kind::Float(value),
            Token::Quoted(text) | Token::Heredoc(text) => Kind::String(text),
            Token::OpenBrace => Kind::Object(self.items(&Token::CloseBrace, depth + 1)?),
            Token::OpenBracket => Kind::List(self.elements(depth + 1)?),
            other => {
                let expected = "a quoted string, a number, a boolean, a list or an object";
                return Err(Error {
                    position,
                    kind: ErrorKind::UnexpectedToken { expected, found: other.description() },
                });
            }
        };
        Ok(Value { kind, position })
    }

    /// Reads the rest of a list. Surplus commas are allowed.
    fn elements(&mut self, depth: usize) -> Result<Vec<Value>, Error> {
        let mut elements = Vec::new();
        loop {
            while self.eat(&Token::Comma)? {}
            if self.eat(&Token::CloseBracket)? {
                elements.shrink_to_fit();
                return Ok(elements);
            }
            elements.push(self.value(depth)?);
            if !matches!(self.token, Token::Comma | Token::CloseBracket) {
                return Err(self.unexpected("`,` or `]`"));
            }
        }
    }

    fn advance(&mut self) -> Result<Token, Error> {
        let (token, position) = self.lexer.next_token()?;
        self.position = position;
        Ok(std::mem::replace(&mut self.token, token))
    }

    fn eat(&mut self, wanted: &Token) -> Result<bool, Error> {
        let found = self.token == *wanted;
        if found {
            self.advance()?;
        }
        Ok(found)
    }

    fn check_depth(&self, depth: usize) -> Result<(), Error> {
        if depth > MAX_DEPTH { Err(Error { position: self.position, kind: ErrorKind::TooDeep }) } else { Ok(()) }
    }

    fn unexpected(&self, expected: &'static str) -> Error {
        Error {
            position: self.position,
            kind: ErrorKind::UnexpectedToken { expected, found: self.token.description() },
        }
    }
}
