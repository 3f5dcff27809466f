//! The faults that every test run includes: one order for each point at which a handler or a recovery can fail.

use futures_util::future::join_all;

use super::{Campaign, Order, buyers::in_time, ledger, shop::Setup};
use crate::faults::{
    campaign::INSTANCES,
    gateway::Point::{self, Booked, Charged, Charging, Decided, Paid, Refunded},
};

/// What happens to one order.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Plan {
    /// The first is for the handler, and a second one for the attempt that continues its work.
    pub(super) kills: &'static [Point],
    pub(super) loss: Option<Point>,
    /// Whether the seat goes between the decision and the charge.
    pub(super) sells_out: bool,
    /// Where the order waits in the end, unless it sells out.
    pub(super) hold: Option<Point>,
    pub(super) retries: bool,
}

impl Plan {
    pub(super) fn kills(kills: &'static [Point]) -> Self {
        Self { kills, ..Self::default() }
    }

    fn loses(point: Point) -> Self {
        Self { loss: Some(point), ..Self::default() }
    }

    fn sold_out(self) -> Self {
        Self { sells_out: true, ..self }
    }
}

impl Campaign {
    /// Hits an order at each point. The oracle requires the second kills, which come later.
    pub(super) async fn hit_each_point(&self) {
        let in_steps: [&[Point]; 3] = match self.setup {
            // No attempt may continue these.
            Setup::Refuse => [&[Charging], &[Charged], &[Refunded]],
            _ => [&[Charging, Charged], &[Charged, Paid], &[Refunded, Refunded]],
        };
        let retried = [Plan::kills(&[Charged]), Plan::kills(&[Booked]), Plan::kills(&[Decided]).sold_out()];
        let retried = retried.map(|plan| self.stage(Plan { retries: true, ..plan }));
        // The last three take two recoveries each. So when they are finished, the search has come to all before them.
        let given_up = [
            Plan::loses(Charged),
            Plan::loses(Refunded).sold_out(),
            Plan::kills(in_steps[0]),
            Plan::kills(in_steps[1]),
            Plan::kills(in_steps[2]).sold_out(),
            Plan::kills(&[Paid, Booked]),
            Plan::kills(&[Booked, Decided]),
            Plan::kills(&[Decided, Decided]).sold_out(),
        ];
        let one_by_one = async {
            for plan in given_up {
                self.stage(plan).await;
            }
        };
        tokio::join!(join_all(retried), one_by_one);
    }

    /// Sends an order, and returns its number when its first fault has hit its handler.
    ///
    /// The kill for another order may come first. Then a new order takes the place of this one.
    pub(super) async fn stage(&self, plan: Plan) -> usize {
        let mut number = 0;
        let is_hit = in_time(async || {
            let mut order = Order::new(self.private_buyer(plan.retries), plan.kills);
            order.losses.extend(plan.loss);
            order.hold = if plan.sells_out { Some(Charging) } else { plan.hold };
            number = self.expect(order);
            tokio::select! {
                () = self.buy(number, number % INSTANCES) => {}
                () = self.sell_out(number), if plan.sells_out => {}
            }
            let order = &mut self.fleet.gateway.orders()[number];
            let is_killed = plan.kills.is_empty() || order.killed_attempts.first() == Some(&1);
            let is_hit = is_killed && order.losses.is_empty();
            if !is_hit {
                (order.kills, order.losses, order.hold) = Default::default();
            }
            is_hit
        });
        assert!(is_hit.await, "{plan:?} never hits: {:?}", self.fleet.gateway.orders()[number]);
        number
    }

    /// Takes the seat of an order away while its charge waits at the gateway. Never returns.
    async fn sell_out(&self, number: usize) {
        let order = || self.fleet.gateway.orders()[number].clone();
        in_time(async || order().has_waited).await;
        ledger::withdraw(&self.fleet.deployment, order().client.show).await;
        self.fleet.gateway.orders()[number].hold = None;
        std::future::pending().await
    }
}
