//! Generates both directions of a conversion from one list of names. The compiler refuses a list that lacks a field of
//! either side.

/// Converts between a struct of the model and a message. [`Field`](super::field::Field) says how each type is stored.
///
/// ```text
/// message! {
///     Port = pb::Port {
///         label,                        the same name on both sides
///         number as value,              the message has another name
///         limits with omit_default,     left out while it has its default value
///     }
///     to_pb(port) { kind: … }           optional: the fields that need code
///     to_model(stored) { is_udp: … }
/// }
/// ```
macro_rules! message {
    (
        $model:ty = $pb:ty { $($field:ident $(as $stored_name:ident)? $(with $with:ident)?),* $(,)? }
        $(
            to_pb($value:ident) { $($pb_field:ident: $to_pb:expr),* $(,)? }
            to_model($stored:ident) { $($model_field:ident: $to_model:expr),* $(,)? }
        )?
    ) => {
        // Fills in the defaults: of the names in each pair of brackets, the next step takes the first.
        $crate::convert::message! {
            @named $model = $pb { $($field [$($stored_name)? $field] [$($with)? Field])* }
            [$($value)? value] { $($($pb_field: $to_pb,)*)? }
            [$($stored)? stored] { $($($model_field: $to_model,)*)? }
        }
    };
    (
        @named $model:ty = $pb:ty { $($field:ident [$name:ident $($_name:ident)?] [$with:ident $($_with:ident)?])* }
        [$value:ident $($_value:ident)?] { $($to_pb:tt)* }
        [$stored:ident $($_stored:ident)?] { $($to_model:tt)* }
    ) => {
        impl $crate::convert::ToPb<$pb> for $model {
            fn to_pb(&self) -> $pb {
                // A type that was passed to a macro cannot begin a struct expression, but its alias can.
                type Message = $pb;
                let $value = self;
                Message { $($to_pb)* $($name: $crate::convert::field::$with::to_field(&$value.$field),)* }
            }
        }

        impl $crate::convert::ToModel<$model> for $pb {
            fn to_model(self) -> $crate::convert::Result<$model> {
                type Model = $model;
                let $stored = self;
                Ok(Model {
                    $($to_model)*
                    $($field: $crate::convert::field::$with::from_field($stored.$name)
                        .map_err(|error| error.within(stringify!($name)))?,)*
                })
            }
        }
    };
}
pub(crate) use message;

/// Converts between an enum of the model and a `oneof` whose variants have the same names.
///
/// - `values`: variants with one value on both sides.
/// - `messages`: variants with named fields, each stored as the message of the variant's name.
/// - `to_pb` and `to_model`: the match arms of the other variants.
macro_rules! oneof {
    (
        $model:ident = $pb:ident
        values { $($value_variant:ident),* $(,)? }
        messages { $($variant:ident { $($field:ident),* }),* $(,)? }
        to_pb { $($to_pb:tt)* }
        to_model { $($to_model:tt)* }
    ) => {
        impl $crate::convert::ToPb<$pb> for $model {
            fn to_pb(&self) -> $pb {
                use $crate::convert::field::Field;
                match self {
                    $($model::$value_variant(value) => $pb::$value_variant(Field::to_field(value)),)*
                    $($model::$variant { $($field),* } => {
                        $pb::$variant($crate::pb::$variant { $($field: Field::to_field($field)),* })
                    })*
                    $($to_pb)*
                }
            }
        }

        impl $crate::convert::ToModel<$model> for $pb {
            fn to_model(self) -> $crate::convert::Result<$model> {
                use $crate::convert::field::Field;
                Ok(match self {
                    $($pb::$value_variant(stored) => $model::$value_variant(Field::from_field(stored)?),)*
                    $($pb::$variant(stored) => $model::$variant {
                        $($field: Field::from_field(stored.$field).map_err(|error| error.within(stringify!($field)))?),*
                    },)*
                    $($to_model)*
                })
            }
        }
    };
}
pub(crate) use oneof;

/// Defines the conversions between a model enum and its protobuf counterpart.
macro_rules! enum_pairs {
    ($model:ty, $pb:ty, $($variant:ident),+ $(,)?) => {
        impl $crate::convert::ToPb<$pb> for $model {
            fn to_pb(&self) -> $pb {
                match self {
                    $(Self::$variant => <$pb>::$variant,)+
                }
            }
        }

        impl $crate::convert::ToModel<$model> for $pb {
            fn to_model(self) -> $crate::convert::Result<$model> {
                match self {
                    $(Self::$variant => Ok(<$model>::$variant),)+
                    Self::Unspecified => {
                        Err($crate::convert::ConvertError::new("", $crate::convert::ConvertErrorKind::UnknownEnum(0)))
                    }
                }
            }
        }

        $crate::convert::enum_field!($model, $pb);
    };
}
pub(crate) use enum_pairs;

/// Stores an enum that has both conversions as its number.
macro_rules! enum_field {
    ($model:ty, $pb:ty) => {
        impl $crate::convert::field::Field<i32> for $model {
            fn to_field(&self) -> i32 {
                $crate::convert::ToPb::<$pb>::to_pb(self).into()
            }

            fn from_field(stored: i32) -> $crate::convert::Result<Self> {
                $crate::convert::enumeration::<$pb, _>(stored, "")
            }
        }
    };
}
pub(crate) use enum_field;
