//! A payment's decision, which holds the charge's fields.
//!
//! Adapt these parts of the call to your own shop:
//!
//! * The `Stripe-Version` header is sent because the account's default API version
//!   would otherwise apply. Give your webhook endpoint the same version.
//! * `mandate_data` has the IP address and the browser with which the customer accepted
//!   a mandate, as for a SEPA debit. Stripe rejects it for some methods, such as BLIK,
//!   so only the types in `WITH_MANDATE` get it. Show the mandate's text for those
//!   types, and let your proxy append to `X-Forwarded-For`.
//! * `return_url` and `use_stripe_sdk` are sent because Stripe.js runs the challenge,
//!   and some payment methods redirect to a bank. Set `RETURN_URL`.
//! * `metadata` tells the webhook the shop, order, round and price of an event. If you
//!   copy the database, give the copy a different ID in the `shop` table.

use std::net::{IpAddr, Ipv4Addr};

use axum::http::HeaderMap;
use serde::{Deserialize, Serialize};

use crate::checkout::Click;

pub(crate) const CURRENCY: &str = "eur";
/// Your checkout page, to which a bank sends the customer back.
const RETURN_URL: &str = "https://shop.example/checkout";
/// The payment methods in euros to which Stripe's iOS SDK always adds a mandate.
const WITH_MANDATE: [&str; 5] = ["sepa_debit", "bancontact", "eps", "ideal", "link"];

type Fields = Vec<(String, String)>;

/// Everything that a recovery needs, because requests are not stored. Saving it also
/// keeps a second click or a deployment from changing the fields of a repeated call.
#[derive(Serialize, Deserialize)]
pub(crate) struct Purchase {
    pub(crate) order: String,
    pub(crate) round: i64,
    method: String,
    cents: i64,
    options: Fields,
}

impl Purchase {
    pub(crate) fn new(click: Click, cents: i64, shop: &str, head: &HeaderMap) -> Self {
        let Click { order, round, method, kind } = click;
        let mut options = owned(&[
            ("automatic_payment_methods[enabled]", "true"),
            // The page runs a challenge with Stripe.js, which may redirect.
            ("use_stripe_sdk", "true"),
            ("return_url", RETURN_URL),
            // The webhook checks these two fields.
            ("metadata[shop]", shop),
            ("metadata[cents]", &cents.to_string()),
        ]);
        // A page that sends no type may still offer debits, which need the mandate.
        if kind.is_empty() || WITH_MANDATE.contains(&&*kind) {
            options.extend(mandate(head));
        }
        Self { order, round, method, cents, options }
    }

    pub(crate) fn fields(&self, step_key: &str) -> Fields {
        let fields = owned(&[
            ("amount", &self.cents.to_string()),
            ("currency", CURRENCY),
            ("payment_method", &self.method),
            ("confirm", "true"),
            // These let the webhook find the order, and an operator find the payment.
            ("metadata[order]", &self.order),
            ("metadata[round]", &self.round.to_string()),
            ("metadata[key]", step_key),
        ]);
        [fields, self.options.clone()].concat()
    }
}

/// Returns the fields that say from which browser a mandate was accepted.
fn mandate(head: &HeaderMap) -> Fields {
    let last = |name| head.get_all(name).iter().next_back()?.to_str().ok();
    // Your proxy appends the client's address. Without a proxy, the caller is local.
    let address = last("x-forwarded-for")
        .and_then(|list| list.rsplit(',').next()?.trim().parse::<IpAddr>().ok());
    let agent = last("user-agent").filter(|it| !it.is_empty()).unwrap_or("unknown");
    let address = address.unwrap_or(Ipv4Addr::LOCALHOST.into()).to_string();
    owned(&[
        ("mandate_data[customer_acceptance][type]", "online"),
        ("mandate_data[customer_acceptance][online][ip_address]", &address),
        ("mandate_data[customer_acceptance][online][user_agent]", agent),
    ])
}

fn owned(fields: &[(&str, &str)]) -> Fields {
    fields.iter().map(|&(name, value)| (name.into(), value.into())).collect()
}
