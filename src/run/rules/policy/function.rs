//! A wrapper for the closures that users pass as options. A `dyn Fn` implements neither `Clone` nor `Debug`.

use std::{fmt, sync::Arc};

/// A function that the user has set. The wrapper lets the options that hold it derive `Clone` and `Debug`.
pub(crate) struct Function<F: ?Sized>(pub(crate) Arc<F>);

impl<F: ?Sized> Clone for Function<F> {
    fn clone(&self) -> Self {
        Self(Arc::clone(&self.0))
    }
}

impl<F: ?Sized> fmt::Debug for Function<F> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Function")
    }
}
