//! Creates a layer.

use std::{marker::PhantomData, sync::Arc};

use crate::{
    layer::{IdempotencyLayer, shared::Shared},
    store::Store,
};

impl<S: Store> IdempotencyLayer<S> {
    /// Creates a layer that keeps its keys in this store. Each option has the default that its setter states.
    ///
    /// For production, continue with [`resumable`](Self::resumable) or [`recommended`](Self::recommended), and a [`scope`](Self::scope).
    #[must_use]
    pub fn new(store: S) -> Self {
        let store = Arc::new(store);
        Self { shared: Shared::new(Arc::clone(&store) as _, None, Some(store)), as_of: None, store: PhantomData }
    }
}
