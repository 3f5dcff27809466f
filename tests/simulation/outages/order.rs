//! One process of a service that handles an order's lines. All durations except the lease have their defaults.

use std::{
    convert::Infallible,
    sync::{Arc, Mutex},
    time::Duration,
};

use axum::body::Body;
use futures_util::{TryFutureExt, future::join_all};
use http::{Request as HttpRequest, Response};
use http_body_util::BodyExt;
use serde::{Deserialize, Serialize};
use tower::{BoxError, Layer, ServiceExt, service_fn};
use tower_idempotency::{Attempt, IdempotencyLayer, OnAbandoned, Once, Outcome, Ran, Scope, StepError, Verdict};

use super::{
    gateway::{Error, ForgetfulGateway, Health, Request},
    plan::{Mode, Plan, Policy, Shape},
};
use crate::{
    network::Link,
    shop_ledger::booking,
    world::{SoldOut, World},
};

pub(super) const SCOPE: &str = "shop";
pub(super) const KEY: &str = "order";

/// The result of an order: the charges that stand.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Paid(pub(super) Vec<usize>);

/// The charge of a line, unless it was declined or refunded.
type Line = Result<Option<usize>, ()>;

#[derive(Clone)]
pub(super) struct Process {
    pub(super) link: Link,
    work: Work,
    layer: IdempotencyLayer<Link>,
    once: Option<Once>,
}

#[derive(Clone)]
struct Work {
    plan: Plan,
    link: Link,
    gateway: Arc<Mutex<ForgetfulGateway>>,
    /// Runs the lines that have keys of their own.
    payouts: Option<Once>,
}

impl Process {
    pub(super) fn start(plan: Plan, link: Link, gateway: Arc<Mutex<ForgetfulGateway>>) -> Self {
        let (lease, store_timeout) = link.limits();
        let (ledger, calls) = (link.ledger.clone(), Arc::clone(&gateway));
        let policy = match plan.policy {
            Policy::Rerun => OnAbandoned::Rerun,
            Policy::Refuse => OnAbandoned::Refuse,
            Policy::Ask => OnAbandoned::ask(move |_| {
                // Once the faults have stopped, only a key that has called the gateway is in doubt.
                let is_in_doubt = !calls.lock().unwrap().calls.is_empty() || !ledger.lock().is_healed;
                let agrees = !is_in_doubt || ledger.lock().dice("consent").bool();
                async move { if agrees { Verdict::Rerun } else { Verdict::Refuse } }
            }),
        };
        let new = || {
            IdempotencyLayer::new(link.clone())
                .without_purge()
                .lease(lease)
                .store_timeout(store_timeout)
                .on_abandoned(policy.clone())
        };
        let payouts = matches!(plan.shape, Shape::Once { .. }).then(|| Once::from(new().resumable()));
        let work = Work { plan, link: link.clone(), gateway, payouts };
        let layer = match plan.mode {
            Mode::Plain => new(),
            Mode::Recommended => new().recommended(),
            Mode::Resumable => new().resumable(),
        };
        let mut layer = layer.scope(|_| Some(Scope::new(SCOPE)));
        let mut once = plan.is_once.then(|| Once::from(layer.clone()));
        let own = work.clone();
        let finish = move |attempt, lines| own.recover(attempt, Some(lines));
        let own = work.clone();
        let rerun = move |attempt| own.recover(attempt, None);
        match (plan.has_recovery, plan.mode, plan.is_once) {
            (false, ..) => {}
            (_, Mode::Resumable, true) => once = once.map(|once| once.recover_from(KEY, finish)),
            (_, _, true) => once = once.map(|once| once.recover(KEY, rerun)),
            (_, Mode::Resumable, false) => {
                layer = layer.recover_from(KEY, async move |attempt, lines| respond(finish(attempt, lines).await.ok()));
            }
            (_, _, false) => {
                let respond = |paid| Response::new(serde_json::to_vec(&paid).unwrap().into());
                layer = layer.recover(KEY, move |attempt| rerun(attempt).map_ok(respond));
            }
        }
        if !plan.is_once {
            // This starts the recovery scan, as the router of a service does.
            drop(layer.layer(()));
        }
        Self { link, work, layer, once }
    }

