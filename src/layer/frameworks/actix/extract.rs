//! Lets actix-web handlers take an [`Attempt`] or a transaction as an argument, and return this crate's errors.
//!
//! The layer puts an `Attempt` into the extensions of each request that it deduplicates, and the extractors read it
//! there. Through it, a handler gets the layer's database transaction, and runs *steps*: calls to other services whose
//! results are saved for retries. A request without an `Attempt` is *unguarded*.
//!
//! The error responses come from `frameworks::errors`, so they are the same as in axum.

use std::future::{Ready, ready};

use actix_web::{FromRequest, HttpMessage, HttpRequest, HttpResponse, ResponseError, dev::Payload, http::StatusCode};
use http::HeaderName;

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
        let has_header = |name: &HeaderName| request.headers().contains_key(name.as_str());
        ready(attempt_or_unguarded(request.extensions().get::<Attempt>(), has_header))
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
            error => to_actix(error.interrupted_response()),
        }
    }
}

/// The transaction as an extractor, and its errors as responses.
#[cfg(any(feature = "mysql", feature = "postgres", feature = "sqlite"))]
mod sql {
    use std::future::{Ready, ready};

    use actix_web::{
        FromRequest, HttpMessage, HttpRequest, HttpResponse, ResponseError, dev::Payload, http::StatusCode,
    };
    use sqlx::Database;

    use crate::{
        layer::frameworks::actix::convert::to_actix,
        run::{Attempt, NoTransaction},
        store::sql::{SqlTransaction, TransactionError},
    };

    /// Extracts the transaction. Rejects the request with 500 if it has no transaction.
    impl<DB: Database> FromRequest for SqlTransaction<DB> {
        type Error = NoTransaction;
        type Future = Ready<Result<Self, NoTransaction>>;

        fn from_request(request: &HttpRequest, _: &mut Payload) -> Self::Future {
            let transaction = match request.extensions().get::<Attempt>() {
                Some(attempt) => attempt.transaction(),
                None => Err(NoTransaction),
            };
            ready(transaction)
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
