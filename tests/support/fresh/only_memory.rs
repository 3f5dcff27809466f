//! The one store of plain `cargo test`, which builds no driver.

use tower_idempotency::{MemoryStore, Store};

#[derive(Debug)]
pub(super) struct Place;

impl Place {
    pub(super) fn of(kind: &str) -> Self {
        assert_eq!(kind, "memory", "this program has only the memory store; use `scripts/test --store {kind}`");
        Self
    }

    pub(super) async fn open(&self) -> Box<dyn Store> {
        Box::new(MemoryStore::new())
    }
}
