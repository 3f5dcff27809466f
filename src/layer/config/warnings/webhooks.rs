//! Warns of mistakes that make a layer lose webhooks.
//!
//! The layer runs the handler once for each event ID, and skips every further *delivery* of that ID. If the ID is not
//! unique, real events are skipped. If a delivery is rejected, only its sender sees the error. The application would
//! notice neither, so these checks log them.
//!
//! Read `warnings.of_delivery(..)` as "warn of this delivery, if something is wrong with it". Each warning has a rate
//! limit, which is a field of [`Warnings`].

use std::error::Error;

use bytes::Bytes;
use http::request;

use super::Warnings;
use crate::{
    layer::{
        config::{recent::Delivery, rules::Rules},
        request::fingerprinter::sent_uri,
    },
    observe::{Event, IdGap, Sent},
    reject::Rejection,
    store::RecordId,
};

impl Warnings {
    /// Warns that the function which checks a webhook's signature has failed.
    pub(crate) fn of_unchecked_signature(&self, error: &(dyn Error + Send + Sync)) {
        self.unchecked_signature.emit(&Event::Sent(Sent::WebhookSignatureUnchecked(error)));
    }

    /// Warns if a verified webhook suggests a configuration mistake. Does nothing in a layer without that preset.
    pub(crate) fn of_delivery(&self, rules: &Rules, head: &request::Parts, body: &Bytes, id: Option<&RecordId>) {
        let Some(webhook) = &rules.protocol.webhook else { return };
        let Some(id) = id else {
            self.without_id.emit(&Event::WebhookWithoutId);
            return;
        };

        let gap = rules.key_source.as_ref().and_then(|source| source.id_gap(id.key(), head, body));
        match gap {
            Some(gap) => self.of_incomplete_id(gap),
            None => self.of_reused_id(rules, id, body),
        }

        // The scope is the namespace of the IDs. If one layer serves two paths under the same scope, and a sender
        // delivers an event to both, the second path never processes it.
        if *id.scope() == webhook.endpoint {
            let path = sent_uri(head).path();
            let first_path = self.first_path.get_or_init(|| path.to_owned());
            if path != first_path {
                self.second_path.emit(&Event::WebhookScopeShared);
            }
        }
    }

    /// Warns that a webhook's ID has a missing or an empty part.
    fn of_incomplete_id(&self, gap: IdGap) {
        let throttle = match gap {
            IdGap::Empty => &self.empty_id_part,
            IdGap::Missing => &self.missing_id_part,
        };
        throttle.emit(&Event::Sent(Sent::WebhookIdIncomplete(gap)));
    }

    /// Warns if an event's ID has recently arrived with another body, because the two deliveries count as one event.
    fn of_reused_id(&self, rules: &Rules, id: &RecordId, body: &[u8]) {
        // By default, the layer does not compare the bodies of webhooks. With a fingerprinter of the user's choice, a
        // delivery that differs is rejected instead of skipped, which has its own warning.
        if !rules.fingerprint.is_constant() {
            return;
        }
        let delivery = self.recent_bodies.insert(id, body);
        if delivery == Delivery::OtherBody {
            self.reused_id.emit(&Event::Sent(Sent::WebhookIdReused));
        }
    }

    /// Warns if a webhook is rejected for a reason that will also apply to its redeliveries.
    pub(crate) fn of_rejected_delivery(&self, rules: &Rules, rejection: &Rejection) {
        if rules.protocol.webhook.is_none() {
            return;
        }
        // The sender will deliver the event again, and may succeed then.
        if rejection.retry_after().is_some() {
            return;
        }

        let throttle = match rejection {
            Rejection::BadSignature => {
                self.bad_signature.emit(&Event::Sent(Sent::WebhookSignatureInvalid));
                return;
            }
            Rejection::BodyTooLarge { .. } => &self.large_delivery,
            Rejection::KeyMissing
            | Rejection::KeyMalformed(_)
            | Rejection::UnknownCaller
            | Rejection::Mismatch
            | Rejection::OutcomeUnknown
            | Rejection::Custom { .. } => &self.rejected_delivery,
            _ => return,
        };
        throttle.emit(&Event::WebhookRejected(rejection.name(), &rejection.detail()));
    }
}
