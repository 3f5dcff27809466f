//! The profiles, and their names.

use std::{error::Error, fmt, str::FromStr};

/// The conventions for keys and for the layer's own responses.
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
    /// A key sent with different content gets 400. Keys can be bare or quoted.
    #[default]
    Default,
    /// The IETF draft "The Idempotency-Key HTTP Header Field". A key sent with different content gets 422, and keys
    /// must be in double quotes (a String of RFC 9651).
    Ietf,
    /// Stripe's conventions, for clients such as Stripe's own libraries. This profile is like the default, except that:
    ///
    /// * Each problem document also carries Stripe's `error` object. Its type is `idempotency_error` for a mismatch,
    ///   and its code is `idempotency_key_in_use` while the first request runs.
    /// * Each rejection says in `Stripe-Should-Retry` whether a retry with the same key can succeed later. Without this
    ///   header, Stripe's libraries retry every 409 and every 5xx.
    /// * A bare key can contain any printable ASCII character, such as a space or a comma. So if a proxy joins two keys
    ///   into one line, `a, b`, they count as one key and are not refused.
    /// * Parameters after a quoted key are not checked. If they contain a comma, the whole line is the key.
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

/// The error of parsing a [`Profile`]: there is none with this name.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct UnknownProfile(());

impl fmt::Display for UnknownProfile {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a profile is `default`, `ietf` or `stripe`")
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
