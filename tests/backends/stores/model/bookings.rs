//! Requests that commit a row with a small or a large result. No store method sends the statements of `commit`.

use std::cell::RefCell;

use futures_util::future::BoxFuture;
use support::{
    calls::until,
    prelude::*,
    sql::{SqlPool, SqlStore},
};

/// Commits a statement with a result, and returns the result that counts.
pub(super) type Commit = Arc<dyn Fn(Attempt, String, String) -> BoxFuture<'static, Option<String>> + Send + Sync>;

/// Fills a large result.
pub(super) const FILLER: &str = "rrrrrrrr";

pub(super) struct Bookings {
    layer: IdempotencyLayer<Arc<dyn SqlStore>>,
    commit: Commit,
    /// What each request has confirmed to its client, by the number that is its key.
    confirmed: RefCell<Vec<Option<String>>>,
}

impl Bookings {
    pub(super) const TABLE: &str = "create table bookings (request int, seat varchar(40))";

    pub(super) fn new(store: Arc<dyn SqlStore>, commit: Commit) -> Self {
        let layer = IdempotencyLayer::new(store).resumable().without_search().without_purge();
        let layer = layer.scope(|_| Some("tenant".into())).lease(Duration::from_secs(5));
        Self { layer, commit, confirmed: RefCell::default() }
    }

    /// Sends two new requests, and retries those that have failed.
    pub(super) async fn send_more(&self) {
        self.confirmed.borrow_mut().extend([None, None]);
        let requests = self.confirmed.take().into_iter().enumerate().map(async |(number, confirmed)| match confirmed {
            None => self.send(number).await,
            confirmed => confirmed,
        });
        self.confirmed.replace(join_all(requests).await);
    }

    /// Asserts that each request can finish, has one row, and has always responded with the result of that row.
    pub(super) async fn compare_rows(&self, admin: &dyn SqlPool) {
        for (number, confirmed) in self.confirmed.take().into_iter().enumerate() {
            let last = until("a retry succeeds", || self.send(number)).await;
            let seats = admin.column(&format!("select seat from bookings where request = {number}"), 0).await;
            assert_eq!(seats.len(), 1, "the rows of request {number}");
            assert!(last == result(number, &seats[0]), "request {number} has the result of another transaction");
            assert!(confirmed.is_none_or(|first| first == last), "request {number} has lost its confirmed result");
        }
    }

    async fn send(&self, number: usize) -> Option<String> {
        let commit = Arc::clone(&self.commit);
        let answer = call(&self.layer, &number.to_string(), move |request| {
            let attempt = request.extensions().get::<Attempt>().unwrap().clone();
            let seat = Token::random().as_uuid().to_string();
            commit(attempt, format!("insert into bookings values ({number}, '{seat}')"), result(number, &seat))
                .map(|result| result.map(|result| Response::new(result.into())).ok_or("the commit has failed"))
        });
        answer.await.ok().filter(|answer| answer.status.is_success()).map(|answer| answer.text().to_owned())
    }
}

/// Every second result has 9 KiB, so its receipt is bound instead of inlined.
fn result(number: usize, seat: &str) -> String {
    seat.to_owned() + &FILLER.repeat(number % 2 * (9 << 10) / FILLER.len())
}
