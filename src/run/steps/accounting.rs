//! The methods of `Attempt` that account for a step without running it.

use std::convert::Infallible;

use serde_core::de::DeserializeOwned;

use super::{
    call::{Call, NEW_FIELD, Phase},
    keys::stable_key,
};
use crate::{
    run::{
        journal::Effect,
        rules::{
            result::ResultType,
            step_error::{Failure, StepError},
        },
        state::attempt::Attempt,
    },
    store::StoredStep,
};

/// Skipping, retracting and reading steps.
impl Attempt {
    /// Declares that this attempt can do without a [`step`](Self::step). Without this call, the next new step would fail,
    /// because it could be the same step under another name, and no error would be final. If the step has finished, it
    /// stays finished. In resumable work, this also covers a call that fails, whether you make it before or afterwards.
    pub fn skip_step(&self, name: &str) {
        if let Some(run) = &self.run {
            run.journal().skip(name);
        }
    }

    /// Declares that the latest call of a [`step`](Self::step) or an item has sent nothing, as after a refused connection
    /// or with an open circuit breaker. Call it within the step's work before that returns its error, or afterwards.
    ///
    /// If nothing else has taken effect, the key is not half done. So no recovery makes the call later, when the customer
    /// may have paid in another way, and resumable work frees its key. A timeout is no reason for this, because the
    /// request may have arrived.
    ///
    /// ```
    /// use std::io;
    /// use tower_idempotency::{Attempt, StepError};
    /// # async fn charge(_: String) -> io::Result<String> { Ok("ch_1".into()) }
    ///
    /// async fn pay(attempt: Attempt) -> Result<String, StepError<io::Error>> {
    ///     let work = async |key| {
    ///         charge(key).await.inspect_err(|error| {
    ///             if error.kind() == io::ErrorKind::ConnectionRefused {
    ///                 attempt.retract_step("charge");
    ///             }
    ///         })
    ///     };
    ///     attempt.step("charge", work).await
    /// }
    /// ```
    ///
    /// This never cancels an earlier call of the step, in this attempt or another, that may have arrived. Nor does it
    /// change a call that returns `Ok` or is dropped. If another step has taken effect, or if an operator has told
    /// the work to go on, it stays half done, and a retry or a recovery makes this call again.
    pub fn retract_step(&self, name: &str) {
        if let Some(run) = &self.run {
            run.journal().retract(name);
        }
    }

    /// Returns the steps and receipts of all attempts so far, in the order in which they began. It runs none of them. A
    /// [recovery](crate::IdempotencyLayer::recover) learns from this what is left to do.
    ///
    /// Without `recommended` or `recover`, a step is saved only when it finishes. So after a crash, the step that follows
    /// the listed ones may have taken effect too.
    ///
    /// # Errors
    ///
    /// Fails if the store does, or if another run has taken over the key.
    pub async fn steps(&self) -> Result<Vec<StoredStep>, StepError<Infallible>> {
        self.read_steps(None).await
    }

    /// Returns the result of a step or receipt, or `None` if it has not finished. It does not run the step.
    ///
    /// `None` does not mean that the step had no effect. To find out, call the [`step`](Self::step) again, so the
    /// gateway gets the same key.
    ///
    /// # Errors
    ///
    /// Fails as [`steps`](Self::steps) does, and with [`StepError::Changed`] if the step has finished without a result
    /// of this type.
    pub async fn step_result<T: DeserializeOwned>(&self, name: &str) -> Result<Option<T>, StepError<Infallible>> {
        let Some(step) = self.finished_step(name, ResultType::of::<T>()).await? else { return Ok(None) };
        step.result().and_then(|json| serde_json::from_str(json).ok()).map(Some).ok_or_else(|| unreadable(name))
    }

    /// Returns a key for a gateway that depends only on the scope, the idempotency key and `name`. It has 32
    /// hexadecimal digits.
    ///
    /// The key that a [`step`](Self::step) passes to its work also depends on the fingerprint of the request. So if the
    /// record has expired or was lost, and a retry has another fingerprint, for example because a cookie has changed,
    /// the gateway sees a new key and charges again. The stable key avoids that. Its drawback is that it also stays the
    /// same for a corrected request, and for different callers if the layer has no scope.
    ///
    /// The two keys differ, so let interrupted runs finish before you change from one to the other.
    #[must_use]
    pub fn stable_key(&self, name: &str) -> String {
        stable_key(&self.id, name)
    }

    fn finished_step<'a>(&'a self, name: &'a str, result: ResultType) -> Phase<'a, Option<StoredStep>> {
        Box::pin(async move {
            let finished = self.read_steps(Some(name)).await?.pop().filter(StoredStep::is_finished);
            if let Some(call) = Call::new(self, name, false, Effect::Never) {
                call.accept_settled(result).await?;
            }
            Ok(finished)
        })
    }

    fn read_steps<'a>(&'a self, name: Option<&'a str>) -> Phase<'a, Vec<StoredStep>> {
        Box::pin(async move {
            let Some(run) = &self.run else { return Ok(Vec::new()) };
            run.load_steps().await?;
            Ok(run.journal().read(name))
        })
    }
}

/// Leaves out the error of serde, because that quotes the result.
fn unreadable(name: &str) -> Failure {
    Failure::Changed(format!("the step {name:?} has finished without a result of this type; {NEW_FIELD}"))
}
