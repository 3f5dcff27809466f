//! Repeats a request's `Idempotency-Key` and `Request-Id` in its response, as the Agentic Commerce Protocol requires.
//!
//! The handler cannot do that by itself. A retry gets a stored copy of the first response, a *replay*, which would have
//! the first request's ID. And the layer's own errors never pass through the handler. So the layer copies both headers
//! when a request arrives, and adds them to whichever response it sends.

use http::{HeaderMap, HeaderName, HeaderValue, Response};

use super::Rules;
use crate::{key, response::REPLAYED};

const REQUEST_ID: HeaderName = HeaderName::from_static("request-id");

/// The headers of a request that its response has to repeat, if the protocol asks for that.
///
/// The future of every guarded request holds this value, so the headers are boxed.
pub(crate) struct KeyEcho(Option<Box<EchoedHeaders>>);

/// A request's `Idempotency-Key` and `Request-Id`.
struct EchoedHeaders {
    key: Option<HeaderValue>,
    request_id: Option<HeaderValue>,
}

impl Rules {
    /// Copies the headers of a request that its response has to repeat.
    pub(crate) fn echo(&self, request: &HeaderMap) -> KeyEcho {
        if !self.protocol.echoes_key {
            return KeyEcho(None);
        }
        // The first of the default key headers is `Idempotency-Key`.
        let key = request.get(&key::HEADERS[0]).cloned();
        let request_id = request.get(REQUEST_ID).cloned();
        KeyEcho(Some(Box::new(EchoedHeaders { key, request_id })))
    }
}

impl KeyEcho {
    /// Moves the request's headers into its response, in place of any values that the handler has set.
    pub(crate) fn add_to<B>(&mut self, mut response: Response<B>) -> Response<B> {
        let Some(echoed) = self.0.take() else { return response };
        let headers = response.headers_mut();

        if let Some(key) = echoed.key {
            headers.insert(&key::HEADERS[0], key);
        }
        if let Some(request_id) = echoed.request_id {
            headers.insert(REQUEST_ID, request_id);
        } else if headers.contains_key(&REPLAYED) {
            // An ID in a replay was set by the handler, so it belongs to the first request and not to this one.
            headers.remove(REQUEST_ID);
        }
        response
    }
}
