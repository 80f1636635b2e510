//! Selecting parts of a benchmark on the command line.

use crate::Error;

/// The parts to run. Naming none selects all.
#[derive(Debug)]
pub struct Parts(Vec<String>);

impl Parts {
    pub fn new(selected: &[String], known: &[&str]) -> Result<Self, Error> {
        match selected.iter().find(|part| !known.contains(&part.as_str())) {
            Some(part) => Err(Error::UnknownPart { part: part.clone(), known: known.join(", ") }),
            None => Ok(Self(selected.to_vec())),
        }
    }

    /// From the program's arguments, without the `--bench` that Cargo adds.
    pub fn from_args(known: &[&str]) -> Result<Self, Error> {
        Self::new(&std::env::args().skip(1).filter(|word| word != "--bench").collect::<Vec<_>>(), known)
    }

    pub fn has(&self, part: &str) -> bool {
        self.0.is_empty() || self.names(part)
    }

    /// Whether the part was asked for by name, for parts that are too slow to run by default.
    pub fn names(&self, part: &str) -> bool {
        self.0.iter().any(|selected| selected == part)
    }
}
