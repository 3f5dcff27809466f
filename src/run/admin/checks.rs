//! The checks that several of an operator's commands make before they use or change the record of a key.
//!
//! Each check fails with a [`StoreError`] whose message tells the operator what is wrong.

use super::listing::{has_server_error, may_hide_steps};
use crate::{
    response::StoredResponse,
    run::journal::last_calls::LookedUp,
    store::{Record, StoreError, Unfit},
};

/// Fails if what the operator has found out about a request may be outdated.
///
/// For example, an operator sees that attempt 1 has crashed, and finds no charge at the gateway. Meanwhile a retry
/// charges the card and crashes too. Removing the record would now allow a second charge. So a command can name the
/// attempt that was looked up, as `as_of`. Without that, nothing is checked.
pub(super) fn check_lookup(record: &Record, as_of: Option<LookedUp>) -> Result<(), StoreError> {
    let Some(looked_up) = as_of else { return Ok(()) };
    // The lookup concerns the whole request, and does not declare any single step as having had no effect.
    let step = None;
    let is_retraction = false;
    looked_up.check(record, step, is_retraction).map_err(invalid_command)
}

/// Fails for a stored server error whose request may have called other services or committed transactions.
///
/// A record with a response no longer lists those steps and commits. If it is removed, a retry repeats them all.
pub(super) fn check_no_hidden_steps(record: &Record) -> Result<(), StoreError> {
    if has_server_error(record) && may_hide_steps(record) {
        let message = "the request may have had steps or commits, which its stored error does not show, and which a \
            retry would repeat; `settle` the key, or call `release_with_steps` after `as_of` if you have undone them";
        return Err(invalid_command(message.to_owned()));
    }
    Ok(())
}

/// Fails for a response that is still encrypted, which means that this store lacks the service's `EncryptedStore`.
///
/// A command can then neither read the response nor replace it, because the service could not read an unencrypted
/// replacement.
pub(super) fn check_not_encrypted(response: &StoredResponse) -> Result<(), StoreError> {
    if response.is_sealed() {
        return Err(StoreError::damaged("the response is encrypted, but the store is not wrapped in `EncryptedStore`"));
    }
    Ok(())
}

/// Returns the error for a command that cannot be applied to its record. The error displays this message.
pub(super) fn invalid_command(message: String) -> StoreError {
    StoreError::rejected(Unfit(message))
}
