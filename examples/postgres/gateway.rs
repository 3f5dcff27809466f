//! The gateway's HTTP client, which classifies each reply.
//!
//! It follows the table in `docs/payments.md`, except that it does not send
//! `error_on_requires_action`, and returns the whole intent, because this shop runs
//! 3-D Secure challenges and accepts payments that are still processing.

use std::{error::Error, fmt, time::Duration};

use reqwest::{Client, RequestBuilder, redirect};
use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::purchase::Purchase;

/// The fake gateway's API key. Read yours from your secret storage.
pub(crate) const API_KEY: &str = "sk_example";
/// Pins the API version. Otherwise the account's default version applies.
const API_VERSION: &str = "2026-08-26.dahlia";

#[derive(Clone)]
pub(crate) struct Gateway {
    http: Client,
    url: String,
}

/// A PaymentIntent. A payment that failed immediately may have no ID.
#[derive(Serialize, Deserialize)]
pub(crate) struct Intent {
    pub(crate) id: Option<String>,
    pub(crate) status: Status,
    /// Lets a browser run the challenge, and pay the intent. Never log it.
    pub(crate) client_secret: Option<String>,
}

#[derive(Clone, Copy, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Status {
    RequiresAction,
    Processing,
    /// Whoever has the client secret can still try another card.
    #[serde(alias = "requires_payment_method")]
    Failed,
    Canceled,
    Succeeded,
}

/// Why a call has no result.
#[derive(Debug)]
pub(crate) enum CallError {
    /// The gateway has rejected this call's fields. An earlier call may have charged.
    Invalid(String),
    /// This call had no side effect, but an earlier call may have had one.
    NotExecuted(String),
    /// The gateway may have executed this call.
    Unknown(String),
}

struct Reply {
    status: u16,
    /// Whether the gateway has replayed its stored reply for the idempotency key.
    is_replay: bool,
    body: Value,
}

impl Gateway {
    pub(crate) fn new(url: &str) -> reqwest::Result<Self> {
        let http = Client::builder()
            .connect_timeout(Duration::from_secs(2))
            .timeout(Duration::from_secs(10))
            // Later calls would reuse a silent HTTP/2 connection, even after a timeout.
            .http1_only()
            // After a redirect, a connect error would not prove that nothing was sent.
            .redirect(redirect::Policy::none());
        Ok(Self { http: http.build()?, url: format!("{url}/v1/payment_intents") })
    }

    /// Creates and confirms a PaymentIntent.
    pub(crate) async fn charge(
        &self,
        key: &str,
        it: &Purchase,
    ) -> Result<Intent, CallError> {
        match self.create(key, it).await {
            // Only a replay proves that this key has charged nothing, so ask again.
            Err(CallError::Invalid(_)) => match self.create(key, it).await {
                // The first rejection may be saved.
                Err(CallError::NotExecuted(why)) => Err(CallError::Unknown(why)),
                other => other,
            },
            other => other,
        }
    }

    /// Never retries, because a later error would hide an earlier request's charge.
    async fn create(&self, key: &str, it: &Purchase) -> Result<Intent, CallError> {
        let request = self.http.post(&self.url).form(&it.fields(key));
        // The key must not depend on the card, or another card could pay the round
        // again if the store lost the record.
        let reply = send(request.header("idempotency-key", key)).await?;
        let error = &reply.body["error"];
        let reason = reply.reason();
        let intent = &error["payment_intent"];
        let id = intent["id"].as_str().map(str::to_owned);
        let failed = Intent { id, status: Status::Failed, client_secret: None };
        match (reply.status, error["type"].as_str().unwrap_or_default()) {
            // A decline is a business error, so it is returned as `Ok`.
            (402, "card_error") => {
                tracing::info!(order = ?it.order, "declined: {reason}");
                Ok(Intent::read(intent).unwrap_or(failed))
            }
            // The gateway has saved this failure, so the key can never charge.
            (400 | 402, "invalid_request_error") if reply.is_replay => {
                if intent.is_object() {
                    tracing::info!(order = ?it.order, "declined: {reason}");
                } else {
                    tracing::error!(order = ?it.order, "the call is invalid: {reason}");
                }
                Ok(Intent::read(intent).unwrap_or(failed))
            }
            (400 | 402, "invalid_request_error") => Err(CallError::Invalid(reason)),
            (401 | 403 | 429, _) if !reply.is_replay => {
                Err(CallError::NotExecuted(reason))
            }
            // A 409 or an `idempotency_error` means that an earlier call has arrived,
            // so the outcome is unknown.
            _ => reply.into_intent(),
        }
    }

    /// Cancels an intent, and returns it. It may have been paid a moment earlier.
    /// A repeat changes nothing, so this call needs no key.
    pub(crate) async fn cancel(&self, id: &str) -> Result<Intent, CallError> {
        let reply = send(self.http.post(format!("{}/{id}/cancel", self.url))).await;
        let error = match reply.and_then(Reply::into_intent) {
            Ok(intent) => return Ok(intent),
            Err(error) => error,
        };
        // The reply was lost, or the intent was no longer waiting for its customer.
        let has_moved_on =
            |it: &Intent| !matches!(it.status, Status::RequiresAction | Status::Failed);
        self.retrieve(id).await.ok().filter(has_moved_on).ok_or(error)
    }

    pub(crate) async fn retrieve(&self, id: &str) -> Result<Intent, CallError> {
        send(self.http.get(format!("{}/{id}", self.url))).await?.into_intent()
    }
}

async fn send(request: RequestBuilder) -> Result<Reply, CallError> {
    let request = request.bearer_auth(API_KEY).header("stripe-version", API_VERSION);
    let response = request.send().await?;
    let mark = response.headers().get("idempotent-replayed");
    Ok(Reply {
        status: response.status().as_u16(),
        is_replay: mark.is_some_and(|it| it == "true"),
        body: serde_json::from_slice(&response.bytes().await?).unwrap_or_default(),
    })
}

impl Reply {
    fn into_intent(self) -> Result<Intent, CallError> {
        let intent = Intent::read(&self.body).filter(|_| self.status == 200);
        intent.ok_or_else(|| CallError::Unknown(self.reason()))
    }

    /// Describes an error for the log. The whole body would include a client secret.
    fn reason(&self) -> String {
        let names = ["type", "code", "decline_code", "param", "message"];
        let parts = names.iter().filter_map(|name| self.body["error"][name].as_str());
        // A message can quote the customer's input, so `Debug` escapes its line breaks.
        let reason = format!("status {}, {:?}", self.status, Vec::from_iter(parts));
        reason.replace(API_KEY, "[API key]")
    }
}

impl Intent {
    pub(crate) fn read(object: &Value) -> Option<Self> {
        let mut intent = Self::deserialize(object).ok()?;
        // The step's result is stored, so keep the secret only if a challenge needs it.
        intent.client_secret.take_if(|_| intent.status != Status::RequiresAction);
        Some(intent)
    }
}

impl From<reqwest::Error> for CallError {
    fn from(error: reqwest::Error) -> Self {
        // After a timeout or a broken connection, the request may have arrived.
        let kind = if error.is_connect() { Self::NotExecuted } else { Self::Unknown };
        kind(error.to_string())
    }
}

impl fmt::Display for CallError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Invalid(why) => write!(f, "the gateway rejected the call: {why}"),
            Self::NotExecuted(why) => write!(f, "the gateway did nothing: {why}"),
            Self::Unknown(why) => write!(f, "the gateway may have acted: {why}"),
        }
    }
}

impl Error for CallError {}
