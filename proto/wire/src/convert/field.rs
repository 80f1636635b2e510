//! How a field of the model is stored in a field of a message. The two types decide, so [`super::message`] needs only
//! the fields' names.

use super::scalar::UuidType;
use super::{Result, ToModel, ToPb, digest, ip, number, present, to_ip, to_uuid, uuid};
use model::{Epoch, Generation, Index, JobId, Percent, ServerId, Timestamp};
use ordered::CollectMap;
use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr};
use std::num::NonZeroU32;
use std::sync::Arc;

/// A value that is stored as `P`. Errors have a path that starts at the value.
///
/// The compiler infers `Rule`. It only keeps the generic implementations from overlapping.
pub(crate) trait Field<P, Rule = Scalar>: Sized {
    fn to_field(&self) -> P;

    fn from_field(stored: P) -> Result<Self>;

    /// Types that are stored as they are replace this and the next two, so that their collections are not rebuilt.
    fn from_list(stored: Vec<P>) -> Result<Vec<Self>> {
        // Collected through `Result`, a list would allocate at least four values, and most have one.
        let mut values = Vec::with_capacity(stored.len());
        for (position, value) in stored.into_iter().enumerate() {
            values.push(Self::from_field(value).map_err(|error| error.within_item(&position))?);
        }
        Ok(values)
    }

    fn from_map(stored: BTreeMap<String, P>) -> Result<BTreeMap<String, Self>> {
        let convert = |(key, value): (String, P)| match Self::from_field(value) {
            Ok(value) => Ok((key, value)),
            Err(error) => Err(error.within_item(&key)),
        };
        stored.into_iter().map(convert).try_collect_map()
    }

    fn to_map(values: &BTreeMap<String, Self>) -> BTreeMap<String, P> {
        values.iter().map(|(key, value)| (key.clone(), value.to_field())).collect_map()
    }
}

pub(crate) enum Scalar {}
pub(crate) enum Id {}
pub(crate) enum Message {}
/// In protobuf every nested message is optional. Where the model's is not, its absence is an error.
/// That includes a `Duration`. Stored data lacks a new field, so that must be an `Option` or use [`omit_default`].
pub(crate) enum RequiredMessage {}
/// A collection or pointer, whose content follows `Rule`.
pub(crate) struct Container<Rule>(Rule);

/// For `NAME with omit_default`: a message that is left out while it has its default value.
pub(crate) mod omit_default {
    use super::{Field, Result};

    pub fn to_field<M: Field<P, Rule> + Default + PartialEq, P, Rule>(value: &M) -> Option<P> {
        (*value != M::default()).then(|| value.to_field())
    }

    pub fn from_field<M: Field<P, Rule> + Default, P, Rule>(stored: Option<P>) -> Result<M> {
        stored.map_or_else(|| Ok(M::default()), M::from_field)
    }
}

impl<M: ToPb<P>, P: ToModel<M>> Field<P, Message> for M {
    fn to_field(&self) -> P {
        self.to_pb()
    }

    fn from_field(stored: P) -> Result<M> {
        stored.to_model()
    }
}

impl<M: ToPb<P>, P: ToModel<M>> Field<Option<P>, RequiredMessage> for M {
    fn to_field(&self) -> Option<P> {
        Some(self.to_pb())
    }

    fn from_field(stored: Option<P>) -> Result<M> {
        present(stored, "")?.to_model()
    }
}

impl<M: UuidType> Field<Vec<u8>, Id> for M {
    fn to_field(&self) -> Vec<u8> {
        to_uuid(self.as_uuid())
    }

    fn from_field(stored: Vec<u8>) -> Result<M> {
        uuid(&stored, "")
    }
}

/// Each line has the model's type and the stored one, and the conversions between them.
macro_rules! containers {
    ($($model:ty as $pb:ty $(where M: $bound:ident)? => |$value:ident| $to:expr, |$stored:ident| $from:expr;)+) => {
        $(impl<M: Field<P, Rule> $(+ $bound)?, P, Rule> Field<$pb, Container<Rule>> for $model {
            fn to_field(&self) -> $pb {
                let $value = self;
                $to
            }

            fn from_field($stored: $pb) -> Result<Self> {
                $from
            }
        })+
    };
}

containers! {
    Box<M> as P => |value| M::to_field(value), |stored| M::from_field(stored).map(Box::new);
    Arc<M> as P => |value| M::to_field(value), |stored| M::from_field(stored).map(Arc::new);
    Option<M> as Option<P> => |value| value.as_ref().map(M::to_field), |stored| stored.map(M::from_field).transpose();
    Vec<M> as Vec<P> => |values| values.iter().map(M::to_field).collect(), |stored| M::from_list(stored);
    BTreeMap<String, M> as BTreeMap<String, P> => |values| M::to_map(values), |stored| M::from_map(stored);
    BTreeSet<M> as Vec<P> where M: Ord =>
        |values| values.iter().map(M::to_field).collect(), |stored| M::from_list(stored).map(BTreeSet::from_iter);
}

/// Like `containers`.
macro_rules! scalars {
    ($($model:ty as $pb:ty => |$value:ident| $to:expr, |$stored:ident| $from:expr;)+) => {
        $(impl Field<$pb> for $model {
            fn to_field(&self) -> $pb {
                let $value = self;
                $to
            }

            fn from_field($stored: $pb) -> Result<Self> {
                $from
            }
        })+
    };
}

scalars! {
    u8 as u32 => |value| u32::from(*value), |stored| number(stored, "");
    u16 as u32 => |value| u32::from(*value), |stored| number(stored, "");
    Option<NonZeroU32> as u32 => |value| value.map_or(0, NonZeroU32::get), |stored| Ok(NonZeroU32::new(stored));
    Percent as u32 => |value| value.hundredths, |hundredths| Ok(Percent { hundredths });
    Epoch as u64 => |value| value.0, |stored| Ok(Epoch(stored));
    Generation as u64 => |value| value.0, |stored| Ok(Generation(stored));
    Index as u64 => |value| value.0, |stored| Ok(Index(stored));
    ServerId as u64 => |value| value.0, |stored| Ok(ServerId(stored));
    Timestamp as u64 => |value| value.0, |stored| Ok(Timestamp(stored));
    JobId as String => |value| value.to_text(), |stored| Ok(JobId::from_text(stored));
    IpAddr as Vec<u8> => |value| to_ip(*value), |stored| ip(&stored, "");
    Ipv4Addr as u32 => |value| value.to_bits(), |stored| Ok(Ipv4Addr::from_bits(stored));
    [u8; 32] as Vec<u8> => |value| value.to_vec(), |stored| digest(&stored, "");
}

macro_rules! stored_as_they_are {
    ($($plain:ty),+) => {
        $(impl Field<$plain> for $plain {
            fn to_field(&self) -> Self {
                Self::clone(self)
            }

            fn from_field(stored: Self) -> Result<Self> {
                Ok(stored)
            }

            fn from_list(stored: Vec<Self>) -> Result<Vec<Self>> {
                Ok(stored)
            }

            fn from_map(stored: BTreeMap<String, Self>) -> Result<BTreeMap<String, Self>> {
                Ok(stored)
            }

            fn to_map(values: &BTreeMap<String, Self>) -> BTreeMap<String, Self> {
                values.clone()
            }
        })+
    };
}

stored_as_they_are!(bool, u32, u64, i32, i64, f64, String, Vec<u8>);
