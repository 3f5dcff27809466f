//! [`Profile`], which selects the default, IETF or Stripe conventions.
//!
//! The profile only names a choice. [`syntax`](super::syntax) applies it to keys, and the layer to its rejections.

use std::{error::Error, fmt, str::FromStr};

/// A set of API conventions for the syntax of keys and the format of rejections.
///
/// ```
/// # #[cfg(feature = "memory")] {
/// use tower_idempotency::{IdempotencyLayer, MemoryStore, Profile};
///
/// let layer = IdempotencyLayer::new(MemoryStore::new()).profile(Profile::Ietf);
/// # let _ = layer;
/// # }
/// ```
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum Profile {
    /// Reusing a key for a different request gets 400. Keys can be bare or quoted.
    #[default]
    Default,
    /// Uses the key syntax of the IETF draft "The Idempotency-Key HTTP Header Field", so keys must be in double quotes.
    /// Reusing a key for a different request gets 422. The layer [departs from some of the draft's
    /// recommendations](crate::guide::behaviour#profiles).
    Ietf,
    /// Stripe's conventions, for clients such as Stripe's own libraries. This profile is like the default, except that:
    ///
    /// * Each problem document also carries Stripe's `error` object. Its type is `idempotency_error` for a mismatch,
    ///   and its code is `idempotency_key_in_use` while the first request runs.
    /// * Each rejection says in `Stripe-Should-Retry` whether a retry can succeed.
    /// * A bare key can contain any printable ASCII character, such as a space or a comma.
    Stripe,
}

/// Writes the name: `default`, `ietf` or `stripe`.
impl fmt::Display for Profile {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Default => "default",
            Self::Ietf => "ietf",
            Self::Stripe => "stripe",
        })
    }
}

/// Reads the name: `default`, `ietf` or `stripe`.
impl FromStr for Profile {
    type Err = UnknownProfile;

    fn from_str(name: &str) -> Result<Self, UnknownProfile> {
        [Self::Default, Self::Ietf, Self::Stripe]
            .into_iter()
            .find(|profile| profile.to_string() == name)
            .ok_or(UnknownProfile(()))
    }
}

/// The error returned when a string is not the name of a [`Profile`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct UnknownProfile(());

impl fmt::Display for UnknownProfile {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("unknown profile; expected `default`, `ietf` or `stripe`")
    }
}

impl Error for UnknownProfile {}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_profile_is_read_by_the_name_it_is_written_by() {
        for profile in [Profile::Default, Profile::Ietf, Profile::Stripe] {
            assert_eq!(profile.to_string().parse(), Ok(profile));
        }
        assert!("IETF".parse::<Profile>().unwrap_err().to_string().contains("`ietf`"));
    }
}
