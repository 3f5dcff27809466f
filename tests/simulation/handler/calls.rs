//! The individual calls of a generated handler: steps, items, receipts and writes.

use std::{fmt::Debug, slice};

use serde::{Serialize, de::DeserializeOwned};
use tower_idempotency::{Receipt, StepError};

use super::{
    super::world::{LARGE_RESULT, SoldOut},
    Enclosure, Failure, Line, Rows, Run, items,
};

impl Run {
    pub(super) async fn around(
        &self,
        enclosure: Option<Enclosure>,
        name: &str,
        may_write: bool,
        inner: impl Future<Output = Rows>,
    ) -> Rows {
        let Some(enclosure) = enclosure else { return inner.await };
        let work = |_| {
            self.ledger.lock().step_begins(self.number, name, true);
            self.ledger.lock().may_be_unknown = true;
            async { Ok((inner.await?, self.ledger.payload())) }
        };
        self.ledger.lock().call_begins(self.number, name, matches!(enclosure, Enclosure::Item));
        let result = match enclosure {
            Enclosure::Step => self.attempt.step(name, work).await,
            Enclosure::Item => self.attempt.item(name, work).await,
        };
        match result.inspect(|(_, payload)| self.check_payload(payload)).map(|(rows, _)| rows) {
            // It counts only with the commit.
            Ok(rows) if may_write => {
                self.ledger.occurs(format!("write within {enclosure:?}"));
                self.ledger.lock().calls.writing.insert(name.to_owned());
                self.ledger.lock().call_ends(self.number, name, true);
                Ok(rows)
            }
            result => self.reported(name, result),
        }
    }

    pub(super) async fn write(&self, line: &Line) -> Rows {
        let rows = self.batch(slice::from_ref(line)).await;
        if rows.is_empty() { Err(self.failure(&line.row)) } else { Ok(rows) }
    }

    pub(super) async fn batch(&self, lines: &[Line]) -> Vec<String> {
        let written = self.world.write(self.number, &self.attempt, lines).await;
        let mut rows = Vec::new();
        for (line, is_written) in lines.iter().zip(written) {
            self.ledger.note(format!("run {} writes {line}: {is_written}", self.number));
            if is_written {
                self.ledger.occurs(if line.has_savepoint { "savepoint" } else { "write" });
                rows.push(line.row.clone());
            }
        }
        let run = &mut self.ledger.lock().runs[self.number];
        run.written.extend(rows.clone());
        run.has_progress |= !rows.is_empty();
        rows
    }

    /// The closure of a receipt.
    pub(super) async fn transact(&self, row: &str, tries: u8, receipt: Receipt<String>) -> Result<String, Failure> {
        self.transaction_begins(row);
        let payload = self.ledger.payload();
        for index in 0..tries {
            if index > 0 {
                self.ledger.occurs("retry within a receipt");
            }
            self.world.work().await;
            if self.world.commit(self.number, row, &|| receipt.statement(&payload)).await {
                return Ok(payload);
            }
        }
        Err(self.failure(row))
    }

    pub(super) fn transaction_begins(&self, row: &str) {
        self.ledger.lock().may_be_unknown = true;
        self.ledger.lock().work_begins(self.number, row);
    }

    fn check_payload(&self, payload: &str) {
        let is_intact = payload == self.ledger.payload();
        self.ledger.lock().require(is_intact, "a result is replayed unchanged");
    }

    /// Awaits the call of a receipt.
    pub(super) async fn committed(
        &self,
        name: &str,
        is_item: bool,
        call: impl Future<Output = Result<String, StepError<Failure>>>,
    ) -> Rows {
        self.ledger.lock().runs[self.number].denied.remove(name);
        self.ledger.lock().call_begins(self.number, name, is_item);
        let is_replay = self.ledger.lock().has_row(name);
        let result = call.await.map(|payload| self.check_payload(&payload));
        if is_replay && result.is_ok() && self.ledger.lock().payload_bytes > 0 {
            self.ledger.occurs(LARGE_RESULT);
        }
        if matches!(result, Err(StepError::Failed(_))) {
            self.ledger.lock().runs[self.number].denied.insert(name.to_owned());
        }
        self.reported(name, result).map(|()| vec![name.to_owned()])
    }

    pub(super) async fn decide<T>(&self, name: &str, read: impl FnOnce() -> Result<T, Failure>) -> Result<T, Failure>
    where
        T: Serialize + DeserializeOwned + Debug,
    {
        self.ledger.occurs("decision");
        self.ledger.lock().decision_begins(self.number, name);
        let mut is_new = false;
        let read = async || {
            is_new = true;
            self.world.work().await;
            read()
        };
        match self.attempt.decide(name, read).await {
            Ok(value) => {
                self.ledger.note(format!("run {}, decision {name}: {value:?}", self.number));
                self.ledger.lock().decides(self.number, name, format!("{value:?}"), is_new);
                Ok(value)
            }
            failed => self.reported(name, failed),
        }
    }

