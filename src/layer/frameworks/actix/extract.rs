//! `Attempt` and transactions as extractors of actix-web, and their errors as responses.

use std::future::{Ready, ready};

use actix_web::{FromRequest, HttpMessage, HttpRequest, HttpResponse, ResponseError, dev::Payload, http::StatusCode};

use super::convert::to_actix;
use crate::{
    layer::frameworks::errors::{Unguarded, attempt_or_unguarded},
    run::{Attempt, StepError},
};

/// Extracts the attempt. Rejects an unguarded request with 400 if it has no key, and with 500 if it has a key.
impl FromRequest for Attempt {
    type Error = Unguarded;
    type Future = Ready<Result<Self, Unguarded>>;

    fn from_request(request: &HttpRequest, _: &mut Payload) -> Self::Future {
        ready(attempt_or_unguarded(request.extensions().get(), |name| request.headers().contains_key(name.as_str())))
    }
}

impl ResponseError for Unguarded {
    fn status_code(&self) -> StatusCode {
        self.error_response().status()
    }

    fn error_response(&self) -> HttpResponse {
        to_actix(self.response())
    }
}

/// Responds with your own error if the step's closure failed. Every other variant marks the run as interrupted, and
/// responds with 503 if it is retryable and with 500 otherwise.
impl<E: ResponseError> ResponseError for StepError<E> {
    fn status_code(&self) -> StatusCode {
        match self {
            Self::Failed(error) => error.status_code(),
            error => error.error_response().status(),
        }
    }

    fn error_response(&self) -> HttpResponse {
        match self {
            Self::Failed(error) => error.error_response(),
            error => to_actix(error.interruption()),
        }
    }
}

#[cfg(any(feature = "mysql", feature = "postgres", feature = "sqlite"))]
mod sql {
    use sqlx::Database;

    use super::*;
    use crate::{
        run::NoTransaction,
        store::sql::{SqlTransaction, TransactionError},
    };

    /// Extracts the transaction. Rejects the request with 500 if it has no transaction.
    impl<DB: Database> FromRequest for SqlTransaction<DB> {
        type Error = NoTransaction;
        type Future = Ready<Result<Self, NoTransaction>>;

        fn from_request(request: &HttpRequest, _: &mut Payload) -> Self::Future {
            ready(request.extensions().get().map_or(Err(NoTransaction), Attempt::transaction))
        }
    }

    impl ResponseError for NoTransaction {
        fn status_code(&self) -> StatusCode {
            self.error_response().status()
        }

        fn error_response(&self) -> HttpResponse {
            to_actix(self.response())
        }
    }

    impl ResponseError for TransactionError {
        fn status_code(&self) -> StatusCode {
            self.error_response().status()
        }

        fn error_response(&self) -> HttpResponse {
            to_actix(self.response())
        }
    }
}
