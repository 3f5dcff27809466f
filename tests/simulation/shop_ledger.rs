//! A simulated shop's state and its gateway's ledger, which is the oracle for each sale.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use super::{
    handler::Failure,
    ledger::{Entries, Ledger},
    limits::Limit,
    reruns::Reason,
    sale::{Booking, Charge, Order},
    setup::{Front, Setup},
};

pub(crate) const HOUR: Duration = Duration::from_secs(60 * 60);

/// How long the gateway remembers a key.
pub(super) const MEMORY: Duration = Duration::from_secs(24 * 60 * 60);

pub(super) const LOST: u64 = 15;

const FORGOTTEN: &str = "the gateway forgets a key";

/// What every test has to see happen to sales.
pub(super) const EVENTS: [&str; 13] = [
    "the stock changes",
    "the price changes",
    "the wallet changes",
    "another request creates a row",
    "a one-time code is used twice",
    "a deployment renames a step",
    "the gateway loses a reply",
    "the gateway repeats its 500",
    "the gateway refuses other parameters",
    "the client gives up",
    "the client orders again",
    "a sale is refunded",
    "a sale is recovered",
];

/// What handlers read.
#[derive(Debug, Default, Clone)]
pub(crate) struct Facts {
    pub(super) is_sold_out: bool,
    pub(super) surcharge: u32,
    pub(super) is_wallet_full: bool,
    pub(super) has_conflict: bool,
    pub(super) is_code_used: bool,
    pub(super) is_token_expired: bool,
    pub(super) is_cache_warm: bool,
    pub(super) is_deployed: bool,
}

#[derive(Debug, Default, Clone)]
pub(crate) struct ShopLedger {
    pub(super) facts: Facts,
    /// The time that has passed while nothing ran.
    now: Duration,
    keys: BTreeMap<String, Kept>,
    /// How often each charge was refunded. Its ID is its position.
    pub(super) charges: Vec<usize>,
    /// The row under the unique index of a shop that books without a transaction of ours.
    pub(super) unique_row: Option<String>,
    /// Whether the gateway has answered with a 500 that it will repeat.
    pub(crate) has_stored_error: bool,
    /// Whether a client was told of a success, or of a final refusal.
    pub(crate) was_sold: bool,
    pub(crate) was_refused: bool,
    /// The steps that warnings of the engine have named, although a response was stored or a step began.
    pub(super) warned_of: BTreeSet<String>,
    /// Whether one has said that a step has overtaken another.
    pub(super) has_overtaken: bool,
    /// Whether the key is still partially completed before the operator comes.
    pub(super) is_half_done: bool,
}

/// What the gateway keeps for a key.
#[derive(Debug, Clone)]
struct Kept {
    since: Duration,
    request: Request,
    reply: Reply,
    /// The charge that the request has made or refunded, whatever the reply says.
    done: Option<usize>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Request {
    Charge { cents: u32 },
    Refund { charge: usize },
}

/// The ID of the charge, or `None` if the card is declined. After an error, the caller does not know what has happened.
pub(super) type Reply = Result<Option<usize>, ()>;

/// The row of a recovery that keeps a booking out.
pub(super) const CANCELLED: &str = "cancelled";

/// Returns the row that books a ticket, which is paid by this charge or from the wallet.
pub(super) fn booking(charge: Option<usize>) -> String {
    charge.map_or("book:wallet".to_owned(), |charge| format!("book:{charge}"))
}

impl Ledger {
    /// Lets other customers, and those who run the shop, do something.
    pub(super) fn let_the_world_change(&self) {
        let luck = self.roll("world", 16);
        let mut entries = self.lock();
        let is_healed = entries.is_healed;
        let facts = &mut entries.shop.facts;
        facts.is_token_expired &= !is_healed;
        let (what, fact) = match luck {
            ..4 => return,
            4..7 => ("the stock changes", &mut facts.is_sold_out),
            7..10 => ("the wallet changes", &mut facts.is_wallet_full),
            10 => ("another request creates a row", &mut facts.has_conflict),
            11 => ("the token changes", &mut facts.is_token_expired),
            12 => ("the cache changes", &mut facts.is_cache_warm),
            13 | 14 => ("a deployment", &mut facts.is_deployed),
            _ => {
                facts.surcharge += 1;
                ("the price changes", &mut false)
            }
        };
        *fact = !*fact;
        drop(entries);
        self.note(what.to_owned());
        self.occurs(what);
    }

