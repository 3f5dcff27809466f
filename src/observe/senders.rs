//! Warnings about mistakes in the requests of clients and webhook senders.

use std::error::Error;

/// A request that may be lost or run twice, because of how it was sent.
#[derive(Debug)]
pub(crate) enum Sent<'a> {
    WebhookSignatureInvalid,
    /// The signature check has failed with this error.
    WebhookSignatureUnchecked(&'a (dyn Error + Send + Sync)),
    /// A request with this method has a key, but is not guarded.
    MethodUnguarded(&'a str),
    /// A request has its key in this header, which the layer does not read.
    KeyHeaderUnread(&'a str),
    KeyHasSpaces,
    /// A form from a page without HTTPS has no scope.
    FormWithoutHttps,
}

impl Sent<'_> {
    pub(super) fn text(&self) -> &'static str {
        match self {
            Self::WebhookSignatureInvalid => {
                "a webhook failed its signature check, so the event may be lost if it was genuine. Check the signing \
                 key and the clock, and use `webhook_async` if verification needs the network"
            }
            Self::WebhookSignatureUnchecked(_) => {
                "a webhook's signature could not be checked, so the sender was asked to redeliver it. The field \
                 `cause` says why"
            }
            Self::MethodUnguarded(_) => {
                "the layer ignored a request's key because it does not guard that HTTP method, so a retry would run \
                 the handler again. Unless your handlers for this method are safe to repeat, add the method to \
                 `methods`. First protect routes with a password or another secret as `guide::production` shows"
            }
            Self::KeyHeaderUnread(_) => {
                "a request has its key in a header that the layer does not read, so a retry would run the handler \
                 again. Correct the client, or add the header to `key_headers`"
            }
            Self::KeyHasSpaces => {
                "a key in a request body has spaces around it, which count as part of the key, so a retry without them \
                 would run the handler again. Correct the client or the form's template"
            }
            Self::FormWithoutHttps => {
                "a form from a page without HTTPS was rejected because its caller is unknown, probably because \
                 browsers drop `Secure` cookies on such pages. Serve the page over HTTPS, or set the cookie without \
                 `Secure` and without the `__Host-` prefix"
            }
        }
    }

    pub(super) fn cause(&self) -> Option<String> {
        match self {
            Self::WebhookSignatureUnchecked(error) => Some(error.to_string()),
            Self::MethodUnguarded(name) | Self::KeyHeaderUnread(name) => Some((*name).to_owned()),
            Self::WebhookSignatureInvalid | Self::KeyHasSpaces | Self::FormWithoutHttps => None,
        }
    }
}
