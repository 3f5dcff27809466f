//! The bytes of one record in the memory store, which count against the store's size limit.
//!
//! A record is identified by its *scope* (the user or tenant) and its idempotency key. While its request runs, it may
//! also have a *step list*: the calls to other services so far, which a retry must not repeat. When the request has
//! finished, its response replaces that list.
//!
//! Completed records are many and stay for a long time, so [`Content`] has a compact form for them:
//!
//! ```text
//! bytes:  | scope         | key         | encoded response |
//!         |<- scope_len ->|<- key_len ->|
//! ```

use bytes::Bytes;

use crate::{
    key::{IdempotencyKey, Scope},
    response::StoredResponse,
    store::RecordId,
};

/// The identity of a record, and its steps or its response if there are any.
#[derive(Debug)]
pub(super) enum Content {
    /// A record that a request has claimed, and that has no response yet.
    Claimed {
        id: RecordId,
        /// The step list, which is encoded like a response. It is boxed, because few requests have one.
        steps: Option<Box<StoredResponse>>,
    },
    /// A completed record.
    Completed {
        /// The scope, the key and the encoded response, copied into one new allocation. The request's own allocations
        /// are then freed when the request ends, and the next request can reuse them.
        bytes: Bytes,
        scope_len: u32,
        key_len: u16,
    },
}

/// A view of a [`Content`] that is the same for both of its forms.
struct Parts<'a> {
    scope: &'a [u8],
    key: &'a [u8],
    /// The encoded response or step list. It is empty if the record has neither.
    payload: &'a [u8],
}

impl Content {
    /// Copies an ID and a response into the content of a completed record.
    pub(super) fn completed(id: &RecordId, response: &StoredResponse) -> Self {
        let scope = id.scope().as_str().as_bytes();
        let key = id.key().as_str().as_bytes();
        let response = response.as_encoded();

        let mut bytes = Vec::with_capacity(scope.len() + key.len() + response.len());
        bytes.extend_from_slice(scope);
        bytes.extend_from_slice(key);
        bytes.extend_from_slice(response);

        Self::Completed {
            bytes: bytes.into(),
            scope_len: u32::try_from(scope.len()).expect("a scope is shorter than 4 GiB"),
            key_len: u16::try_from(key.len()).expect("a key has at most 1,024 characters"),
        }
    }

    pub(super) fn scope(&self) -> &[u8] {
        self.parts().scope
    }

    /// Returns the total length of the scope, the key, and the response or step list, in bytes.
    pub(super) fn len(&self) -> usize {
        let Parts { scope, key, payload } = self.parts();
        scope.len() + key.len() + payload.len()
    }

    /// Returns whether this is the content of the record with this ID.
    pub(super) fn has_id(&self, id: &RecordId) -> bool {
        let Parts { scope, key, .. } = self.parts();
        key == id.key().as_str().as_bytes() && scope == id.scope().as_str().as_bytes()
    }

    /// Returns the step list, which a record has only until it is completed.
    pub(super) fn steps(&self) -> Option<&StoredResponse> {
        match self {
            Self::Claimed { steps, .. } => steps.as_deref(),
            Self::Completed { .. } => None,
        }
    }

    /// Returns the response of a completed record, without copying its bytes.
    pub(super) fn response(&self) -> Option<StoredResponse> {
        let Self::Completed { bytes, .. } = self else { return None };
        let encoded = bytes.slice_ref(self.parts().payload);
        Some(StoredResponse::from_checked(encoded))
    }

    /// Restores the scope and the key from their bytes. Returns `None` if either is not valid.
    pub(super) fn scope_and_key(&self) -> Option<(Scope, IdempotencyKey)> {
        let parts = self.parts();
        let scope = str::from_utf8(parts.scope).ok()?;
        let key = str::from_utf8(parts.key).ok()?;
        Some((Scope::new(scope), IdempotencyKey::from_stored(key).ok()?))
    }

    fn parts(&self) -> Parts<'_> {
        match self {
            Self::Claimed { id, steps } => Parts {
                scope: id.scope().as_str().as_bytes(),
                key: id.key().as_str().as_bytes(),
                payload: match steps {
                    Some(steps) => steps.as_encoded(),
                    None => &[],
                },
            },
            Self::Completed { bytes, scope_len, key_len } => {
                let (scope, rest) = bytes.split_at(*scope_len as usize);
                let (key, payload) = rest.split_at(usize::from(*key_len));
                Parts { scope, key, payload }
            }
        }
    }
}
