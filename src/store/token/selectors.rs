//! The mark in a fencing token that tells requests for different tenants, positions or modes apart.
//!
//! A [selector](../../../ARCHITECTURE.md#glossary) is a header such as `X-Tenant-Id` or `Dry-Run`. Requests that differ
//! only in their selectors have the same fingerprint, which cannot cover more because step keys depend on it. So the
//! layer puts a [`SelectorMark`] into the token of its claim, and a retry with a different mark is a mismatch.
//!
//! The mark is stored data, and fills the token's last seven bytes: a label of three bytes, then two for the tenant,
//! and two for the other selectors.

use crate::fingerprint::Fingerprint;

/// Shows that a token has the mark. One in 16 million tokens of versions up to 0.4.0 has these bytes by chance.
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
        // A tenant that only one request names does not count, because the first request may have created it, or the
        // retry may have passed another gateway.
        let both_name_a_tenant = self.tenant != ABSENT && other.tenant != ABSENT;
        if both_name_a_tenant && self.tenant != other.tenant {
            return Some(SelectorKind::Tenant);
        }
        if self.action != other.action {
            return Some(SelectorKind::Action);
        }
        None
    }

    /// Returns the mark for a retry that continues a record with the mark `previous`.
    ///
    /// If the retry names no tenant, the record keeps its own. Otherwise any tenant could continue it afterwards.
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
