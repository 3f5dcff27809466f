//! Recognizes a true retry although its hash differs from the stored one.
//!
//! The store keeps a *record* for each idempotency key, with a hash of the first request, its *fingerprint*. A request
//! with the same key and another fingerprint is rejected. But suppose that the service is redeployed between a payment
//! and its retry. The same request can then get another fingerprint, for three reasons:
//!
//! * A newer release of this crate hashes by other rules. Each set of rules is a [`Format`].
//! * The user has relaxed the options, for example from comparing bytes to comparing parsed JSON.
//! * An encrypted store mixes a secret into each fingerprint, and that secret was replaced.
//!
//! So before the engine rejects a request, it calls [`Fingerprinter::recognize`], which computes each fingerprint that
//! the request could have had, and compares it with the record. No first request pays for that.

use bytes::Bytes;
use http::{HeaderName, request::Parts};

use super::{
    Compares, Credentials, Fingerprint, Fingerprinter, Format, Hashing,
    hashing::{BufferedBody, is_multipart_or_gzip},
};
use crate::store::Record;

/// A request that has met a record with another fingerprint.
#[derive(Clone, Copy)]
pub(crate) struct Retry<'a> {
    pub(crate) head: &'a Parts,
    pub(crate) body: &'a Bytes,
    pub(crate) callers: Callers<'a>,
    /// The fingerprint that the request currently uses. That is not always the one computed from `head` and `body`: a
    /// request that has been recognized before has adopted the fingerprint of that record, which may be gone by now.
    pub(crate) own: Fingerprint,
}

/// How a layer tells its callers apart.
#[derive(Clone, Copy)]
pub(crate) enum Callers<'a> {
    /// Each caller has its own records, so the fingerprint includes no credentials.
    ByScope,
    /// The fingerprint includes the credentials, to which the layer's `key_headers` do not belong.
    ByCredentials { key_headers: &'a [HeaderName] },
}

impl Fingerprinter {
    /// Returns the fingerprint with which `retry` continues, or `None` if `record` was stored for a different request.
    ///
    /// `as_stored` mixes the same secret into a fingerprint as the record's fingerprint has, if that has one.
    pub(crate) fn recognize(
        &self,
        retry: Retry<'_>,
        record: &Record,
        as_stored: impl Fn(Fingerprint) -> Fingerprint,
    ) -> Option<Fingerprint> {
        // Only a layer for webhooks gives all requests the same fingerprint.
        if self.is_constant() {
            return self.is_same_event(retry, record, as_stored).then_some(record.fingerprint);
        }

        match self.find_stored_format(retry, record, as_stored)? {
            // A record of 0.1.0 has no steps, whose keys for other services would derive from its fingerprint. So it
            // can get the current one, which tells more callers apart.
            Format::V0_1_0 => Some(retry.own),
            // The first request may have called a payment gateway, with an idempotency key that derives from the stored
            // fingerprint. The retry has to send the same key, or the gateway would charge again.
            Format::V0_1_1 | Format::V0_2_0 | Format::Current => Some(record.fingerprint),
        }
    }

    /// Returns whether a webhook belongs to the same event as `record`.
    ///
    /// A webhook's fingerprint is a constant, to which the body is added only if the event's ID has an empty field.
    /// Two deliveries count as different events only if both fingerprints include their bodies, and those differ.
    fn is_same_event(&self, retry: Retry<'_>, record: &Record, as_stored: impl Fn(Fingerprint) -> Fingerprint) -> bool {
        let credentials = retry.credentials(Format::Current);
        let hashing = Hashing::new(Format::Current, self, retry.head, credentials.as_ref());
        let without_body = hashing.update_and_finish(self, retry.head, &BufferedBody::new(retry.body));
        let with_body = without_body.with_input(retry.body);

        let record_lacks_body = as_stored(without_body) == record.fingerprint;
        let record_has_same_body = as_stored(with_body) == record.fingerprint;
        let retry_lacks_body = retry.own == without_body;
        record_lacks_body || record_has_same_body || retry_lacks_body
    }

    /// Returns the newest format in which `retry` has the fingerprint of `record`, with current or earlier options.
    fn find_stored_format(
        &self,
        retry: Retry<'_>,
        record: &Record,
        as_stored: impl Fn(Fingerprint) -> Fingerprint,
    ) -> Option<Format> {
        let body = BufferedBody::new(retry.body);
        let candidates = self.current_and_stricter_options();

        for &format in Format::possible_for(record.token) {
            // The formats come newest first, so the next newer one has already failed. Skipping a format that gives the
            // same result saves hashing a large body again.
            if !retry.may_differ_from_next_format(format) {
                continue;
            }

            let credentials = retry.credentials(format);
            for options in candidates.iter().filter(|options| options.existed_in(format)) {
                let hashing = Hashing::new(format, options, retry.head, credentials.as_ref());
                let fingerprint = hashing.update_and_finish(options, retry.head, &body);
                if as_stored(fingerprint) == record.fingerprint {
                    return Some(format);
                }
            }
        }
        None
    }

    /// Returns these options, followed by the stricter ones from which a running service may have changed to them.
    fn current_and_stricter_options(&self) -> Vec<Self> {
        let mut candidates = vec![self.clone()];
        if self.custom.is_some() || self.compares == Compares::Bytes {
            return candidates;
        }

        let by_bytes = Self { headers: self.headers.clone(), ..Self::new().bytes() };
        if self.compares == Compares::MeaningOfBody {
            candidates.push(Self { compares: Compares::Meaning, ..by_bytes.clone() });
        }
        // `canonical_json` and `multipart` can each be on or off. No body is both JSON and multipart, so only one of
        // them matters for a request, and "both on" and "both off" cover all four combinations.
        candidates.push(by_bytes.clone().canonical_json().multipart());
        candidates.push(by_bytes);
        candidates
    }

    /// Returns whether the releases with this format offered these options.
    fn existed_in(&self, format: Format) -> bool {
        format.can_compare_meaning() || self.custom.is_some() || self.compares == Compares::Bytes
    }
}

impl<'a> Retry<'a> {
    /// Returns the credentials that the request's fingerprint includes in this format.
    fn credentials(self, format: Format) -> Option<Credentials<'a>> {
        match self.callers {
            Callers::ByScope => None,
            Callers::ByCredentials { key_headers } => Some(Credentials::in_format(format, self.head, key_headers)),
        }
    }

    /// Returns whether `format` can give this request another fingerprint than the next newer format does.
    fn may_differ_from_next_format(self, format: Format) -> bool {
        match format {
            // No format is newer, so this one always has to be tried.
            Format::Current => true,
            Format::V0_2_0 => {
                self.credentials(format) != self.credentials(Format::Current)
                    || is_multipart_or_gzip(&self.head.headers, self.body)
            }
            Format::V0_1_1 => self.credentials(format) != self.credentials(Format::V0_2_0),
            // The hash input of this format differs in one flag for every request.
            Format::V0_1_0 => true,
        }
    }
}
