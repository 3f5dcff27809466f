//! Converts the result of a step, a commit or a decision to JSON and back.
//!
//! These calls save their results, so that a retry of the request gets them without running the call again. The retry
//! has to get the same value, but not every value survives JSON. `Some(())`, for example, is read back as `None`. So
//! [`Call::encode`] checks each result at once, and does not leave the problem to be found after a crash.

use std::fmt;

use serde_core::de::DeserializeOwned;

use super::call::Call;
use crate::run::rules::{
    result::{Encoded, Value},
    step_error::Failure,
};

/// Advice for a saved result that its type can no longer read.
pub(super) const NEW_FIELD_ADVICE: &str = "if a deployment has added a field, give that field `#[serde(default)]`";

/// A result that [`Call::encode`] has written as JSON and checked.
pub(super) enum CheckedResult {
    /// This JSON can be stored, and a later attempt reads it back as the same value.
    Valid(String),
    /// A later attempt would not get the same value.
    Flawed {
        flaw: Flaw,
        /// The JSON, if it is worth storing because a corrected type may be able to read it.
        json: Option<String>,
    },
}

/// Why a later attempt would not get a result back. Its text continues a sentence that starts with "its result".
#[derive(Clone, Copy)]
pub(super) enum Flaw {
    /// With this result, the run's results would exceed `limit` bytes.
    TooLarge { limit: usize },
    /// The result's type cannot read its own JSON.
    Unreadable,
    /// The JSON is read back as a different value, such as `None` for `Some(())`.
    Changed,
    /// The result cannot be written as JSON.
    Unwritable,
}

impl Call<'_> {
    /// Writes a result as JSON, and checks that it can be stored and read back.
    pub(super) fn encode(&self, value: &dyn Value) -> CheckedResult {
        // The limit applies to all results of the request together.
        let limit = self.run.engine.policy.results_limit();
        let exceeds_limit = |json: &str| self.run.journal().results_size() + json.len() > limit;

        match value.encode() {
            Encoded::Intact(json) | Encoded::Unreadable(json, _) if exceeds_limit(&json) => {
                CheckedResult::Flawed { flaw: Flaw::TooLarge { limit }, json: None }
            }
            Encoded::Intact(json) => CheckedResult::Valid(json),
            Encoded::Unreadable(json, _) => CheckedResult::Flawed { flaw: Flaw::Unreadable, json: Some(json) },
            Encoded::Changed(_) => CheckedResult::Flawed { flaw: Flaw::Changed, json: None },
            Encoded::Unwritable => CheckedResult::Flawed { flaw: Flaw::Unwritable, json: None },
        }
    }

    /// Reads a saved result from its JSON.
    pub(super) fn decode<T: DeserializeOwned>(&self, json: &str) -> Result<T, Failure> {
        serde_json::from_str(json).map_err(|error| self.undecodable_result(&error))
    }

    /// Returns the failure for saved JSON that the handler's type cannot read, typically after a deployment.
    fn undecodable_result(&self, error: &serde_json::Error) -> Failure {
        let kind = if self.is_decision() { "decision" } else { "step" };
        let missing_field = describe_missing_field(error);
        Failure::Changed(format!(
            "the saved result of the {kind} {:?} cannot be deserialized{missing_field}, because its type has changed \
             or cannot read its own JSON; {NEW_FIELD_ADVICE}",
            self.name
        ))
    }
}

impl fmt::Display for Flaw {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        const SIZE_ADVICE: &str = "return an ID instead of the data";
        const TYPE_ADVICE: &str = "return a type that JSON can represent, and avoid `Option<()>`, nested `Option`, \
                                   NaN, and maps with compound keys";

        match self {
            Self::TooLarge { limit } => {
                write!(f, "is too large, because the results of a run have a limit of {limit} bytes; {SIZE_ADVICE}")
            }
            Self::Unreadable => write!(f, "cannot be read back from its own JSON; {TYPE_ADVICE}"),
            Self::Changed => write!(f, "is read back from JSON as another value; {TYPE_ADVICE}"),
            Self::Unwritable => write!(f, "cannot be written as JSON; {TYPE_ADVICE}"),
        }
    }
}

/// Returns a remark that names the field which a result lacks, or an empty string if `error` has another cause.
///
/// The remark is logged, so it must not contain serde's other messages, which quote the result.
pub(super) fn describe_missing_field(error: &serde_json::Error) -> String {
    let message = error.to_string();
    let field = message.strip_prefix("missing field `").and_then(|rest| rest.split('`').next());
    match field {
        Some(field) => format!(" (it lacks the field `{field}`)"),
        None => String::new(),
    }
}
