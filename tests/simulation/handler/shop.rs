//! Runs a generated sale as a handler, and as the recovery that the guide shows for it.

use tower_idempotency::StepError;

use super::super::{
    recovery::Recovery,
    sale::{Booking, Charge, Check, Order, Prelude, Sale, SecondCheck},
    shop_ledger::{CANCELLED, Facts, LOST, Request, booking},
};
use super::{Failure, Line, Rows, Run};

/// The price, and whether the wallet pays if that is decided already.
type Terms = (u32, Option<bool>);

/// The terms, or the status of a refusal.
pub(in super::super) type Saved = Result<Terms, u16>;

/// One run of a sale, in the version of the program that was deployed when it began.
pub(in super::super) struct Selling<'a> {
    run: &'a Run,
    sale: &'a Sale,
    is_deployed: bool,
}

impl<'a> Selling<'a> {
    pub(in super::super) fn new(run: &'a Run, sale: &'a Sale) -> Self {
        run.ledger.let_the_world_change();
        Self { run, sale, is_deployed: run.ledger.lock().shop.facts.is_deployed }
    }

    pub(super) async fn handle(&self) -> Rows {
        if self.is_already_paid() {
            return Ok(Vec::new());
        }
        let order = self.name("order");
        let saved = match self.sale.order {
            Order::Unsaved => Ok(self.check().map_err(Failure::Refused)?),
            Order::Price => {
                let terms = self.check().map_err(Failure::Refused)?;
                self.step(&order, |_| async { Ok(Saved::Ok(terms)) }).await?
            }
            Order::Decision => return self.fulfil(self.decide().await?).await,
            Order::Decided => {
                let decide = |(cents, _)| (cents, Some(self.has_wallet()));
                self.step(&order, |_| async { Ok(self.check().map(decide)) }).await?
            }
        };
        let terms = saved.map_err(|_| Failure::DeclinedAndDone)?;
        self.warm().await;
        self.finish(terms).await
    }

    /// Once a step has begun, a refusal has to be a value.
    async fn decide(&self) -> Result<Saved, Failure> {
        let (run, prelude) = (self.run, self.sale.prelude);
        let read = || match self.check().map(|(cents, _)| (cents, Some(self.has_wallet()))) {
            Err(status) if prelude.is_none() => Err(Failure::Refused(status)),
            saved => Ok(saved),
        };
        let decide = run.decide(run.attempt.key().as_str(), read);
        match prelude {
            None => {}
            Some(Prelude::Step) => self.call("customer", 4).await?,
            Some(Prelude::OptionalStep) => self.call("customer", 2).await.unwrap_or_else(|_| run.skip("customer")),
            Some(Prelude::StepAround) => return self.step("customer", |_| decide).await,
        }
        decide.await
    }

    /// What a resumable shop does after its decision, in the handler and in the recovery.
    pub(in super::super) async fn fulfil(&self, saved: Saved) -> Rows {
        let terms = saved.map_err(|_| Failure::DeclinedAndDone)?;
        self.run.skip("warm");
        self.warm().await;
        self.finish(terms).await
    }

    /// Calls another service, which fails in one of so many calls.
    async fn call(&self, name: &str, calls: u64) -> Result<(), Failure> {
        self.step(
            name,
            async |_| if self.run.ledger.roll(name, calls) == 1 { Err(Failure::Unexpected) } else { Ok(()) },
        )
        .await
    }

    async fn warm(&self) {
        if self.sale.has_optional_step && !self.facts().is_cache_warm {
            let _ = self.call("warm", 2).await;
        }
    }

    pub(in super::super) async fn recover(&self, recovery: Recovery) -> Rows {
        let (run, attempt) = (self.run, &self.run.attempt);
        let Some(Ok(terms)) = attempt.step_result::<Saved>(&self.name("order")).await.map_err(|_| Failure::Ours)?
        else {
            // Nothing was charged.
            return Err(Failure::DeclinedAndDone);
        };
        attempt.skip_step("warm");
        if self.is_already_paid() {
            return Ok(Vec::new());
        }
        if recovery == Recovery::Finish {
            return self.finish(terms).await;
        }
        let charge = self.pay(terms).await?;
        let is_booked = match self.sale.booking {
            Booking::Transaction => false,
            Booking::Receipt | Booking::Commit => {
                attempt.step_result::<String>("book").await.map_err(|_| Failure::Ours)?.is_some()
            }
            Booking::Step | Booking::Bare => {
                attempt.skip_step("book");
                attempt.skip_step("reserve");
                // The handler may have begun the refund that follows.
                if self.sale.is_repeatable() {
                    attempt.skip_step("refund");
                }
                let cancel = || run.ledger.lock().shop.unique_row.get_or_insert(CANCELLED.to_owned()) != CANCELLED;
                self.step("cancel", |_| async { Ok(cancel()) }).await?
            }
        };
        attempt.skip_step("reserve");
        if is_booked { Ok(Vec::new()) } else { self.refund(charge).await }
    }

    fn facts(&self) -> Facts {
        self.run.ledger.lock().shop.facts.clone()
    }

    /// A booking outside of steps is the only trace of itself, so each attempt has to look for it.
    fn is_already_paid(&self) -> bool {
        let row = self.run.ledger.lock().shop.unique_row.clone();
        self.sale.booking == Booking::Bare && row.is_some_and(|row| row != CANCELLED)
    }

    fn has_wallet(&self) -> bool {
        self.sale.has_wallet && self.facts().is_wallet_full
    }

    fn name(&self, step: &str) -> String {
        if self.is_deployed && self.sale.renamed == Some(step) {
            self.run.ledger.occurs("a deployment renames a step");
            return format!("new {step}");
        }
        step.to_owned()
    }

