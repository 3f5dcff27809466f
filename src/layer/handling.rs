//! A request as a piece of work: calls the handler, reads its response, and reports to the engine what that means.

use std::{pin::Pin, sync::Arc};

use http::response;

use crate::{
    layer::{
        body::OwnBody,
        buffered::Buffered,
        capture::{Captured, Flow, capture},
        exchange::{ClearOnDrop, Exchange, call},
        fingerprinter::is_json,
        framing::{frame, unmark},
        resubmission::Browser,
        shared::Shared,
    },
    observe,
    response::StoredResponse,
    run::{Attempt, Progress, Report, Run},
};

/// The response of the handler, and what its key had begun if that matters.
pub(super) struct Handled {
    pub(super) head: response::Parts,
    pub(super) produced: Produced,
    pub(super) progress: Progress,
}

/// The body of the handler's response.
pub(super) enum Produced {
    /// It has been read to its end, or to its error.
    Read(OwnBody),
    /// It is not stored, and the exchange still holds all of it.
    Unread,
    /// It is sent while it is produced, and the exchange holds the rest of it.
    Flowing(Box<Flow>),
    Dropped,
}

impl Handled {
    /// Drops a body that is still being produced, because it may use the transaction while the store is needed.
    pub(super) fn drop_stream<X: Exchange + ?Sized>(&mut self, exchange: Pin<&mut X>) {
        if let Produced::Flowing(_) = self.produced {
            self.produced = Produced::Dropped;
            exchange.clear();
        }
    }
}

/// Calls the handler and reads its response. Returns how it wants its run to end.
pub(super) async fn handle<X: Exchange + ?Sized>(
    shared: &Arc<Shared>,
    mut exchange: Pin<&mut X>,
    request: Buffered,
    is_head: bool,
    run: &Run,
) -> (Report, Result<Handled, X::ServiceError>) {
    let rules = &shared.rules;
    let browser = Browser::of(rules, &request.head.headers);
    let has_wrong_type = rules.protocol.needs_json && !is_json(&request.head.headers);
    let attempt = Attempt { layer: Some(shared.as_outer()), ..run.attempt() };
    let mut head = match call(exchange.as_mut(), request.into_request(Some(attempt))).await {
        Ok(head) => head,
        Err(error) => return (Report::interrupted(), Err(error)),
    };
    let mut body = ClearOnDrop(exchange);

    observe::responded(rules.status(&head));
    unmark(&mut head.headers);
    if let Some(browser) = browser {
        browser.stamp(&mut head.headers);
    }
    let progress = if rules.depends_on_progress(&head) { run.progress().await } else { Progress::default() };
    if has_wrong_type {
        rules.allow_corrected_type(&mut head, progress);
    }
    if let Some(report) = rules.unstored_by_head(&mut head, progress) {
        body.keep();
        return (report, Ok(Handled { head, produced: Produced::Unread, progress }));
    }

    let (report, produced) = match capture(shared, &head, body.0.as_mut(), is_head, run.has_open_transaction()).await {
        Captured::Whole(stored, data, trailers) => {
            // The body may hold something that the store needs, such as a connection.
            drop(body);
            let unstored = match rules.depends_on_trailers(trailers.as_deref()) {
                true => rules.unstored_by_trailers(&head, trailers.as_deref(), run).await,
                false => rules.unstored_by_code(&mut head, &data, progress),
            };
            let report = unstored.unwrap_or_else(|| rules.report(&shared.engine, &head, trailers.as_deref(), stored));
            (report, Produced::Read(OwnBody::buffered(frame(&mut head, data, is_head), trailers.sent)))
        }
        // The handler's writes are committed first, because the client could not be told later that they were not.
        Captured::Flowing(flow) => {
            let unstored = rules.unstored_by_code(&mut head, &flow.start, progress);
            let report = rules.report(&shared.engine, &head, None, StoredResponse::not_replayable(head.status));
            body.keep();
            (unstored.unwrap_or(Report { is_partial: true, ..report }), Produced::Flowing(flow))
        }
        Captured::Broken(broken) => (Report::interrupted(), Produced::Read(broken)),
    };
    (report, Ok(Handled { head, produced, progress }))
}
