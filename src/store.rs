//! The `Store` trait, and the contract that each backend has to fulfil.

use std::{fmt, sync::Arc, time::Duration};

use async_trait::async_trait;
use uuid::Uuid;

use crate::{
    fingerprint::{Digest, Fingerprint},
    key::{IdempotencyKey, Scope},
    random::random_uuid,
    response::StoredResponse,
};

#[cfg(any(feature = "mysql", feature = "postgres", feature = "redis", feature = "sqlite", shuttle))]
#[cfg_attr(shuttle, allow(dead_code, reason = "only its lanes are tried there"))]
pub(crate) mod batch;
#[cfg(feature = "cache")]
pub(crate) mod cached;
#[cfg(feature = "encryption")]
pub(crate) mod encrypted;
mod error;
mod inspect;
#[cfg(feature = "memory")]
pub(crate) mod memory;
mod monitor;
#[cfg(feature = "mysql")]
pub(crate) mod mysql;
#[cfg(feature = "postgres")]
pub(crate) mod postgres;
mod receipts;
#[cfg(feature = "redis")]
pub(crate) mod redis;
#[cfg(any(feature = "mysql", feature = "postgres", feature = "sqlite"))]
pub(crate) mod sql;
#[cfg(feature = "sqlite")]
pub(crate) mod sqlite;
pub(crate) mod steps;
mod transaction;

pub use error::StoreError;
pub use inspect::{Cursor, Filter, Inspect, Page, Phase, Stats, Summary};
pub use monitor::TransactionMonitor;
pub use receipts::ReceiptStatement;
pub use steps::StoredStep;
pub use transaction::{Committed, StoreTransaction, TransactionalStore};