    /// Decides on 0 or 1, or refuses.
    pub(super) async fn choose(&self, name: &str) -> Result<usize, Failure> {
        let choose = || match self.ledger.roll(name, 5) {
            4 => Err(Failure::Declined),
            luck => Ok(luck as usize % 2),
        };
        self.decide(name, choose).await
    }

    /// Books a row, and returns `false` if the show is sold out.
    pub(super) async fn book(&self, row: &str, is_sold_out: impl Fn() -> bool + Sync) -> Result<bool, Failure> {
        self.ledger.lock().may_be_unknown = true;
        self.ledger.lock().call_begins(self.number, "book", false);
        match self.world.book(self.number, &self.attempt, row, &is_sold_out).await {
            Ok(Err(SoldOut)) => {
                self.ledger.occurs("a commit refuses");
                self.ledger.lock().call_ends(self.number, "book", true);
                Ok(false)
            }
            booked => self.committed("book", false, async { booked.map(Result::unwrap) }).await.map(|_| true),
        }
    }

    pub(super) async fn step(&self, name: &str) -> Result<usize, Failure> {
        self.ledger.occurs("step");
        self.ledger.lock().call_begins(self.number, name, false);
        self.reported(name, self.attempt.step(name, |_| self.gateway(name)).await)
    }

    pub(super) async fn item(&self, name: &str) -> Result<(), Failure> {
        self.ledger.occurs("item");
        self.ledger.lock().call_begins(self.number, name, true);
        self.reported(name, self.attempt.item(name, |_| self.gateway(name)).await).map(drop)
    }

    pub(super) fn skip(&self, name: &str) {
        self.attempt.skip_step(name);
        self.ledger.lock().skips(self.number, name);
    }

    /// Begins the work of a step. If its call is about to fail, resumable work may know that it has sent nothing.
    pub(super) fn send(&self, name: &str, is_lost: bool) {
        let is_resumable = self.ledger.lock().is_resumable;
        let is_unsent = is_lost && is_resumable && self.ledger.roll("connection", 2) == 1;
        self.ledger.lock().step_begins(self.number, name, !is_unsent);
        if is_unsent {
            self.ledger.occurs("a call sends nothing");
            self.attempt.retract_step(name);
        }
    }

    pub(super) fn open_items(&self, name: &str) -> Vec<String> {
        let (mut ledger, mut items) = (self.ledger.lock(), items(name));
        ledger.dice(name).shuffle(&mut items);
        items.into_iter().filter(|item| !ledger.finished.contains_key(item)).collect()
    }

    /// Returns 0 or 1, which may differ from call to call.
    pub(super) async fn gateway(&self, name: &str) -> Result<usize, Failure> {
        self.world.hazard().await;
        let is_lost = self.ledger.roll(name, 8) == 7;
        self.send(name, is_lost);
        if is_lost {
            return Err(self.failure(name));
        }
        self.ledger.lock().has_effect = true;
        let reply = self.ledger.roll(name, 2) as usize;
        self.ledger.lock().calls.replies.insert(name.to_owned(), reply);
        self.world.work().await;
        Ok(reply)
    }

    /// Returns what the error type of the application makes of a failed call.
    fn failure(&self, place: &str) -> Failure {
        match self.ledger.roll(place, 8) {
            ..4 => Failure::NothingDone,
            4 | 5 => Failure::Declined,
            6 => Failure::DeclinedAndDone,
            _ => Failure::Unexpected,
        }
    }

    pub(super) fn reported<T>(&self, name: &str, result: Result<T, StepError<Failure>>) -> Result<T, Failure> {
        self.ledger.note(format!("run {}, step {name}: {:?}", self.number, result.as_ref().map(drop)));
        let mut ledger = self.ledger.lock();
        ledger.is_calling = false;
        ledger.call_ends(self.number, name, result.is_ok());
        match result {
            Ok(value) => {
                ledger.finished.insert(name.to_owned(), self.attempt.key().as_str().to_owned());
                ledger.runs[self.number].met.insert(name.to_owned());
                (ledger.runs[self.number].has_progress, ledger.runs[self.number].has_step) = (true, true);
                Ok(value)
            }
            Err(StepError::Failed(failure)) => Err(failure),
            Err(error) => {
                ledger.note_exceeded_limit(&error);
                // It would commit beside the refund or the other payment that has replaced it.
                let is_replaced =
                    matches!(&error, StepError::Changed(why) if why.contains("commit") && why.contains("skip_step"));
                ledger.is_held_up |= is_replaced && ledger.given_up.contains(name) && !ledger.is_resumable;
                ledger.may_be_unknown |= !ledger.is_resumable;
                ledger.runs[self.number].is_in_doubt = true;
                Err(Failure::Ours)
            }
        }
    }
}