    /// Sends the order. Returns `None` if the client has to try again.
    pub(super) async fn call(self) -> Option<Paid> {
        let work = self.work;
        if let Some(once) = self.once {
            return once.key(SCOPE, KEY).run(|attempt| work.handle(attempt)).await.ok().map(Ran::into_result);
        }
        let service = self.layer.layer(service_fn(move |request: HttpRequest<_>| {
            let (work, attempt) = (work.clone(), request.extensions().get::<Attempt>().unwrap().clone());
            async move {
                let is_plain = work.plan.mode != Mode::Resumable;
                let mut response = respond(work.handle(attempt).await.ok());
                if is_plain && !response.status().is_success() {
                    response.extensions_mut().insert(Outcome::Interrupted);
                }
                Ok::<_, Infallible>(response)
            }
        }));
        let request = HttpRequest::post("/").header("idempotency-key", KEY).body(Body::empty()).unwrap();
        let (head, body) = service.oneshot(request).await.ok()?.into_parts();
        let body = body.collect().await.unwrap().to_bytes();
        head.status.is_success().then(|| serde_json::from_slice(&body).unwrap())
    }

    /// Returns how many runs are left after this time.
    pub(super) async fn drain(&self, deadline: Duration) -> usize {
        let left = self.layer.drain(deadline).await;
        match &self.work.payouts {
            Some(payouts) => left + payouts.drain(deadline).await,
            None => left,
        }
    }
}

fn respond(paid: Option<Paid>) -> Response<Body> {
    let status = if paid.is_some() { 200 } else { 502 };
    Response::builder().status(status).body(serde_json::to_vec(&paid).unwrap().into()).unwrap()
}

impl Work {
    async fn handle(self, attempt: Attempt) -> Result<Paid, ()> {
        let read = async || {
            self.link.work().await;
            self.risk_a_crash().await;
            Ok::<_, ()>(self.plan.lines)
        };
        let lines = self.reported(KEY, attempt.decide(KEY, read).await)?;
        self.fulfil(&attempt, lines).await
    }

    async fn recover(self, attempt: Attempt, lines: Option<usize>) -> Result<Paid, BoxError> {
        let ledger = self.link.ledger.clone();
        let paid = match lines {
            Some(lines) => self.fulfil(&attempt, lines).await,
            None => self.handle(attempt).await,
        };
        paid.inspect(|_| ledger.occurs("an order is recovered")).map_err(|()| "a call has failed".into())
    }

    async fn fulfil(&self, attempt: &Attempt, lines: usize) -> Result<Paid, ()> {
        self.link.ledger.note(format!("attempt {} begins", attempt.number()));
        // The lock of the account may be unavailable.
        if self.link.ledger.roll("lock", 8) == 7 {
            return Err(());
        }
        let all = async {
            let mut charges = Vec::new();
            if self.plan.shape == Shape::Join {
                charges = join_all((0..lines).map(|line| self.line(attempt, line)))
                    .await
                    .into_iter()
                    .collect::<Result<_, _>>()?;
            } else {
                for line in 0..lines {
                    charges.push(self.line(attempt, line).await?);
                }
            }
            Ok(Paid(charges.into_iter().flatten().collect()))
        };
        match self.plan.shape {
            Shape::Once { is_in_step: true, .. } => self.reported("all", attempt.step("all", |_| all).await),
            _ => all.await,
        }
    }

