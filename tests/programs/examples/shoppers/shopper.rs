//! One shopper with two tabs: their next action, and what the ledger must show for their order.

use std::mem;

use fastrand::Rng;
use reqwest::RequestBuilder;
use serde_json::Value;
use support::calls::until;

use super::{Card, Ingredient, Kind, Ledger, Shop, Tally};

pub(super) struct Shopper {
    pub(super) number: usize,
    random: Rng,
    tabs: [Tab; 2],
    /// The order as the server showed it at the last check. The shopper sees only the tabs.
    pub(super) order: Value,
    /// What each request under way was sent for.
    sent: Vec<Action>,
    clicks: usize,
    /// Whether the last click got no final response.
    is_in_doubt: bool,
    was_told_paid: bool,
    is_sold_out: bool,
    /// Each can justify one refund.
    sell_outs: i64,
    /// For the message of a failure.
    history: Vec<String>,
}

struct Tab {
    page: Value,
    /// Whether it has been open since an earlier day.
    is_old: bool,
}

#[derive(Debug)]
enum Action {
    Pay { tab: usize, card: Card },
    EndChallenge { tab: usize, passes: bool },
}

#[derive(Debug)]
pub(super) struct Reply {
    status: u16,
    is_replay: bool,
    body: String,
}

/// Returns `None` if the connection breaks.
pub(super) async fn send(request: RequestBuilder) -> Option<Reply> {
    let response = request.send().await.ok()?;
    let (status, is_replay) = (response.status().as_u16(), response.headers().contains_key("idempotent-replayed"));
    Some(Reply { status, is_replay, body: response.text().await.ok()? })
}

async fn load(shop: &impl Shop, shopper: usize) -> Tab {
    let reply = until("the page loads", async || send(shop.page(shopper)).await.filter(|it| it.status < 500)).await;
    assert_eq!(reply.status, 200, "{reply:?}");
    Tab { page: serde_json::from_str(&reply.body).unwrap(), is_old: false }
}

impl Shopper {
    pub(super) async fn arrive(shop: &impl Shop, number: usize, random: Rng) -> Self {
        shop.admit(number).await;
        let (first, second) = tokio::join!(load(shop, number), load(shop, number));
        Self {
            number,
            random,
            order: first.page.clone(),
            tabs: [first, second],
            sent: Vec::new(),
            clicks: 0,
            is_in_doubt: false,
            was_told_paid: false,
            is_sold_out: false,
            sell_outs: 0,
            history: Vec::new(),
        }
    }

    /// Chooses what to do in a scene, and returns the requests, which are sent at the same time.
    pub(super) async fn plan<S: Shop>(&mut self, shop: &S, tally: &mut Tally) -> Vec<RequestBuilder> {
        if S::SELLS_OUT && (self.is_sold_out || self.is_in_doubt) && self.random.u8(..3) == 0 {
            self.set_sold_out(shop, !self.is_sold_out).await;
        }
        // The second tab is seldom used, so it goes stale.
        let tabs: &[usize] = match self.random.u8(..10) {
            0..3 => &[],
            3..8 => &[0],
            8 => &[1],
            _ => &[0, 1],
        };
        let mut requests = Vec::new();
        for &tab in tabs {
            if self.random.u8(..3) == 0 {
                tally.count_if(self.is_in_doubt, Ingredient::ReloadAfterUnknownOutcome);
                self.reload(shop, tab).await;
            }
            let (passes, card) = (self.random.bool(), self.card::<S>());
            let page = &self.tabs[tab].page;
            if let Some(request) = shop.end_challenge(self.number, page, passes) {
                requests.push(request);
                self.sent.push(Action::EndChallenge { tab, passes });
            } else if page["status"] == "open" {
                tally.count_if(*page != self.order, Ingredient::StaleTab);
                tally.count_if(*page == self.order && self.is_in_doubt, Ingredient::NewCardAfterUnknownOutcome);
                requests.push(shop.pay(self.number, page, &card));
                self.sent.push(Action::Pay { tab, card });
            }
        }
        let are_current = self.tabs.iter().all(|tab| tab.page == self.order);
        tally.count_if(requests.len() == 2 && are_current, Ingredient::ConcurrentTabs);
        let has_challenge = shop.end_challenge(self.number, &self.order, true).is_some();
        tally.count_if(has_challenge && self.tabs[0].is_old, Ingredient::AbandonedChallenge);
        requests
    }

