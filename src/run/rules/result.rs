//! Serializes a result as JSON, and verifies that a later attempt reads back the same value.

use std::{
    any::type_name,
    cell::Cell,
    hash::{DefaultHasher, Hash, Hasher},
};

use serde_core::{Serialize, Serializer, de::DeserializeOwned, ser};
use serde_json::Error;

/// The outcome of a result's round trip through JSON.
#[derive(Debug)]
pub(crate) enum Encoded {
    Intact(String),
    /// Its own type does not accept this JSON. A corrected type may.
    Unreadable(String, Error),
    /// This JSON deserializes to a different value, such as `None` for `Some(())`.
    Changed(String),
    Unwritable,
}

impl Encoded {
    pub(crate) fn of<T: Serialize + DeserializeOwned>(result: &T) -> Self {
        let Ok(json) = serde_json::to_string(result) else { return Self::Unwritable };
        match serde_json::from_str::<T>(&json) {
            Ok(read) if checksum(&read).ok() == checksum(result).ok() => Self::Intact(json),
            Ok(_) => Self::Changed(json),
            Err(error) => Self::Unreadable(json, error),
        }
    }
}

/// A result of any type, as non-generic code sees it.
pub(in crate::run) trait Value {
    fn encode(&self) -> Encoded;

    /// Returns whether it is the `Err` of a `Result`. Only serde can tell that for a value of any type.
    // A separate method for business errors would leave a trap, because `commit` would then commit `Ok(Err(SoldOut))`.
    fn is_refusal(&self) -> bool;
}

impl<T: Serialize + DeserializeOwned> Value for T {
    fn encode(&self) -> Encoded {
        Encoded::of(self)
    }

    fn is_refusal(&self) -> bool {
        let is_err = Cell::new(false);
        let _ = self.serialize(Checksum(0, Some(&is_err)));
        is_err.get()
    }
}

/// The type of a result, as non-generic code sees it.
#[derive(Clone, Copy)]
pub(in crate::run) struct ResultType {
    pub(in crate::run) name: &'static str,
    /// Fails unless the JSON is a value of this type.
    pub(in crate::run) check: fn(&str) -> Result<(), Error>,
}

impl ResultType {
    pub(in crate::run) fn of<T: DeserializeOwned>() -> Self {
        Self { name: type_name::<T>(), check: |json| serde_json::from_str::<T>(json).map(drop) }
    }
}

/// Stands in for `PartialEq`, which results need not have. It ignores the order of elements, because two equal hash
/// sets differ in it.
fn checksum<T: Serialize + ?Sized>(value: &T) -> Result<u64, Error> {
    value.serialize(Checksum(0, None))
}

fn hash(value: impl Hash) -> u64 {
    let mut hasher = DefaultHasher::new();
    value.hash(&mut hasher);
    hasher.finish()
}

/// The sum of the parts of a value so far. The flag is set if the value itself, and not a part of it, is an `Err`.
struct Checksum<'a>(u64, Option<&'a Cell<bool>>);

impl Checksum<'_> {
    fn add<T: Serialize + ?Sized>(&mut self, label: impl Hash, part: &T) -> Result<(), Error> {
        self.0 = self.0.wrapping_add(hash((label, checksum(part)?)));
        Ok(())
    }
}

/// Scalars count by their text, because `serde_json::Value` reads a number back with another width.
macro_rules! scalars {
    ($($method:ident($type:ty)),*) => {$(
        fn $method(self, value: $type) -> Result<u64, Error> {
            Ok(hash(value.to_string()))
        }
    )*};
}

impl Serializer for Checksum<'_> {
    type Ok = u64;
    type Error = Error;
    type SerializeSeq = Self;
    type SerializeTuple = Self;
    type SerializeTupleStruct = Self;
    type SerializeTupleVariant = Self;
    type SerializeMap = Self;
    type SerializeStruct = Self;
    type SerializeStructVariant = Self;

    scalars!(serialize_i8(i8), serialize_i16(i16), serialize_i32(i32), serialize_i64(i64), serialize_i128(i128));
    scalars!(serialize_u8(u8), serialize_u16(u16), serialize_u32(u32), serialize_u64(u64), serialize_u128(u128));
    scalars!(serialize_bool(bool), serialize_f32(f32), serialize_f64(f64), serialize_char(char), serialize_str(&str));

    fn serialize_bytes(self, bytes: &[u8]) -> Result<u64, Error> {
        Ok(hash(bytes))
    }

    fn serialize_none(self) -> Result<u64, Error> {
        Ok(0)
    }

    fn serialize_some<T: Serialize + ?Sized>(self, value: &T) -> Result<u64, Error> {
        Ok(hash(checksum(value)?))
    }

    fn serialize_unit(self) -> Result<u64, Error> {
        Ok(1)
    }

    fn serialize_unit_struct(self, name: &str) -> Result<u64, Error> {
        Ok(hash(name))
    }

    fn serialize_unit_variant(self, _: &str, _: u32, variant: &str) -> Result<u64, Error> {
        Ok(hash(variant))
    }

    fn serialize_newtype_struct<T: Serialize + ?Sized>(self, name: &str, value: &T) -> Result<u64, Error> {
        Ok(hash((name, checksum(value)?)))
    }

    fn serialize_newtype_variant<T: Serialize + ?Sized>(
        self,
        name: &str,
        _: u32,
        variant: &str,
        value: &T,
    ) -> Result<u64, Error> {
        self.1.inspect(|is_err| is_err.set((name, variant) == ("Result", "Err")));
        Ok(hash((variant, checksum(value)?)))
    }

    fn serialize_seq(self, _: Option<usize>) -> Result<Self, Error> {
        Ok(self)
    }

    fn serialize_tuple(self, _: usize) -> Result<Self, Error> {
        Ok(self)
    }

    fn serialize_tuple_struct(self, name: &str, _: usize) -> Result<Self, Error> {
        Ok(Self(hash(name), None))
    }

    fn serialize_tuple_variant(self, _: &str, _: u32, variant: &str, _: usize) -> Result<Self, Error> {
        Ok(Self(hash(variant), None))
    }

    fn serialize_map(self, _: Option<usize>) -> Result<Self, Error> {
        Ok(self)
    }

    fn serialize_struct(self, name: &str, _: usize) -> Result<Self, Error> {
        Ok(Self(hash(name), None))
    }

    fn serialize_struct_variant(self, _: &str, _: u32, variant: &str, _: usize) -> Result<Self, Error> {
        Ok(Self(hash(variant), None))
    }
}

macro_rules! compound {
    ($name:ident: $($method:ident($($field:ident)?)),*) => {
        impl ser::$name for Checksum<'_> {
            type Ok = u64;
            type Error = Error;

            $(fn $method<T: Serialize + ?Sized>(&mut self, $($field: &str,)? part: &T) -> Result<(), Error> {
                self.add(($($field,)?), part)
            })*

            fn end(self) -> Result<u64, Error> {
                Ok(self.0)
            }
        }
    };
}

compound!(SerializeSeq: serialize_element());
compound!(SerializeTuple: serialize_element());
compound!(SerializeTupleStruct: serialize_field());
compound!(SerializeTupleVariant: serialize_field());
compound!(SerializeMap: serialize_key(), serialize_value());
compound!(SerializeStruct: serialize_field(field));
compound!(SerializeStructVariant: serialize_field(field));
