//! Deprecated names of types.

#![expect(deprecated, reason = "this file defines them")]

use http::Extensions;

use crate::layer::outcome::Outcome;
/// Use `OnOutage`. A deprecated alias would break `use StoreOutage::Proceed`.
#[doc(hidden)]
pub use crate::run::OnOutage as StoreOutage;

/// A response extension that says that the run had no side effects.
#[deprecated(note = "use `Outcome::NothingDone`")]
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct NothingExecuted;

/// A response extension that says that the run was interrupted.
#[deprecated(note = "use `Outcome::Interrupted`")]
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct CutShort;

/// Returns the outcome that one of these markers stands for. An interruption is never overruled.
pub(crate) fn deprecated_outcome(extensions: &Extensions) -> Option<Outcome> {
    if extensions.get::<CutShort>().is_some() {
        return Some(Outcome::Interrupted);
    }
    extensions.get::<NothingExecuted>().map(|_| extensions.get().copied().unwrap_or(Outcome::NothingDone))
}
