//! Conversions between `pb` and `model`, one module per area.
//!
//! All use two small traits. Encoding ([`ToPb`]) cannot fail. Decoding ([`ToModel`]) can fail anywhere, and
//! [`ConvertError`] says where and why. Where a type is stored field for field, [`message`] generates both.

mod attribution;
pub(crate) mod cluster;
mod command;
pub(crate) mod field;
pub(crate) mod job;
mod macros;
pub(crate) mod node;
pub(crate) mod scalar;
pub(crate) mod scheduling;
pub(crate) mod service;
pub(crate) mod store;

use ordered::CollectMap;
use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;
use thiserror::Error;

pub(crate) use macros::{enum_field, enum_pairs, message, oneof};
pub(crate) use scalar::{digest, ip, port, span, to_digest, to_ip, to_span};
pub(crate) use scalar::{to_uuid, uuid};
pub(crate) use scheduling::alloc::{ReadTables, from_alloc_part, from_alloc_set, to_alloc_parts, to_alloc_set};

/// Why a message cannot be converted to a value of the model.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
#[error("{path}: {kind}")]
pub struct ConvertError {
    /// Path of field names and positions from the message's root, e.g. `plan.placements.allocations[3].client`.
    pub path: String,
    pub kind: ConvertErrorKind,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ConvertErrorKind {
    /// A required field is absent.
    Missing,
    /// An enum value that this version does not know; 0 is never valid.
    UnknownEnum(i32),
    OutOfRange(u64),
    /// A byte field of the wrong length.
    Length(usize),
    /// An index that refers to nothing.
    Dangling(u32),
    Invalid(&'static str),
}

impl fmt::Display for ConvertErrorKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            ConvertErrorKind::Missing => f.write_str("missing required field"),
            ConvertErrorKind::UnknownEnum(number) => {
                write!(f, "unknown enum value {number}; the sender may be a newer version")
            }
            ConvertErrorKind::OutOfRange(number) => write!(f, "{number} is out of range"),
            ConvertErrorKind::Length(bytes) => write!(f, "invalid length of {bytes} bytes"),
            ConvertErrorKind::Dangling(position) => write!(f, "index {position} is out of bounds"),
            ConvertErrorKind::Invalid(why) => f.write_str(why),
        }
    }
}

pub(crate) type Result<T> = std::result::Result<T, ConvertError>;

/// Conversion to the protobuf type `P`.
pub(crate) trait ToPb<P> {
    fn to_pb(&self) -> P;
}

/// Conversion from a protobuf message to the model type `M`.
pub(crate) trait ToModel<M> {
    fn to_model(self) -> Result<M>;
}

impl<M: ToPb<P>, P> ToPb<P> for Arc<M> {
    fn to_pb(&self) -> P {
        M::to_pb(self)
    }
}

impl ConvertError {
    pub(crate) fn new(field: &str, problem: ConvertErrorKind) -> Self {
        Self { path: field.to_owned(), kind: problem }
    }

    /// Adds a position in a list, or a key of a map.
    fn within_item(self, key: &dyn fmt::Debug) -> Self {
        self.within(&format!("[{key:?}]"))
    }

    #[cold]
    pub(crate) fn within(mut self, outer: &str) -> Self {
        let separator = if self.path.is_empty() || self.path.starts_with('[') { "" } else { "." };
        self.path = format!("{outer}{separator}{}", self.path);
        self
    }
}

/// Adds the name of the field to a conversion error.
pub(crate) trait FieldContext<T> {
    fn at(self, field: &str) -> Result<T>;
}

impl<T> FieldContext<T> for Result<T> {
    fn at(self, field: &str) -> Result<T> {
        self.map_err(|error| error.within(field))
    }
}

/// Converts a required message field.
pub(crate) fn required<P, M>(value: Option<P>, field: &str) -> Result<M>
where
    P: ToModel<M>,
{
    present(value, field)?.to_model().at(field)
}

pub(crate) fn optional<P, M>(value: Option<P>, field: &str) -> Result<Option<M>>
where
    P: ToModel<M>,
{
    value.map(|value| value.to_model().at(field)).transpose()
}

pub(crate) fn present<T>(value: Option<T>, field: &str) -> Result<T> {
    value.ok_or_else(|| ConvertError::new(field, ConvertErrorKind::Missing))
}

/// Converts a field that holds an encoded message.
pub(crate) fn decoded<P: prost::Message + Default + ToModel<M>, M>(
    encoded: prost::bytes::Bytes,
    field: &'static str,
) -> Result<M> {
    let message = P::decode(encoded)
        .map_err(|_| ConvertError::new(field, ConvertErrorKind::Invalid("invalid protobuf message")))?;
    message.to_model().at(field)
}

pub(crate) fn list<P, M>(values: Vec<P>, field: &str) -> Result<Vec<M>>
where
    P: ToModel<M>,
{
    // Collected through `Result`, a list would allocate at least four values, and most have one.
    let mut converted = Vec::with_capacity(values.len());
    for (position, value) in values.into_iter().enumerate() {
        converted.push(value.to_model().map_err(|error| error.within(&format!("{field}[{position}]")))?);
    }
    Ok(converted)
}

pub(crate) fn shared_list<P, M>(values: Vec<P>, field: &str) -> Result<Vec<Arc<M>>>
where
    P: ToModel<M>,
{
    let convert = |(position, value): (usize, P)| {
        value.to_model().map(Arc::new).map_err(|error| error.within(&format!("{field}[{position}]")))
    };
    values.into_iter().enumerate().map(convert).collect()
}

pub(crate) fn map<P, M>(values: BTreeMap<String, P>, field: &str) -> Result<BTreeMap<String, M>>
where
    P: ToModel<M>,
{
    let convert = |(key, value): (String, P)| match value.to_model() {
        Ok(value) => Ok((key, value)),
        Err(error) => Err(error.within(&format!("{field}[{key:?}]"))),
    };
    values.into_iter().map(convert).try_collect_map()
}

/// Converts an enum field, which protobuf represents as a number.
pub(crate) fn enumeration<P, M>(number: i32, field: &str) -> Result<M>
where
    P: TryFrom<i32> + ToModel<M>,
{
    let unknown = || ConvertError::new(field, ConvertErrorKind::UnknownEnum(number));
    P::try_from(number).map_err(|_| unknown())?.to_model().map_err(|_| unknown())
}

pub(crate) fn number<T: TryFrom<u64>>(value: impl Into<u64>, field: &str) -> Result<T> {
    let value = value.into();
    T::try_from(value).map_err(|_| ConvertError::new(field, ConvertErrorKind::OutOfRange(value)))
}

pub(crate) fn all<M: ToPb<P>, P>(values: &[M]) -> Vec<P> {
    values.iter().map(ToPb::to_pb).collect()
}

pub(crate) fn all_by_name<M: ToPb<P>, P>(values: &BTreeMap<String, M>) -> BTreeMap<String, P> {
    values.iter().map(|(name, value)| (name.clone(), value.to_pb())).collect_map()
}