    pub(crate) fn let_time_pass(&self, time: Duration) {
        self.note(format!("{} hours pass", time.as_secs() / 3600));
        let mut entries = self.lock();
        entries.shop.now += time;
        // The recovery scan ends the retention of a crashed run's record after seven days.
        entries.reruns.allow((time >= 7 * 24 * HOUR).then_some(Reason::Expiry));
    }

    /// With a `luck` of [`LOST`], the request does not arrive.
    pub(super) fn call_gateway(&self, key: String, request: Request, luck: u64) -> Reply {
        let mut entries = self.lock();
        let (what, reply) = entries.shop.call(key, request, luck);
        entries.require(what != FORGOTTEN, "no step is repeated after the gateway has forgotten its key");
        entries.has_effect |= !entries.shop.charges.is_empty();
        drop(entries);
        self.note(format!("{request:?}: {what}, {reply:?}"));
        self.occurs(what);
        reply
    }

    /// Returns the ledger for the next key of a customer who believes a refusal. Nothing goes wrong this time.
    pub(crate) fn for_another_order(&self) -> Self {
        self.occurs("the client orders again");
        let (next, charges) = (Self::new(0), self.lock().shop.charges.clone());
        next.lock().shop = ShopLedger { charges, ..ShopLedger::default() };
        next.lock().is_healed = true;
        next
    }
}

impl ShopLedger {
    fn call(&mut self, key: String, request: Request, luck: u64) -> (&'static str, Reply) {
        let now = self.now;
        match self.keys.get(&key) {
            _ if luck == LOST => return ("the request is lost", Err(())),
            Some(kept) if now - kept.since >= MEMORY => {}
            Some(kept) if kept.request != request => return ("the gateway refuses other parameters", Err(())),
            Some(kept) if kept.reply.is_err() => return ("the gateway repeats its 500", Err(())),
            Some(_) if luck >= 12 => return ("the gateway loses a reply", Err(())),
            Some(kept) => return ("the gateway repeats its reply", kept.reply),
            None => {}
        }
        let done = match request {
            Request::Charge { .. } if luck == 7 => None,
            Request::Charge { .. } => {
                self.charges.push(0);
                Some(self.charges.len() - 1)
            }
            Request::Refund { charge } => {
                self.charges[charge] += 1;
                Some(charge)
            }
        };
        let reply = if luck == 8 { Err(()) } else { Ok(done) };
        self.has_stored_error |= reply.is_err();
        match self.keys.insert(key, Kept { since: now, request, reply, done }) {
            _ if luck > 8 => ("the gateway loses a reply", Err(())),
            Some(_) => (FORGOTTEN, reply),
            None => ("the gateway acts", reply),
        }
    }

    /// Returns whether the engine has to assume that the gateway has forgotten a key.
    pub(crate) fn is_late(&self) -> bool {
        self.now >= MEMORY - HOUR
    }

    /// Returns what the gateway's dashboard shows for a key, if a request with it has arrived.
    pub(super) fn look_up(&self, key: &str) -> Option<Option<usize>> {
        self.keys.get(key).map(|kept| kept.done)
    }

    /// Returns whether the gateway has responded to this key with a 500 that it repeats.
    pub(super) fn keeps_failing(&self, key: &str) -> bool {
        self.keys.get(key).is_some_and(|kept| kept.reply.is_err())
    }

    /// Returns how many charges are not refunded.
    pub(super) fn standing(&self) -> usize {
        self.charges.iter().filter(|refunds| **refunds == 0).count()
    }
}

impl Entries {
    pub(super) fn bookings(&self) -> Vec<String> {
        let rows = self.rows.iter().map(|row| &row.name).chain(&self.shop.unique_row);
        rows.filter(|row| row.starts_with("book:")).cloned().collect()
    }

