//! The gateway's client, which the pages leave to their reader. It follows the table in `docs/payments.md`.

use support::prelude::*;

use super::ledger::{Call, INVALID, Reply};

#[derive(Debug, thiserror::Error)]
pub(crate) enum ChargeError {
    #[error("the gateway has rejected the call's fields")]
    Invalid,
    #[error("the gateway has not executed the call")]
    NotExecuted,
    // A real error can quote a broken reply, and a dead letter has to save that text too.
    #[error("the reply broke off after \0")]
    Unknown,
}

#[derive(Clone)]
pub(crate) struct Gateway {
    pub(crate) url: String,
}

impl Gateway {
    pub(crate) async fn charge(&self, key: &str, card: &str, cents: i64) -> Result<Option<String>, ChargeError> {
        let call = Call::Charge { card: card.to_owned(), cents, error_on_requires_action: true };
        let Reply { status, kind, id, is_replay } = self.send(key, &call).await?;
        match (status, &*kind) {
            (200, "succeeded") => Ok(id),
            (402, _) => Ok(None),
            (400, INVALID) if is_replay => Ok(None),
            (400, INVALID) => Err(ChargeError::Invalid),
            (401 | 403 | 429, _) => Err(ChargeError::NotExecuted),
            _ => Err(ChargeError::Unknown),
        }
    }

    pub(crate) async fn refund(&self, key: String, charge: &str) -> Result<String, ChargeError> {
        let reply = self.send(&key, &Call::Refund { charge: charge.to_owned() }).await?;
        reply.id.ok_or(ChargeError::Unknown)
    }

    /// Uses a new connection for each call, because hyper can repeat a request on a pooled one.
    async fn send(&self, key: &str, call: &Call) -> Result<Reply, ChargeError> {
        let body = serde_json::to_vec(call).unwrap();
        let request = Request::post(&self.url).header("idempotency-key", key).body(body.into()).unwrap();
        let response = Http::new(Version::Http1).send(request).await.map_err(|_| ChargeError::Unknown)?;
        let (kind, id) = serde_json::from_slice(&response.body).expect("the reply is not garbled");
        Ok(Reply { status: response.status.as_u16(), kind, id, is_replay: response.is_replay() })
    }
}
