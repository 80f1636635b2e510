//! Turns a template's text into a tree: tokens, lexer, literals and parser.

pub(crate) mod lex;
pub(crate) mod literal;
pub(crate) mod parse;
pub(crate) mod token;
