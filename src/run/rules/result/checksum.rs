//! A checksum of any serializable value, for comparing two values that need not implement `PartialEq`.
//!
//! The parent module compares a value with its copy that was read back from JSON. Comparing their JSON would not do,
//! because `Some(())` and `None` are both written as `null`. So [`Checksum`] is a serde serializer that hashes what
//! serde tells it: a scalar by its text, and a compound value as the sum of the hashes of its parts.
//!
//! Checksums are never stored, so the way in which they are computed may change.

use std::{
    cell::Cell,
    hash::{DefaultHasher, Hash, Hasher},
};

use serde_core::{Serialize, Serializer, ser};
use serde_json::Error;

/// Returns a number that is the same for equal values.
///
/// The checksum ignores the order of elements, because two equal hash sets can differ in their order.
pub(super) fn checksum<T: Serialize + ?Sized>(value: &T) -> Result<u64, Error> {
    value.serialize(Checksum::starting_at(0))
}

fn hash(value: impl Hash) -> u64 {
    let mut hasher = DefaultHasher::new();
    value.hash(&mut hasher);
    hasher.finish()
}

/// A serializer whose output is the [`checksum`] of a value.
pub(super) struct Checksum<'a> {
    /// The sum of the hashes of a compound value's parts so far. Addition makes their order irrelevant.
    pub(super) sum: u64,
    /// Where to report whether the value itself, and not one of its parts, is the `Err` of a `Result`.
    pub(super) is_err: Option<&'a Cell<bool>>,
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

/// Implements the methods for scalars.
///
/// They hash the value's text, so that `1_u8` and `1_u64` are equal. `serde_json::Value` reads a number back with
/// another width, which must not count as a change.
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
///
/// `method()` stands for a method that gets only the part, and `method(field)` for one that also gets a field's name.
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
