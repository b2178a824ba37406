//! Builds a [`Value`] from any [`Serialize`] type. Enums are externally tagged, as in `serde_json`.

use std::{borrow::Cow, fmt::Display};

use bson::{Binary, Bson, RawBson, spec::BinarySubtype};
use serde::{
    Serialize, Serializer,
    ser::{self, Error as _},
};
use serde_json::{Error, Result};

use super::Value;

/// The name of the newtype in which [`bson::Uuid`] wraps its text.
const BSON_UUID: &str = "$__bson_private_uuid";

/// The prefix of the structs in which `serde_json` wraps JSON text.
const JSON_TEXT: &str = "$serde_json::private::";

pub(super) struct ValueSerializer;

fn scalar(value: impl Into<RawBson>) -> Result<Value> {
    Ok(Value::Scalar(value.into()))
}

fn integer(number: impl TryInto<i64> + Display + Copy) -> Result<Value> {
    let big = |_| Ok(Value::BigInteger(number.to_string()));
    number.try_into().map_or_else(big, scalar)
}

fn from_bson(value: bson::error::Result<Bson>) -> Result<Value> {
    match value.map_err(Error::custom)? {
        // The struct was not a BSON type after all.
        Bson::Document(document) => document.serialize(ValueSerializer),
        value => scalar(RawBson::try_from(value).map_err(Error::custom)?),
    }
}

fn tagged(variant: Option<&'static str>, value: Value) -> Value {
    match variant {
        Some(variant) => Value::Object(vec![(variant.into(), value)]),
        None => value,
    }
}

macro_rules! serialize_with {
    ($convert:expr => $($method:ident($type:ty)),+) => {
        $(fn $method(self, value: $type) -> Result<Value> {
            $convert(value)
        })+
    };
}

impl Serializer for ValueSerializer {
    type Ok = Value;
    type Error = Error;
    type SerializeSeq = ArrayBuilder;
    type SerializeTuple = ArrayBuilder;
    type SerializeTupleStruct = ArrayBuilder;
    type SerializeTupleVariant = ArrayBuilder;
    type SerializeMap = ObjectBuilder;
    type SerializeStruct = StructBuilder;
    type SerializeStructVariant = ObjectBuilder;

    serialize_with!(scalar =>
        serialize_bool(bool), serialize_i32(i32), serialize_f64(f64), serialize_str(&str));
    serialize_with!(|number| scalar(i32::from(number)) =>
        serialize_i8(i8), serialize_i16(i16), serialize_u8(u8), serialize_u16(u16));
    serialize_with!(integer =>
        serialize_u32(u32), serialize_i64(i64), serialize_u64(u64),
        serialize_i128(i128), serialize_u128(u128));

    /// Keeps the decimal digits. `f64::from(19.99_f32)` is 19.989999771118164.
    fn serialize_f32(self, number: f32) -> Result<Value> {
        scalar(number.to_string().parse::<f64>().map_err(Error::custom)?)
    }

    fn serialize_char(self, value: char) -> Result<Value> {
        scalar(value.to_string())
    }

    fn serialize_bytes(self, bytes: &[u8]) -> Result<Value> {
        let subtype = BinarySubtype::Generic;
        let bytes = bytes.to_vec();
        scalar(Binary { subtype, bytes })
    }

    fn serialize_none(self) -> Result<Value> {
        scalar(RawBson::Null)
    }

    fn serialize_some<T: Serialize + ?Sized>(self, value: &T) -> Result<Value> {
        value.serialize(self)
    }

    fn serialize_unit(self) -> Result<Value> {
        scalar(RawBson::Null)
    }

    fn serialize_unit_struct(self, _: &'static str) -> Result<Value> {
        scalar(RawBson::Null)
    }

    fn serialize_unit_variant(
        self,
        _: &'static str,
        _: u32,
        variant: &'static str,
    ) -> Result<Value> {
        scalar(variant)
    }

    fn serialize_newtype_struct<T: Serialize + ?Sized>(
        self,
        name: &'static str,
        value: &T,
    ) -> Result<Value> {
        if name == BSON_UUID {
            return from_bson(bson::Serializer::new().serialize_newtype_struct(name, value));
        }
        value.serialize(self)
    }

    fn serialize_newtype_variant<T: Serialize + ?Sized>(
        self,
        _: &'static str,
        _: u32,
        variant: &'static str,
        value: &T,
    ) -> Result<Value> {
        Ok(tagged(Some(variant), value.serialize(self)?))
    }

    fn serialize_seq(self, len: Option<usize>) -> Result<ArrayBuilder> {
        Ok(ArrayBuilder {
            variant: None,
            values: Vec::with_capacity(len.unwrap_or(0)),
        })
    }

    fn serialize_tuple(self, len: usize) -> Result<ArrayBuilder> {
        self.serialize_seq(Some(len))
    }

    fn serialize_tuple_struct(self, _: &'static str, len: usize) -> Result<ArrayBuilder> {
        self.serialize_seq(Some(len))
    }