    /// Judges a sale when nothing is on its way any more. `is_half_done` says whether the CLI lists its key.
    pub(crate) fn check_sale(&mut self, setup: &Setup, is_half_done: bool) {
        let (sale, bookings, shop) = (setup.program.sale().unwrap(), self.bookings(), self.shop.clone());
        self.note(format!(
            "bookings {bookings:?}, refunds of each charge {:?}, half done: {is_half_done}",
            shop.charges
        ));
        self.shop.is_half_done |= is_half_done;
        let uses = |(charge, refunds)| refunds + bookings.iter().filter(|row| **row == booking(Some(charge))).count();
        let uses: Vec<usize> = shop.charges.iter().enumerate().map(uses).collect();
        let payments = shop.standing() + bookings.iter().filter(|row| **row == booking(None)).count();
        let limits = self.limits_of_plain_mode(setup);
        // A retry may debit the wallet behind our back, before its response is stored and logged.
        let is_still_open = sale.is_ambiguous() && sale.has_wallet && is_half_done && !setup.program.is_resumable;
        let not_yet_logged = (Limit::SuccessOverStep, is_still_open && payments == 2);
        let [over_step, _, anew, item] = limits;
        self.require_unless(payments <= 1, "a customer never pays twice", &[over_step, anew, item, not_yet_logged]);
        self.require(bookings.len() <= 1, "an order is booked once");
        let is_bare = (over_step.0, over_step.1 && sale.booking == Booking::Bare);
        self.require_unless(uses.iter().all(|uses| *uses <= 1), "a charge is booked or refunded once", &[is_bare]);
        let is_accounted_for = is_half_done || !uses.contains(&0);
        self.require_unless(is_accounted_for, "each charge is booked, refunded or listed as half done", &limits);
        self.require(!shop.was_sold || bookings.len() == 1, "a client who is told of a success has a booking");
        let is_unpaid = !shop.was_refused || payments == 0;
        self.require_unless(is_unpaid, "a client who is told of a refusal has not paid", &limits[1..]);
    }

    /// Refunds each charge that has no booking, as an operator does.
    pub(super) fn refund_by_hand(&mut self) {
        let bookings = self.bookings();
        for (charge, refunds) in self.shop.charges.iter_mut().enumerate() {
            if *refunds == 0 && !bookings.contains(&booking(Some(charge))) {
                *refunds = 1;
            }
        }
    }

    /// Judges a sale after the operator has left. No limit excuses a charge that is left over.
    pub(super) fn check_sale_for_good(&mut self, setup: &Setup) {
        self.check_sale(setup, false);
        let booked = self.bookings().iter().filter(|row| **row != booking(None)).count();
        self.require(self.shop.standing() <= booked, "in the end, each charge is booked or refunded");
    }

    /// Returns the limits under which a charge can be left over, and whether each applies. None does without its
    /// warning.
    fn limits_of_plain_mode(&self, setup: &Setup) -> [(Limit, bool); 4] {
        let sale = setup.program.sale().unwrap();
        let is_payment = |step: &String| ["charge", "pay", "refund", "book"].contains(&step.trim_start_matches("new "));
        let is_logged = !self.is_resumable && self.shop.warned_of.iter().any(is_payment);
        let is_stated = self.settled.map(|run| &self.runs[run]).is_some_and(|run| {
            run.ending == Some(Err(Failure::DeclinedAndDone)) && (!run.is_recovery || setup.front == Front::Once)
        });
        let chooses_anew = self.has_recovery && sale.has_wallet && sale.order != Order::Decided;
        [
            (Limit::SuccessOverStep, is_logged && sale.is_ambiguous()),
            (Limit::StatedOverStep, is_logged && is_stated),
            (Limit::RecoveryChoosesAnew, is_logged && chooses_anew),
            (Limit::ItemOvertakes, !self.is_resumable && self.shop.has_overtaken && sale.charge == Charge::Item),
        ]
    }

    /// Judges the order that a customer has placed after a refusal.
    pub(crate) fn close_second_order(&mut self, second: &Self, setup: &Setup) {
        self.require(second.shop.was_sold, "a client who orders again after a refusal gets a ticket");
        let is_paid_once = second.shop.standing() == 1 && self.bookings().is_empty();
        let limits = self.limits_of_plain_mode(setup);
        self.require_unless(is_paid_once, "a client who orders again after a refusal pays once", &limits[1..]);
    }
}
