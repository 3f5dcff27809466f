//! The module `gateway` for `charge_card` of docs/payments.md: card payments and
//! refunds at Stripe.
//!
//! It declines a card that needs 3-D Secure, which Stripe describes as an integration
//! only for US and Canadian cards. For other cards, start from `examples/postgres`.
//!
//! Its requests match those of Stripe's Python SDK, but it has not been run against
//! Stripe itself, so try it in your sandbox first. Add the dependencies with
//! `cargo add reqwest@0.13 serde_json tracing --features reqwest@0.13/form`, and call
//! `Gateway::new("https://api.stripe.com", &secret_key)`.
//!
//! Stripe rejects a known key whose fields have changed. So before you change a field,
//! let every open payment finish, as "Switch to another client" on that page says.

use std::{error::Error, fmt, time::Duration};

use reqwest::{Client, redirect};
use serde_json::Value;

/// Without this header, your account's default version would apply.
const API_VERSION: &str = "2026-12-16.endive";
const CURRENCY: &str = "usd";
/// `charge_card` can make two calls, which have to fit into your `run_timeout`.
const TIMEOUT: Duration = Duration::from_secs(25);
/// Only a timeout that ends while connecting proves that nothing was sent.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);

#[derive(Clone)]
pub struct Gateway {
    http: Client,
    url: String,
    secret_key: String,
}

#[derive(Debug, PartialEq)]
pub enum ChargeError {
    /// Stripe has rejected this call's fields. An earlier call may have charged.
    Invalid,
    /// This call had no side effect, but an earlier call may have had one.
    NotExecuted,
    /// Stripe may have executed this call.
    Unknown,
}

struct Reply {
    status: u16,
    /// Whether Stripe has replayed the reply that it has saved for the key.
    is_replay: bool,
    /// Never log it, because it can contain a client secret or quote the card.
    body: Value,
}

impl Gateway {
    pub fn new(url: &str, secret_key: &str) -> reqwest::Result<Self> {
        // Add no retries, because a later error would hide an earlier request's charge.
        let http = Client::builder()
            .timeout(TIMEOUT)
            .connect_timeout(CONNECT_TIMEOUT)
            // Later calls would reuse a silent HTTP/2 connection, even after a timeout.
            .http1_only()
            // After a redirect, a connect error would not prove that nothing was sent.
            .redirect(redirect::Policy::none())
            .build()?;
        Ok(Self { http, url: url.to_owned(), secret_key: secret_key.to_owned() })
    }

    /// Returns the ID of the PaymentIntent (`pi_…`), or `None` if Stripe has saved a
    /// failure for this key. `card` is the ID of a PaymentMethod (`pm_…`).
    pub async fn charge(
        &self,
        key: &str,
        card: &str,
        cents: i64,
    ) -> Result<Option<String>, ChargeError> {
        let fields = [
            ("amount", &*cents.to_string()),
            ("currency", CURRENCY),
            ("payment_method", card),
            ("confirm", "true"),
            // Other methods need a `return_url`, or stay open like a bank debit.
            ("allowed_payment_method_types[0]", "card"),
            ("error_on_requires_action", "true"),
        ];
        let reply = self.post("payment_intents", key, &fields).await?;
        let kind = reply.body["error"]["type"].as_str().unwrap_or_default();
        match (reply.status, kind) {
            // Any other status, such as `processing`, can still end either way.
            (200, _) => reply.id_if(&["succeeded"]).map(Some),
            (402, "card_error") => Ok(None),
            (400 | 402, "invalid_request_error") if reply.is_replay => Ok(None),
            (400 | 402, "invalid_request_error") => Err(ChargeError::Invalid),
            (401 | 403 | 429, _) if !reply.is_replay => Err(ChargeError::NotExecuted),
            // A 409 or an `idempotency_error` means that an earlier call has arrived.
            _ => Err(ChargeError::Unknown),
        }
    }

    /// Refunds a whole PaymentIntent, and returns the ID of the refund (`re_…`). The
    /// refund can still be pending, and even one that has succeeded can fail later.
    pub async fn refund(
        &self,
        key: String,
        charge: &str,
    ) -> Result<String, ChargeError> {
        let reply = self.post("refunds", &key, &[("payment_intent", charge)]).await;
        // The customer is owed this money, so no failure ends the step.
        reply.map_err(|_| ChargeError::Unknown)?.id_if(&["succeeded", "pending"])
    }

    async fn post(
        &self,
        path: &str,
        key: &str,
        fields: &[(&str, &str)],
    ) -> Result<Reply, ChargeError> {
        let request = self.http.post(format!("{}/v1/{path}", self.url));
        let request = request
            .bearer_auth(&self.secret_key)
            .header("stripe-version", API_VERSION)
            .header("idempotency-key", key)
            // An operator finds the call by this field.
            .form(&[fields, &[("metadata[key]", key)]].concat());
        let response = request.send().await?;
        let status = response.status().as_u16();
        let header = |name| response.headers().get(name)?.to_str().ok();
        let is_replay = header("idempotent-replayed") == Some("true");
        let request_id = header("request-id").map(str::to_owned);
        let body = response.bytes().await?;
        let body: Value = serde_json::from_slice(&body).unwrap_or_default();
        if status != 200 && body["error"]["type"] != "card_error" {
            // The error's message can quote the card or the secret key. Stripe's
            // Dashboard shows that message in its log of the request.
            let [kind, code, param] =
                ["type", "code", "param"].map(|name| body["error"][name].as_str());
            let text = "Stripe has rejected a call, and your setup may be the cause";
            tracing::warn!(path, status, kind, code, param, request_id, "{text}");
        }
        Ok(Reply { status, is_replay, body })
    }
}

impl Reply {
    /// Returns the ID of the reply's object, if that has one of these statuses.
    fn id_if(&self, statuses: &[&str]) -> Result<String, ChargeError> {
        let id = self.body["id"].as_str();
        let status = self.body["status"].as_str();
        match id.zip(status) {
            Some((id, status)) if statuses.contains(&status) => Ok(id.to_owned()),
            _ => {
                tracing::warn!(id, status, "a payment or a refund has not succeeded");
                Err(ChargeError::Unknown)
            }
        }
    }
}

impl From<reqwest::Error> for ChargeError {
    fn from(error: reqwest::Error) -> Self {
        tracing::warn!(?error, "a call to Stripe got no reply");
        // After a timeout or a broken connection, the request may have arrived.
        let is_unsent = error.is_connect() || error.is_builder();
        if is_unsent { Self::NotExecuted } else { Self::Unknown }
    }
}

impl fmt::Display for ChargeError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Invalid => "Stripe has rejected the call's fields",
            Self::NotExecuted => "Stripe has not executed the call",
            Self::Unknown => "Stripe may have executed the call",
        })
    }
}

impl Error for ChargeError {}
