//! A fake gateway that rejects a repeated reference, behind a client that turns each rejection into the same error.

use std::{
    collections::{HashMap, HashSet},
    sync::{Arc, Mutex, MutexGuard},
};

use serde::{Deserialize, Serialize};
use tokio::task::yield_now;

use super::{ApiError, Order};

#[derive(Clone, Default)]
pub struct Gateway(Arc<Mutex<Ledger>>);

#[derive(Default)]
pub struct Ledger {
    charges: Vec<Charge>,
    /// The recipient and the cents of each transfer, by reference.
    transfers: HashMap<String, (String, i64)>,
    /// The charge that each refund has paid back, by the refund's reference.
    refunds: HashMap<String, String>,
    /// The references whose calls get a stored 500.
    pub errors: HashSet<String>,
    /// How many of the oldest charges have a reference that the gateway would accept again.
    forgotten: usize,
    pub checkouts: Vec<String>,
    /// How many requests to charge have arrived.
    pub calls: usize,
    pub fault: Option<Fault>,
}

#[derive(Clone, Copy, PartialEq)]
pub enum Fault {
    /// A call takes effect, and its reply is lost.
    LostReply,
    /// The gateway has blocked the customer, and checks that before the reference.
    Blocked,
    /// Each request gets 400, even a lookup.
    Suspended,
    /// A lookup does not find a charge yet.
    LaggingLookup,
    /// A decline comes with the status 200 instead of 400.
    DeclineWith200,
    /// Each reply shows its charge as pending.
    Pending,
    /// Each request gets 503, and has no side effect.
    Down,
    /// A call has no side effect, and its reference gets 500 from then on.
    StoredError,
}

#[derive(Clone, Serialize, Deserialize)]
pub struct Charge {
    pub reference: String,
    pub status: String,
    pub message: String,
}

#[derive(Serialize, Deserialize)]
pub struct Checkout {
    pub reference: String,
    pub url: String,
}

