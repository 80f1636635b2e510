//! The source that a job was submitted as. It is kept for display only.

use std::collections::BTreeMap;

#[derive(Clone, Debug, PartialEq, Eq, Default)]
pub struct JobSource {
    /// The job file.
    pub text: String,
    /// `hcl2` or `json`.
    pub format: String,
    /// The files with values of the job file's variables, one after the other.
    pub variable_files: String,
    /// Values that were given one by one.
    pub variables: BTreeMap<String, String>,
}

impl JobSource {
    /// Maximum size, as every server keeps the sources of all versions in memory.
    pub const BYTES_MAX: usize = 256 << 10;
    /// The memory that a variable takes in addition to its text.
    const VARIABLE_BYTES: usize = 64;

    pub fn size(&self) -> usize {
        let of_variable = |(name, value): (&String, &String)| name.len() + value.len() + Self::VARIABLE_BYTES;
        let variables: usize = self.variables.iter().map(of_variable).sum();
        self.text.len() + self.format.len() + self.variable_files.len() + variables
    }
}
