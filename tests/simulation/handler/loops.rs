//! Runs the loops that have more calls or decisions than a receipt can name.

use super::{
    super::program::{LINES, Mails, Payouts},
    Enclosure, Failure, Rows, Run,
};

const ALL_TIME_OUT: &str = "all calls of a long loop time out";
const ALL_REFUSED: &str = "all calls of a long loop are retracted";
const ALL_COMMITS_FAIL: &str = "all commits of a long loop fail";
pub(in super::super) const MANY_DECISIONS: &str = "a commit is replayed after many decisions";

/// What every test has to see a loop of payouts do.
pub(in super::super) fn loop_events() -> impl Iterator<Item = String> {
    [ALL_TIME_OUT, ALL_REFUSED, ALL_COMMITS_FAIL].map(str::to_owned).into_iter().chain(Mails::ALL.map(repeated_commit))
}

fn repeated_commit(mails: Mails) -> String {
    format!("a failed commit is repeated after many unsent calls, which the retry has {mails:?}")
}

/// How the mail server treats all calls of one run.
#[derive(Clone, Copy, PartialEq, Eq)]
enum MailServer {
    Works,
    TimesOut,
    RefusesConnections,
}

impl Run {
    pub(super) async fn pay_out(&self, name: &str, payouts: Payouts) -> Rows {
        // Without a side effect, a failed run would release its key, and the retry would start afresh.
        self.step(&format!("{name}h")).await?;
        let server = match self.ledger.roll("mail server", 8) {
            0 => MailServer::Works,
            1 => MailServer::TimesOut,
            _ => MailServer::RefusesConnections,
        };
        let is_locked = self.ledger.roll("lock", 4) > 0;
        let mails = Vec::from_iter((0..LINES).map(|line| format!("{name}{line}m")));
        let are_unsent = mails.iter().all(|mail| self.ledger.lock().calls.is_unsent(mail));
        let mut bookings = Vec::new();
        for (line, mail) in mails.iter().enumerate() {
            let send = self.mail(mail, server);
            match payouts.mails {
                Mails::Skipped if self.attempt.is_rerun() => self.skip(mail),
                Mails::Skipped | Mails::Repeated => drop(send.await?),
                Mails::Omitted => {
                    drop(self.around(Some(Enclosure::Item), &format!("{name}{line}"), false, send).await?)
                }
            }
            let is_last = line + 1 == LINES;
            if payouts.books_each || is_last {
                let event = (is_last && are_unsent).then(|| repeated_commit(payouts.mails));
                bookings.push(self.book_payout(&format!("{name}b{line}"), payouts, is_locked, event).await);
            }
        }
        let has_called_all = mails.iter().all(|mail| self.ledger.lock().runs[self.number].met.contains(mail));
        match server {
            MailServer::TimesOut if has_called_all => self.ledger.occurs(ALL_TIME_OUT),
            MailServer::RefusesConnections if has_called_all => self.ledger.occurs(ALL_REFUSED),
            _ => {}
        }
        if bookings == [const { Err(Failure::Interrupted) }; LINES] {
            self.ledger.occurs(ALL_COMMITS_FAIL);
        }
        bookings.into_iter().collect::<Result<Vec<_>, _>>().map(|rows| rows.concat())
    }

    /// Sends an optional mail. Only resumable work can continue after a failure of the engine.
    async fn mail(&self, name: &str, server: MailServer) -> Rows {
        let send = async |_| {
            if server == MailServer::Works {
                return self.gateway(name).await;
            }
            self.ledger.lock().step_begins(self.number, name, server == MailServer::TimesOut);
            if server == MailServer::RefusesConnections {
                self.attempt.retract_step(name);
            }
            Err(Failure::Interrupted)
        };
        self.skip(name);
        self.ledger.lock().call_begins(self.number, name, true);
        match self.reported(name, self.attempt.item(name, send).await) {
            Err(Failure::Ours) if !self.ledger.lock().is_resumable => Err(Failure::Ours),
            _ => Ok(Vec::new()),
        }
    }

    /// `event` occurs if this transaction starts after it has failed in an earlier run.
    async fn book_payout(&self, name: &str, payouts: Payouts, is_locked: bool, event: Option<String>) -> Rows {
        let transact = async |receipt| {
            let is_repeat =
                self.attempt.is_rerun() && self.ledger.lock().runs.iter().any(|run| run.denied.contains(name));
            self.ledger.lock().occurred.extend(event.filter(|_| is_repeat));
            if !is_locked {
                return self.transact(name, 1, receipt).await;
            }
            self.transaction_begins(name);
            Err(Failure::Interrupted)
        };
        if payouts.books_each {
            self.committed(name, true, self.attempt.commit_item(name, transact)).await
        } else {
            self.committed(name, false, self.attempt.commit_once(name, transact)).await
        }
    }

    /// The row's name contains the decisions. So a retry that has lost one of them reports a row that does not exist.
    pub(super) async fn commit_decisions(&self, name: &str) -> Rows {
        let commit = format!("{name}w");
        let mut row = format!("{commit}:");
        for line in 0..LINES {
            let read = || Ok(self.ledger.roll(name, 10));
            row += &self.decide(&format!("{name}{line}"), read).await?.to_string();
        }
        let is_replay = self.ledger.lock().has_row(&commit);
        let call = self.attempt.commit_once(&commit, |receipt| self.transact(&row, 1, receipt));
        self.committed(&commit, false, call).await?;
        if is_replay {
            self.ledger.occurs(MANY_DECISIONS);
        }
        if self.ledger.roll(name, 2) == 1 { Err(Failure::Interrupted) } else { Ok(vec![row]) }
    }
}
