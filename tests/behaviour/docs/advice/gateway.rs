//! An in-memory payment gateway that deduplicates its charges by idempotency key.

use std::{
    collections::HashMap,
    convert::Infallible,
    sync::{Arc, Mutex},
};

use tokio::task::yield_now;

/// A gateway that charges once for each key. Clones share their charges.
#[derive(Clone, Default)]
pub(super) struct Gateway {
    ids_by_key: Arc<Mutex<HashMap<String, String>>>,
}

impl Gateway {
    /// Charges unless the key is known, and returns the ID of the key's charge.
    pub(super) fn charge(&self, key: String) -> String {
        let mut ids_by_key = self.ids_by_key.lock().unwrap();
        let new_id = format!("ch_{}", ids_by_key.len() + 1);
        ids_by_key.entry(key).or_insert(new_id).clone()
    }

    /// Charges, and yields before it replies, so that a crash test can stop between the charge and the reply.
    pub(super) async fn charge_and_yield(&self, key: String) -> Result<(), Infallible> {
        self.charge(key);
        yield_now().await;
        Ok(())
    }

    /// Returns the number of charges, which is the number of distinct keys.
    pub(super) fn charges(&self) -> usize {
        self.ids_by_key.lock().unwrap().len()
    }
}
