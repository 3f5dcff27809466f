//! Logs why the store cannot connect, and warns about its connection settings.

use std::{
    sync::{Mutex, PoisonError},
    time::Duration,
};

use sqlx::{ConnectOptions, Connection, Database, Error};
use tokio::time::{Instant, timeout};

use super::Connections;
use crate::{
    observe::{Event, Throttle},
    store::{
        sql::missing_tls,
        url::{UrlOptions, certificate_advice, plain_text_warning},
    },
};

/// The timeout for a login that diagnoses an outage, and also the minimum interval between two such logins.
const LOGIN_TIMEOUT: Duration = Duration::from_secs(5);

/// What the stores on one pool have found out and logged.
#[derive(Default)]
pub(super) struct Diagnosis {
    logged_in_at: Mutex<Option<Instant>>,
    warnings: Throttle,
    /// The configuration warnings that were already logged.
    logged: Mutex<Vec<String>>,
}

impl<DB: Database> Connections<DB> {
    /// Logs a configuration warning once for all stores on this pool, because a health probe may repeat `check`.
    pub(crate) fn warn_once(&self, warning: &str) {
        let mut logged = self.diagnosis.logged.lock().unwrap_or_else(PoisonError::into_inner);
        if !logged.iter().any(|earlier| earlier == warning) {
            logged.push(warning.to_owned());
            drop(logged);
            tracing::warn!(target: "tower_idempotency", event = crate::observe::code::STORE_CONFIGURATION, "{warning}");
        }
    }

    pub(crate) async fn warn_of_plain_text(&self)
    where
        <DB::Connection as Connection>::Options: UrlOptions,
    {
        if let Some(warning) = plain_text_warning(&*self.application.connect_options()).await {
            self.warn_once(&warning);
        }
    }

    /// Logs why no connection can be opened. A pool hides the cause while it retries, so callers see only a timeout.
    pub(super) fn diagnose(&self) {
        let mut logged_in_at = self.diagnosis.logged_in_at.lock().unwrap_or_else(PoisonError::into_inner);
        if self.current().has_connected() || logged_in_at.is_some_and(|at| at.elapsed() < LOGIN_TIMEOUT) {
            return;
        }
        *logged_in_at = Some(Instant::now());
        let options = self.application.connect_options();
        let warnings = self.diagnosis.warnings.clone();
        self.home.spawn(async move {
            // A login error never contains an idempotency key, so it is safe to log.
            let cause = match timeout(LOGIN_TIMEOUT, options.connect()).await {
                Ok(Ok(connection)) => return drop(timeout(LOGIN_TIMEOUT, connection.close()).await),
                Ok(Err(error)) => with_advice(error).to_string(),
                Err(_) => format!("no response to a login within {} s", LOGIN_TIMEOUT.as_secs()),
            };
            warnings.emit(&Event::StoreUnreachable(&cause));
        });
    }
}

/// Adds advice to a login error, if the error has a known fix.
pub(crate) fn with_advice(error: Error) -> Error {
    match (certificate_advice(&error).or(missing_tls(&error)), error) {
        (Some(advice), Error::Io(cause)) => Error::Tls(format!("{cause}. {advice}").into()),
        (Some(advice), Error::Tls(cause)) => Error::Tls(format!("{cause}. {advice}").into()),
        (_, error) => error,
    }
}
