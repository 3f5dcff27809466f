//! Generates the handler of a shop whose state changes between attempts, and whose gateway keeps a ledger.

use fastrand::Rng;

/// How a shop sells a ticket. Most ways read the world outside of steps, so a retry may take another path.
#[derive(Debug)]
pub(crate) struct Sale {
    /// What it checks before it takes money.
    pub(super) checks: Vec<Check>,
    pub(super) order: Order,
    pub(super) prelude: Option<Prelude>,
    /// Whether it takes the money from the wallet if that has enough.
    pub(super) has_wallet: bool,
    /// Whether it warms a cold cache in a step whose failure it ignores.
    pub(super) has_optional_step: bool,
    pub(super) charge: Charge,
    pub(super) second_check: Option<SecondCheck>,
    pub(super) booking: Booking,
    /// The step to which a deployment gives another name.
    pub(super) renamed: Option<&'static str>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Check {
    Stock,
    /// Checking it uses it up.
    OneTimeCode,
    /// Another request may create a row that conflicts with this one.
    Conflict,
    Token,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Order {
    /// Each attempt reads the price.
    Unsaved,
    /// A step saves the price.
    Price,
    /// A step makes all checks and choices, and saves them.
    Decided,
    /// `decide` does that, and a refusal is its error.
    Decision,
}

/// What a resumable shop does before the function that its recovery shares.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Prelude {
    /// It decides after a step.
    Step,
    /// The same, and it can do without that step.
    OptionalStep,
    /// It decides within a step.
    StepAround,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Charge {
    Step,
    Item,
    /// A step chooses how to pay, and a step within it charges.
    Nested,
}

/// Where it notices after the charge that the show is sold out. It then refunds.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum SecondCheck {
    InStep,
    Outside,
    /// The transaction with the receipt fails.
    InReceipt,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Booking {
    Transaction,
    Receipt,
    /// In a step, under a unique index.
    Step,
    /// The same outside of any step.
    Bare,
    /// In a commit that may refuse.
    Commit,
}

impl Sale {
    pub(super) fn generate(rng: &mut Rng) -> Self {
        let all = [Check::Stock, Check::OneTimeCode, Check::Conflict, Check::Token];
        let bookings = [Booking::Transaction, Booking::Transaction, Booking::Receipt, Booking::Receipt];
        let booking = rng.choice([&bookings[..], &[Booking::Step, Booking::Bare]].concat()).unwrap();
        let checks = [SecondCheck::InStep, SecondCheck::Outside, SecondCheck::InReceipt];
        let is_possible = |check: &SecondCheck| *check != SecondCheck::InReceipt || booking == Booking::Receipt;
        let charge = rng.choice([Charge::Step, Charge::Step, Charge::Item, Charge::Nested]).unwrap();
        // Nothing can notice that an item has another name.
        let is_noticed = |name: &&str| *name != "charge" || charge != Charge::Item;
        Self {
            checks: all.into_iter().filter(|_| rng.u8(..3) == 0).collect(),
            order: rng.choice([Order::Unsaved, Order::Price, Order::Decided]).unwrap(),
            prelude: None,
            has_wallet: rng.bool(),
            has_optional_step: rng.u8(..5) == 0,
            charge,
            second_check: checks.get(rng.usize(..5)).copied().filter(is_possible),
            booking,
            renamed: ["order", "charge", "charge", "refund"].get(rng.usize(..16)).copied().filter(is_noticed),
        }
    }

    /// Returns the same shop as a resumable handler. Using up a code is an effect, so it is no part of the decision.
    pub(super) fn into_resumable(mut self, rng: &mut Rng) -> Self {
        self.checks.retain(|check| *check != Check::OneTimeCode);
        let booking = if self.booking == Booking::Step { Booking::Step } else { Booking::Commit };
        let is_in_commit = |check| booking == Booking::Commit && check != SecondCheck::InStep;
        let second_check = self
            .second_check
            .map(|check| if is_in_commit(check) { SecondCheck::InReceipt } else { SecondCheck::InStep });
        let prelude = [Prelude::Step, Prelude::OptionalStep, Prelude::StepAround].get(rng.usize(..8)).copied();
        Self { order: Order::Decision, prelude, booking, second_check, ..self }
    }

    /// Returns whether every attempt takes the same path, as the guide advises.
    pub(super) fn is_repeatable(&self) -> bool {
        self.order == Order::Decision && self.renamed.is_none()
            || self.order == Order::Decided
                && !self.has_optional_step
                && self.renamed.is_none()
                && self.second_check.is_none_or(|check| check == SecondCheck::InStep)
    }

    /// Returns whether a success over a charge looks like that of a correct handler, so the engine can only warn.
    pub(super) fn is_ambiguous(&self) -> bool {
        self.booking == Booking::Bare || self.charge == Charge::Item
    }
}
