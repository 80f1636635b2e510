//! The tokens that the lexer hands to the parser.

#[derive(Clone, Debug, PartialEq)]
pub enum Token {
    /// Text outside of actions.
    Plain(String),
    Open,
    Close,
    Name(String),
    /// Field name without its dot.
    Field(String),
    /// Variable name with its dollar sign.
    Variable(String),
    Text(Vec<u8>),
    Int(i64),
    Float(f64),
    Bool(bool),
    Nil,
    Dot,
    Bar,
    Comma,
    Declare,
    Assign,
    LeftParen,
    RightParen,
    End,
}

#[derive(Clone, Debug)]
pub struct SpannedToken {
    pub token: Token,
    pub line: u32,
    /// Whether white space precedes the token.
    pub spaced: bool,
}
