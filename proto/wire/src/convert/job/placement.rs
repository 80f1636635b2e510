//! Conversions of constraints, affinities, spreads, devices and dependencies.

use crate::convert::{ConvertError, ConvertErrorKind};
use crate::convert::{Result, ToModel, ToPb, enum_pairs, enumeration, message, number};
use crate::pb;
use model::{Affinity, Constraint, Dependency, DeviceRequest, Operator, Spread};
use ordered::CollectMap;

message! { Constraint = pb::Constraint { attribute, operator, value } }

impl ToPb<pb::Affinity> for Affinity {
    fn to_pb(&self) -> pb::Affinity {
        pb::Affinity {
            attribute: self.attribute.clone(),
            operator: self.operator.to_pb().into(),
            value: self.value.clone(),
            weight: i32::from(self.weight),
        }
    }
}

impl ToModel<Affinity> for pb::Affinity {
    fn to_model(self) -> Result<Affinity> {
        let out_of_range = |_| ConvertError::new("weight", ConvertErrorKind::Invalid("expected -100 to 100"));
        Ok(Affinity {
            attribute: self.attribute,
            operator: enumeration::<pb::Operator, _>(self.operator, "operator")?,
            value: self.value,
            weight: i8::try_from(self.weight).map_err(out_of_range)?,
        })
    }
}

impl ToPb<pb::Spread> for Spread {
    fn to_pb(&self) -> pb::Spread {
        pb::Spread {
            attribute: self.attribute.clone(),
            weight: u32::from(self.weight),
            targets: self.targets.iter().map(|(value, percent)| (value.clone(), u32::from(*percent))).collect_map(),
        }
    }
}

impl ToModel<Spread> for pb::Spread {
    fn to_model(self) -> Result<Spread> {
        let target = |(value, percent): (String, u32)| Ok((value, number(percent, "targets")?));
        Ok(Spread {
            attribute: self.attribute,
            weight: number(self.weight, "weight")?,
            targets: self.targets.into_iter().map(target).try_collect_map()?,
        })
    }
}

message! { DeviceRequest = pb::DeviceRequest { name, count, constraints, affinities } }

message! { Dependency = pb::Dependency { job, group } }

enum_pairs!(
    Operator,
    pb::Operator,
    Equal,
    NotEqual,
    Less,
    LessOrEqual,
    Greater,
    GreaterOrEqual,
    Regexp,
    Version,
    Semver,
    SetContains,
    SetContainsAny,
    IsSet,
    IsNotSet,
    DistinctHosts,
    DistinctProperty,
);
