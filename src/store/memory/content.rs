//! The bytes of one record in memory: its scope, its key, and its steps or response.

use bytes::Bytes;

use crate::{
    key::{IdempotencyKey, Scope},
    response::StoredResponse,
    store::RecordId,
};

/// The identity of a record, and its steps or its response if there are any.
#[derive(Debug)]
pub(super) enum Content {
    // Boxed, because few runs have steps.
    Claimed(RecordId, Option<Box<StoredResponse>>),
    /// The scope, key and response, copied into one new allocation. The request's own allocations are then freed when
    /// the request ends, and the next request can reuse them.
    Completed {
        bytes: Bytes,
        scope: u32,
        key: u16,
    },
}

impl Content {
    pub(super) fn completed(id: &RecordId, response: &StoredResponse) -> Self {
        let (scope, key) = (id.scope().as_str().as_bytes(), id.key().as_str().as_bytes());
        let mut bytes = Vec::with_capacity(scope.len() + key.len() + response.as_encoded().len());
        for part in [scope, key, response.as_encoded()] {
            bytes.extend_from_slice(part);
        }
        Self::Completed {
            bytes: bytes.into(),
            scope: u32::try_from(scope.len()).expect("a scope is shorter than 4 GiB"),
            key: u16::try_from(key.len()).expect("a key has at most 1,024 characters"),
        }
    }

    /// Returns the scope, the key, and the encoded response or steps, which are empty if there are none.
    fn parts(&self) -> (&[u8], &[u8], &[u8]) {
        match self {
            Self::Claimed(id, steps) => {
                let steps = steps.as_ref().map_or(&[][..], |steps| &steps.as_encoded()[..]);
                (id.scope().as_str().as_bytes(), id.key().as_str().as_bytes(), steps)
            }
            Self::Completed { bytes, scope, key } => {
                let (scope, rest) = bytes.split_at(*scope as usize);
                let (key, response) = rest.split_at(usize::from(*key));
                (scope, key, response)
            }
        }
    }

    pub(super) fn scope(&self) -> &[u8] {
        self.parts().0
    }

    pub(super) fn len(&self) -> usize {
        let (scope, key, response) = self.parts();
        scope.len() + key.len() + response.len()
    }

    pub(super) fn is_of(&self, id: &RecordId) -> bool {
        let (scope, key, _) = self.parts();
        *key == *id.key().as_str().as_bytes() && *scope == *id.scope().as_str().as_bytes()
    }

    pub(super) fn is_completed(&self) -> bool {
        matches!(self, Self::Completed { .. })
    }

    pub(super) fn steps(&self) -> Option<&StoredResponse> {
        if let Self::Claimed(_, steps) = self { steps.as_deref() } else { None }
    }

    pub(super) fn response(&self) -> Option<StoredResponse> {
        let Self::Completed { bytes, .. } = self else { return None };
        Some(StoredResponse::checked(bytes.slice_ref(self.parts().2)))
    }

    pub(super) fn name(&self) -> Option<(Scope, IdempotencyKey)> {
        let (scope, key, _) = self.parts();
        Some((Scope::new(str::from_utf8(scope).ok()?), IdempotencyKey::from_stored(str::from_utf8(key).ok()?).ok()?))
    }
}
