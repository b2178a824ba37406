//! How the field of a record treats a value that is missing, null or of another type.

use bson::Bson;
use serde::{
    Deserialize, Deserializer, Serialize, Serializer,
    de::{DeserializeOwned, Error},
};

/// An optional field for which null differs from absence. Skip it if it
/// [is absent](Self::is_absent).
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub(crate) enum Nullable<T> {
    #[default]
    Absent,
    Null,
    Value(T),
}

impl<T> Nullable<T> {
    pub(crate) fn is_absent(&self) -> bool {
        matches!(self, Self::Absent)
    }

    pub(crate) fn get(&self) -> Option<&T> {
        match self {
            Self::Value(value) => Some(value),
            Self::Absent | Self::Null => None,
        }
    }

    pub(crate) fn get_mut(&mut self) -> Option<&mut T> {
        match self {
            Self::Value(value) => Some(value),
            Self::Absent | Self::Null => None,
        }
    }

    pub(crate) fn or_null(value: Option<T>) -> Self {
        value.map_or(Self::Null, Self::Value)
    }

    pub(crate) fn or_absent(value: Option<T>) -> Self {
        value.map_or(Self::Absent, Self::Value)
    }
}

impl<T: Serialize> Serialize for Nullable<T> {
    fn serialize<S: Serializer>(&self, output: S) -> Result<S::Ok, S::Error> {
        self.get().serialize(output)
    }
}

impl<'de, T: Deserialize<'de>> Deserialize<'de> for Nullable<T> {
    fn deserialize<D: Deserializer<'de>>(input: D) -> Result<Self, D::Error> {
        Option::deserialize(input).map(Self::or_null)
    }
}

/// Reads a value that does not decode as if it were null.
pub(super) fn lenient<'de, D: Deserializer<'de>, T: DeserializeOwned>(
    input: D,
) -> Result<T, D::Error> {
    bson::deserialize_from_bson(Bson::deserialize(input)?)
        .or_else(|_| bson::deserialize_from_bson(Bson::Null))
        .map_err(Error::custom)
}

/// Like [`lenient`], but also ignores a 32-bit integer.
pub(super) fn lenient_int64<'de, D: Deserializer<'de>>(input: D) -> Result<Option<i64>, D::Error> {
    Ok(Bson::deserialize(input)?.as_i64())
}

/// Makes `None` stand only for a missing field. A null is an error, unless `T` can hold it.
pub(super) fn present<'de, D: Deserializer<'de>, T: Deserialize<'de>>(
    input: D,
) -> Result<Option<T>, D::Error> {
    T::deserialize(input).map(Some)
}

pub(super) fn is_default<T: Default + PartialEq>(value: &T) -> bool {
    *value == T::default()
}
