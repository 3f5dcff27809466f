//! A resumable layer within another layer, whose run the handler would get in place of one of its own.

use http::StatusCode;

use crate::{layer::shared::Shared, observe::Event, reject::Rejection, run::Attempt};

const OVERRIDDEN: Rejection = Rejection::Custom {
    status: StatusCode::INTERNAL_SERVER_ERROR,
    detail: "Two idempotency layers with different options guard this route, so the request was not executed.",
};

impl Shared {
    /// Returns whether a request in which this layer finds no key must not pass, because an outer layer has found one.
    pub(super) fn is_overridden_without_key(&self, method: &str, path: &str, outer: &Attempt) -> bool {
        let is_guarded = self.rules.methods.iter().any(|guarded| guarded == method) && !self.rules.exempts(path);
        is_guarded && outer.overrides(&self.engine).is_some()
    }

    /// Refuses to leave a request to the run of an outer layer that lacks an option of this one.
    pub(super) fn check_outer(&self, outer: Option<&Attempt>) -> Result<(), Rejection> {
        let Some(option) = outer.and_then(|outer| outer.overrides(&self.engine)) else { return Ok(()) };
        self.engine.warnings.emit(&Event::LayerOverridden(option));
        Err(OVERRIDDEN)
    }
}