    fn serialize_tuple_variant(
        self,
        _: &'static str,
        _: u32,
        variant: &'static str,
        len: usize,
    ) -> Result<ArrayBuilder> {
        Ok(ArrayBuilder {
            variant: Some(variant),
            ..self.serialize_seq(Some(len))?
        })
    }

    fn serialize_map(self, len: Option<usize>) -> Result<ObjectBuilder> {
        Ok(ObjectBuilder {
            variant: None,
            fields: Vec::with_capacity(len.unwrap_or(0)),
            key: String::new(),
        })
    }

    /// BSON types are structs with names such as `$date`, which no Rust identifier has.
    fn serialize_struct(self, name: &'static str, len: usize) -> Result<StructBuilder> {
        Ok(if name.starts_with(JSON_TEXT) {
            StructBuilder::Json(String::new())
        } else if name.starts_with('$') {
            let fields = bson::Serializer::new().serialize_struct(name, len);
            StructBuilder::Bson(fields.map_err(Error::custom)?)
        } else {
            StructBuilder::Object(self.serialize_map(Some(len))?)
        })
    }

    fn serialize_struct_variant(
        self,
        _: &'static str,
        _: u32,
        variant: &'static str,
        len: usize,
    ) -> Result<ObjectBuilder> {
        Ok(ObjectBuilder {
            variant: Some(variant),
            ..self.serialize_map(Some(len))?
        })
    }
}

pub(super) struct ArrayBuilder {
    variant: Option<&'static str>,
    values: Vec<Value>,
}

macro_rules! impl_array {
    ($($trait:ident::$method:ident),+) => {
        $(impl ser::$trait for ArrayBuilder {
            type Ok = Value;
            type Error = Error;

            fn $method<T: Serialize + ?Sized>(&mut self, value: &T) -> Result<()> {
                self.values.push(value.serialize(ValueSerializer)?);
                Ok(())
            }

            fn end(self) -> Result<Value> {
                Ok(tagged(self.variant, Value::Array(self.values)))
            }
        })+
    };
}

impl_array!(
    SerializeSeq::serialize_element,
    SerializeTuple::serialize_element,
    SerializeTupleStruct::serialize_field,
    SerializeTupleVariant::serialize_field
);

pub(super) struct ObjectBuilder {
    variant: Option<&'static str>,
    fields: Vec<(Cow<'static, str>, Value)>,
    /// The key of the map entry whose value comes next.
    key: String,
}

impl ObjectBuilder {
    fn push(&mut self, name: impl Into<Cow<'static, str>>, value: impl Serialize) -> Result<()> {
        self.fields
            .push((name.into(), value.serialize(ValueSerializer)?));
        Ok(())
    }

    fn finish(self) -> Value {
        tagged(self.variant, Value::Object(self.fields))
    }
}

impl ser::SerializeMap for ObjectBuilder {
    type Ok = Value;
    type Error = Error;

    fn serialize_key<T: Serialize + ?Sized>(&mut self, key: &T) -> Result<()> {
        self.key = match key.serialize(ValueSerializer)? {
            Value::Scalar(RawBson::String(text)) => text,
            Value::Scalar(RawBson::Null) | Value::Array(_) | Value::Object(_) => {
                return Err(Error::custom(
                    "a map key must be a string, a number or an id",
                ));
            }
            key => key
                .to_json()
                .map_err(Error::custom)?
                .trim_matches('"')
                .to_owned(),
        };
        Ok(())
    }

    fn serialize_value<T: Serialize + ?Sized>(&mut self, value: &T) -> Result<()> {
        let key = std::mem::take(&mut self.key);
        self.push(key, value)
    }

    fn end(self) -> Result<Value> {
        Ok(self.finish())
    }
}

impl ser::SerializeStructVariant for ObjectBuilder {
    type Ok = Value;
    type Error = Error;

    fn serialize_field<T: Serialize + ?Sized>(
        &mut self,
        name: &'static str,
        value: &T,
    ) -> Result<()> {
        self.push(name, value)
    }

    fn end(self) -> Result<Value> {
        Ok(self.finish())
    }
}

pub(super) enum StructBuilder {
    Object(ObjectBuilder),
    Bson(<bson::Serializer as Serializer>::SerializeStruct),
    Json(String),
}

impl ser::SerializeStruct for StructBuilder {
    type Ok = Value;
    type Error = Error;

    fn serialize_field<T: Serialize + ?Sized>(
        &mut self,
        name: &'static str,
        value: &T,
    ) -> Result<()> {
        match self {
            Self::Object(object) => object.push(name, value),
            Self::Bson(fields) => fields.serialize_field(name, value).map_err(Error::custom),
            Self::Json(text) => {
                *text = serde_json::from_value(serde_json::to_value(value)?)?;
                Ok(())
            }
        }
    }

    fn end(self) -> Result<Value> {
        match self {
            Self::Object(object) => Ok(object.finish()),
            Self::Bson(fields) => from_bson(fields.end()),
            Self::Json(text) => Ok(Value::Json(text)),
        }
    }
}
