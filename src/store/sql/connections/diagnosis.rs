//! Tells the operator why a store cannot connect to its database, and warns about its connection settings.
//!
//! If the server refuses connections, a sqlx pool keeps trying, and hides the errors. Its callers see only a timeout,
//! which says nothing about the cause. So a call that has waited long for a connection calls
//! [`Connections::spawn_test_login`], which logs in once without a pool, and logs the real error.
//!
//! The warnings about settings come from the methods that set a store up, such as `check`.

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

/// What the stores on one pool have already tried and logged, so that they do not repeat it.
#[derive(Default)]
pub(super) struct Diagnosis {
    /// When the latest diagnostic login began.
    last_login: Mutex<Option<Instant>>,
    /// Limits the rate of warnings about failed logins.
    throttle: Throttle,
    /// The configuration warnings that were already logged.
    logged_warnings: Mutex<Vec<String>>,
}

impl<DB: Database> Connections<DB> {
    /// Logs a configuration warning once for all stores on this pool, because a health probe may repeat `check`.
    pub(crate) fn warn_once(&self, warning: &str) {
        let mut logged = self.diagnosis.logged_warnings.lock().unwrap_or_else(PoisonError::into_inner);
        if logged.iter().any(|earlier| earlier == warning) {
            return;
        }
        logged.push(warning.to_owned());
        drop(logged);

        tracing::warn!(target: "tower_idempotency", event = crate::observe::code::STORE_CONFIGURATION, "{warning}");
    }

    /// Warns if sqlx falls back to plain text for a server that is not local.
    pub(crate) async fn warn_of_plain_text(&self)
    where
        <DB::Connection as Connection>::Options: UrlOptions,
    {
        if let Some(warning) = plain_text_warning(&*self.application.connect_options()).await {
            self.warn_once(&warning);
        }
    }

    /// Tries a login in the background, and logs why it fails.
    ///
    /// This does nothing if a call has got a connection since the stores' own pool (the *generation*) was last
    /// replaced. A broken connection would have replaced that pool, so the server is probably up, and the pools are
    /// just busy.
    pub(super) fn spawn_test_login(&self) {
        let mut last_login = self.diagnosis.last_login.lock().unwrap_or_else(PoisonError::into_inner);
        if self.current_or_new_generation().has_connected() {
            return;
        }
        if last_login.is_some_and(|started_at| started_at.elapsed() < LOGIN_TIMEOUT) {
            return;
        }
        *last_login = Some(Instant::now());

        let options = self.application.connect_options();
        let throttle = self.diagnosis.throttle.clone();
        self.home.spawn(async move {
            if let Err(cause) = try_login::<DB>(&options).await {
                // A login error never contains an idempotency key, so it is safe to log.
                throttle.emit(&Event::StoreUnreachable(&cause));
            }
        });
    }
}

/// Opens a connection and closes it again. The error describes why the login has failed.
async fn try_login<DB: Database>(options: &<DB::Connection as Connection>::Options) -> Result<(), String> {
    let connection = match timeout(LOGIN_TIMEOUT, options.connect()).await {
        Ok(Ok(connection)) => connection,
        Ok(Err(error)) => return Err(with_advice(error).to_string()),
        Err(_) => return Err(format!("no response to a login within {} s", LOGIN_TIMEOUT.as_secs())),
    };

    let _ = timeout(LOGIN_TIMEOUT, connection.close()).await;
    Ok(())
}

/// Adds advice to a login error, if the error has a known fix.
pub(crate) fn with_advice(error: Error) -> Error {
    let Some(advice) = certificate_advice(&error).or(missing_tls(&error)) else { return error };

    // sqlx reports a rejected certificate as an I/O error. It becomes a TLS error here, like a missing TLS library.
    match error {
        Error::Io(cause) => Error::Tls(format!("{cause}. {advice}").into()),
        Error::Tls(cause) => Error::Tls(format!("{cause}. {advice}").into()),
        other => other,
    }
}
