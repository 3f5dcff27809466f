//! Tells apart two requests that differ only in a header such as `X-Tenant-Id` or `Dry-Run`.
//!
//! Suppose that a client sends a payment with `Dry-Run: true`, and then the real payment with the same idempotency key.
//! The second request must not get the first one's response. Such headers, which say for whom, where or in which mode a
//! request acts, are *selectors*.
//!
//! A reused key is normally detected by the request's stored hash, its *fingerprint*. But the idempotency keys that a
//! handler sends to other services are derived from that hash. If a new release added selectors to it, those keys would
//! change, and a retry could charge twice. So a short digest of the selectors, the [`SelectorMark`], is stored in the
//! last seven bytes of the random token that identifies a record's owner:
//!
//! ```text
//! | LABEL: 3 bytes | tenant: 2 bytes | action: 2 bytes |
//! ```
//!
//! Existing records have this layout, so it must not change.

use crate::fingerprint::Fingerprint;

/// Tells a mark from random bytes. Releases up to 0.4.0 wrote no marks, and one in 16 million of their tokens has these
/// bytes by chance.
const LABEL: [u8; 3] = [0x5e, 0x1e, 0xc7];

/// The short digest of a request that has no selector of a kind.
const ABSENT: u16 = 0;

/// What a selector says about its request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum SelectorKind {
    /// For whom the request acts.
    Tenant,
    /// Where or in which mode the request acts.
    Action,
}

/// The digest of a request's selectors of each kind, if it has any.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct Selectors {
    pub(crate) tenant: Option<Fingerprint>,
    pub(crate) action: Option<Fingerprint>,
}

/// The first 16 bits of each digest of a request's [`Selectors`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct SelectorMark {
    tenant: u16,
    action: u16,
}

impl SelectorMark {
    /// The number of bytes that the mark takes.
    pub(super) const LEN: usize = 7;

    /// Returns the mark for a request with these selectors.
    pub(crate) fn of(selectors: Selectors) -> Self {
        Self { tenant: shorten(selectors.tenant), action: shorten(selectors.action) }
    }

    /// Returns the kind of selector that shows two requests to be different, if there is one.
    pub(super) fn difference(self, other: Self) -> Option<SelectorKind> {
        // A tenant that only one request names is no difference. The first request may have created that tenant, or the
        // retry may have passed a gateway that adds the header.
        let both_name_a_tenant = self.tenant != ABSENT && other.tenant != ABSENT;
        if both_name_a_tenant && self.tenant != other.tenant {
            return Some(SelectorKind::Tenant);
        }
        if self.action != other.action {
            return Some(SelectorKind::Action);
        }
        None
    }

    /// Returns the mark that a retry writes when it continues a record with the mark `previous`.
    ///
    /// If the retry names no tenant, the record keeps the one that it had. An absent tenant matches any other, so a
    /// request of any tenant could otherwise continue the record afterwards.
    pub(super) fn succeeding(self, previous: Self) -> Self {
        if self.tenant == ABSENT { Self { tenant: previous.tenant, ..self } } else { self }
    }

    /// Reads the mark from the last bytes of a token. Returns `None` if they do not start with the label.
    pub(super) fn decode(bytes: [u8; Self::LEN]) -> Option<Self> {
        let [label @ .., tenant_high, tenant_low, action_high, action_low] = bytes;
        if label != LABEL {
            return None;
        }
        Some(Self {
            tenant: u16::from_be_bytes([tenant_high, tenant_low]),
            action: u16::from_be_bytes([action_high, action_low]),
        })
    }

    /// Returns the last bytes of a token that has this mark.
    pub(crate) fn encode(self) -> [u8; Self::LEN] {
        let [tenant_high, tenant_low] = self.tenant.to_be_bytes();
        let [action_high, action_low] = self.action.to_be_bytes();
        [LABEL[0], LABEL[1], LABEL[2], tenant_high, tenant_low, action_high, action_low]
    }
}

/// Returns the first 16 bits of a digest, but never [`ABSENT`] for a digest that exists.
fn shorten(digest: Option<Fingerprint>) -> u16 {
    let Some(digest) = digest else { return ABSENT };
    let [high, low, ..] = *digest.as_bytes();
    u16::from_be_bytes([high, low]).max(ABSENT + 1)
}
