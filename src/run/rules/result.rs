//! Writes a result as JSON for a later retry, and checks that the retry would read the same value back.
//!
//! Suppose that a step or a job returns `Some(())`, which JSON writes as `null`. A retry would read that as `None`, and
//! could take another path than the first attempt did. [`Encoded::of`] detects this at once, by reading the JSON back.
//! Results need not implement `PartialEq`, so it compares the two values by a [`checksum()`].
//!
//! [`Value`] and [`ResultType`] hide the result's type, so that the engine is not compiled again for each type.

mod checksum;

use std::{any::type_name, cell::Cell};

use serde_core::{Serialize, de::DeserializeOwned};
use serde_json::Error;

use self::checksum::{Checksum, checksum};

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

    /// Returns whether the value is itself the `Err` of a `Result`, such as the `Err(SoldOut)` in `Ok(Err(SoldOut))`.
    ///
    /// `Attempt::commit` rolls its transaction back after such a *business error*. The check has to work for any type.
    /// If these results needed a separate method, a user who called `commit` instead would commit a sold-out order.
    fn is_business_error(&self) -> bool;
}

impl<T: Serialize + DeserializeOwned> Value for T {
    fn encode(&self) -> Encoded {
        Encoded::of(self)
    }

    fn is_business_error(&self) -> bool {
        // Generic code cannot ask whether `T` is a `Result`, but a serializer is told the names of the enum and the
        // variant. `Checksum` reports those in `is_err`. The checksum itself is not needed.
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
