//! The books of the fake gateway, which follow these rules of Stripe's API v1:
//!
//! * The gateway checks the form of a call before it looks at the idempotency key, and does not save that rejection. So
//!   it can reject a repeat although the first call has charged.
//! * It saves every other reply, even a 400 or a 500, and marks its replays.
//! * A known key with other fields gets `idempotency_error`.
//! * A token pays once, and a charge is refunded once.
//!
//! The start of a card token, up to its `-`, determines the reply:
//!
//! | token | reply |
//! | --- | --- |
//! | `declined` | 402 |
//! | `challenge` | 200 `requires_action`, or 402 with `error_on_requires_action` |
//! | `used` | 400, saved |
//! | empty, or `malformed` | 400, not saved |
//! | `fickle` | 200 `succeeded`, but every repeat gets a 400 that is not saved |
//! | `error` | 500, saved, although the card is charged |
//! | any other, such as `good` or `visa` | 200 `succeeded` |

use std::collections::HashMap;

use serde::{Deserialize, Serialize};

pub(crate) const INVALID: &str = "invalid_request_error";

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub(crate) enum Call {
    Charge { card: String, cents: i64, error_on_requires_action: bool },
    Refund { charge: String },
}

#[derive(Debug, Clone)]
pub(crate) struct Reply {
    pub(crate) status: u16,
    /// The type of the error, or the status of the payment.
    pub(crate) kind: String,
    pub(crate) id: Option<String>,
    /// The header `Idempotent-Replayed`.
    pub(crate) is_replay: bool,
}

#[derive(Debug, Clone)]
pub(crate) struct Charge {
    pub(crate) id: String,
    pub(crate) card: String,
    pub(crate) cents: i64,
    pub(crate) is_refunded: bool,
}

#[derive(Clone, Default)]
pub(crate) struct Ledger {
    pub(crate) charges: Vec<Charge>,
    /// Every call that the gateway has answered, even if the reply was lost.
    pub(crate) log: Vec<(Call, Reply)>,
    keys: HashMap<String, (Call, Reply)>,
}

impl Call {
    pub(crate) fn card(&self) -> Option<&str> {
        match self {
            Self::Charge { card, .. } => Some(card),
            Self::Refund { .. } => None,
        }
    }
}

impl Reply {
    pub(super) fn error(status: u16, kind: &str) -> Self {
        Self { status, kind: kind.to_owned(), id: None, is_replay: false }
    }

    fn success(id: String) -> Self {
        Self { id: Some(id), ..Self::error(200, "succeeded") }
    }
}

impl Ledger {
    pub(crate) fn has_charged(&self, card: &str) -> bool {
        self.charges.iter().any(|charge| charge.card == card)
    }

    /// Returns the charges that are not refunded.
    pub(crate) fn kept(&self) -> Vec<Charge> {
        self.charges.iter().filter(|charge| !charge.is_refunded).cloned().collect()
    }

    pub(super) fn answer(&mut self, key: &str, call: &Call) -> Reply {
        if let Some(card) = call.card() {
            match kind_of(card) {
                "" | "malformed" => return Reply::error(400, INVALID),
                "fickle" if self.has_charged(card) => return Reply::error(400, INVALID),
                _ => {}
            }
        }
        match self.keys.get(key) {
            Some((first, _)) if first != call => Reply::error(400, "idempotency_error"),
            Some((_, saved)) => Reply { is_replay: true, ..saved.clone() },
            None => {
                let reply = self.execute(call);
                self.keys.insert(key.to_owned(), (call.clone(), reply.clone()));
                reply
            }
        }
    }

    fn execute(&mut self, call: &Call) -> Reply {
        match call {
            Call::Charge { card, .. } if self.has_charged(card) => Reply::error(400, INVALID),
            Call::Charge { card, cents, error_on_requires_action } => match kind_of(card) {
                "used" => Reply::error(400, INVALID),
                "challenge" if !error_on_requires_action => Reply::error(200, "requires_action"),
                "challenge" | "declined" => Reply::error(402, "card_error"),
                "error" => {
                    self.charge(card, *cents);
                    Reply::error(500, "api_error")
                }
                _ => Reply::success(self.charge(card, *cents)),
            },
            Call::Refund { charge } => match self.charges.iter_mut().find(|known| known.id == *charge) {
                Some(charge) if !charge.is_refunded => {
                    charge.is_refunded = true;
                    Reply::success(format!("refund-of-{}", charge.id))
                }
                _ => Reply::error(400, INVALID),
            },
        }
    }

    fn charge(&mut self, card: &str, cents: i64) -> String {
        let id = format!("charge-of-the-gateway-{}", self.charges.len() + 1);
        self.charges.push(Charge { id: id.clone(), card: card.to_owned(), cents, is_refunded: false });
        id
    }
}

/// Returns `good` for the token `good-2`.
pub(crate) fn kind_of(card: &str) -> &str {
    card.split('-').next().unwrap_or_default()
}
