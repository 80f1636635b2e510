//! HCL and JSON as one kind of tree: a block is a map, and a block's label is a key in between, as in HCL's
//! JSON form.

/// A position in one of the files.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Position {
    pub file: usize,
    /// Offset in the file, in bytes.
    pub offset: usize,
}

#[derive(Clone, Debug)]
pub struct Entry {
    pub key: String,
    pub at: Position,
    pub value: Value,
    /// Field names in JSON match in upper and lower case, as in Go.
    pub ignores_case: bool,
}

impl Entry {
    /// Whether this is the field `name`.
    pub fn is(&self, name: &str) -> bool {
        self.key == name || (self.ignores_case && self.key.eq_ignore_ascii_case(name))
    }
}

#[derive(Clone, Debug)]
pub struct Value {
    pub at: Position,
    pub kind: Kind,
}

#[derive(Clone, Debug)]
pub enum Kind {
    Text(String),
    /// As it is written.
    Number(String),
    Bool(bool),
    List(Vec<Value>),
    Map(Vec<Entry>),
    /// Text with references such as `${job.id}`, as it is written.
    Template(String),
    /// Functions, references or arithmetic, which configuration files do not support.
    Computed,
}

impl Value {
    /// A string, number or boolean as text.
    pub fn scalar(&self) -> Option<&str> {
        match &self.kind {
            Kind::Text(text) | Kind::Number(text) | Kind::Template(text) => Some(text),
            Kind::Bool(flag) => Some(if *flag { "true" } else { "false" }),
            Kind::List(_) | Kind::Map(_) | Kind::Computed => None,
        }
    }
}

impl From<bool> for Kind {
    fn from(flag: bool) -> Self {
        Self::Bool(flag)
    }
}

impl From<i32> for Kind {
    fn from(number: i32) -> Self {
        Self::Number(number.to_string())
    }
}

impl From<&str> for Kind {
    fn from(text: &str) -> Self {
        Self::Text(text.to_owned())
    }
}

impl From<String> for Kind {
    fn from(text: String) -> Self {
        Self::Text(text)
    }
}
