//! The methods that look up and change the keys of a running layer, and their steps.

use bytes::Bytes;
use http::Response;
use serde_core::Serialize;

use crate::{
    key::Scope,
    layer::{IdempotencyLayer, framing::frame, response::capture::encode_whole},
    response::StoredResponse,
    run::{Erased, KeyStatus, LookedUp, Settled, StepChange},
    store::{Record, RecordId, Store, StoreError},
};

/// Operating a running layer.
///
/// ```
/// use std::{error::Error, time::Duration};
///
/// use http::{Response, StatusCode};
/// use tower_idempotency::{
///     IdempotencyKey, IdempotencyLayer, Settled, Store, store::RecordId,
/// };
///
/// async fn operate(layer: IdempotencyLayer<impl Store>) -> Result<(), Box<dyn Error>> {
///     // Two payouts were interrupted. The bank has made only the first one.
///     let id = |key| IdempotencyKey::new(key).map(|key| RecordId::new("org".into(), key));
///     let response = Response::builder().status(StatusCode::CREATED).body("paid".into())?;
///     assert_eq!(layer.settle(&id("payout-1")?, &response).await?, Settled::Done);
///     assert_eq!(layer.release(&id("payout-2")?).await?, Settled::Done);
///
///     // At shutdown, after the server has stopped accepting requests:
///     let left = layer.drain(Duration::from_secs(10)).await;
///     assert_eq!(left, 0);
///     Ok(())
/// }
/// ```
impl<S: Store> IdempotencyLayer<S> {
    /// Returns what became of a key, without running anything. If the key has a response, you get it without its
    /// trailers. The [guide](crate::guide::clients#ask-what-became-of-a-key) shows how to offer this to clients as a
    /// route.
    ///
    /// No fingerprint is compared, so **only the scope in `id` keeps callers apart**. Take it from your authentication.
    /// If the layer has no scope, do not show the result to callers.
    ///
    /// # Errors
    ///
    /// Fails if the store does, or if the record cannot be read.
    pub async fn status(&self, id: &RecordId) -> Result<KeyStatus<Response<Bytes>>, StoreError> {
        let decode = |stored: StoredResponse| {
            let (mut head, data) = stored.decode().0.into_parts();
            let data = frame(&mut head, data, false);
            Ok(Response::from_parts(head, data))
        };
        self.shared.engine.started().status(id, decode).await
    }

    /// Returns a layer whose commands for an abandoned key are based on the attempt in this record. Read the record with
    /// [`Store::lookup`] *before* you ask the gateway what happened.
    ///
    /// [`settle_step`](Self::settle_step) and [`retract_step`](Self::retract_step) then fail with a
    /// [rejection](StoreError::is_rejected) if their step may have been called since. So do [`resume`](Self::resume),
    /// [`settle`](Self::settle) and [`release`](Self::release) if a later attempt may have had any side effect. The check is
    /// atomic with the change, so these commands are safe to repeat.
    ///
    /// Your own commands and retries that were blocked leave a lookup valid. An attempt that crashed counts as a call of
    /// every step, and a record that was in flight is outdated from the start.
    ///
    /// ```
    /// use tower_idempotency::store::{RecordId, StoreError};
    /// use tower_idempotency::{IdempotencyLayer, Settled, Store};
    ///
    /// async fn rescue(
    ///     layer: &IdempotencyLayer<impl Store>,
    ///     store: &impl Store,
    ///     id: &RecordId,
    /// ) -> Result<Settled, StoreError> {
    ///     let Some(record) = store.lookup(id).await? else { return Ok(Settled::Absent) };
    ///     match find_charge_at_gateway(id).await {
    ///         Some(charge) => layer.as_of(&record).settle_step(id, "charge", &charge).await,
    ///         None => layer.as_of(&record).retract_step(id, "charge").await,
    ///     }
    /// }
    /// # async fn find_charge_at_gateway(_: &RecordId) -> Option<String> { None }
    /// ```
    #[must_use = "only the commands of the returned layer are checked"]
    pub fn as_of(&self, record: &Record) -> Self {
        Self { as_of: Some(LookedUp::of(record)), ..self.clone() }
    }

    /// Gives an unfinished step of an abandoned key its result, after you have found out what the step did, and
    /// [resumes](Self::resume) the key. The next attempt gets this result, and runs the rest of your handler. Use
    /// [`as_of`](Self::as_of) to rule out that the step was called after your lookup.
    ///
    /// `result` is the value within the step's `Ok`. If its JSON does not fit the step's type, that attempt fails and logs
    /// the type, and you can call this again. Once an attempt has read the result, the step is finished.
    ///
    /// ```
    /// use tower_idempotency::store::{RecordId, StoreError};
    /// use tower_idempotency::{IdempotencyLayer, Settled, Store};
    ///
    /// /// `charge` is what you have found at the gateway. The step returns a `String`.
    /// async fn rescue(
    ///     layer: &IdempotencyLayer<impl Store>,
    ///     id: &RecordId,
    ///     charge: Option<&str>,
    /// ) -> Result<Settled, StoreError> {
    ///     match charge {
    ///         Some(charge) => layer.settle_step(id, "charge", charge).await,
    ///         None => layer.retract_step(id, "charge").await,
    ///     }
    /// }
    /// ```
    ///
    /// # Errors
    ///
    /// Fails as [`resume`](Self::resume) does. The error [is a rejection](StoreError::is_rejected), and says why, if the
    /// key has no step of this name, if the step has finished or is a commit or a decision, or if the result is too large
    /// or cannot be written as JSON.
    pub async fn settle_step<T: Serialize + ?Sized>(
        &self,
        id: &RecordId,
        name: &str,
        result: &T,
    ) -> Result<Settled, StoreError> {
        self.shared.engine.resume(id, Some(StepChange::result(name, result)?), self.as_of).await
    }

