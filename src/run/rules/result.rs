//! Serializes the result of a [step](../../../ARCHITECTURE.md#glossary) or a job, and checks that it survives as JSON.
//!
//! A later attempt continues with whatever it reads back. If that differed from the original, for example `None` for
//! `Some(())`, the retry could take another path. Results need not implement `PartialEq`, so [`Encoded::of`] compares
//! the two values by a checksum, which it computes with a serde serializer.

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
    /// This JSON deserializes to the same value.
    Intact(String),
    /// The result's own type does not accept this JSON. A corrected type may.
    Unreadable(String, Error),
    /// This JSON deserializes to a different value, such as `None` for `Some(())`.
    Changed(String),
    /// The result cannot be written as JSON.
    Unwritable,
}

impl Encoded {
    /// Writes a result as JSON, and reads it back.
    pub(crate) fn of<T: Serialize + DeserializeOwned>(result: &T) -> Self {
        let Ok(json) = serde_json::to_string(result) else { return Self::Unwritable };
        match serde_json::from_str::<T>(&json) {
            Ok(read_back) if checksum(&read_back).ok() == checksum(result).ok() => Self::Intact(json),
            Ok(_) => Self::Changed(json),
            Err(error) => Self::Unreadable(json, error),
        }
    }
}

/// A result of any type, as non-generic code sees it.
pub(in crate::run) trait Value {
    fn encode(&self) -> Encoded;

    /// Returns whether the value is a business error, which means the `Err` of a `Result`. Only serde can tell that for
    /// a value of any type.
    // A separate method for business errors would leave a trap, because `commit` would then commit `Ok(Err(SoldOut))`.
    fn is_business_error(&self) -> bool;
}

impl<T: Serialize + DeserializeOwned> Value for T {
    fn encode(&self) -> Encoded {
        Encoded::of(self)
    }

    fn is_business_error(&self) -> bool {
        let is_err = Cell::new(false);
        let _ = self.serialize(Checksum { sum: 0, is_err: Some(&is_err) });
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

/// Returns a number that is the same for equal values.
///
/// The checksum ignores the order of elements, because two equal hash sets can differ in their order.
fn checksum<T: Serialize + ?Sized>(value: &T) -> Result<u64, Error> {
    value.serialize(Checksum::starting_at(0))
}

fn hash(value: impl Hash) -> u64 {
    let mut hasher = DefaultHasher::new();
    value.hash(&mut hasher);
    hasher.finish()
}

/// A serializer whose output is the [`checksum`] of a value.
struct Checksum<'a> {
    /// The sum of the hashes of a compound value's parts so far. Addition makes their order irrelevant.
    sum: u64,
    /// Where to report whether the value itself, and not one of its parts, is the `Err` of a `Result`.
    is_err: Option<&'a Cell<bool>>,
}

impl Checksum<'_> {
    fn starting_at(sum: u64) -> Self {
        Self { sum, is_err: None }
    }

    /// Adds an element, or a field with its name as the `label`.
    fn add<T: Serialize + ?Sized>(&mut self, label: impl Hash, part: &T) -> Result<(), Error> {
        self.sum = self.sum.wrapping_add(hash((label, checksum(part)?)));
        Ok(())
    }
}

/// Implements the methods for scalars. They hash the text of the value, because `serde_json::Value` reads a number back
/// with another width.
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
        if let Some(is_err) = self.is_err {
            is_err.set(name == "Result" && variant == "Err");
        }
        Ok(hash((variant, checksum(value)?)))
    }

    fn serialize_seq(self, _: Option<usize>) -> Result<Self, Error> {
        Ok(self)
    }

    fn serialize_tuple(self, _: usize) -> Result<Self, Error> {
        Ok(self)
    }

    fn serialize_tuple_struct(self, name: &str, _: usize) -> Result<Self, Error> {
        Ok(Self::starting_at(hash(name)))
    }

    fn serialize_tuple_variant(self, _: &str, _: u32, variant: &str, _: usize) -> Result<Self, Error> {
        Ok(Self::starting_at(hash(variant)))
    }

    fn serialize_map(self, _: Option<usize>) -> Result<Self, Error> {
        Ok(self)
    }

    fn serialize_struct(self, name: &str, _: usize) -> Result<Self, Error> {
        Ok(Self::starting_at(hash(name)))
    }

    fn serialize_struct_variant(self, _: &str, _: u32, variant: &str, _: usize) -> Result<Self, Error> {
        Ok(Self::starting_at(hash(variant)))
    }
}

/// Implements one of serde's traits for compound values, whose methods each add one part to the sum.
macro_rules! compound {
    ($name:ident: $($method:ident($($field:ident)?)),*) => {
        impl ser::$name for Checksum<'_> {
            type Ok = u64;
            type Error = Error;

            $(fn $method<T: Serialize + ?Sized>(&mut self, $($field: &str,)? part: &T) -> Result<(), Error> {
                self.add(($($field,)?), part)
            })*

            fn end(self) -> Result<u64, Error> {
                Ok(self.sum)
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