impl Gateway {
    pub fn ledger(&self) -> MutexGuard<'_, Ledger> {
        self.0.lock().unwrap()
    }

    /// Returns the references under which customers have paid.
    pub fn charges(&self) -> Vec<String> {
        let ledger = self.ledger();
        let is_incoming = |it: &String| !ledger.transfers.contains_key(it) && !ledger.refunds.contains_key(it);
        let paid = ledger.charges.iter().filter(|charge| charge.status == "success");
        paid.map(|charge| charge.reference.clone()).filter(is_incoming).collect()
    }

    /// Returns the reference of the charge that each refund has paid back.
    pub fn refunded(&self) -> Vec<String> {
        let ledger = self.ledger();
        let made = ledger.charges.iter().filter(|refund| refund.status == "success");
        made.filter_map(|refund| ledger.refunds.get(&refund.reference).cloned()).collect()
    }

    /// Accepts all references so far as new ones. A lookup still finds their calls.
    pub fn forget_keys(&self) {
        let mut ledger = self.ledger();
        ledger.forgotten = ledger.charges.len();
    }

    pub async fn charge(&self, reference: &str, order: &Order) -> Result<Charge, ApiError> {
        self.call(|ledger| {
            ledger.calls += 1;
            ledger.validate(reference, order)?;
            let is_covered = order.cents < 1000;
            let (status, message) = if is_covered { ("success", "Approved") } else { ("failed", "Declined") };
            let charge = Charge { reference: reference.into(), status: status.into(), message: message.into() };
            ledger.charges.push(charge.clone());
            match ledger.fault {
                Some(Fault::Pending) => Ok(Charge { status: "pending".into(), ..charge }),
                fault if is_covered || fault == Some(Fault::DeclineWith200) => Ok(charge),
                _ => reject(message),
            }
        })
        .await
    }

    /// Accepts a transfer as pending. It stays pending until [`Self::end`].
    pub async fn transfer(&self, reference: &str, order: &Order) -> Result<Charge, ApiError> {
        self.call(|ledger| {
            ledger.validate(reference, order)?;
            let transfer = Charge { reference: reference.into(), status: "pending".into(), message: "Returned".into() };
            ledger.charges.push(transfer.clone());
            ledger.transfers.insert(reference.into(), (order.email.clone(), order.cents));
            Ok(transfer)
        })
        .await
    }

    /// Pays a charge back, and returns the refund's reference.
    pub async fn refund(&self, reference: &str, charge: &str, order: &Order) -> Result<String, ApiError> {
        self.call(|ledger| {
            ledger.validate(reference, order)?;
            ledger.charges.push(Charge { reference: reference.into(), status: "success".into(), message: "".into() });
            ledger.refunds.insert(reference.into(), charge.into());
            Ok(reference.into())
        })
        .await
    }

    /// Gives the newest charge, transfer or refund this status, and returns its reference.
    pub fn end_newest(&self, status: &str) -> String {
        let reference = self.ledger().charges.last().unwrap().reference.clone();
        self.end(&reference, status);
        reference
    }

    /// Gives the newest call with this reference this status.
    pub fn end(&self, reference: &str, status: &str) {
        self.ledger().charges.iter_mut().rfind(|it| it.reference == reference).unwrap().status = status.into();
    }

    /// Returns the cents that have reached a recipient or are on their way.
    pub fn sent_to(&self, email: &str) -> i64 {
        let ledger = self.ledger();
        let sent = ledger.charges.iter().filter(|it| matches!(&*it.status, "success" | "pending"));
        let transfers = sent.filter_map(|it| ledger.transfers.get(&it.reference));
        transfers.filter(|(recipient, _)| recipient == email).map(|(_, cents)| cents).sum()
    }

    pub async fn open_checkout(&self, reference: String, order: &Order) -> Result<Checkout, ApiError> {
        self.call(|ledger| {
            ledger.validate(&reference, order)?;
            ledger.checkouts.push(reference.clone());
            Ok(Checkout { url: format!("/pay/{reference}"), reference })
        })
        .await
    }

    pub async fn find(&self, reference: &str) -> Result<Charge, ApiError> {
        self.call(|ledger| match (ledger.fault, ledger.charges.iter().find(|charge| charge.reference == reference)) {
            (Some(Fault::Suspended), _) => reject("Account suspended"),
            (Some(Fault::LaggingLookup), _) | (_, None) => reject("Transaction reference not found"),
            (Some(Fault::Pending), Some(charge)) => Ok(Charge { status: "pending".into(), ..charge.clone() }),
            (_, Some(charge)) => Ok(charge.clone()),
        })
        .await
    }

    /// Waits before and after the side effect, so the crash test can stop there.
    async fn call<T>(&self, serve: impl FnOnce(&mut Ledger) -> Result<T, ApiError>) -> Result<T, ApiError> {
        yield_now().await;
        if self.ledger().fault == Some(Fault::Down) {
            return Err(ApiError::Gateway(503, "Try again".into()));
        }
        let reply = serve(&mut self.ledger());
        yield_now().await;
        if self.ledger().fault == Some(Fault::LostReply) { Err(ApiError::Timeout) } else { reply }
    }
}

impl Ledger {
    fn validate(&mut self, reference: &str, order: &Order) -> Result<(), ApiError> {
        if self.fault == Some(Fault::StoredError) {
            self.errors.insert(reference.into());
        }
        let mut known = self.charges[self.forgotten..].iter().map(|it| &it.reference).chain(&self.checkouts);
        match self.fault {
            _ if self.errors.contains(reference) => Err(ApiError::Gateway(500, "Internal error".into())),
            Some(Fault::Suspended) => reject("Account suspended"),
            Some(Fault::Blocked) => reject("Customer is blocked"),
            _ if !order.email.contains('@') => reject("Invalid email address"),
            // The characters that Paystack allows.
            _ if !reference.chars().all(|it| it.is_ascii_alphanumeric() || "-.=".contains(it)) => {
                reject("Invalid character in reference")
            }
            _ if known.any(|it| it == reference) => reject("Duplicate Transaction Reference"),
            _ => Ok(()),
        }
    }
}

fn reject<T>(message: &str) -> Result<T, ApiError> {
    Err(ApiError::Gateway(400, message.into()))
}
