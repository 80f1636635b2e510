//! The limits on time and memory of one rendering, shared by the interpreter and all functions.
//!
//! The crate has no clock, so time is counted in steps. A step stands for about 50 ns of an optimised build. Work is
//! charged before it is done, or in pieces while it is done.

use crate::OUTPUT_BYTES_MAX;
use crate::eval::context::EvalError;
use crate::eval::value::{DEPTH_MAX, Value};

pub const STEPS_MAX: usize = 2_000_000;

/// Limit for all memory that a rendering allocates for values, including discarded ones.
const ALLOCATED_BYTES_MAX: usize = 64 << 20;

/// Limit for the text in all arguments of a call. A value that is contained twice counts twice.
const ARGUMENT_BYTES_MAX: usize = 16 << 20;

/// Bytes that are allocated and copied, compared or searched in one step.
pub const COPIED_BYTES_PER_STEP: usize = 64;

#[derive(Default)]
pub struct Budget {
    steps: usize,
    allocated: usize,
}

/// What a traversal of values visits.
#[derive(Clone, Copy, Default)]
pub struct Extent {
    pub values: usize,
    pub text_bytes: usize,
}

impl Budget {
    pub fn steps(&self) -> usize {
        self.steps
    }

    pub fn step(&mut self, count: usize) -> Result<(), EvalError> {
        self.steps = self.steps.saturating_add(count);
        if self.steps > STEPS_MAX { Err(exceeded(&format!("{STEPS_MAX} steps"))) } else { Ok(()) }
    }

    /// Charges for memory, and for the time to fill it.
    pub fn allocate(&mut self, bytes: usize) -> Result<(), EvalError> {
        self.allocated = self.allocated.saturating_add(bytes);
        if self.allocated > ALLOCATED_BYTES_MAX {
            return Err(exceeded(&format!("{} MiB of memory", ALLOCATED_BYTES_MAX >> 20)));
        }
        self.step(bytes / COPIED_BYTES_PER_STEP)
    }

    /// Charges for a single value of this size.
    pub fn allocate_value(&mut self, bytes: usize) -> Result<(), EvalError> {
        check_value_size(bytes)?;
        self.allocate(bytes)
    }

    /// Charges for a traversal of the values. Afterwards they can be traversed recursively without further checks,
    /// although maps can be made to contain themselves.
    pub fn traverse(&mut self, values: &[Value]) -> Result<Extent, EvalError> {
        let mut extent = Extent::default();
        for value in values {
            self.visit(value, 0, &mut extent)?;
        }
        self.step(extent.text_bytes / COPIED_BYTES_PER_STEP)?;
        Ok(extent)
    }

    /// Charges for a value that was created with everything in it.
    pub fn allocate_deep(&mut self, value: &Value) -> Result<(), EvalError> {
        let extent = self.traverse(std::slice::from_ref(value))?;
        self.allocate(extent.values * 64 + extent.text_bytes)
    }

    fn visit(&mut self, value: &Value, depth: u16, extent: &mut Extent) -> Result<(), EvalError> {
        if depth > DEPTH_MAX {
            return Err(exceeded(&format!("{DEPTH_MAX} levels of nesting in a value; does a map contain itself?")));
        }
        self.step(1)?;
        extent.values += 1;
        match value {
            Value::Text(text) => extent.text_bytes += text.len(),
            // Formatting one takes much longer than anything else.
            Value::Float(_) => self.step(12)?,
            Value::List(list) => {
                for item in list.items() {
                    self.visit(item, depth + 1, extent)?;
                }
            }
            Value::Map(map) => {
                for (key, item) in map.entries().iter() {
                    extent.text_bytes += key.len();
                    self.visit(item, depth + 1, extent)?;
                }
            }
            Value::Record(record) => match &record.shown_as {
                // JSON has another text for a time, which is made from its fields.
                Some(shown) => {
                    self.step(record.fields.len() * 8)?;
                    self.visit(shown, depth, extent)?;
                }
                None => {
                    for (_, item) in &record.fields {
                        self.visit(item, depth + 1, extent)?;
                    }
                }
            },
            Value::Nil | Value::Bool(_) | Value::Int(_) | Value::Scratch(_) => {}
        }
        if extent.text_bytes > ARGUMENT_BYTES_MAX {
            return Err(exceeded(&format!("{} MiB of text in the arguments of a call", ARGUMENT_BYTES_MAX >> 20)));
        }
        Ok(())
    }
}

/// For values that grow piece by piece, and are charged when they are complete.
pub fn check_value_size(bytes: usize) -> Result<(), EvalError> {
    if bytes > OUTPUT_BYTES_MAX {
        return Err(exceeded(&format!("{} MiB for one value", OUTPUT_BYTES_MAX >> 20)));
    }
    Ok(())
}

pub fn exceeded(limit: &str) -> EvalError {
    EvalError(format!("the template exceeds the limit of {limit}"))
}