    async fn line(&self, attempt: &Attempt, line: usize) -> Line {
        let (name, charge) = (format!("line {line}"), Request::Charge { line });
        match self.plan.shape {
            Shape::Steps => self.step(attempt, &format!("charge {line}"), charge).await,
            Shape::Items => {
                let name = format!("charge {line}");
                self.reported(&name, attempt.item(&name, |key| self.send(attempt, &name, key, charge)).await)
            }
            Shape::Cart => self.reported(&name, attempt.item(&name, |_| self.sell(attempt, line)).await),
            Shape::Join => self.reported(&name, attempt.step(&name, |_| self.sell(attempt, line)).await),
            Shape::Once { is_spawned, .. } => {
                let (work, payouts) = (self.clone(), self.payouts.as_ref().unwrap());
                // The result is a list, because the network takes a number for the run of a generated handler.
                let pay = async move |own| work.step(&own, &format!("charge {line}"), charge).await.map(Vec::from_iter);
                let run = payouts.key_from("payouts", line).run(pay);
                let ran = if is_spawned { tokio::spawn(run).await.unwrap() } else { run.await };
                self.link.ledger.note(format!("Once {line}: {ran:?}"));
                ran.map(|ran| ran.into_result().pop()).map_err(drop)
            }
        }
    }

    /// Charges a line, and then books or refunds it.
    async fn sell(&self, attempt: &Attempt, line: usize) -> Line {
        let charged = self.step(attempt, &format!("charge {line}"), Request::Charge { line }).await?;
        let Some(charge) = charged.filter(|_| self.plan.books()) else { return Ok(charged) };
        let (ledger, name) = (&self.link.ledger, format!("book {line}"));
        let refund = async || {
            self.step(attempt, &format!("refund {line}"), Request::Refund { charge }).await?;
            ledger.occurs("a line is refunded");
            Ok(None)
        };
        let is_sold_out = || ledger.lock().dice("stock").u8(..4) == 0;
        // Only resumable work remembers the business error of a commit.
        let is_resumable = self.plan.mode == Mode::Resumable;
        if !is_resumable {
            let name = format!("reserve {line}");
            if self.reported(&name, attempt.step(&name, async |_| Ok(is_sold_out())).await)? {
                return refund().await;
            }
        }
        let booked = attempt.commit_once(&name, |receipt| async move {
            self.link.work().await;
            if is_resumable && is_sold_out() {
                return Ok(Err(SoldOut));
            }
            // The database has its own outage.
            if self.gateway.lock().unwrap().health != Health::Up && ledger.lock().dice("database").u8(..3) == 0 {
                return Err(());
            }
            let has_committed = self.link.commit(0, &booking(Some(charge)), &|| receipt.statement(&Ok(()))).await;
            has_committed.then_some(Ok(())).ok_or(())
        });
        match self.reported(&name, booked.await) {
            Ok(Ok(())) => {
                ledger.occurs("a line is booked");
                Ok(charged)
            }
            Ok(Err(SoldOut)) => refund().await,
            Err(()) if self.plan.is_careless => {
                ledger.occurs("a refund follows a failed commit");
                refund().await.and(Err(()))
            }
            Err(()) => Err(()),
        }
    }

    async fn step(&self, attempt: &Attempt, name: &str, request: Request) -> Line {
        self.reported(name, attempt.step(name, |key| self.send(attempt, name, key, request)).await)
    }

    async fn send(&self, attempt: &Attempt, name: &str, key: String, request: Request) -> Line {
        let ledger = &self.link.ledger;
        self.link.hazard().await;
        let luck = ledger.lock().dice("gateway").u8(..16);
        let (what, reply) = self.gateway.lock().unwrap().call(&key, request, luck);
        ledger.note(format!("{request:?}: {what}, {reply:?}"));
        ledger.occurs(what);
        self.link.work().await;
        self.risk_a_crash().await;
        if reply == Err(Error::RateLimited) {
            attempt.retract_step(name);
        }
        reply.map_err(drop)
    }

    async fn risk_a_crash(&self) {
        for _ in 0..6 {
            self.link.hazard().await;
        }
    }

    fn reported<T>(&self, name: &str, result: Result<T, StepError<()>>) -> Result<T, ()> {
        self.link.ledger.note(format!("{name}: {:?}", result.as_ref().map(drop)));
        result.map_err(drop)
    }
}