/// Stores the records: who owns a key, and the response to its request.
///
/// A record is identified by its [`RecordId`]. It is in one of four states: absent, in flight (claimed, and the lease
/// is running), abandoned (claimed, but the lease ended without a response) or completed. An expired record counts as
/// absent, even if it has not been purged yet.
///
/// # Contract
///
/// * **Atomic.** Each method is one atomic step. Of any number of concurrent claims of one record, in any number of
///   processes, exactly one acquires it. So [`claim`](Store::claim) decides and writes in one statement. Never read
///   first and write later.
/// * **Fenced.** Every write after the claim carries the [`Token`] of that claim. If the record has a different token,
///   the method returns [`Fenced::Lost`] and leaves the record byte-identical. An expired lease alone does not fence
///   its holder: until another claim takes over the abandoned record, the holder can still complete, renew or release
///   it.
/// * **One clock.** Only the store's clock decides about leases and expiry. Methods take and return durations, exact to
///   the millisecond. A duration that is too long for the store's clock means forever. It must not overflow or wrap.
/// * **Durable.** If a write reports success, the record survives everything that the store promises to survive.
/// * **No policy.** A store does not compare fingerprints and knows nothing about HTTP. It retries only its own
///   transient conflicts and calls whose connection broke.
/// * **Cancel safe.** The layer may drop any of these futures at any time. A dropped call has taken full effect or
///   none. It must not leave a broken connection behind, or block a record for longer than its lease.
///
/// The test kit in [`testing`](crate::testing) (feature `testing`) checks this contract.
///
/// # Errors
///
/// Every method reports a failure as a [`StoreError`]. A failed call may still have taken effect, for example if only
/// the reply was lost. Repeating it with the same token is always safe.
///
/// ```
/// # #[cfg(feature = "memory")]
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// use std::time::Duration;
///
/// use http::Response;
/// use tower_idempotency::{Fingerprint, IdempotencyKey, MemoryStore, Scope, Store, StoredResponse};
/// use tower_idempotency::store::{Claimed, Fenced, Lease, Claim, RecordId, State, Token};
///
/// /// What the layer does with every store.
/// async fn run_once(store: &dyn Store, id: &RecordId) -> Result<StoredResponse, Box<dyn std::error::Error>> {
///     let lease = Lease { term: Duration::from_secs(30), unsettled: Duration::from_secs(86_400) };
///     let claim = Claim::new(Token::random(), Fingerprint::from_bytes([0; 32]), lease);
///     if let Claimed::Existing(record) = store.claim(id, &claim).await?
///         && record.token != claim.token
///     {
///         return match record.state {
///             State::Completed(response) => Ok(response),
///             other => Err(format!("not now: {other:?}").into()),
///         };
///     }
///     let response = StoredResponse::of(&Response::new("charged".into()));
///     match store.complete(id, claim.token, &response, Duration::from_secs(86_400)).await? {
///         Fenced::Applied => Ok(response),
///         Fenced::Lost => Err("another run has taken over".into()),
///     }
/// }
///
/// let store = MemoryStore::new();
/// let id = RecordId::new(Scope::new("org-7"), IdempotencyKey::new("order-7001")?);
/// assert_eq!(run_once(&store, &id).await?, run_once(&store, &id).await?);
/// assert_eq!(store.len(), 1);
/// # Ok(())
/// # }
/// # #[cfg(not(feature = "memory"))]
/// # fn main() {}
/// ```
#[diagnostic::on_unimplemented(
    message = "`{Self}` is not a store for idempotency keys",
    label = "this is not a store",
    note = "create one from a pool: `PostgresStore::new(pool)`, `MySqlStore::new(pool)` or `SqliteStore::new(pool)`",
    note = "create one for Redis: `RedisStore::connect(url).await?`",
    note = "each store needs the feature with its name: `postgres`, `mysql`, `sqlite` or `redis`"
)]
#[async_trait]
pub trait Store: Send + Sync + fmt::Debug + 'static {
    /// Claims a record, or returns the existing record that prevents it.
    ///
    /// * If the record is absent, it is created in flight, with attempt 1 and the claim's token and fingerprint. The
    ///   claim is acquired.
    /// * If the record is abandoned and `claim.replaces` is its token, it becomes in flight again, with the claim's
    ///   token and fingerprint and the attempt number raised by one. The claim is acquired. This is a takeover.
    /// * Otherwise nothing changes, and the record is returned. This includes a record that already has the claim's own
    ///   token, which the caller recognizes. It exists if the reply to an earlier claim was lost and the caller, the
    ///   store or the driver sent the claim again.
    ///
    /// The record expires after the lease's term plus [`Lease::unsettled`].
    async fn claim(&self, id: &RecordId, claim: &Claim) -> Result<Claimed, StoreError>;

    /// Extends the lease to `lease.term` from now. A term of zero ends the lease at once and abandons the record.
    ///
    /// `steps` is what the run has [done so far](crate::Attempt::step). It replaces the [steps](Record::steps) of the
    /// record, which a takeover keeps. `None` keeps them as they are.
    ///
    /// Returns [`Fenced::Applied`] if the record is in flight or abandoned and has this token. Otherwise (absent,
    /// completed or another token) returns [`Fenced::Lost`].
    async fn renew(
        &self,
        id: &RecordId,
        token: Token,
        lease: Lease,
        steps: Option<&StoredResponse>,
    ) -> Result<Fenced, StoreError>;

    /// Stores the response and ends the claim. The record expires after `retention`.
    ///
    /// Returns [`Fenced::Applied`] if the record is in flight or abandoned and has this token. If it is already
    /// completed with this token, nothing changes and the result is `Applied` too, so a completion can be repeated if
    /// its reply was lost. Otherwise returns [`Fenced::Lost`].
    async fn complete(
        &self,
        id: &RecordId,
        token: Token,
        response: &StoredResponse,
        retention: Duration,
    ) -> Result<Fenced, StoreError>;

    /// Removes the record, so the next claim creates it anew.
    ///
    /// Returns [`Fenced::Applied`] if the record was in flight or abandoned and had this token. A completed record is
    /// never released. Otherwise returns [`Fenced::Lost`].
    async fn release(&self, id: &RecordId, token: Token) -> Result<Fenced, StoreError>;

    /// Reads a record without changing it.
    async fn lookup(&self, id: &RecordId) -> Result<Option<Record>, StoreError>;

    /// Removes at most `limit` expired records, and returns how many it removed.
    ///
    /// A result below `limit` means that no more records are due now. In-flight records are never removed.
    async fn purge(&self, limit: usize) -> Result<usize, StoreError>;

    /// Returns whether the store is set up for [receipts](crate::Attempt::commit_once). Default: `false`.
    ///
    /// The next two methods are called only after `true`. This is called for each receipt, so remember a `true`. A
    /// wrapper has to forward all three.
    async fn keeps_receipts(&self) -> Result<bool, StoreError> {
        Ok(false)
    }

    /// Returns the statement with which a transaction of the application adds a receipt to a record.
    ///
    /// The statement must fail unless the record has this token and no receipt with this `name_hash` (32 hexadecimal
    /// digits). Both must still hold when the transaction commits, at any isolation level. Nothing changes a receipt. A
    /// takeover keeps it, and a record that is created anew has none.
    ///
    /// # Errors
    ///
    /// Fails if the store cannot keep this receipt.
    fn receipt_statement(
        &self,
        id: &RecordId,
        token: Token,
        name_hash: &str,
        receipt: &StoredResponse,
    ) -> Result<ReceiptStatement, StoreError> {
        let _ = (id, token, name_hash, receipt);
        Err(receipts::unsupported())
    }

    /// Reads the committed receipts of a record, in any order. Returns `None` unless the record is in flight or
    /// abandoned and has this token. [`StoredStep::from_receipt`] decodes them.
    async fn receipts(&self, id: &RecordId, token: Token) -> Result<Option<Vec<StoredResponse>>, StoreError> {
        let _ = (id, token);
        Err(receipts::unsupported())
    }
}

