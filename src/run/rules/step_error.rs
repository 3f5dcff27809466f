//! Why a step has no result.

use std::{convert::Infallible, error::Error, fmt};

use crate::store::{Fenced, StoreError};

/// The reason why [`Attempt::step`](crate::Attempt::step) has no result.
///
/// In axum and actix-web, a handler can return it with `?`. A retry then continues where this attempt stopped. The
/// run remembers the error, so this holds whichever status your own error type chooses. The exception is
/// [`Failed`](Self::Failed) in a layer that is not [resumable](crate::IdempotencyLayer::resumable), where the response of
/// your own error decides what a retry gets.
///
/// ```
/// use http::StatusCode;
/// use tower_idempotency::{Attempt, StepError};
/// # async fn charge_card(_: String) -> std::io::Result<Option<String>> { Ok(None) }
///
/// async fn pay(attempt: Attempt) -> StatusCode {
///     match attempt.step("charge", charge_card).await {
///         Ok(Some(_charge)) => StatusCode::CREATED,
///         // A declined card is an answer, so `charge_card` returns it as a value.
///         Ok(None) => StatusCode::PAYMENT_REQUIRED,
///         // This is the error of your own function.
///         Err(StepError::Failed(_unreachable)) => StatusCode::BAD_GATEWAY,
///         // The store failed, for example. The client should retry.
///         Err(_) => StatusCode::SERVICE_UNAVAILABLE,
///     }
/// }
/// ```
#[derive(Debug)]
#[non_exhaustive]
pub enum StepError<E> {
    /// The step returned this error. The next attempt runs it again.
    Failed(E),
    /// The step did not run, because it does not fit the steps of an earlier attempt, or its name is invalid or used
    /// twice. For example, a step was renamed, or its result has another type now. Or it is [too old to be
    /// repeated](crate::IdempotencyLayer::repeat_steps_for). The text says why, and it is also logged.
    ///
    /// If you have changed the handler, [let it finish older work as before](crate::guide::handlers#change-a-handler). If
    /// the step is too old, look it up and [settle it](crate::IdempotencyLayer::settle_step).
    Changed(String),
    /// The run has ended, or another run has taken over its key because this one was paused for too long.
    Lost,
    /// The store could not read or write the result. If the step ran, the next attempt may run it again.
    Store(StoreError),
    /// The step has finished and never runs again, but its result is too large or cannot be read back from JSON
    /// unchanged. The text says which. Correct the type of the result, and [skip](crate::Attempt::skip_step) the step
    /// or settle the key.
    BadResult(String),
    /// The step did not run, because the run has reached this [limit](crate::IdempotencyLayer::max_steps) of steps.
    TooMany(usize),
    /// [`commit_once`](crate::Attempt::commit_once) has no receipt because of a mistake in the set-up or the work. The
    /// text says which. The next attempt runs the work again, so writes that were committed without the statement are
    /// repeated.
    NoReceipt(String),
}

/// A failure of the engine, and not of the work.
pub(in crate::run) type Failure = StepError<Infallible>;

impl<E> StepError<E> {
    /// Returns your own error as it is, with its [`source`](Error::source), and converts the others to its type.
    ///
    /// Use `.map_err(StepError::flatten)?` with `anyhow::Error`, a boxed error, or an enum with a variant for
    /// `StepError<Infallible>`.
    pub fn flatten(self) -> E
    where
        E: From<StepError<Infallible>>,
    {
        self.split().map_or_else(|own| own, E::from)
    }

    /// Boxes the error. Your own error keeps its type and its [`source`](Error::source).
    pub fn into_boxed(self) -> Box<dyn Error + Send + Sync>
    where
        E: Into<Box<dyn Error + Send + Sync>>,
    {
        self.split::<Infallible>().map_or_else(E::into, Box::from)
    }

    /// Returns the error of the work as `Err`, and any other for another type of work.
    fn split<Other>(self) -> Result<StepError<Other>, E> {
        Ok(match self {
            Self::Failed(error) => return Err(error),
            Self::Changed(why) => StepError::Changed(why),
            Self::Lost => StepError::Lost,
            Self::NoReceipt(why) => StepError::NoReceipt(why),
            Self::Store(error) => StepError::Store(error),
            Self::BadResult(why) => StepError::BadResult(why),
            Self::TooMany(limit) => StepError::TooMany(limit),
        })
    }
}

impl Failure {
    pub(in crate::run) fn unless_applied(read: Result<Fenced, StoreError>) -> Result<(), Self> {
        match read.map_err(Self::Store)? {
            Fenced::Applied => Ok(()),
            Fenced::Lost => Err(Self::Lost),
        }
    }

    pub(in crate::run) fn widen<E>(self) -> StepError<E> {
        let Ok(error) = self.split();
        error
    }
}

impl<E: fmt::Display> fmt::Display for StepError<E> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Failed(error) => error.fmt(f),
            Self::Changed(why) | Self::BadResult(why) | Self::NoReceipt(why) => f.write_str(why),
            Self::TooMany(limit) => write!(
                f,
                "this run has reached its limit of {limit} steps; run each item with `Once`, or raise `max_steps`"
            ),
            Self::Lost => f.write_str("the run has ended, or another one has taken over its key"),
            Self::Store(error) => write!(f, "the store could not read or write the steps of this run: {error}"),
        }
    }
}

/// `E` need not be an error, so [`Failed`](StepError::Failed) has no source. See [`flatten`](StepError::flatten).
impl<E: fmt::Debug + fmt::Display> Error for StepError<E> {
    fn source(&self) -> Option<&(dyn Error + 'static)> {
        if let Self::Store(error) = self { Some(error) } else { None }
    }
}
