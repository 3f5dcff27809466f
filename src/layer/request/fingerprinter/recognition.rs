//! Recognizes the retry of a request whose record has another fingerprint.
//!
//! The record may come from an older release, from stricter options, or from another encryption key. Each combination
//! of these is computed and compared. That happens only after a mismatch, so no first request pays for it.

use bytes::Bytes;
use http::{HeaderName, request::Parts};

use super::{
    Compares, Credentials, Fingerprint, Fingerprinter, Format, Hashing,
    hashing::{Whole, may_be_encoded_anew},
};
use crate::store::Record;

/// A request that has met a record with another fingerprint.
#[derive(Clone, Copy)]
pub(crate) struct Retry<'a> {
    pub(crate) head: &'a Parts,
    pub(crate) body: &'a Bytes,
    pub(crate) callers: Callers<'a>,
    /// The fingerprint of its claim. A request that has waited may have adopted it from a record that is gone.
    pub(crate) own: Fingerprint,
}

/// How a layer tells its callers apart.
#[derive(Clone, Copy)]
pub(crate) enum Callers<'a> {
    ByScope,
    ByCredentials { key_headers: &'a [HeaderName] },
}

impl Fingerprinter {
    /// Returns the fingerprint to continue with, if the record was stored for the same request.
    ///
    /// That is the stored fingerprint, because an interrupted run has sent gateways keys that depend on it. A record of
    /// 0.1.0 has had no steps, so it gets the request's own fingerprint, which tells more callers apart.
    ///
    /// `as_stored` keys a fingerprint in the same way as that of the record.
    pub(crate) fn recognize(
        &self,
        retry: Retry<'_>,
        record: &Record,
        as_stored: impl Fn(Fingerprint) -> Fingerprint,
    ) -> Option<Fingerprint> {
        let Retry { head, own, .. } = retry;
        let stored = record.fingerprint;
        let body = Whole::new(retry.body);
        let compute = |format, policy: &Self, credentials: Option<&Credentials<'_>>| {
            Hashing::new(format, policy, head, credentials).whole(policy, head, &body)
        };
        if self.compares == Compares::Nothing {
            // Two deliveries differ only if both fingerprints include their bodies.
            let constant = compute(Format::Current, self, retry.credentials(Format::Current).as_ref());
            let is_stored = [constant, constant.with_input(retry.body)].map(as_stored).contains(&stored);
            return (is_stored || own == constant).then_some(stored);
        }
        let policies = self.with_stricter();
        let mut formats =
            Format::possible_for(record.token).iter().copied().filter(|format| retry.is_affected(*format));
        let found = formats.find(|format| {
            let credentials = retry.credentials(*format);
            let mut policies = policies.iter().filter(|policy| policy.exists_in(*format));
            policies.any(|policy| as_stored(compute(*format, policy, credentials.as_ref())) == stored)
        })?;
        Some(if found == Format::V0_1_0 { own } else { stored })
    }

    /// Returns these options, and the stricter ones from which a service may have changed to them.
    fn with_stricter(&self) -> Vec<Self> {
        let mut policies = vec![self.clone()];
        if self.custom.is_none() && self.compares != Compares::Bytes {
            let raw = Self { headers: self.headers.clone(), ..Self::new().bytes() };
            policies.extend(
                (self.compares == Compares::MeaningOfBody).then(|| Self { compares: Compares::Meaning, ..raw.clone() }),
            );
            // No body is both JSON and multipart, so these two cover all four combinations.
            policies.extend([raw.clone().canonical_json().multipart(), raw]);
        }
        policies
    }

    fn exists_in(&self, format: Format) -> bool {
        format > Format::V0_1_0 || self.custom.is_some() || self.compares == Compares::Bytes
    }
}

impl<'a> Retry<'a> {
    fn credentials(self, format: Format) -> Option<Credentials<'a>> {
        match self.callers {
            Callers::ByScope => None,
            Callers::ByCredentials { key_headers } => Some(Credentials::in_format(format, self.head, key_headers)),
        }
    }

    /// Returns whether a format can give this request another fingerprint than the next newer one. Skipping the others
    /// saves hashing a large body again.
    fn is_affected(self, format: Format) -> bool {
        let changes_caller = |newer| self.credentials(format) != self.credentials(newer);
        match format {
            Format::Current | Format::V0_1_0 => true,
            Format::V0_2_0 => changes_caller(Format::Current) || may_be_encoded_anew(&self.head.headers, self.body),
            Format::V0_1_1 => changes_caller(Format::V0_2_0),
        }
    }
}