    fn check(&self) -> Saved {
        let facts = self.facts();
        for check in &self.sale.checks {
            match check {
                Check::Stock if facts.is_sold_out => return Err(409),
                Check::Conflict if facts.has_conflict => return Err(403),
                Check::Token if facts.is_token_expired => return Err(401),
                Check::OneTimeCode if facts.is_code_used => {
                    self.run.ledger.occurs("a one-time code is used twice");
                    return Err(422);
                }
                Check::OneTimeCode => self.run.ledger.lock().shop.facts.is_code_used = true,
                Check::Stock | Check::Conflict | Check::Token => {}
            }
        }
        Ok((1000 + facts.surcharge, None))
    }

    async fn finish(&self, terms: Terms) -> Rows {
        let (run, charge) = (self.run, self.pay(terms).await?);
        run.world.hazard().await;
        run.ledger.let_the_world_change();
        let is_sold_out = match self.sale.second_check {
            Some(SecondCheck::InStep) if self.sale.order == Order::Decision => {
                run.decide("reserve", || Ok(self.facts().is_sold_out)).await?
            }
            Some(SecondCheck::InStep) => self.step("reserve", |_| async { Ok(self.facts().is_sold_out) }).await?,
            Some(SecondCheck::Outside) => self.facts().is_sold_out,
            Some(SecondCheck::InReceipt) | None => false,
        };
        if is_sold_out {
            return self.refund(charge).await;
        }
        let row = booking(charge);
        let insert = || match run.ledger.lock().shop.unique_row.get_or_insert(row.clone()).as_str() {
            CANCELLED => Err(Failure::Refused(409)),
            _ => Ok(Vec::new()),
        };
        match self.sale.booking {
            Booking::Transaction => {
                run.write(&Line { row: row.clone(), has_savepoint: false }).await.map_err(|_| Failure::Unexpected)
            }
            Booking::Step => self.step("book", |_| async { insert() }).await,
            Booking::Bare => insert(),
            Booking::Commit => {
                let is_sold_out = || self.sale.second_check == Some(SecondCheck::InReceipt) && self.facts().is_sold_out;
                if run.book(&row, is_sold_out).await? { Ok(vec![row]) } else { self.refund(charge).await }
            }
            Booking::Receipt => {
                run.ledger.lock().is_calling = !self.sale.is_repeatable();
                let book = |receipt| async {
                    run.ledger.lock().is_calling = false;
                    if self.sale.second_check == Some(SecondCheck::InReceipt) && self.facts().is_sold_out {
                        return Err(Failure::Declined);
                    }
                    run.transact(&row, 1, receipt).await.map_err(|_| Failure::Unexpected)
                };
                match run.committed("book", false, run.attempt.commit_once("book", book)).await {
                    Err(Failure::Declined) => self.refund(charge).await,
                    booked => booked,
                }
            }
        }
    }

    /// Returns the charge, or `None` if the wallet pays.
    async fn pay(&self, (cents, has_wallet): Terms) -> Result<Option<usize>, Failure> {
        let choose = async {
            if has_wallet.unwrap_or_else(|| self.has_wallet()) {
                return Ok(Ok(None));
            }
            let (name, is_item) = (self.name("charge"), self.sale.charge == Charge::Item);
            let charge = self.call_gateway(&name, is_item, Request::Charge { cents }).await;
            charge.map(|charge| charge.map(Some).ok_or("declined".to_owned()))
        };
        let paid = if self.sale.charge == Charge::Nested { self.step("pay", |_| choose).await } else { choose.await };
        paid?.map_err(|_| Failure::DeclinedAndDone)
    }

    async fn refund(&self, charge: Option<usize>) -> Rows {
        if let Some(charge) = charge {
            self.call_gateway(&self.name("refund"), false, Request::Refund { charge }).await?;
            self.run.ledger.occurs("a sale is refunded");
        }
        Err(Failure::DeclinedAndDone)
    }

    async fn call_gateway(&self, name: &str, is_item: bool, request: Request) -> Result<Option<usize>, Failure> {
        let (run, work) = (self.run, |key| self.gateway(name, key, request));
        run.ledger.lock().call_begins(run.number, name, is_item);
        run.ledger.lock().is_calling = !is_item && !self.sale.is_repeatable();
        run.reported(
            name,
            if is_item { run.attempt.item(name, work).await } else { run.attempt.step(name, work).await },
        )
    }

    async fn gateway(&self, name: &str, key: String, request: Request) -> Result<Option<usize>, Failure> {
        let luck = self.run.ledger.roll("gateway", 16);
        self.run.send(name, luck == LOST);
        self.run.world.hazard().await;
        let reply = self.run.ledger.call_gateway(key, request, luck);
        self.run.world.work().await;
        // The process is more likely to die at the worst moment.
        for _ in 0..8 {
            self.run.world.hazard().await;
        }
        // The error type of a resumable shop may take this for a final refusal.
        let is_final = self.sale.order == Order::Decision && self.run.ledger.roll("status", 2) == 1;
        reply.map_err(|()| if is_final { Failure::Declined } else { Failure::Unexpected })
    }

    async fn step<T, F>(&self, name: &str, work: impl FnOnce(String) -> F) -> Result<T, Failure>
    where
        T: serde::Serialize + serde::de::DeserializeOwned,
        F: Future<Output = Result<T, Failure>>,
    {
        let work = |key| {
            self.run.ledger.lock().step_begins(self.run.number, name, true);
            work(key)
        };
        self.run.ledger.lock().call_begins(self.run.number, name, false);
        self.run.ledger.lock().is_calling = !self.sale.is_repeatable();
        let result: Result<T, StepError<Failure>> = self.run.attempt.step(name, work).await;
        self.run.reported(name, result)
    }
}