/// The identity of a record: its scope and key together.
///
/// A store must keep different identities apart. For example, `("a", "b:c")` and `("a:b", "c")` are two records. Clones
/// are cheap.
///
/// ```
/// use tower_idempotency::{IdempotencyKey, Scope, store::RecordId};
///
/// let id = RecordId::new(Scope::new("org-7"), IdempotencyKey::new("order-7001")?);
/// assert_ne!(id, RecordId::new(Scope::new("org-8"), id.key().clone()));
/// # Ok::<(), tower_idempotency::KeyError>(())
/// ```
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct RecordId {
    scope: Scope,
    key: IdempotencyKey,
}

impl RecordId {
    /// Creates the identity from a scope and a key.
    #[must_use]
    pub fn new(scope: Scope, key: IdempotencyKey) -> Self {
        Self { scope, key }
    }

    /// Returns the scope of the key.
    #[must_use]
    pub fn scope(&self) -> &Scope {
        &self.scope
    }

    /// Returns the key that the client sent.
    #[must_use]
    pub fn key(&self) -> &IdempotencyKey {
        &self.key
    }

    /// Returns the hash that stands for the record in spans and events (feature `tracing`): the first 16 hexadecimal
    /// digits of a SHA-256 over scope and key.
    ///
    /// If you have a key, you can find its log lines by this hash. The key cannot be computed from the hash, but a
    /// guess can be confirmed. Random keys such as UUIDs cannot be guessed, while order numbers can.
    ///
    /// ```
    /// use tower_idempotency::{IdempotencyKey, Scope, store::RecordId};
    ///
    /// let id = RecordId::new(Scope::new("tenant-42"), IdempotencyKey::new("8e03978e")?);
    /// assert_eq!(id.key_hash().len(), 16);
    /// # Ok::<(), tower_idempotency::KeyError>(())
    /// ```
    #[must_use]
    pub fn key_hash(&self) -> String {
        Digest::of_two(self.scope.as_str().as_bytes(), self.key.as_str().as_bytes()).digits(16)
    }
}

/// The random mark of a claim's owner. It is created by this crate and never sent to clients.
///
/// ```
/// use tower_idempotency::store::Token;
///
/// let token = Token::random();
/// let kept_by_a_store = *token.as_uuid();
/// assert_eq!(Token::from_uuid(kept_by_a_store), token);
/// ```
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct Token(Uuid);

impl Token {
    /// Creates a new random token (UUID version 4).
    #[must_use]
    pub fn random() -> Self {
        Self(random_uuid())
    }

    /// Returns the token as a UUID, in which form a store can save it.
    #[must_use]
    pub fn as_uuid(&self) -> &Uuid {
        &self.0
    }

    /// Restores a token that a store has saved.
    #[must_use]
    pub fn from_uuid(uuid: Uuid) -> Self {
        Self(uuid)
    }
}

/// How long a claim lasts unless it is renewed, and how long its record is kept after that.
///
/// ```
/// use std::time::Duration;
/// use tower_idempotency::store::Lease;
///
/// // A crash blocks the key for 30 s. For a day after that, the store remembers the interrupted run.
/// let lease = Lease { term: Duration::from_secs(30), unsettled: Duration::from_secs(24 * 60 * 60) };
/// # let _ = lease;
/// ```
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Lease {
    /// How long the claim lasts. The store counts from the moment it writes the claim.
    pub term: Duration,
    /// How long an abandoned record is kept after its lease ended, unless it is taken over.
    pub unsettled: Duration,
}

impl Lease {
    /// Returns how long a record exists if nothing changes it.
    #[cfg(any(feature = "mysql", feature = "postgres", feature = "sqlite"))]
    pub(crate) fn life(&self) -> Duration {
        self.term.saturating_add(self.unsettled)
    }
}