    /// Takes the responses to the plan's requests, and loses some of them.
    pub(super) async fn receive(
        &mut self,
        shop: &impl Shop,
        replies: Vec<Option<Reply>>,
        was_killed: bool,
        tally: &mut Tally,
    ) {
        for (action, reply) in mem::take(&mut self.sent).into_iter().zip(replies) {
            let (Action::Pay { tab, .. } | Action::EndChallenge { tab, .. }) = action;
            let is_lost = self.random.u8(..4) == 0;
            self.history.push(format!("{action:?} on {}: {reply:?}, lost: {is_lost}", self.tabs[tab].page));
            assert!(was_killed || reply.is_some(), "a running shop has not responded: {:#?}", self.history);
            self.is_in_doubt = true;
            let Some(Reply { status, is_replay, .. }) = reply else { continue };
            match action {
                Action::Pay { card, .. } => {
                    let is_stale = self.tabs[tab].page != self.order;
                    tally.count_if(status == 402, Ingredient::Decline);
                    tally.count_if(status >= 500 && card.loses_reply, Ingredient::LostGatewayReply);
                    // A key that has not expired would have replayed its response.
                    let has_expired = self.tabs[tab].is_old && is_stale && status == 409 && !is_replay;
                    tally.count_if(has_expired, Ingredient::ExpiredKey);
                    self.was_told_paid |= status == 201;
                }
                Action::EndChallenge { passes, .. } => {
                    let ending = if passes { Ingredient::PassedChallenge } else { Ingredient::CancelledChallenge };
                    tally.count_if(status < 300, ending);
                }
            }
            tally.count_if(is_lost && status < 500, Ingredient::LostShopReply);
            if !is_lost && status < 500 {
                self.is_in_doubt = false;
                self.reload(shop, tab).await;
            }
        }
    }

    pub(super) fn sleep(&mut self) {
        self.history.push("the night".into());
        self.tabs.iter_mut().for_each(|tab| tab.is_old = true);
    }

    /// Checks what has to hold at any time, and returns the ledger.
    pub(super) async fn check(&mut self, shop: &impl Shop) -> Ledger {
        self.order = load(shop, self.number).await.page;
        let ledger = shop.ledger(self.number).await;
        let (paid, is_shown_paid) = (ledger.charges - ledger.refunds, self.order["status"] == "paid");
        let faults = [
            (paid > 1, "is paid twice"),
            (ledger.refunds > self.sell_outs, "has a charge that was needless"),
            (ledger.bookings > paid, "is booked more often than it is paid"),
            ((self.was_told_paid || is_shown_paid) && ledger.bookings != 1, "is reported as paid, but is not booked"),
        ];
        for (is_there, fault) in faults {
            assert!(!is_there, "the order of shopper {} {fault}: {ledger:?} after {:#?}", self.number, self.history);
        }
        ledger
    }

    /// Pays an unpaid order with a good card while nothing fails, and checks that it is paid and booked once.
    pub(super) async fn pay_at_last<S: Shop>(&mut self, shop: &S) {
        if self.is_sold_out {
            self.set_sold_out(shop, false).await;
        }
        // A challenge takes one request and the payment another. A busy machine can add a 503.
        for _ in 0..5 {
            if self.order["status"] == "paid" {
                break;
            }
            let card = Card { kind: Kind::Good, loses_reply: false, ..self.card::<S>() };
            let cancel = shop.end_challenge(self.number, &self.order, false);
            let reply = send(cancel.unwrap_or_else(|| shop.pay(self.number, &self.order, &card))).await;
            self.history.push(format!("at last, on {}: {reply:?}", self.order));
            shop.deliver_events().await;
            self.check(shop).await;
        }
        let ledger = self.check(shop).await;
        let is_paid = self.order["status"] == "paid" && (ledger.charges - ledger.refunds, ledger.bookings) == (1, 1);
        assert!(is_paid, "shopper {} cannot pay: {ledger:?} after {:#?}", self.number, self.history);
    }

    /// Most cards fail, so that an order goes through several rounds.
    fn card<S: Shop>(&mut self) -> Card {
        let kind = match self.random.u8(..10) {
            0..4 => Kind::Good,
            4..7 if S::HAS_CHALLENGES => Kind::Challenged,
            _ => Kind::Declined,
        };
        self.clicks += 1;
        Card { token: format!("{}_{}", self.number, self.clicks), kind, loses_reply: self.random.u8(..3) == 0 }
    }

    async fn reload(&mut self, shop: &impl Shop, tab: usize) {
        self.tabs[tab] = load(shop, self.number).await;
    }

    async fn set_sold_out(&mut self, shop: &impl Shop, is_sold_out: bool) {
        self.is_sold_out = is_sold_out;
        self.sell_outs += i64::from(is_sold_out);
        self.history.push(format!("sold out: {is_sold_out}"));
        shop.set_sold_out(self.number, is_sold_out).await;
    }
}
