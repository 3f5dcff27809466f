//! Deprecated options of the layer.

use std::{ops::Deref, sync::Arc};

use bytes::Bytes;
use http::{HeaderName, HeaderValue, Response, header, response};
use serde_json::Value;

use crate::{
    layer::{IdempotencyLayer, config::preset::NeverReplay, outcome::Outcome},
    reject::Rejection,
    run::Function,
    store::TransactionalStore,
};

#[doc(hidden)]
impl<S> IdempotencyLayer<S> {
    #[deprecated(note = "use `key_headers([name])`")]
    #[must_use]
    #[track_caller]
    pub fn header(self, name: HeaderName) -> Self {
        self.key_headers([name])
    }

    #[deprecated(note = "use `outcome`")]
    #[must_use]
    pub fn store_when(self, predicate: impl Fn(&response::Parts) -> bool + Send + Sync + 'static) -> Self {
        self.outcome(move |head| if predicate(head) { Outcome::Done } else { Outcome::NothingDone })
    }

    #[deprecated(
        note = "add `Outcome::Done` to an error that should commit, and call `rollback` for a success that should not"
    )]
    #[must_use]
    pub fn commit_when(self, predicate: impl Fn(&response::Parts) -> bool + Send + Sync + 'static) -> Self {
        self.change(|options| options.deprecated.commit_when = Some(Function(Arc::new(predicate))))
    }

    #[deprecated(note = "use `never_replay` with a list that does not contain `Set-Cookie`")]
    #[must_use]
    pub fn replay_set_cookie(self) -> Self {
        self.change(|options| options.own.never_replay.push(NeverReplay::ExceptCookies))
    }

    #[deprecated(note = "use `rejection_response`")]
    #[must_use]
    pub fn answer_with(
        self,
        customize: impl Fn(&Rejection, Response<Bytes>) -> Response<Bytes> + Send + Sync + 'static,
    ) -> Self {
        self.rejection_response(move |rejection, response| *response = customize(rejection, std::mem::take(response)))
    }

    #[deprecated(note = "set `Retry-After` in `rejection_response`")]
    #[must_use]
    pub fn retry_after(self, seconds: u64) -> Self {
        self.set(|options| &mut options.deprecated.retry_after, seconds)
    }

    #[deprecated(note = "set `WWW-Authenticate` in `rejection_response`")]
    #[must_use]
    pub fn challenge(self, challenge: HeaderValue) -> Self {
        self.edit_rejections(move |rejection, response| {
            if *rejection == Rejection::UnknownCaller {
                response.headers_mut().insert(header::WWW_AUTHENTICATE, challenge.clone());
            }
        })
    }

    #[deprecated(note = "set `Link` in `rejection_response`")]
    #[must_use]
    #[track_caller]
    pub fn documentation(self, url: &str) -> Self {
        assert!(is_uri(url), "{url:?} is not a URL for a documentation link");
        let link = format!("<{url}>; rel=\"describedby\"; type=\"text/html\"");
        let link = HeaderValue::try_from(link).expect("a URI is visible ASCII");
        self.edit_rejections(move |_, response| {
            if matches!(response.status().as_u16(), 400 | 409 | 422) {
                response.headers_mut().insert(header::LINK, link.clone());
            }
        })
    }

    #[deprecated(note = "replace the body in `rejection_response`")]
    #[must_use]
    #[track_caller]
    pub fn problem_types(self, base: &str) -> Self {
        assert!(is_uri(base), "{base:?} is not the start of a URI");
        let base = base.to_owned();
        self.edit_rejections(move |rejection, response| {
            let mut problem: Value = serde_json::from_slice(response.body()).expect("the layer has written this JSON");
            problem["type"] = format!("{base}{}", rejection.name()).into();
            *response.body_mut() = problem.to_string().into();
        })
    }

    fn edit_rejections(self, edit: impl Fn(&Rejection, &mut Response<Bytes>) + Send + Sync + 'static) -> Self {
        self.change(|options| options.deprecated.rejection_edits.push(Function(Arc::new(edit))))
    }
}

/// Returns whether a text has only bytes that a URI can contain (RFC 3986, section 2).
fn is_uri(text: &str) -> bool {
    !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_graphic() && !b"<>\"\\^`{|}".contains(&byte))
}

/// Provides `layer.transactional()`. The constructor has taken this name on the layer itself, so the method is on the
/// target of `Deref`, where callers find it without an import.
pub trait Transactional<S> {
    #[deprecated(note = "use `IdempotencyLayer::transactional(store)`")]
    #[must_use]
    fn transactional(&self) -> IdempotencyLayer<S>;
}

impl<S: TransactionalStore> Transactional<S> for IdempotencyLayer<S> {
    fn transactional(&self) -> Self {
        let mut layer = self.clone();
        // `typed_store` is `None` if the layer was created in transactional mode.
        if let Some(store) = self.shared.options.typed_store.clone() {
            let store = store.downcast::<S>().expect("`S` is the type of the store");
            let coordinator = &mut Arc::make_mut(&mut Arc::make_mut(&mut layer.shared).engine).coordinator;
            *coordinator = coordinator.with_engine(|engine| engine.transactions = Some(store));
        }
        // The copied engine has to be registered with the recovery scan separately.
        layer.change(|_| ())
    }
}

#[doc(hidden)]
impl<S: TransactionalStore> Deref for IdempotencyLayer<S> {
    type Target = dyn Transactional<S> + Send + Sync;

    fn deref(&self) -> &Self::Target {
        self
    }
}