/// The values that a request writes when it claims a record.
///
/// ```
/// use std::time::Duration;
/// use tower_idempotency::{Fingerprint, store::{Lease, Claim, Token}};
///
/// let lease = Lease { term: Duration::from_secs(30), unsettled: Duration::MAX };
/// let first = Claim::new(Token::random(), Fingerprint::from_bytes([7; 32]), lease);
/// // If that run was interrupted, the next claim names its token. So only one of many claims can take over.
/// let takeover = Claim::new(Token::random(), first.fingerprint, lease).replacing(first.token);
/// assert_eq!(takeover.replaces, Some(first.token));
/// ```
#[derive(Debug, Clone)]
#[non_exhaustive]
pub struct Claim {
    /// The token of the new owner.
    pub token: Token,
    /// The fingerprint of the request. The store saves it but never compares it.
    pub fingerprint: Fingerprint,
    /// How long the claim lasts.
    pub lease: Lease,
    /// The token of the abandoned claim that this claim may take over.
    pub replaces: Option<Token>,
}

#[doc(hidden)]
#[deprecated(note = "use `Claim`")]
pub type NewClaim = Claim;

impl Claim {
    /// Creates a claim that takes over no record.
    #[must_use]
    pub fn new(token: Token, fingerprint: Fingerprint, lease: Lease) -> Self {
        Self { token, fingerprint, lease, replaces: None }
    }

    /// Lets the claim take over an abandoned record with the token `previous`.
    #[must_use]
    pub fn replacing(mut self, previous: Token) -> Self {
        self.replaces = Some(previous);
        self
    }

    /// Returns whether the claim found an abandoned record that it may take over.
    #[cfg(any(feature = "mysql", feature = "postgres"))]
    pub(crate) fn may_take_over(&self, met: &Claimed) -> bool {
        matches!(met, Claimed::Existing(record)
            if self.replaces == Some(record.token) && matches!(record.state, State::Abandoned { .. }))
    }
}

/// The outcome of a claim.
///
/// ```
/// # #[cfg(feature = "memory")]
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// # use std::time::Duration;
/// # use tower_idempotency::{Fingerprint, IdempotencyKey, MemoryStore, Scope, Store, store::{Lease, RecordId}};
/// use tower_idempotency::store::{Claim, Claimed, Token};
///
/// # let (store, id) = (MemoryStore::new(), RecordId::new(Scope::new("org-7"), IdempotencyKey::new("order-1")?));
/// # let fingerprint = Fingerprint::from_bytes([7; 32]);
/// # let lease = Lease { term: Duration::from_secs(30), unsettled: Duration::MAX };
/// let owner = Claim::new(Token::random(), fingerprint, lease);
/// assert!(matches!(store.claim(&id, &owner).await?, Claimed::Acquired { attempt: 1 }));
///
/// let retry = Claim::new(Token::random(), fingerprint, lease);
/// assert!(matches!(store.claim(&id, &retry).await?, Claimed::Existing(record) if record.token == owner.token));
/// # Ok(())
/// # }
/// # #[cfg(not(feature = "memory"))]
/// # fn main() {}
/// ```
#[must_use = "a claim that was not acquired must not run the handler"]
#[derive(Debug, Clone)]
pub enum Claimed {
    /// The caller owns the record.
    Acquired {
        /// 1 for a new record, and one more after each takeover.
        attempt: u32,
    },
    /// A record exists already. Nothing was changed.
    Existing(Record),
}

/// The outcome of a write that carries the token of its claim.
///
/// ```
/// # #[cfg(feature = "memory")]
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// # use std::time::Duration;
/// # use tower_idempotency::{Fingerprint, IdempotencyKey, MemoryStore, Scope, Store, store::{Lease, RecordId}};
/// use tower_idempotency::store::{Claim, Fenced, Token};
///
/// # let (store, id) = (MemoryStore::new(), RecordId::new(Scope::new("org-7"), IdempotencyKey::new("order-1")?));
/// # let fingerprint = Fingerprint::from_bytes([7; 32]);
/// # let lease = Lease { term: Duration::from_secs(30), unsettled: Duration::MAX };
/// let owner = Claim::new(Token::random(), fingerprint, lease);
/// let _ = store.claim(&id, &owner).await?;
///
/// // Only the token of the claim can change the record.
/// assert_eq!(store.release(&id, Token::random()).await?, Fenced::Lost);
/// assert_eq!(store.release(&id, owner.token).await?, Fenced::Applied);
/// # Ok(())
/// # }
/// # #[cfg(not(feature = "memory"))]
/// # fn main() {}
/// ```
#[must_use = "`Lost` means that the caller no longer owns the record"]
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Fenced {
    /// The write was applied.
    Applied,
    /// The caller no longer owns the record. Nothing was changed.
    Lost,
}