    /// Declares that an unfinished step of an abandoned key never took effect and no longer can, and
    /// [resumes](Self::resume) the key. The next attempt **calls the step again**, however old it is, so a wrong lookup
    /// can make it take effect twice. Use [`as_of`](Self::as_of) to rule out that the step was called after your lookup.
    ///
    /// That call has the same key for the gateway. A gateway that has stored an error for it will repeat that error, so
    /// use [`settle_step`](Self::settle_step) then. If the call fails, [`repeat_steps_for`](Self::repeat_steps_for) still
    /// counts from the first call, unless that limit had been exceeded by a tenth. If the work has [done without the
    /// step](crate::Attempt::skip_step) and gone on to others, it is not called again.
    ///
    /// # Errors
    ///
    /// Fails as [`settle_step`](Self::settle_step) does.
    pub async fn retract_step(&self, id: &RecordId, name: &str) -> Result<Settled, StoreError> {
        self.shared.engine.resume(id, Some(StepChange::retraction(name)), self.as_of).await
    }

    /// Lets the work of an abandoned key go on. Its recovery begins with the next search, however long its pause has become.
    ///
    /// This runs nothing itself. If no recovery function has the key, only a retry continues it. A request without a key has
    /// no retry, so make its missing writes yourself, and [`settle`](Self::settle) it.
    ///
    /// If no step is unfinished, one more attempt may run whatever [`on_abandoned`](Self::on_abandoned) says. It **repeats
    /// all that the handler does outside of steps and commits**. The record is kept until such an attempt comes.
    ///
    /// # Errors
    ///
    /// Fails if the store does, or if the steps cannot be read. You can repeat the call.
    pub async fn resume(&self, id: &RecordId) -> Result<Settled, StoreError> {
        self.shared.engine.resume(id, None, self.as_of).await
    }

    /// Stores a response for an abandoned key, after you have found out what its request did. From now on, retries get
    /// this response, and the rest of the handler never runs. To let it run, use [`settle_step`](Self::settle_step).
    ///
    /// # Errors
    ///
    /// Fails if the store does. The key then either has this response, or is still abandoned. In the second case, its
    /// record is kept until you settle it or a retry takes it over.
    pub async fn settle(&self, id: &RecordId, response: &Response<Bytes>) -> Result<Settled, StoreError> {
        self.shared.engine.started().settle(id, encode_whole(&self.shared.rules, response), self.as_of).await
    }

    /// Frees an abandoned key, after you have found out that its request did nothing. The next retry runs as attempt 1.
    /// This erases the results of its steps too, and logs a warning that names the finished ones. To keep them, use
    /// [`retract_step`](Self::retract_step).
    ///
    /// This releases the key whichever run was the last one. If retries run automatically
    /// ([`OnAbandoned::Rerun`](crate::OnAbandoned::Rerun)), another run may have been interrupted since you checked. To
    /// rule that out, use [`as_of`](Self::as_of). A key that has a [receipt](Settled::HasReceipt) is not released.
    ///
    /// # Errors
    ///
    /// Fails if the store does.
    pub async fn release(&self, id: &RecordId) -> Result<Settled, StoreError> {
        self.shared.engine.started().release_as_of(id, self.as_of).await
    }

    /// Deletes the response and the receipts of a completed key, and keeps only the status code. The record expires at
    /// the same time as before. Until then, a retry does not run, and gets
    /// [`NotReplayable`](crate::Rejection::NotReplayable).
    ///
    /// A key that is in flight or abandoned stays as it is. The [guide](crate::guide::operating#erase-a-customers-data)
    /// says what else remains, such as the copies of a `CachedStore` in other processes.
    ///
    /// # Errors
    ///
    /// Fails if the store does, or if the record cannot be read. You can repeat the call. The error [is a
    /// rejection](StoreError::is_rejected) if the store does not implement [`Store::erase`].
    pub async fn erase(&self, id: &RecordId) -> Result<Settled, StoreError> {
        self.shared.engine.started().erase(id).await
    }

    /// [Erases](Self::erase) each completed key of a scope, one after the other, and counts the records that it leaves.
    /// If it meets expired records, it purges the store.
    ///
    /// A key that is claimed meanwhile may be missed, so stop the requests of this scope first.
    ///
    /// # Errors
    ///
    /// Fails if the store does. The error [is a rejection](StoreError::is_rejected) if the store cannot erase or
    /// [list](Store::as_inspect) its records.
    ///
    /// # Cancel safety
    ///
    /// A call that fails or is dropped has erased some of the responses. You can repeat it.
    pub async fn erase_scope(&self, scope: &Scope) -> Result<Erased, StoreError> {
        self.shared.engine.started().erase_scope(scope).await
    }

    /// Removes a completed key, so **its next request runs again**, as attempt 1 and with all its steps.
    ///
    /// If that request has the same content, its steps get the same keys as before, so a gateway may recognize them and
    /// not charge again. See the [guide](crate::guide::operating#run-a-completed-key-again).
    ///
    /// A key that is in flight or abandoned stays as it is. [`Settled::Completed`] means that the key was forgotten and
    /// has run again in the meantime.
    ///
    /// # Errors
    ///
    /// Fails if the store does, or if the record cannot be read. The key may be forgotten all the same, so check that
    /// it has not run again before you repeat the call. The error [is a rejection](StoreError::is_rejected) if the
    /// store does not implement [`Store::forget`].
    pub async fn forget(&self, id: &RecordId) -> Result<Settled, StoreError> {
        self.shared.engine.started().forget(id).await
    }
}