/// A record as the store reads it.
///
/// ```
/// use std::time::Duration;
/// use tower_idempotency::{Fingerprint, store::{Record, State, Token}};
///
/// // How a store converts a row:
/// let state = State::InFlight { lease_left: Duration::from_secs(12) };
/// let record = Record::new(Token::random(), Fingerprint::from_bytes([7; 32]), 1, state);
/// assert_eq!(record.attempt, 1);
/// ```
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Record {
    /// The token of the latest owner.
    pub token: Token,
    /// The fingerprint of the latest claim.
    pub fingerprint: Fingerprint,
    /// The number of claims that the record has seen, starting at 1.
    pub attempt: u32,
    /// The state of the latest claim.
    pub state: State,
    /// What its runs have [done so far](crate::Attempt::step), until the record is completed.
    pub steps: Option<StoredResponse>,
}

impl Record {
    /// Creates a record, for a store that has read one.
    #[must_use]
    pub fn new(token: Token, fingerprint: Fingerprint, attempt: u32, state: State) -> Self {
        Self { token, fingerprint, attempt, state, steps: None }
    }

    /// Adds the steps that the latest renewal with steps has stored.
    #[must_use]
    pub fn with_steps(mut self, steps: Option<StoredResponse>) -> Self {
        self.steps = steps;
        self
    }

    /// Returns the steps of the record in the order in which they began.
    ///
    /// # Errors
    ///
    /// Fails if they are encrypted or damaged.
    pub fn decode_steps(&self) -> Result<Vec<StoredStep>, StoreError> {
        self.steps.as_ref().map_or(Ok(Vec::new()), steps::decode)
    }
}

/// The state of a record.
///
/// ```
/// use std::time::Duration;
/// use tower_idempotency::store::State;
///
/// /// Describes a record to the engineer on call.
/// fn describe(state: &State) -> String {
///     match state {
///         State::InFlight { lease_left } => format!("running; its lease ends in {lease_left:?}"),
///         State::Abandoned { since } => format!("interrupted {since:?} ago"),
///         State::Completed(response) => format!("completed with {}", response.status()),
///     }
/// }
/// assert_eq!(describe(&State::Abandoned { since: Duration::from_secs(90) }), "interrupted 90s ago");
/// ```
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum State {
    /// The owner is running.
    InFlight {
        /// The time until the lease ends, which is above zero.
        lease_left: Duration,
    },
    /// The lease ended, but the record was neither completed nor released.
    Abandoned {
        /// The time since the lease ended.
        since: Duration,
    },
    /// The response is stored.
    Completed(StoredResponse),
}

macro_rules! forward {
    ($($pointer:ty),*) => {$(
        #[async_trait]
        #[deny(clippy::missing_trait_methods)]
        impl<S: Store + ?Sized> Store for $pointer {
            async fn claim(&self, id: &RecordId, claim: &Claim) -> Result<Claimed, StoreError> {
                (**self).claim(id, claim).await
            }

            async fn renew(
                &self,
                id: &RecordId,
                token: Token,
                lease: Lease,
                steps: Option<&StoredResponse>,
            ) -> Result<Fenced, StoreError> {
                (**self).renew(id, token, lease, steps).await
            }

            async fn complete(
                &self,
                id: &RecordId,
                token: Token,
                response: &StoredResponse,
                retention: Duration,
            ) -> Result<Fenced, StoreError> {
                (**self).complete(id, token, response, retention).await
            }

            async fn release(&self, id: &RecordId, token: Token) -> Result<Fenced, StoreError> {
                (**self).release(id, token).await
            }

            async fn lookup(&self, id: &RecordId) -> Result<Option<Record>, StoreError> {
                (**self).lookup(id).await
            }

            async fn purge(&self, limit: usize) -> Result<usize, StoreError> {
                (**self).purge(limit).await
            }

            async fn keeps_receipts(&self) -> Result<bool, StoreError> {
                (**self).keeps_receipts().await
            }

            fn receipt_statement(
                &self,
                id: &RecordId,
                token: Token,
                name_hash: &str,
                receipt: &StoredResponse,
            ) -> Result<ReceiptStatement, StoreError> {
                (**self).receipt_statement(id, token, name_hash, receipt)
            }

            async fn receipts(&self, id: &RecordId, token: Token) -> Result<Option<Vec<StoredResponse>>, StoreError> {
                (**self).receipts(id, token).await
            }
        }
    )*};
}

forward!(Arc<S>, Box<S>);
